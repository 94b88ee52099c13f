"""The recipes of the guide to documents do what it says."""

import itertools
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import numpy as np
import pytest
import stratalog

from ..conftest import TIMEOUT
from ..test_docs import CODE_BLOCK
from .pipeline import ROOT
from .test_labels import model

*_, HOSTED_MODEL = CODE_BLOCK.findall((ROOT / "docs/guide/documents.md").read_text())


class Service(BaseHTTPRequestHandler):
    def do_POST(self):
        texts = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["inputs"]
        status, headers = self.server.answer(texts)
        self.send_response(status)
        for header in headers.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(json.dumps([vector.tolist() for vector in model("any")(texts)]).encode())


@contextmanager
def hosted_model(answer):
    """Yield the names that the guide defines, for a server whose status and headers ``answer`` returns."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        server.answer, names = answer, {"stratalog": stratalog}
        threading.Thread(target=server.serve_forever).start()
        try:
            exec(HOSTED_MODEL.replace("8080", str(server.server_port)), names)  # noqa: S102
            yield names
        finally:
            server.shutdown()


@pytest.mark.parametrize("status", [400, 413, 422])
def test_only_the_refused_text_becomes_a_dead_letter(create, ingest, status):
    def answer(texts):
        return (status if "too long" in texts else next(statuses)), {}

    statuses = itertools.cycle([200, 200, 200, 429])
    with hosted_model(answer) as names:
        store = create(embed=names["model"])
        with ingest.feed(store, "cursor", dead_letters="letters") as feed:
            seq_ids = ingest.collection("acme").append_columns(
                list("abc"), documents=["one", "too long", "three"]
            )
            feed.wait_for("acme", seq_ids[-1], TIMEOUT)
    assert [letter.metadata["id"] for letter in ingest.collection("letters").read()] == ["b"]
    assert {match.id for match in store.search("acme", [1.0] * 384)} == {"a", "c"}


def test_hosted_model_waits_for_retry_after():
    pauses = []
    with hosted_model(lambda texts: (200, {}) if pauses else (429, {"Retry-After": "7"})) as names:
        names["time"] = SimpleNamespace(sleep=pauses.append)
        assert np.shape(names["call"](["text"])) == (1, 384)
    assert pauses == [7]
