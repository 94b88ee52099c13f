"""The ``stratalog-chroma`` command."""

from __future__ import annotations

import argparse
import logging
import signal
import sys
from collections.abc import Sequence

from chromadb.errors import ChromaError

from ..errors import Error
from . import recovery
from .server import command as server
from .server import repair

LOG_ADVICE = "the log is a local directory, which is released when its server ends and shared through `serve`"
FLAGS = {
    "allow_incomplete=True": "--allow-incomplete",
    "wrap the original database with resync=True": "serve the original database with --resync",
    "wrap with resync=True": "serve with --resync",
    "wrap(..., history=True) returns": "serve is run with --history",
    "stratalog.chroma.rebuild": "`stratalog-chroma rebuild`",
    "dead_letters()": "`stratalog-chroma dead-letters`",
}
"""The command-line equivalents of the advice in errors."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a subcommand and return the exit status: 0, 1 on failure, 2 for a usage error or 130 on Ctrl-C."""
    parser = argparse.ArgumentParser(
        prog="stratalog-chroma", description="A write-ahead log in front of a Chroma database."
    )
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    server.add_command(commands)
    repair.add_command(commands)
    recovery.add_commands(commands)
    options, unknown = parser.parse_known_args(arguments)
    if unknown:
        # A value may be a connection string, so it is not repeated.
        flag = unknown[0].partition("=")[0] if unknown[0].startswith("-") else "without a flag"
        advice = LOG_ADVICE if flag == "--takeover" else "see --help"
        parser.error(f"unrecognized argument {flag}; {advice}")
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("stratalog").setLevel(logging.INFO)
    try:
        return options.run(options) or 0
    except KeyboardInterrupt:
        print("error: interrupted", file=sys.stderr)
        return 128 + signal.SIGINT
    except ModuleNotFoundError as error:
        print(f"error: {error}; install stratalog with its [chroma] extra", file=sys.stderr)
        return 1
    except (Error, ChromaError, OSError) as error:
        message = str(error)
        for python, flag in FLAGS.items():
            message = message.replace(python, flag)
        print(f"error: {message}", file=sys.stderr)
        return 1
