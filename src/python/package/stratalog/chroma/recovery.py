"""The subcommands that read a log. They work beside the log's owner."""

from __future__ import annotations

import argparse
import fcntl
import json
import logging
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import chromadb
import httpx
from chromadb.api.client import Client
from chromadb.config import Settings
from chromadb.errors import NotFoundError

from .._native import check_path
from ..errors import ConflictError, InvalidArgumentError
from ..ingest import Ingest
from .server.command import read_headers, server_client, server_url
from .wrapper.catalog import Catalog
from .wrapper.database import Database, check_client
from .wrapper.dead_letters import DeadLetters
from .wrapper.inventory import Inventory, tenants_in
from .wrapper.progress import Progress
from .wrapper.rebuild import (
    IncompleteHistoryError,
    check_exists,
    find_end,
    format_time,
    open_existing,
    rebuild_all,
)
from .wrapper.replay import find_sources
from .wrapper.streams import Streams, databases
from .wrapper.survey import Evidence

logger = logging.getLogger("stratalog")


def add_commands(commands: Any) -> None:
    def add(name: str, run: Callable[[argparse.Namespace], None], summary: str) -> Any:
        parser = commands.add_parser(name, help=summary, description=summary)
        parser.set_defaults(run=run)
        parser.add_argument("--log", required=True, metavar="DIR", help="the log's directory")
        return parser

    def add_selective(name: str, run: Callable[[argparse.Namespace], None], summary: str) -> Any:
        parser = add(name, run, summary)
        parser.add_argument("--tenant", metavar="NAME", help="only this tenant (default: all)")
        parser.add_argument("--database", metavar="NAME", help="only databases with this name (default: all)")
        return parser

    parser = add("backup", backup, "Copy the log of a running or stopped server, for a later rebuild.")
    parser.add_argument("target", metavar="DIR", help="a new or empty directory, preferably on another disk")
    parser = add_selective("rebuild", rebuild, "Recreate Chroma's databases from a log that keeps history.")
    option, target = parser.add_argument, parser.add_mutually_exclusive_group(required=True).add_argument
    target("--path", type=Path, metavar="DIR", help="write to this new or empty directory")
    target(
        "--upstream", type=server_url, metavar="URL", help="write to empty databases of this Chroma server"
    )
    option("--credentials", type=Path, metavar="FILE", help="'Name: value' headers for --upstream")
    option("--until", type=_point, metavar="POINT", help="the last SeqId, or time in ISO 8601, to include")
    option("--allow-incomplete", action="store_true", help="accept a history that differs from the original")
    parser = add_selective("status", status, "Show the backlog, dead letters and history of each database.")
    parser.add_argument("--json", action="store_true", help="print a JSON object")
    add_selective("dead-letters", dead_letters, "Print the writes that Chroma rejected, as lines of JSON.")


def backup(options: argparse.Namespace) -> None:
    check_exists(options.log)
    with Ingest.open(options.log, read_only=True, read_mode="positioned") as log:
        log.snapshot(options.target)
    with Ingest.open(options.target, read_only=True, read_mode="positioned") as copy:
        if gaps := list(_gaps(copy)):
            raise IncompleteHistoryError(
                f"the log was copied to {options.target}, but it has no history of {', '.join(gaps)}; "
                "history starts when serve is run with --history"
            )
        print(f"Backed up through SeqId {copy.newest_seq_id} to {options.target}.")


def rebuild(options: argparse.Namespace) -> None:
    if options.path and options.credentials:
        raise InvalidArgumentError("--credentials requires --upstream")
    if options.path:
        check_path(options.path)
    try:
        with open_existing(options.log) as log:
            scopes = _rebuildable(log, options)
            with _new_directory(options.path) if options.path else _connect(options) as client:
                if options.until is None and options.database is None:
                    for tenant in Inventory(log).read():
                        if options.tenant in (None, tenant):
                            _create_tenant(client, tenant)
                targets = {scope: _create_database(client, *scope) for scope in scopes}
                filled = [target for scope, target in targets.items() if scopes[scope]]
                reports = rebuild_all(
                    filled, log, options.until, options.allow_incomplete, sys.stderr.isatty()
                )
    except IncompleteHistoryError:
        raise
    except Exception as error:
        if notes := getattr(error, "__notes__", None):
            raise ConflictError("; ".join(notes)) from None
        if isinstance(error, httpx.HTTPError):
            raise ConnectionError(f"cannot reach Chroma at {options.upstream}: {error!r}") from None
        raise
    for database, report in zip(filled, reports):
        print(f"{database.tenant}/{database.name}: rebuilt through SeqId {report.seq_id}")
        for name, count in sorted(report.collections.items()):
            print(f"  {name}: {count} record(s)")
    flags = f"--path {options.path}" if options.path else f"--upstream {options.upstream}"
    flags += "" if options.until is None else " --resync"
    print(f"To continue with this copy, stop the log's owner and run serve with {flags}.")


def status(options: argparse.Namespace) -> None:
    with open_existing(options.log, read_only=True) as log:
        found = [_status(log, *scope) for scope in _selected(log, options)]
        owner = _owner(Path(options.log))
    if options.json:
        return print(json.dumps({"owner": owner, "databases": found}, indent=2))
    print(f"Owner: {owner or 'none'}")
    for item in found:
        window, earliest, oldest = item["window_seconds"], item["earliest"], item["backlog_since"]
        history = f"{timedelta(seconds=window)}" if window else "unlimited" if item["history"] else "off"
        if earliest:
            history += f", from SeqId {earliest['seq_id']} at {earliest['time']}"
        print(f"\n{item['tenant']}/{item['database']}{' (deleted)' if item['deleted'] else ''}")
        print(f"  Chroma:       {item['location'] or 'unknown'}")
        print(f"  Collections:  {len(item['collections'])}")
        for name, reason in item["quarantined"].items():
            print(f"  Quarantined:  {name} ({reason})")
        print(f"  Applied:      SeqId {item['applied_seq_id']} of {item['newest_seq_id']}")
        print(f"  Backlog:      {item['backlog']} record(s){f' since {oldest}' if oldest else ''}")
        print(f"  Dead letters: {item['dead_letters']}")
        print(f"  History:      {history}")


def dead_letters(options: argparse.Namespace) -> None:
    with open_existing(options.log, read_only=True) as log:
        for tenant, name in _selected(log, options):
            streams = Streams.of(log, tenant, name)
            for letter in DeadLetters(streams.dead_letters, Catalog(streams)):
                line = {"tenant": tenant, "database": name, **letter._asdict()}
                print(json.dumps(line, default=lambda embedding: embedding.tolist()))


def _selected(log: Ingest, options: argparse.Namespace) -> list[tuple[str, str]]:
    known = sorted(databases(log))
    found = [scope for scope in known if _is_selected(options, *scope)]
    if not found and (options.tenant or options.database):
        raise InvalidArgumentError(f"the log has no such database; it has {list(map('/'.join, known))}")
    return found


def _is_selected(options: argparse.Namespace, tenant: str, name: str) -> bool:
    return options.tenant in (None, tenant) and options.database in (None, name)


def _unlogged(log: Ingest) -> list[tuple[str, str]]:
    """Return the databases that have collections in the original, but never were in the log."""
    inventories = [Inventory(log).read()]
    originals = {Evidence(Streams.of(log, *scope)).locate_original() for scope in databases(log)}
    if None not in originals:
        inventories += [tenants_in(Path(path)) for path in originals if path and os.path.isabs(path)]
    used = {(t, name) for tenants in inventories for t in tenants for name in tenants[t] if tenants[t][name]}
    return sorted(used - {scope for scope in databases(log) if Catalog(Streams.of(log, *scope)).revision})


def _gaps(log: Ingest) -> Iterator[str]:
    """Name the databases and collections that cannot be rebuilt."""
    yield from map("/".join, _unlogged(log))
    for scope in sorted(databases(log)):
        catalog = Catalog(streams := Streams.of(log, *scope))
        sources = find_sources(streams, catalog) if catalog.history else {}
        for key, entry in catalog.existing().items():
            if not sources.get(key):
                yield "/".join((*scope, entry.name))


def _rebuildable(log: Ingest, options: argparse.Namespace) -> dict[tuple[str, str], bool]:
    """Return the databases that existed at the requested point, and whether each has a history."""
    found, omitted = {}, []
    for scope in _selected(log, options):
        streams = Streams.of(log, *scope)
        if streams.catalog.positions().purged:
            raise IncompleteHistoryError(f"{streams.catalog.name} was purged; use a backup of the log")
        catalog = Catalog(streams, find_end(streams.writes, Catalog(streams), options.until)[0])
        if catalog.existing() and not catalog.history:
            omitted.append(scope)
        elif catalog.existing() or (catalog.revision and not catalog.dropped):
            found[scope] = catalog.history
    for scope in omitted + [scope for scope in _unlogged(log) if _is_selected(options, *scope)]:
        message = f"database {'/'.join(scope)} has no history for the requested point"
        if not options.allow_incomplete:
            raise IncompleteHistoryError(f"{message}; --allow-incomplete rebuilds any others")
        logger.warning("%s, so it is omitted", message)
    if not any(found.values()):
        raise IncompleteHistoryError(
            "the log has no history for the requested point; history starts when serve is run with --history"
        )
    return found


@contextmanager
def _new_directory(path: Path) -> Iterator[Client]:
    """Yield a client of an empty directory, which is emptied again on failure."""
    # Opening a damaged database could hang, and opening one that is being served could damage it.
    if path.exists() and any(path.iterdir()):
        raise InvalidArgumentError(f"{path} is not empty; rebuild into a new directory")
    with ExitStack() as undo:
        undo.callback(_empty, path)
        with check_client(chromadb.PersistentClient(path, Settings(anonymized_telemetry=False))) as client:
            yield client
        undo.pop_all()


def _empty(directory: Path) -> None:
    with suppress(OSError):
        for path in directory.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def _connect(options: argparse.Namespace) -> Client:
    credentials = read_headers(options.credentials) if options.credentials else {}
    try:
        return server_client(options.upstream, credentials)
    except ValueError as error:  # Chroma's client reports every failure to connect this way.
        raise ConnectionError(f"cannot reach Chroma at {options.upstream}: {error}") from None


def _create_tenant(client: Client, tenant: str) -> None:
    try:
        client._server.get_tenant(tenant)
    except NotFoundError:
        client._server.create_tenant(tenant)


def _create_database(client: Client, tenant: str, name: str) -> Database:
    _create_tenant(client, tenant)
    server = client._server
    try:
        server.get_database(name, tenant)
    except NotFoundError:
        server.create_database(name, tenant)
    return Database(client, tenant, name)


def _owner(directory: Path) -> str | None:
    if not (directory / "LOCK").exists():  # A snapshot has no lock file.
        return None
    with (directory / "LOCK").open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return file.read().removeprefix("stratalog, ").partition(" in ")[0].strip()
    return None


def _status(log: Ingest, tenant: str, name: str) -> dict[str, Any]:
    streams = Streams.of(log, tenant, name)
    catalog, state = Catalog(streams), Progress(streams.progress).state
    writes, damaged = streams.writes.positions(), catalog.quarantined(state.generation)
    oldest = next(streams.writes.records(max(state.position, writes.purged)), None)
    earliest = {"seq_id": catalog.fold["position"], "time": format_time(catalog.fold["unix_micros"])}
    return {
        "tenant": tenant,
        "database": name,
        "deleted": catalog.dropped and not catalog.existing(),
        "location": state.location,
        "collections": sorted(entry.name for entry in catalog.existing().values()),
        "quarantined": {catalog.entries[key].name: damaged[key]["reason"] for key in damaged},
        "applied_seq_id": state.position,
        "newest_seq_id": writes.newest,
        "backlog": writes.next_offset - 1 - state.offset,
        "backlog_since": oldest and format_time(oldest.unix_micros),
        "dead_letters": len(streams.dead_letters.collection.stats().log_offsets),
        "history": catalog.history,
        "window_seconds": catalog.window,
        "earliest": earliest if catalog.history and catalog.fold["position"] else None,
    }


def _point(text: str) -> int | datetime:
    try:
        return int(text) if text.isdecimal() else datetime.fromisoformat(text)
    except ValueError:
        raise argparse.ArgumentTypeError("expected a SeqId, or a time such as 2030-01-31T14:30") from None
