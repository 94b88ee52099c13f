"""Runs ``stratalog-chroma`` as ``python -m stratalog.chroma``."""

import sys

from .cli import main

sys.exit(main())
