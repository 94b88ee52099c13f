"""The ``repair`` subcommand."""

from __future__ import annotations

import argparse
import os
import sys
import time
from contextlib import closing
from json import JSONDecodeError

import httpx

from ...errors import ConflictError, InvalidArgumentError
from ..server.command import read_token
from ..sharing import Link
from ..store.catalog import Scope
from ..store.child import Child
from ..store.directory import Directory
from ..store.options import Options
from ..store.store import Store
from ..store.tasks import LOG_SECONDS

POLL_SECONDS = 0.2
ROUTE = "/stratalog/repair"


def repair(arguments: argparse.Namespace) -> None:
    if (arguments.collection is None) != arguments.all:
        raise InvalidArgumentError("name a collection, or pass --all to replace the whole cache")
    _ask_server(arguments.url, arguments) if arguments.url else _repair_here(arguments)
    print(f"Repaired {arguments.collection or 'the whole cache'}.")


def _repair_here(arguments: argparse.Namespace) -> None:
    def open_store(lock: int) -> Store:
        return Store(directory, Child(directory.cache, lock, Options.timeout), Options(), retry_failed=False)

    if arguments.token_file:
        raise InvalidArgumentError("--token-file is only for --url; --path needs no token")
    (directory := Directory(arguments.path)).check()
    if directory.log.stat().st_uid != os.geteuid():
        raise InvalidArgumentError(
            f"run this as the user who owns {directory.log}, and will use the new files"
        )
    with closing(Link(directory, Options(), open_store)) as link:
        link.call("repair", Scope(arguments.tenant, arguments.database), arguments.collection)


def _ask_server(url: str, arguments: argparse.Namespace) -> None:
    names = ("tenant", "database", "collection")
    query = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    headers = {"x-chroma-token": read_token(arguments.token_file)} if arguments.token_file else {}
    is_terminal, shown = sys.stderr.isatty(), time.monotonic()
    try:
        with httpx.Client(
            base_url=url, params=query, headers=headers, timeout=None, trust_env=False
        ) as client:
            reply = client.post(ROUTE, json={})
            while reply.is_success and not reply.json()["done"]:
                if is_terminal or time.monotonic() >= shown + LOG_SECONDS:
                    shown = time.monotonic()
                    print(reply.json()["progress"], end="\x1b[K\r" if is_terminal else "\n", file=sys.stderr)
                time.sleep(POLL_SECONDS)
                reply = client.get(ROUTE)
        if reply.status_code == 401:
            raise InvalidArgumentError("the server requires its token; pass --token-file")
        if not reply.is_success:
            raise ConflictError(reply.json()["message"])
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise ConnectionError(f"cannot reach the server: {error}") from None
    except (KeyError, TypeError, UnicodeError, JSONDecodeError):
        raise ConnectionError("the reply is not that of `stratalog-chroma serve`; check the URL") from None
    finally:
        if is_terminal:
            print(end="\x1b[K", file=sys.stderr)
