"""A write-ahead log in front of an unmodified Chroma database. See ``docs/internals/chroma.md``."""
