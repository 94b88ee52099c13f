"""Tests the status page in a browser, at desktop and phone widths.

    STRATALOGD=target/debug/stratalogd CHROMIUM=chromium pytest src/service/tests/status_page.py

Requires ``stratalog`` and ``websocket-client``, which is a dependency of ``chromadb``.
"""

import json
import os
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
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


@pytest.fixture
def status_url(tmp_path: Path) -> Iterator[str]:
    """Start a service with sample records and yield the URL of its status page."""
    command = [os.environ["STRATALOGD"], "--listen", "127.0.0.1:0", "--dir", str(tmp_path / "log")]
    command += ["--status-listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        port = server.stdout.readline().split("127.0.0.1:")[1].split(",")[0]
        address = server.stdout.readline().split("status page: ")[1].strip()
        with stratalog.connect(f"http://127.0.0.1:{port}") as ingest:
            notes = ingest.collection("notes")
            notes.append([{"id": str(k)} for k in range(RECORDS)])
            notes.cursor("<b>indexer</b>").advance(list(notes.read())[233].seq_id)
            yield address
        server.terminate()
        assert server.wait(20) == 0


@pytest.mark.parametrize("width", [1280, 390])
def test_status_page_shows_live_stats(page: Page, status_url: str, width: int) -> None:
    page.call(
        "Emulation.setDeviceMetricsOverride", width=width, height=900, deviceScaleFactor=1, mobile=width < 500
    )
    page.call("Page.navigate", url=status_url)
    # The page shows zeros until the first statistics, with the cursor's lag, have been collected.
    text = wait_for(lambda: "1,000" in (body := page.evaluate("document.body.innerText") or "") and body)
    assert "As of" in text
    assert "\nrecords\n1,234" in text
    # Chroma does not own the collection.
    assert "records to compact\n0" in text
    # The cursor's name is escaped.
    assert "<b>indexer</b>" in text
    assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth"), "horizontal overflow"
    # The page refreshes automatically.
    before = page.evaluate("document.getElementById('banner').textContent")
    wait_for(lambda: page.evaluate("document.getElementById('banner').textContent") != before)
