"""The entry point of ``stratalog-chroma``, which pip installs even without the ``chroma`` extra."""

import sys


def main() -> int:
    """Run the command and return its exit status."""
    try:
        from .chroma import cli
    except ImportError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return cli.main()
