"""The ``serve`` subcommand."""

from __future__ import annotations

import argparse
import logging
import re
import resource
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import cast

from ...errors import InvalidArgumentError, ReopenError
from ..messages import RateLimit
from ..sharing import Owner
from ..store.child import Child
from ..store.directory import Directory
from ..store.options import Options
from ..store.store import Store
from .config import ChromaConfig

KEEP_ALIVE_SECONDS = 3600
"""Chroma never closes an idle connection, and its clients do not retry a write if that happens."""


def add_options(parser: argparse.ArgumentParser) -> None:
    option = parser.add_argument
    option("--host", default="127.0.0.1", help="the address to listen on (default: %(default)s)")
    option("--port", type=_port, default=8000, help="0 picks a free port (default: %(default)s)")
    option("--token-file", type=Path, metavar="FILE", help="require the token in this file from clients")
    option("--allow-anonymous", action="store_true", help="listen beyond loopback without --token-file")
    option("--chroma-config", type=Path, metavar="FILE", help="Chroma's YAML configuration")
    option(
        "--history-window",
        type=_duration,
        metavar="TIME",
        help="keep every write for this long, such as 30d or 12h (default: the previous setting, or 7d)",
    )
    option(
        "--max-body-bytes",
        type=int,
        metavar="N",
        help="the largest request (default: Chroma's max_payload_size_bytes, or 40 MiB)",
    )
    for name, kind, default, text in [
        ("--linger", float, Options.linger, "seconds that a write waits for others to share its batch"),
        ("--max-backlog", int, Options.max_backlog, "unapplied records per collection at which writes wait"),
        ("--max-lag", float, Options.max_lag, "seconds of work for Chroma at which writes slow down"),
        ("--timeout", float, Options.timeout, "seconds after which a request fails"),
    ]:
        option(name, type=kind, default=default, metavar="N", help=f"{text} (default: %(default)s)")


def serve(arguments: argparse.Namespace) -> None:
    """Serve until SIGTERM or SIGINT, and then apply the backlog."""
    import uvicorn  # The other subcommands start faster without these.

    from .app import Api
    from .connection import MAX_HEAD_BYTES, Connection

    if arguments.timeout <= 0:
        raise InvalidArgumentError("--timeout must be positive")
    names = ("linger", "max_backlog", "max_lag", "timeout")
    options = Options(arguments.history_window, **{name: getattr(arguments, name) for name in names})
    token = read_token(arguments.token_file) if arguments.token_file else None
    directory = Directory(arguments.path)
    chroma_config = ChromaConfig(arguments.chroma_config)
    chroma_config.check_location(directory.path, arguments.host, arguments.port)
    policy = chroma_config.policy(token, arguments.max_body_bytes)
    with suppress(ValueError):  # Chroma inherits the limit, and keeps the files of each index open.
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    _on_signal(_exit)  # uvicorn calls this after finishing its requests.
    with ExitStack() as stack:
        family = socket.AF_INET6 if ":" in arguments.host else socket.AF_INET
        # Chroma's clients have no timeout, so connections are refused until they can be answered.
        listener = stack.enter_context(socket.socket(family))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            # An empty host means every address.
            found = socket.getaddrinfo(
                arguments.host or None, arguments.port, family, flags=socket.AI_PASSIVE
            )
            address = found[0][4]
            if not (token or arguments.allow_anonymous or ip_address(address[0]).is_loopback):
                raise InvalidArgumentError(
                    f"anyone who can reach {address[0]} could read and delete every collection; pass --token-file. If "
                    "something else restricts access, pass --allow-anonymous"
                )
            listener.bind(address)
        except OSError as error:
            raise OSError(f"cannot listen on {arguments.host}, port {arguments.port}: {error}") from None
        host = f"[{arguments.host}]" if family == socket.AF_INET6 else arguments.host
        url = f"http://{host}:{listener.getsockname()[1]}"

        def open_store(lock: int) -> Store:
            if token and (shared := directory.make_private()):
                raise InvalidArgumentError(
                    f"other users can read {shared[0]}, which lets them write without the token; make this user "
                    "its owner, on a file system that has permissions"
                )
            chroma = Child(directory.cache, lock, options.timeout, arguments.chroma_config)
            return Store(directory, chroma, options, retry_failed=True)

        store = stack.enter_context(closing(Owner(directory, options.timeout, open_store, url))).store
        failures: list[ReopenError] = []

        def fail(error: ReopenError) -> None:
            failures.append(error)
            server.should_exit = True

        config = uvicorn.Config(
            Api(store, cast(Child, store.engine), policy, fail),
            http=Connection,
            h11_max_incomplete_event_size=MAX_HEAD_BYTES,
            lifespan="on",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            ws="none",
            timeout_keep_alive=KEEP_ALIVE_SECONDS,
            timeout_graceful_shutdown=arguments.timeout,
        )
        _limit_logging()
        server = uvicorn.Server(config)
        listener.listen(config.backlog)
        print(f"Listening on {url}", flush=True)
        server.run([listener])
        if failures:
            raise failures[0]


def _limit_logging() -> None:
    """Limit the messages that requests can cause."""
    # uvicorn warns of each malformed request and each offer of an upgrade. Chroma does not.
    logging.getLogger("uvicorn.error").setLevel(logging.ERROR)
    for name in ("asyncio", "uvicorn.error", "stratalog.requests"):
        logging.getLogger(name).addFilter(RateLimit())


def _on_signal(action: Callable[[], None]) -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: action())


def _exit() -> None:
    _on_signal(lambda: sys.exit("error: interrupted; the next start applies any writes that remain"))
    sys.exit()


def read_token(path: Path) -> str:
    """Read a ``--token-file``. A client sends the token as ``Authorization: Bearer TOKEN``."""
    if not re.fullmatch("[!-~]+", token := path.read_text("utf-8-sig", "replace").strip()):
        raise InvalidArgumentError(
            f"{path} must have one token of printable ASCII, without spaces; save it as UTF-8, not UTF-16"
        )
    return token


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
