"""Tests the status page in a browser, at desktop and phone widths.

    STRATALOGD=target/debug/stratalogd CHROMIUM=chromium pytest src/service/tests/status_page.py

Requires ``stratalog`` and ``websocket-client``, which is a dependency of ``chromadb``.
"""

import json
import os
import re
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import stratalog
import websocket

RECORDS = 1234


def wait_for(probe: Callable[[], Any]) -> Any:
    """Poll until ``probe`` returns a truthy value, and return that value."""
    deadline = time.monotonic() + 60
    while True:
        try:
            if value := probe():
                return value
        except OSError:
            pass
        assert time.monotonic() < deadline, "timed out after 60 s"
        time.sleep(0.05)


class Page:
    """A browser tab, controlled through the Chrome DevTools Protocol."""

    def __init__(self, address: str) -> None:
        self.connection = websocket.create_connection(address, timeout=60, suppress_origin=True)
        self.request_id = 0

    def call(self, method: str, **parameters: Any) -> Any:
        self.request_id += 1
        self.connection.send(json.dumps({"id": self.request_id, "method": method, "params": parameters}))
        while (response := json.loads(self.connection.recv())).get("id") != self.request_id:
            pass
        return response["result"]

    def evaluate(self, expression: str) -> Any:
        return self.call("Runtime.evaluate", expression=expression)["result"].get("value")

    def text(self, selector: str) -> str:
        """Return the visible text of an element, or nothing if it does not exist."""
        return self.evaluate(f"document.querySelector({selector!r})?.innerText") or ""


@pytest.fixture
def page(tmp_path: Path) -> Iterator[Page]:
    flags = [
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--remote-debugging-port=0",
    ]
    command = [os.environ["CHROMIUM"], *flags, f"--user-data-dir={tmp_path}", "about:blank"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as browser:
        port_file = tmp_path / "DevToolsActivePort"
        port = wait_for(lambda: port_file.exists() and port_file.read_text().split("\n")[0])
        list_targets = lambda: json.load(urllib.request.urlopen(f"http://127.0.0.1:{port}/json/list"))  # noqa: E731
        tabs = wait_for(lambda: [target for target in list_targets() if target["type"] == "page"])
        yield Page(tabs[0]["webSocketDebuggerUrl"])
        browser.terminate()


@contextmanager
def service(directory: Path, **environment: str) -> Iterator[tuple[stratalog.Ingest, str]]:
    """Start a service, and yield a client and the URL of the status page."""
    command = [os.environ["STRATALOGD"], "--listen", "127.0.0.1:0", "--dir", str(directory / "log")]
    command += ["--status-listen", "127.0.0.1:0"]
    environment["STRATALOG_CREATE_LOG"] = "true"
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | environment) as server:
        try:
            assert server.stdout is not None
            port = server.stdout.readline().split("127.0.0.1:")[1].split(",")[0]
            address = server.stdout.readline().split("status page: ")[1].strip()
            with stratalog.connect(f"http://127.0.0.1:{port}") as ingest:
                yield ingest, address
        finally:
            server.terminate()
        assert server.wait(20) == 0


@pytest.mark.parametrize("width", [1280, 390])
def test_status_page_shows_live_stats(page: Page, tmp_path: Path, width: int) -> None:
    page.call(
        "Emulation.setDeviceMetricsOverride", width=width, height=900, deviceScaleFactor=1, mobile=width < 500
    )
    with service(tmp_path) as (ingest, url):
        notes = ingest.collection("notes")
        seq_ids = notes.append([{"id": str(k)} for k in range(RECORDS)])
        notes.cursor("<b>indexer</b>").advance(seq_ids[233])
        page.call("Page.navigate", url=url)
        wait_for(lambda: "1,000" in page.text("#cursors"))
        assert "As of" in page.text("#banner")
        assert "unpurged records\n1,234" in page.text("#cards")
        assert "compact" not in page.text("body")
        # The cursor's name is escaped.
        assert all("<b>indexer</b>" in page.text(part) for part in ["#cursors", "#waiting"])
        assert page.evaluate("document.documentElement.scrollWidth") <= width, "horizontal overflow"

        notes.append([{"id": "new"}] * 100)
        wait_for(lambda: page.text("#appends .peak") != "peak 0/s")
        for chart in ["appends", "lag"]:
            wait_for(lambda: page.evaluate(f"document.querySelector('#{chart} path').getBBox().height"))
        assert page.evaluate("performance.getEntriesByType('resource').every(r => r.name.startsWith(origin))")
    wait_for(lambda: "has not answered" in page.text("#summary.error"))


def test_stuck_tenant_is_named_until_it_is_consumed(page: Page, tmp_path: Path) -> None:
    is_fixed = threading.Event()

    def consume(tenant: stratalog.CollectionKey, records: stratalog.Records) -> None:
        assert tenant.name != "<i>stuck</i>" or is_fixed.is_set()

    with service(tmp_path) as (ingest, url), ingest.subscribe_all(consume, "indexer", purge=True):
        for tenant in [*map(str, range(500)), "<i>stuck</i>", *map(str, range(500, 1000))]:
            ingest.collection(tenant).append([{"id": "a"}])
        page.call("Page.navigate", url=url)
        wait_for(lambda: "collections\n1,001\ncollections with records\n1\n" in page.text("#cards"))
        page.evaluate("getSelection().selectAllChildren(document.querySelector('#waiting td'))")
        wait_for(lambda: page.text("#summary").startswith("Collection <i>stuck</i> has waited"))
        assert page.evaluate("getSelection().toString()") == "<i>stuck</i>"
        assert re.fullmatch(r"<i>stuck</i>\t.*\t1\tindexer\s*", page.text("#waiting"))

        is_fixed.set()
        wait_for(lambda: page.text("#summary") == "Every consumer has caught up.")
        assert (page.text("#waiting").strip(), page.text("#lag output")) == ("none", "0 s")


def test_holder_with_a_stopped_collection_and_no_lag_is_named(page: Page, tmp_path: Path) -> None:
    def consume(tenant: stratalog.CollectionKey, records: stratalog.Records) -> None:
        ingest.collection(tenant).cursor("indexer").advance(records[-1].seq_id)
        raise stratalog.errors.PermanentError("no such tenant")

    with service(tmp_path) as (ingest, url):
        with ingest.subscribe_all(consume, "indexer", advance_cursor=False):
            ingest.collection("notes").append([{"id": "a"}])
            page.call("Page.navigate", url=url)
            wait_for(lambda: "stopped 1 of the collections of consumer indexer" in page.text("#summary.error"))
            assert all(f"process {os.getpid()} on " in page.text(part) for part in ["#summary", "#cursors"])
            assert page.text("#waiting").strip() == "none"
        wait_for(lambda: "nobody" in page.text("#cursors"))


def test_consumer_that_has_lost_records_is_not_shown_as_caught_up(page: Page, tmp_path: Path) -> None:
    with service(tmp_path, STRATALOG_RETENTION__PAST_CURSORS__MAX_AGE_SECONDS="1") as (ingest, url):
        ingest.collection("notes").cursor("indexer").open()
        ingest.collection("notes").append([{"id": "a"}])
        page.call("Page.navigate", url=url)
        wait_for(lambda: "dropped records of collection notes before consumer indexer" in page.text("#summary.error"))


def test_compaction_is_shown_if_the_log_serves_chroma(page: Page, tmp_path: Path) -> None:
    with service(tmp_path, STRATALOG_CHROMA_SYSDB="127.0.0.1:1") as (_, url):
        page.call("Page.navigate", url=url)
        wait_for(lambda: "records to compact\n0" in page.text("body"))
