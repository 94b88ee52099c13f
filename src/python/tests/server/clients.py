"""Runs third-party clients, unchanged, through the server.

They need Haystack and ``npm``, so pytest collects this file only if it is named on the command line.
"""

import asyncio
import os
import shutil
import subprocess
from pathlib import Path

os.environ["HAYSTACK_TELEMETRY_ENABLED"] = "False"  # Haystack reads this on import.

import chromadb
from haystack import Document
from haystack.document_stores.types import DuplicatePolicy
from haystack_integrations.components.retrievers.chroma import ChromaEmbeddingRetriever
from haystack_integrations.document_stores.chroma import ChromaDocumentStore

from ..store.conftest import TIMEOUT


def test_npm_client(serve, tmp_path):
    project = shutil.copytree(Path(__file__).with_name("node"), tmp_path / "node")
    install = ["npm", "ci", "--omit=optional", "--ignore-scripts", "--no-audit", "--no-fund"]
    subprocess.run(install, cwd=project, check=True, timeout=TIMEOUT)
    front = serve()
    subprocess.run(["node", "client.js", str(front.port)], cwd=project, check=True, timeout=TIMEOUT)
    assert front.stop() == 0


def test_async_client(serve):
    async def use(port):
        client = await chromadb.AsyncHttpClient("127.0.0.1", port)
        notes = await client.get_or_create_collection("notes")
        await asyncio.gather(*(notes.add(f"n{k}", [[k, 0]], {"k": k}) for k in range(100)))
        assert front.status()["backlog"] >= 100
        await notes.update("n1", [[0, 0.5]])
        assert await notes.delete(where={"k": {"$gte": 3}}) == {"deleted": 97}
        assert (await notes.query([[0, 1]]))["ids"] == [["n1", "n0", "n2"]]

    front = serve()
    asyncio.run(use(front.port))
    assert front.stop() == 0


def test_haystack(serve):
    front = serve()
    store = ChromaDocumentStore(host="127.0.0.1", port=front.port)
    documents = [
        Document(id=f"n{k}", content=f"text {k}", embedding=[k, 1.0], meta={"k": k}) for k in range(5)
    ]
    assert store.write_documents(documents) == 5
    assert front.status()["backlog"] >= 5
    store.write_documents([Document(id="n4", content="new", embedding=[0.1, 1.0])], DuplicatePolicy.OVERWRITE)
    store.delete_documents(["n0"])
    assert store.delete_by_filter({"field": "meta.k", "operator": "==", "value": 1}) == 1
    assert store.update_by_filter({"field": "meta.k", "operator": "==", "value": 3}, {"seen": True}) == 1
    found = ChromaEmbeddingRetriever(store).run([0.0, 1.0])["documents"]
    assert [document.content for document in found] == ["new", "text 2", "text 3"]
    (seen,) = store.filter_documents({"field": "meta.seen", "operator": "==", "value": True})
    assert (seen.id, asyncio.run(store.count_documents_async())) == ("n3", 3)
    store.delete_all_documents(recreate_index=True)
    assert store.count_documents() == 0
    assert front.stop() == 0
