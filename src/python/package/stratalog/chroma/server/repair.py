"""The ``repair`` subcommand, which is a client of a running server."""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
from chromadb.config import DEFAULT_DATABASE, DEFAULT_TENANT

from ...errors import ConflictError
from .command import read_headers, read_token, server_url

POLL_SECONDS = 0.2


def add_command(commands: Any) -> None:
    summary = "Have a running server rebuild one collection from its history, and wait until that is done."
    parser = commands.add_parser("repair", help=summary, description=summary)
    parser.set_defaults(run=repair)
    option = parser.add_argument
    option("collection", help="the collection's name")
    option("--url", type=server_url, default="http://127.0.0.1:8000", help="the server (default: %(default)s)")
    option("--tenant", default=DEFAULT_TENANT, metavar="NAME", help="(default: %(default)s)")
    option("--database", default=DEFAULT_DATABASE, metavar="NAME", help="(default: %(default)s)")
    option("--token-file", type=Path, metavar="FILE", help="the server's token")
    option("--credentials", type=Path, metavar="FILE", help="'Name: value' headers for a gateway")


def repair(options: argparse.Namespace) -> None:
    headers = read_headers(options.credentials) if options.credentials else {}
    if options.token_file:
        headers["X-Chroma-Token"] = read_token(options.token_file)
    names = (quote(name, safe="") for name in (options.tenant, options.database, options.collection))
    path = "/api/v2/tenants/{}/databases/{}/collections/{}/repair".format(*names)
    try:
        with httpx.Client(base_url=options.url, headers=headers, timeout=None, trust_env=False) as client:
            reply = client.post(path)
            while reply.is_success and not reply.json()["done"]:
                time.sleep(POLL_SECONDS)
                reply = client.get(path)
    except httpx.HTTPError as error:
        raise ConnectionError(f"cannot reach the server at {options.url}: {error!r}") from None
    if not reply.is_success:
        raise ConflictError(f"the server answered with status {reply.status_code}: {reply.text}")
    print(f"Repaired {options.collection}.")
