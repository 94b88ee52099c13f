"""The subcommands of ``stratalog-chroma`` other than ``serve``."""
