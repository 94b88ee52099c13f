"""The ``serve`` subcommand."""

from __future__ import annotations

import argparse
import logging
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import httpx
from chromadb.config import Settings

from ..._native import check_path
from ...errors import InvalidArgumentError, ReopenError
from ..wrapper.client import wrap
from ..wrapper.database import ServerClient
from ..wrapper.streams import check_log, open_log
from .child import run_chroma

logger = logging.getLogger("stratalog")

KEEP_ALIVE_SECONDS = 3600
"""Chroma never closes an idle connection, and its clients do not retry a write if that happens."""


def add_command(commands: Any) -> None:
    summary = "Serve Chroma's REST API, and acknowledge writes once they are in the log."
    parser = commands.add_parser("serve", help=summary, description=summary)
    parser.set_defaults(run=serve)
    option = parser.add_argument
    chroma = parser.add_mutually_exclusive_group(required=True).add_argument
    chroma("--path", type=Path, metavar="DIR", help="run Chroma on this directory, new or existing")
    chroma("--upstream", type=server_url, metavar="URL", help="use the Chroma server at this URL")
    option("--log", required=True, metavar="DIR", help="the log's directory")
    option("--host", default="127.0.0.1", help="the address to listen on (default: %(default)s)")
    option("--port", type=_port, default=8000, help="0 picks a free port (default: %(default)s)")
    option("--token-file", type=Path, metavar="FILE", help="require the token in this file from clients")
    option("--chroma-config", type=Path, metavar="FILE", help="Chroma's YAML configuration, with --path")
    option("--credentials", type=Path, metavar="FILE", help="'Name: value' headers for writing to --upstream")
    history = parser.add_mutually_exclusive_group().add_argument
    history(
        "--history",
        action=argparse.BooleanOptionalAction,
        help="keep every write, for rebuild (default: the log's previous setting, or off)",
    )
    history(
        "--history-window",
        dest="history",
        type=_duration,
        metavar="TIME",
        help="like --history, but fold writes older than this (such as 7d or 12h) into a copy of the records",
    )
    option("--resync", action="store_true", help="accept a database that was changed without the log")
    for name, kind, default, text in [
        ("--linger", float, 0.5, "seconds that a write waits for others to share its batch"),
        ("--max-backlog", int, 100_000, "unapplied records per database at which writes wait"),
        ("--max-lag", float, 0.3, "seconds of work for Chroma at which writes slow down"),
        ("--max-body-bytes", int, 40 << 20, "the largest request, which must not exceed Chroma's limit"),
        ("--timeout", float, 30, "seconds after which a request fails"),
    ]:
        option(name, type=kind, default=default, metavar="N", help=f"{text} (default: %(default)s)")


def serve(options: argparse.Namespace) -> None:
    """Serve until SIGTERM or SIGINT, and then apply the backlog."""
    import uvicorn  # The other subcommands start faster without these.

    from .app import Api
    from .backend import Backend

    _check(options)
    credentials = read_headers(options.credentials) if options.credentials else {}
    token = read_token(options.token_file) if options.token_file else None
    # Forwarded requests do not use a proxy from the environment, so the applier's must not either.
    os.environ["no_proxy"] = "*"
    _on_signal(_exit)  # uvicorn calls this after finishing its requests.
    with ExitStack() as stack:
        family = socket.AF_INET6 if ":" in options.host else socket.AF_INET
        # Chroma's clients have no timeout, so connections are refused until they can be answered.
        listener = stack.enter_context(socket.socket(family))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((options.host, options.port))
        except OSError as error:
            raise OSError(f"cannot listen on {options.host}, port {options.port}: {error}") from None
        if not (token or ip_address(listener.getsockname()[0]).is_loopback):
            logger.warning("listening beyond loopback without authentication; pass --token-file")
        log = stack.enter_context(open_log(options.log))
        directory = options.path and options.path.absolute()
        child = directory and stack.enter_context(run_chroma(directory, options.chroma_config, options.timeout))
        url = options.upstream or child.url
        stack.enter_context(chroma := _connect(url, credentials))
        if child:
            child.attach(chroma)
        names = ("history", "linger", "max_backlog", "max_lag", "timeout", "resync")
        stack.enter_context(client := wrap(chroma, log, **{name: getattr(options, name) for name in names}))
        backend = Backend(client._logged, tuple(credentials.items()), directory)
        failures: list[ReopenError] = []

        def fail(error: ReopenError) -> None:
            failures.append(error)
            server.should_exit = True

        config = uvicorn.Config(
            Api(backend, url, token, options.timeout, options.max_body_bytes, fail),
            lifespan="on",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            ws="none",
            timeout_keep_alive=KEEP_ALIVE_SECONDS,
            timeout_graceful_shutdown=options.timeout,
        )
        server = uvicorn.Server(config)
        host = f"[{options.host}]" if family == socket.AF_INET6 else options.host
        listener.listen(config.backlog)
        print(f"Listening on http://{host}:{listener.getsockname()[1]}", flush=True)
        server.run([listener])
        if failures:
            raise failures[0]


def _on_signal(action: Callable[[], None]) -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: action())


def _exit() -> None:
    _on_signal(lambda: sys.exit("error: interrupted; the next start applies any writes that remain"))
    sys.exit()


def _connect(url: str, credentials: dict[str, str]) -> ServerClient:
    """Wait for Chroma. The log must be compared with it before any write can be accepted."""
    warned = False
    while True:
        try:
            reply = httpx.get(f"{url}/api/v2/auth/identity", headers=credentials)
            if reply.is_success:
                break
            if not reply.is_server_error:
                raise InvalidArgumentError(
                    f"{url} answered with status {reply.status_code}; check --upstream and --credentials"
                )
            problem = f"status {reply.status_code}"
        except httpx.TransportError as error:
            problem = repr(error)
        if not warned:
            logger.warning("waiting for Chroma at %s: %s", url, problem)
            warned = True
        time.sleep(0.2)
    return server_client(url, credentials)


def server_client(url: str, credentials: dict[str, str]) -> ServerClient:
    settings = Settings(
        chroma_api_impl="chromadb.api.fastapi.FastAPI",
        chroma_server_host=f"{url}/api/v2",
        chroma_server_http_port=0,  # It is required, but a URL takes precedence.
        chroma_server_headers=dict(credentials),
        anonymized_telemetry=False,
    )
    return ServerClient(settings=settings)


def _check(options: argparse.Namespace) -> None:
    check_log(options.log)
    if options.path:
        check_path(options.path)
    if options.path and options.credentials:
        raise InvalidArgumentError("--credentials requires --upstream")
    if options.upstream and options.chroma_config:
        raise InvalidArgumentError("--chroma-config requires --path")
    if options.path and Path(options.log).resolve() == options.path.resolve():
        raise InvalidArgumentError("--log and --path must be different directories")
    if options.max_body_bytes < 1:
        raise InvalidArgumentError("--max-body-bytes must be positive")
    if options.timeout <= 0:
        raise InvalidArgumentError("--timeout must be positive")


def read_token(path: Path) -> str:
    """Read a ``--token-file``. A client sends the token as ``Authorization: Bearer TOKEN``."""
    if not re.fullmatch(b"[!-~]+", token := path.read_bytes().strip()):
        raise InvalidArgumentError(f"{path} must have one token of printable ASCII, without spaces")
    return token.decode()


def read_headers(path: Path) -> dict[str, str]:
    lines = [line.partition(":") for line in path.read_text().splitlines() if line.strip()]
    if not lines or not all(name.strip() and value.strip() for name, _, value in lines):
        raise InvalidArgumentError(f"{path} must have lines such as 'Authorization: Bearer TOKEN'")
    return {name.strip(): value.strip() for name, _, value in lines}


def server_url(text: str) -> str:
    url = urlsplit(text)
    if url.scheme not in ("http", "https") or not url.hostname or "@" in url.netloc or url.query:
        raise argparse.ArgumentTypeError("expected a URL such as http://localhost:8001, without credentials")
    return text.rstrip("/").removesuffix("/api/v2")


def _duration(text: str) -> timedelta:
    units = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days", "w": "weeks"}
    with suppress(KeyError, ValueError, OverflowError):
        if (duration := timedelta(**{units[text[-1:]]: float(text[:-1])})) > timedelta():
            return duration
    raise argparse.ArgumentTypeError("expected a positive number and one of the units s, m, h, d or w")


def _port(text: str) -> int:
    if not (text.isdecimal() and int(text) < 65536):
        raise argparse.ArgumentTypeError("expected a number from 0 to 65535")
    return int(text)
