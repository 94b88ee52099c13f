"""Chroma's REST API in front of the store. See ``docs/internals/chroma.md``."""
