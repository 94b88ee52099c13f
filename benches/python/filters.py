"""Compares ``get``, and a search with ``where``, with each database's own query on the same table.

    TEST_SERVER=pgvector src/postgres/cluster --one python benches/python/filters.py

The rows are those of ``stores.py``, in a small and a large table, and each has a list of readers. The filters pass 100%, 10% and
0.1% of them. The peer is the fastest of a database's queries whose recall at 10 is at least ours, or else the one with the best
recall. A ratio is its time over ours. This needs the stores' extras, and the package ``pgvector``.
"""

from __future__ import annotations

import argparse
import random
import statistics
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import samples
from store_peers import PEERS, Record
from stores import Case, fill, median_time, tenant

SIZES = {"small": 1000, "large": 24_000}
QUERIES = 20
TIMED_QUERIES = 5
"""The queries of one round. The recall is that of all."""
LIMIT = 10
SHARES = {"everyone": 1.0, "team": 0.1, "ann": 0.001}
"""The share of the rows that each reader may read."""

Search = Callable[[Any], list[str]]
"""A function from a vector to the IDs of the nearest rows that pass a filter."""


class Table(NamedTuple):
    """A filled table, and the vectors to search for in it."""

    kind: str
    size: str
    store: Any
    peer: Any
    records: list[Record]
    queries: list[Any]


def sqlite_queries(peer: Any, collection: str, reader: str) -> Iterator[Search]:
    def search(query: Any) -> list[str]:
        select = """select id, embedding from items where collection = ?
            and exists (select 1 from json_each(metadata, '$.readers') where value = ?) and embedding is not null"""
        ids, blobs = zip(*peer.connect().execute(select, [collection, reader]), strict=True)
        vectors = np.frombuffer(b"".join(blobs), np.float32).reshape(len(ids), -1)
        return [ids[index] for index in nearest(vectors, query)]

    yield search


def pgvector_queries(peer: Any, collection: str, reader: str) -> Iterator[Search]:
    def search(settings: str, query: Any) -> list[str]:
        select = """select id, document, uri, metadata from items where collection = %s and metadata -> 'readers' ? %s
            and embedding is not null order by embedding <=> %s limit %s"""
        with peer.pool.connection() as connection:
            connection.execute(f"reset all; {settings}", prepare=False)
            rows = connection.execute(select, [collection, reader, query, LIMIT], prepare=False)
            return [id for id, *_ in rows]

    with peer.pool.connection() as connection:
        connection.execute("analyze items")
    yield partial(search, "set enable_indexscan = off")
    for width in (40, 100, 200):
        scan = f"set hnsw.iterative_scan = strict_order; set hnsw.ef_search = {width}; set enable_sort = off"
        yield partial(search, scan)


def lancedb_queries(peer: Any, collection: str, reader: str) -> Iterator[Search]:
    def search(query: Any) -> list[str]:
        # No other key has such a value, which a filter in general cannot know.
        where = f"""collection = '{collection}' and contains(metadata, '"{reader}"')"""
        found = table.search(query).distance_type("cosine").where(where).limit(LIMIT)
        return [item["id"] for item in found.select(["id", "document", "metadata", "_distance"]).to_list()]

    table = peer.database.open_table("items")
    yield search


def chroma_queries(peer: Any, collection: str, reader: str) -> Iterator[Search]:
    def search(query: Any) -> list[str]:
        where = {"readers": {"$contains": reader}}
        ids: list[str] = peer.collection(collection).query([query], n_results=LIMIT, where=where)["ids"][0]
        return ids

    yield search


OWN_QUERIES = {
    "sqlite": sqlite_queries,
    "pgvector": pgvector_queries,
    "lancedb": lancedb_queries,
    "chroma": chroma_queries,
}


def nearest(vectors: Any, query: Any) -> Any:
    return np.argsort(-(vectors @ query) / np.linalg.norm(vectors, axis=1))[:LIMIT]


def give_readers(records: list[Record]) -> list[Record]:
    """Let each reader read a random share of the rows, and at least one."""
    rng = random.Random(1)
    readers: list[list[str]] = [[] for _ in records]
    for reader, share in SHARES.items():
        for names in rng.sample(readers, max(1, round(share * len(records)))):
            names.append(reader)
    return [
        record | {"metadata": record["metadata"] | {"readers": names}}
        for record, names in zip(records, readers, strict=True)
    ]


def measure_recall(search: Search, passing: list[Record], queries: list[Any]) -> float:
    vectors = np.stack([record["embedding"] for record in passing])
    shares = []
    for query in queries:
        expected = {passing[index]["id"] for index in nearest(vectors, query)}
        shares.append(len(expected.intersection(search(query))) / len(expected))
    return statistics.mean(shares)


def compare_where(table: Table, reader: str, rounds: int, file: samples.Samples) -> None:
    def ours(query: Any) -> list[str]:
        return [match.id for match in table.store.search(tenant(0), query, LIMIT, where={"readers": reader})]

    passing = [record for record in table.records if reader in record["metadata"]["readers"]]
    choices = list(OWN_QUERIES[table.kind](table.peer, str(tenant(0)), reader))
    recalls = {call: measure_recall(call, passing, table.queries) for call in [ours, *choices]}
    needed = min(recalls[ours], max(recalls[call] for call in choices))
    good = [call for call in choices if recalls[call] >= needed]
    theirs = good[0] if len(good) == 1 else min(good, key=partial(median_time, arguments=table.queries))

    timed = table.queries[:TIMED_QUERIES]
    times = samples.interleave(partial(median_time, ours, timed), partial(median_time, theirs, timed), rounds)
    name = f"where-{100 * SHARES[reader]:g}-{table.size}-{table.kind}"
    print(
        f"| {name} | {samples.summarize(*times)} | {recalls[ours]:.3f} | {recalls[theirs]:.3f} |", flush=True
    )
    file.add(name, *times)
    file.add(f"{name} (recall)", [recalls[ours]], [recalls[theirs]])


def compare_get(table: Table, count: int, rounds: int, file: samples.Samples) -> None:
    rng, ids = random.Random(2), [record["id"] for record in table.records]
    requests = [rng.sample(ids, min(count, len(ids))) for _ in range(TIMED_QUERIES)]
    ours, theirs = partial(table.store.get, tenant(0)), partial(table.peer.get, str(tenant(0)))
    assert len(ours(requests[0])) == len(theirs(requests[0])) == len(requests[0])
    times = samples.interleave(
        partial(median_time, ours, requests), partial(median_time, theirs, requests), rounds
    )
    name = f"get-{count}-{table.kind}"
    print(f"| {name} | {samples.summarize(*times)} | | |", flush=True)
    file.add(name, *times)


def compare(case: Case, size: str, rounds: int, file: samples.Samples) -> None:
    records = give_readers(case.records(max(1, round(SIZES[size] * case.scale))))
    queries = [record["embedding"] for record in case.records(QUERIES, seed=2)]
    with case.start() as (peer, store, ingest):
        fill(ingest, store, records)
        table = Table(case.kind, size, store, peer, records, queries)
        for reader in SHARES:
            compare_where(table, reader, rounds, file)
        for count in (10, 1000) if size == "large" else ():
            compare_get(table, count, rounds, file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--stores", nargs="+", choices=PEERS, default=list(PEERS))
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--scale", type=float, default=1, help="multiplies the number of rows")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--directory", help="where to put the files; defaults to the temporary directory")
    samples.add_option(parser)
    args = parser.parse_args()
    file = samples.Samples(args.csv)
    print("| Workload | Ours, ms | Peer, ms | Ratio | Range | Our recall | Peer's recall |")
    print("|---|--:|--:|--:|---|--:|--:|")
    for kind in args.stores:
        for size in args.sizes:
            compare(Case(kind, 384, args.scale, args.directory), size, args.rounds, file)


if __name__ == "__main__":
    main()
