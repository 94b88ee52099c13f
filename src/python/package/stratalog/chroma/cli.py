"""The ``stratalog-chroma`` command."""

from __future__ import annotations

import argparse
import logging
import signal
import sqlite3
import sys
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path

import chromadb
from chromadb.config import DEFAULT_DATABASE, DEFAULT_TENANT
from chromadb.errors import ChromaError

from .. import __version__
from ..errors import Error
from .commands import repair, status, transfer
from .messages import Formatter
from .server import command as server
from .store.descriptors import fill_standard_descriptors
from .store.tasks import Task


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a subcommand and return the exit status.

    That is 0, 1 on failure, 2 for a usage error, 3 if an import or export is incomplete, or 130 on Ctrl-C.
    """
    fill_standard_descriptors()
    parser = _parser()
    options, unknown = parser.parse_known_args(arguments)
    if unknown:
        # A value may be a connection string, so it is not repeated.
        flag = unknown[0].partition("=")[0] if unknown[0].startswith("-") else "without a flag"
        parser.error(f"unrecognized argument {flag}; see --help")
    is_server = options.run is server.serve
    Task.draws_bars = sys.stderr.isatty() and not is_server
    handler = logging.StreamHandler()
    handler.setFormatter(Formatter("%(asctime)s %(levelname)s %(message)s" if is_server else "%(message)s"))
    logging.basicConfig(handlers=[handler])
    logging.getLogger("stratalog").setLevel(logging.WARNING if Task.draws_bars else logging.INFO)
    try:
        return options.run(options) or 0
    except KeyboardInterrupt:
        print("error: interrupted", file=sys.stderr)
        return 128 + signal.SIGINT
    except ModuleNotFoundError as error:
        print(f"error: {error}; install stratalog with its [chroma] extra", file=sys.stderr)
        return 1
    except (Error, ChromaError, OSError, sqlite3.Error) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1


def _parser() -> argparse.ArgumentParser:
    description = "Chroma, with its data in a log. This program is experimental."
    parser = argparse.ArgumentParser(prog="stratalog-chroma", description=description)
    version = f"%(prog)s {__version__} (Chroma {chromadb.__version__})"
    parser.add_argument("--version", action="version", version=version)
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    def add(
        name: str, run: Callable[[argparse.Namespace], int | None], summary: str
    ) -> argparse.ArgumentParser:
        command = commands.add_parser(name, help=summary, description=summary)
        command.set_defaults(run=run)
        place = command.add_mutually_exclusive_group(required=True) if name == "repair" else command
        place.add_argument(
            "--path", required=place is command, metavar="DIR", help="the database's directory"
        )
        if place is not command:
            place.add_argument("--url", help="its server, such as http://127.0.0.1:8000")
        return command

    server.add_options(add("serve", server.serve, "Serve Chroma's REST API (experimental)."))
    option = add(
        "import", transfer.import_, "Create a database from one of stock Chroma, or from a damaged one."
    ).add_argument
    option("source", metavar="SOURCE", help="the directory to read, which is not changed")
    option = add("export", transfer.export, "Write a directory that stock Chroma can serve.").add_argument
    option("target", metavar="TARGET", help="a new or empty directory")
    option("--until", type=_point, metavar="POINT", help="the last SeqId, or time in ISO 8601, to include")
    option = add("backup", transfer.backup, "Copy the database, even while it is in use.").add_argument
    option("target", metavar="TARGET", help="a new or empty directory, preferably on another disk")
    option = add(
        "repair", repair.repair, "Fill a collection, or the whole cache, again from the log."
    ).add_argument
    option("collection", nargs="?", help="the collection's name")
    option("--all", action="store_true", help="replace the whole cache; reads wait for their collections")
    option("--tenant", default=DEFAULT_TENANT, metavar="NAME", help="(default: %(default)s)")
    option("--database", default=DEFAULT_DATABASE, metavar="NAME", help="(default: %(default)s)")
    option("--token-file", type=Path, metavar="FILE", help="the token of the server at --url")
    option = add(
        "status", status.status, "Check the log, and show the collections, the history and work in progress."
    ).add_argument
    option("--json", action="store_true", help="print a JSON object")
    add(
        "dead-letters",
        status.dead_letters,
        "Print the records that Chroma could not store, as lines of JSON.",
    )
    return parser


def _point(text: str) -> int | datetime:
    try:
        return int(text) if text.isdecimal() else datetime.fromisoformat(text)
    except ValueError:
        raise argparse.ArgumentTypeError("expected a SeqId, or a time such as 2030-01-31T14:30") from None
