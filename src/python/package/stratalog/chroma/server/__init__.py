"""Chroma's REST API in front of the wrapper. See ``docs/internals/chroma.md``."""
