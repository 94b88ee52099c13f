"""Compares the server's replies to raw requests with those of a stock Chroma server."""

import base64
import json
import re
import struct
from uuid import uuid4

import chromadb
import httpx
import numpy as np
import pytest

from ..store.conftest import kill
from ..store.test_differential import compare_edge_cases
from ..store.workload import contents
from .conftest import COLLECTIONS


def encoded(*values):
    return base64.b64encode(struct.pack(f"<{len(values)}f", *values)).decode()


def one(**fields):
    return {"ids": ["x"], "embeddings": [[1, 2]]} | fields


METADATAS = [{}, None, {"": 1}, {"#a": 1}, {"$a": 1}, {"a": None}, {"a": {"b": 1}}, {"a": [1, "b"]}, [1]]
METADATAS += [{"a": [1, 2.5]}, {"a": [[1]]}, {"a": [None]}, {"a": 2**63}, {"a": 2**70}, {"a": True, "b": 1.0}]
METADATAS += [{"a": []}, {"chroma:document": "d"}, {"chroma:uri": "u"}, {"chroma:other": 1}, {"a": "\0"}]
EMBEDDINGS = [[encoded(3, 4)], [encoded(3)], [encoded(1, float("nan"))], ["AAA="], ["?"], [""], [[]], [None]]
EMBEDDINGS += [None, [], [[1e39, 1]], [[True, 1]], [["1", 2]], [[1, 2, 3]], [1, 2], "x"]
WRITES = [
    *(one(metadatas=[metadata]) for metadata in METADATAS),
    *(one(embeddings=embeddings) for embeddings in EMBEDDINGS),
    *(one(ids=ids) for ids in ([], [""], [1], [None], None, "x", ["x", "y"], ["a/b"])),
    *(one(documents=documents) for documents in ([], [""], [None], [1], ["a", "b"])),
    one(uris=["u"], unknown=1),
    one(ids=["x", "x"], embeddings=[[1, 2], [3, 4]]),
    one(ids=["x", "old"], embeddings=[[1, 2], [3]]),
    one(ids=["x", "old"], embeddings=[None, [5, 6]], documents=["a", None]),
    one(ids=["x", "old"], embeddings=[None, [5, 6, 7]]),
    one(ids=["x", "old"], embeddings=[[1, 2], encoded(3, 4)]),
    {"ids": ["old"], "documents": ["text without an embedding"]},
    {"ids": ["old"]},
    {"ids": [], "embeddings": []},
    {},
    b"{",
    b"",
    b'{"ids": ["x"], "embeddings": [[NaN, 1]]}',
    b'{"ids": ["\\ud800"], "embeddings": [[1, 1]]}',
]
DELETES = [
    *({"ids": ids} for ids in ([], None, ["old", "old", "missing"], [""], [1])),
    *({"where": where} for where in ({}, [], 0, "a", {"a": 1}, {"a": 1, "b": 2}, {"a": {"$bad": 1}})),
    *({"where": {"a": 1}, "limit": limit} for limit in (0, 1, -1)),
    *({"where": where, "ids": ids} for where in ({}, {"a": 1}, {"a": 2}) for ids in ([], ["old"])),
    *({"where_document": where} for where in ({}, {"$contains": "ex"}, {"$contains": ""}, {"$regex": "("})),
    {"where": {"$and": [{"a": 1}]}},
    {"where": {"$and": []}},
    {"ids": ["old"], "limit": 1},
    {},
    b"[",
]


@pytest.mark.parametrize("operation", ["add", "update", "upsert", "delete"])
def test_writes_match_stock(serve, stock_port, operation):
    front = serve()
    stock = httpx.Client(base_url=f"http://127.0.0.1:{stock_port}", timeout=None)
    paths = {}
    for name, http in (("stock", stock), ("front", front.http)):
        paths[http] = f"{COLLECTIONS}/{http.post(COLLECTIONS, json={'name': name}).json()['id']}"

    def attempt(http, body, restore):
        path = paths[http]
        if restore:
            http.post(f"{path}/delete", json={"ids": ["old", "x", "a/b"]}).raise_for_status()
            seed = one(
                ids=["x" if operation == "update" else "old"], metadatas=[{"a": 1}], documents=["text"]
            )
            http.post(f"{path}/add", json=seed).raise_for_status()
        reply = http.post(
            f"{path}/{operation}", content=body if isinstance(body, bytes) else json.dumps(body)
        )
        state = http.post(f"{path}/get", json={"include": ["embeddings", "metadatas", "documents", "uris"]})
        # The rest of this message comes from the Base64 library.
        text = re.sub('(Invalid base64 string)[^"]*', r"\1", reply.text)
        return reply.status_code, json.loads(text), state.json()

    differences, restore = [], True
    for body in DELETES if operation == "delete" else WRITES:
        expected, found = (attempt(http, body, restore) for http in paths)
        restore = min(expected[0], found[0]) < 300
        if found != expected:
            differences.append(f"{body}: {[pair for pair in zip(expected, found) if pair[0] != pair[1]]}")
    assert not differences, "\n".join(differences)
    for path, headers in [(uuid4(), {}), ("name", {}), (uuid4(), {"content-type": "text/plain"})]:
        expected, found = (
            http.post(f"{COLLECTIONS}/{path}/{operation}", json=one(), headers=headers) for http in paths
        )
        assert (found.status_code, found.json()) == (expected.status_code, expected.json())
    counts = ("backlog", "dead_letters", "filling", "failing", "failed", "repairs", "repair_failures")
    assert front.status() == {"chroma_up": True, **dict.fromkeys(counts, 0)}


def test_offer_of_http2_matches_stock(serve, stock_port):
    """Java's ``HttpClient`` and ``curl --http2`` make this offer with every request."""
    offer = {"connection": "Upgrade, HTTP2-Settings", "upgrade": "h2c", "http2-settings": "AAMAAABkAAQCAAAA"}

    def replies(port):
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=offer, timeout=None) as http:
            path = f"{COLLECTIONS}/{http.post(COLLECTIONS, json={'name': 'notes'}).json()['id']}"
            chunks = [json.dumps(one(ids=["y"])).encode(), b" " * (1 << 20)]
            found = [
                http.post(f"{path}/add", json=one()),
                http.post(f"{path}/add", content=iter(chunks)),
                http.post(f"{path}/get", json={}),
                http.get(f"{path}/count"),
            ]
        return [(reply.status_code, reply.json()) for reply in found]

    assert (found := replies(serve().port)) == replies(stock_port)
    assert found[-1] == (200, 2)


def test_edge_cases_of_the_python_client(serve, stock_port):
    compare_edge_cases(chromadb.HttpClient("127.0.0.1", stock_port), serve().client(), is_remote=True)


def test_catalog_matches_stock(serve, stock_port):
    def send(http, method, path, body=None):
        if "ID" in path:
            path = path.replace("ID", http.get(f"{COLLECTIONS}/first").json()["id"])
        reply = http.request(method, path, json=body)
        found = json.loads(re.sub(r"[0-9a-f-]{36}", "ID", reply.text))
        # Chroma lists collections in the order of their random IDs.
        return reply.status_code, sorted(found, key=lambda item: item["name"]) if isinstance(
            found, list
        ) else found

    tenants, other = "/api/v2/tenants", "/api/v2/tenants/acme/databases/other/collections"
    creations = [{"name": name} for name in ("first", "first", "second", "a", "a..b", "1.2.3.4", "x" * 513)]
    creations += [{"name": "first", "get_or_create": True}, {"name": "third", "metadata": {}}]
    creations += [{"name": "third", "metadata": {"k": 1}, "configuration": {"hnsw": {"space": "ip"}}}]
    changes = [{}, {"new_name": "a"}, {"new_metadata": {}}, {"new_metadata": {"a": None, "b": 1.5}}]
    changes += [{"new_name": "first", "new_configuration": {"hnsw": {"ef_search": 7}}}]
    requests = [
        *(
            ("GET", f"/api/v2/{name}")
            for name in ("version", "pre-flight-checks", "auth/identity", "healthcheck")
        ),
        *(("POST", tenants, {"name": name}) for name in ("acme", "acme")),
        *(("POST", f"{tenants}/acme/databases", {"name": name}) for name in ("zzz", "other", "other", "a b")),
        *(
            ("GET", f"{tenants}/{name}")
            for name in ("acme", "none", "none/databases", "acme/databases?offset=1")
        ),
        *(("GET", f"{tenants}/acme/databases/{name}") for name in ("other", "none", "x")),
        *(("POST", COLLECTIONS, body) for body in creations),
        ("POST", other.replace("other", "none"), {"name": "first"}),
        *(("PUT", f"{COLLECTIONS}/ID", body) for body in changes),
        ("PUT", f"{COLLECTIONS}/{uuid4()}", {"new_name": "other"}),
        *(
            ("GET", COLLECTIONS + end)
            for end in ("", "?offset=3", "?limit=x", "_count", "/none", "/by-id/ID")
        ),
        *(("GET", f"{COLLECTIONS}/ID/{name}") for name in ("count", "fork_count", "indexing_status")),
        *(
            ("POST", f"{COLLECTIONS}/ID/{name}", {"new_name": "new", "searches": []})
            for name in ("fork", "search")
        ),
        ("POST", f"{COLLECTIONS}/ID/get", {"where": {"a": {"$bad": 1}}}),
        ("POST", f"{COLLECTIONS}/ID/add", one()),
        ("POST", f"{COLLECTIONS}/ID/query", {"query_embeddings": [[1, 2]], "ids": ["missing"]}),
        ("GET", f"{other}/by-id/ID"),
        *(("DELETE", path) for path in [f"{COLLECTIONS}/second", f"{tenants}/acme/databases/zzz"] * 2),
    ]
    front, stock = serve(), httpx.Client(base_url=f"http://127.0.0.1:{stock_port}", timeout=None)
    for request in requests:
        np.testing.assert_equal(send(front.http, *request), send(stock, *request), str(request))
    every = front.http.get(COLLECTIONS).json()
    assert [front.http.get(f"{COLLECTIONS}?limit=1&offset={n}").json() for n in (0, 1)] == [
        every[:1],
        every[1:2],
    ]
    assert len(every) > 1 and not front.status()["repairs"]


def test_fill_of_unusual_writes(serve, run, exported):
    """Chroma's Python client refuses many of these, so only the server puts them in a log."""
    front = serve()
    path = f"{COLLECTIONS}/{front.client().create_collection('notes').id}"
    for number, body in enumerate(body for body in WRITES if isinstance(body, dict) and body.get("ids")):
        for operation in ("add", "update", "upsert"):
            ids = [f"{operation}-{number}-{id}" for id in body["ids"]]
            if operation != "add":
                seeds = [f"{operation}-{number}-{id}" for id in ("x", "old")]
                columns = {"embeddings": [[7, 8]] * 2, "metadatas": [{"a": 1}] * 2, "documents": ["seed"] * 2}
                front.http.post(f"{path}/add", json={"ids": seeds, **columns}).raise_for_status()
            assert (
                front.http.post(f"{path}/{operation}", content=json.dumps(body | {"ids": ids})).status_code
                < 500
            )
    for value in (None, 1, ["a"]):  # These would crash Chroma.
        reply = front.http.post(f"{path}/upsert", json=one(metadatas=[{"chroma:document": value}]))
        assert reply.status_code == 400
    expected = contents(front.client())
    run("repair", "--all")
    assert contents(front.client()) == exported() == expected


def test_routes_limits_and_cors(serve, tmp_path):
    (config := tmp_path / "config.yaml").write_text('cors_allow_origins: ["http://app"]\n')
    front = serve(chroma_config=config, max_body_bytes=1000)
    path = f"{COLLECTIONS}/{front.client().create_collection('notes').id}"
    for origin, allowed in (("http://app", "http://app"), ("http://other", None)):
        headers = {"origin": origin}
        replies = [
            front.http.options(f"{path}/add", headers=headers | {"access-control-request-method": "POST"}),
            front.http.post(f"{path}/add", json=one(), headers=headers),
            front.http.post(f"{path}/add", json=one(embeddings=[[1]]), headers=headers),
            front.http.get(f"{path}/count", headers=headers),
        ]
        assert [reply.status_code for reply in replies] == [200, 201, 400, 200]
        assert {reply.headers.get("access-control-allow-origin") for reply in replies} == {allowed}

    large = json.dumps(one(ids=["y"], documents=["d" * 1000])).encode()
    for content in (large, iter([large[:600], large[600:]])):
        assert front.http.post(f"{path}/add", content=content).status_code == 413
    for route in (f"{path}/functions/attach", f"{path}/add/", f"{path}/new", "/api/v1/reset"):
        assert front.http.post(route, json=one(ids=["y"])).status_code == 501
    assert front.http.get("/api/v1/heartbeat").status_code == 410
    assert front.http.get("/api/v2").json()["nanosecond heartbeat"]  # AsyncHttpClient uses this path.
    assert front.http.get("/api/v2/healthcheck").status_code == 200
    assert front.http.get(f"{path}/count").json() == 1


def test_oversized_filter_does_not_reach_chroma(serve):
    front = serve()
    notes = front.client().create_collection("notes")
    notes.add("a", [1], {"k": 1})
    pid = front.chroma().pid
    for route in ("get", "query", "delete"):
        for name, term in {"where": {"k": 1}, "where_document": {"$contains": "text"}}.items():
            body = {"query_embeddings": [[1]], name: {"$or": [term] * 20_000}}
            reply = front.http.post(f"{COLLECTIONS}/{notes.id}/{route}", json=body)
            assert reply.is_error and f"{name} is too large" in reply.text
    malformed = {"ids": ["{" * 2000], "where": {"$or": 1}}
    assert front.http.post(f"{COLLECTIONS}/{notes.id}/get", json=malformed).status_code == 400
    assert notes.get(["a", "{" * 2000], where={"k": 1})["ids"] == ["a"]
    assert front.chroma().pid == pid


def test_tenants_and_databases(serve):
    front = serve()
    admin = front.client()._admin_client
    admin.create_tenant("acme")
    for name in ("kept", "dropped"):
        admin.create_database(name, "acme")
        front.client(tenant="acme", database=name).create_collection("notes").add(name, [[1, 2]])
    kept = front.client(tenant="acme", database="kept").get_collection("notes")
    # Chroma ignores the database in these paths, and the spelling of the ID.
    alias = f"{COLLECTIONS}/{kept.id.hex.upper()}"
    assert front.http.post(f"{alias}/add", json=one()).status_code == 201
    assert front.http.get(f"{alias}/count").json() == 2
    front.http.post(f"{alias}/delete", json={"ids": ["x"]})

    dropped = front.client(tenant="acme", database="dropped").get_collection("notes")
    admin.delete_database("dropped", "acme")
    admin.delete_database("default_database")
    with pytest.raises(chromadb.errors.NotFoundError):
        dropped.add("late", [[1, 2]])

    kill(front.process)
    front.start()
    assert kept.get()["ids"] == ["kept"]
    admin.create_database("dropped", "acme")
    again = front.client(tenant="acme", database="dropped")
    assert again.list_collections() == []
    again.create_collection("notes").add("new", [[1, 2, 3]])
    assert list(contents(again)["notes"]) == ["new"]


def test_changes_to_collections_with_queued_writes(serve):
    front = serve()
    client = front.client()
    notes = client.create_collection("notes")
    notes.add("a", [[1, 2]])
    assert client.get_collection("notes").get_model().dimension == 2
    for key, look_up in {
        "get": client.get_collection,
        "create": client.get_or_create_collection,
        "list": lambda _: client.list_collections()[0],
        "id": lambda _: client.get_collection_by_id(notes.id),
    }.items():
        notes.update("a", metadatas={key: 1})
        assert key in look_up("notes").schema.keys
    notes.update("a", [[3, 4]])
    notes.modify(name="renamed")
    client.create_collection("notes").add("b", [[1, 2, 3]])
    client.delete_collection("notes")
    assert client.create_collection("notes").count() == 0
    assert client.get_collection("renamed").get()["ids"] == ["a"]
    notes.add("c", [[1, 2]])
    client.reset()
    with pytest.raises(chromadb.errors.NotFoundError):
        notes.add("d", [[1, 2]])
    assert front.stop() == 0
    front.start()
    assert client.list_collections() == []
