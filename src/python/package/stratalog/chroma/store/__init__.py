"""A Chroma database whose only durable state is a log. See ``docs/internals/chroma.md``."""
