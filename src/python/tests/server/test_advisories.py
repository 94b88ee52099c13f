"""Checks what the security policy says about Chroma's advisories for code injection."""

import pytest
from chromadb.api.types import EmbeddingFunction
from chromadb.utils.embedding_functions import known_embedding_functions

from ..store.conftest import connect
from .conftest import COLLECTIONS


class Tripwire(EmbeddingFunction):
    """Creates a file when it is built from a configuration."""

    def __init__(self):
        pass

    def __call__(self, input):
        return [[1.0] for _ in input]

    @staticmethod
    def build_from_config(config):
        open(config["path"], "w").close()
        return Tripwire()


def with_tripwire(function, *arguments):
    known_embedding_functions["tripwire"] = Tripwire
    function(*arguments)


@pytest.mark.long
def test_only_a_client_builds_a_stored_embedding_function(data, serve, tmp_path, monkeypatch):
    built = tmp_path / "built"
    settings = {"embedding_function": {"type": "known", "name": "tripwire", "config": {"path": str(built)}}}
    front = serve(through=[with_tripwire])
    created = front.http.post(COLLECTIONS, json={"name": "notes", "configuration": settings})
    path = f"{COLLECTIONS}/{created.raise_for_status().json()['id']}"
    front.http.put(path, json={"new_configuration": settings}).raise_for_status()
    front.http.post(f"{path}/add", json={"ids": ["a"], "embeddings": [[1.0]]}).raise_for_status()
    assert front.stop() == 0
    front.start()
    assert front.http.get(f"{path}/count").json() == 1
    assert front.stop() == 0 and not built.exists()

    monkeypatch.setitem(known_embedding_functions, "tripwire", Tripwire)
    with connect(data) as client:
        client.get_collection("notes").query(query_texts=["a"])
    assert built.exists()
