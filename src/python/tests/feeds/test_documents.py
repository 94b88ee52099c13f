"""The recipes of the guide to documents do what it says."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import stratalog
from stratalog.errors import OffsetConflictError
from stratalog.stores.sqlite import SQLite

from ..conftest import TIMEOUT, files_containing
from ..test_docs import CODE_BLOCK
from .pipeline import ROOT
from .test_hosted_models import Provider
from .test_labels import model

_, HOSTED_MODEL, ERASURE = CODE_BLOCK.findall((ROOT / "docs/guide/documents.md").read_text())


class Service(BaseHTTPRequestHandler):
    def do_POST(self):
        texts = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["inputs"]
        self.server.requests += 1
        self.send_response(400 if "too long" in texts else 429 if self.server.requests % 4 == 0 else 200)
        self.end_headers()
        self.wfile.write(json.dumps([vector.tolist() for vector in model("any")(texts)]).encode())


def test_only_the_text_of_a_400_becomes_a_dead_letter(create, ingest):
    with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        server.requests, names = 0, {"stratalog": stratalog}
        threading.Thread(target=server.serve_forever).start()
        try:
            exec(HOSTED_MODEL.replace("8080", str(server.server_port)), names)  # noqa: S102
            with ingest.feed(store := create(embed=names["model"]), "cursor", dead_letters="letters") as feed:
                seq_ids = ingest.collection("acme").append_columns(
                    list("abc"), documents=["one", "too long", "three"]
                )
                feed.wait_for("acme", seq_ids[-1], TIMEOUT)
        finally:
            server.shutdown()
    assert [letter.metadata["id"] for letter in ingest.collection("letters").read()] == ["b"]
    assert {match.id for match in store.search("acme", [1.0] * 384)} == {"a", "c"}


def test_erased_document_leaves_the_log_and_the_others_stay(tmp_path):
    def contents(store):
        return sorted((match.id, *match[2:]) for match in store.search("acme", [1.0] * 384))

    provider = Provider()
    store, new = (SQLite(tmp_path / name, dimensions=384, embed=provider, split=str.split) for name in "ab")
    with stratalog.Ingest.open(tmp_path / "log") as ingest, ingest.feed(store, "items") as feed:
        acme = ingest.collection("acme")
        acme.append([{"id": "memo", "document": "secret"}, {"id": "a", "document": "one two", "uri": "uri"}])
        feed.wait_for(
            "acme", acme.append([{"id": "a", "metadata": {"team": "sales"}}, {"id": "b"}])[-1], TIMEOUT
        )
        provider.billed.clear()
        assert files_containing(tmp_path / "log", b"secret")
        exec(ERASURE, {"stratalog": stratalog, "ingest": ingest, "feed": feed, "acme": acme})  # noqa: S102
        assert (files_containing(tmp_path / "log", b"secret"), provider.billed) == ([], {})
        with ingest.feed(new, "new", skip_purged=True) as second:
            second.wait_for("acme", acme.stats().last_seq_id, TIMEOUT)
    assert (
        contents(store) == contents(new) == [("a", text, "uri", {"team": "sales"}) for text in ("one", "two")]
    )


def test_erasure_changes_no_row_whose_history_was_purged(create, ingest):
    acme = ingest.collection("acme")
    with ingest.feed(store := create(embed=model("any")), "items") as feed:
        feed.wait_for("acme", first := acme.append([{"id": "a", "document": "first"}])[-1], TIMEOUT)
        acme.purge(first)
        acme.append([{"id": "a", "operation": "add", "document": "ignored"}])
        exec(ERASURE, {"stratalog": stratalog, "ingest": ingest, "feed": feed, "acme": acme})  # noqa: S102
    assert [match.document for match in store.search("acme", "first")] == ["first"]


def test_erasure_undoes_no_concurrent_write(ingest, monkeypatch):
    def write_meanwhile(*arguments):
        acme.append([{"id": "a", "document": "new"}])
        return materialize(*arguments)

    acme, materialize = ingest.collection("acme"), stratalog.materialize
    acme.append([{"id": "a", "document": "old"}])
    monkeypatch.setattr(stratalog, "materialize", write_meanwhile)
    with pytest.raises(OffsetConflictError):
        exec(ERASURE, {"stratalog": stratalog, "acme": acme})  # noqa: S102
    assert [row.document for row in materialize(acme.read(), []).upserts] == ["new"]
