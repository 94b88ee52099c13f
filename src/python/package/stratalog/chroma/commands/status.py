"""The ``status`` and ``dead-letters`` subcommands. They work beside the directory's owner."""

from __future__ import annotations

import argparse
import json
from datetime import timedelta
from typing import Any

from ..._native import verify
from ...ingest import Ingest
from ..messages import printable
from ..store.catalog import Catalog, Entry
from ..store.dead_letters import DeadLetters
from ..store.directory import Directory
from ..store.files import free_bytes
from ..store.history import History, earliest_point
from ..store.ownership import current_owner
from ..store.state import CollectionState, Manifest
from ..store.streams import cure
from ..store.tasks import running_tasks
from .access import read_log


def status(arguments: argparse.Namespace) -> None:
    directory = Directory(arguments.path)
    tasks = running_tasks(directory.tasks)
    if directory.unfinished.exists() and (tasks or current_owner(directory)):
        return print(json.dumps({"tasks": tasks}) if arguments.json else "\n".join(["Being written", *tasks]))
    with read_log(directory) as log:
        catalog, states = Catalog(log), Manifest(log).states
        damaged = {key for key in catalog.entries if not History(log, key).is_readable()}
        collections = [
            _describe(log, key, entry, states.get(key, CollectionState()), key in damaged)
            for key, entry in catalog.entries.items()
        ]
        start, letters, newest = earliest_point(log, catalog), len(DeadLetters(log)), log.committed
    owner = current_owner(directory)
    usage = directory.disk_usage() | {"free": free_bytes(directory.path)}
    is_intact = not damaged and verify(directory.log)["clean"]
    health = "intact" if is_intact else f"damaged; {cure(directory.log)}"
    if arguments.json:
        history = {"window_seconds": catalog.window, "earliest_seq_id": start.seq_id, "newest_seq_id": newest}
        report = {
            "owner": owner and {"pid": owner.pid, "url": owner.url},
            "bytes": usage,
            "history": history,
            "dead_letters": letters,
            "tasks": tasks,
        }
        return print(json.dumps(report | {"log": health, "collections": collections}, indent=2))
    address = f", at {owner.url}" if owner and owner.url else ""
    print(f"Owner:        process {owner.pid or 'unknown'}{address}" if owner else "Owner:        none")
    print(f"Log:          {health}")
    print("Disk:        ", ", ".join(f"{name} {size / 2**20:.1f} MiB" for name, size in usage.items()))
    print(
        f"History:      {timedelta(seconds=catalog.window)}, from {start if start.seq_id else 'the beginning'}"
    )
    print(f"Dead letters: {letters}")
    for task in tasks:
        print(f"In progress:  {task}")
    print(f"Collections:  {len(collections)}")
    for item in collections:
        details = [item["state"], item["error"], item["backlog"] and f"{item['backlog']} record(s) to apply"]
        name = f"{item['tenant']}/{item['database']}/{item['name']}"
        print(printable(f"  {name}: {'; '.join(filter(None, details))}"))


def dead_letters(arguments: argparse.Namespace) -> None:
    with read_log(Directory(arguments.path)) as log:
        for letter in DeadLetters(log):
            print(json.dumps(letter._asdict(), default=lambda embedding: embedding.tolist()))


def _describe(
    log: Ingest, key: str, entry: Entry, state: CollectionState, is_damaged: bool
) -> dict[str, Any]:
    if is_damaged:
        condition = "damaged"
    elif state.error:
        condition = "failed"
    else:
        condition = "ready" if state.id else "to be filled"
    return {
        "tenant": entry.tenant,
        "database": entry.database,
        "name": entry.name,
        "id": key,
        "state": condition,
        "error": state.error,
        "backlog": max(History(log, key).writes.positions().next_offset - 1 - state.offset, 0),
    }
