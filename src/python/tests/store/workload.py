"""A random workload, and a model of Chroma that predicts its result."""

import os
from collections.abc import Iterator
from copy import deepcopy
from itertools import count
from random import Random
from typing import Any

FULL_SIZE = "FULL_SIZE" in os.environ

Operation = tuple[str, str, dict[str, Any]]
Contents = dict[str, dict[str, tuple[Any, ...]]]


def operations(seed: int, name: str = "main", manage_collections: bool = False) -> Iterator[Operation]:
    """Yield writes to a moving window of IDs, so that they conflict and later writes do not hide errors."""
    random, extra = Random(seed), None
    for number in count():
        if manage_collections and random.random() < 0.06:
            new = f"extra-{seed}-{number}"
            method = random.choice(["modify", "delete_collection"]) if extra else "create_collection"
            yield extra or new, method, {"name": new}
            extra = None if method == "delete_collection" else new
        target = extra if extra and random.random() < 0.2 else name
        ids = [f"{seed}-{number // 2 + k}" for k in random.sample(range(5), random.randint(1, 3))]
        (method,) = random.choices(["add", "update", "upsert", "delete", "filter"], [8, 10, 6, 4, 1])
        if method == "filter":
            yield target, "delete", {"where": {"a": random.randrange(3)}}
        elif method == "delete":
            yield target, "delete", {"ids": ids}
        else:
            values = [0, 1, 2] if method == "add" else [0, 1, 2, None]
            columns = {"ids": ids, "metadatas": [{random.choice("abc"): random.choice(values)} for _ in ids]}
            if method != "update" or random.random() < 0.5:
                columns["embeddings"] = [[float(number), float(random.randrange(99))] for _ in ids]
                columns["documents"] = [random.choice([None, f"text {number}"]) for _ in ids]
            yield target, method, columns


def execute(client: Any, operation: Operation) -> None:
    name, method, arguments = operation
    if method.endswith("_collection"):
        getattr(client, method)(name)
    else:
        getattr(client.get_collection(name), method)(**arguments)


def predict(before: Contents, history: list[Operation]) -> Contents:
    state = deepcopy(before)
    for name, method, arguments in history:
        records = state.setdefault(name, {})
        if method == "modify":
            state[arguments["name"]] = state.pop(name)
        elif method == "delete_collection":
            del state[name]
        elif where := arguments.get("where"):
            state[name] = {id: row for id, row in records.items() if not where.items() <= row[2].items()}
        for index, id in enumerate(arguments.get("ids", [])):
            if method == "delete":
                records.pop(id, None)
            elif method != ("add" if id in records else "update"):
                embedding, document, metadata, uri = records.get(id, (None, None, {}, None))
                if "embeddings" in arguments:
                    embedding = arguments["embeddings"][index]
                    document = arguments["documents"][index] or document
                merged = metadata | arguments["metadatas"][index]
                records[id] = (embedding, document, {k: v for k, v in merged.items() if v is not None}, uri)
    return state


def contents(client: Any) -> Contents:
    state = {}
    for collection in client.list_collections():
        found = collection.get(include=["embeddings", "documents", "metadatas", "uris"])
        metadatas = [metadata or {} for metadata in found["metadatas"]]
        # A server sends a float32 as its shortest decimal, which would round differently.
        vectors = found["embeddings"].astype("float32").astype(float).round(4).tolist()
        rows = zip(vectors, found["documents"], metadatas, found["uris"])
        state[collection.name] = dict(zip(found["ids"], rows, strict=True))
    return state
