"""The status page in a browser, on a large screen and on a phone.

    STRATALOGD=target/debug/stratalogd CHROMIUM=chromium pytest src/service/tests/status_page.py

needs `websocket-client`, which `chromadb` brings, and the package `stratalog`.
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

COUNT = 1234


def wait_for(what: Callable[[], Any]) -> Any:
    """The first answer that is one."""
    deadline = time.monotonic() + 60
    while True:
        try:
            if answer := what():
                return answer
        except OSError:
            pass
        assert time.monotonic() < deadline, "expected an answer within 60 s"
        time.sleep(0.05)


class Page:
    """A page of a browser, by its debugger."""

    def __init__(self, address: str) -> None:
        self.connection = websocket.create_connection(address, timeout=60, suppress_origin=True)
        self.last = 0

    def call(self, method: str, **parameters: Any) -> Any:
        self.last += 1
        self.connection.send(json.dumps({"id": self.last, "method": method, "params": parameters}))
        while (answer := json.loads(self.connection.recv())).get("id") != self.last:
            pass
        return answer["result"]

    def value(self, expression: str) -> Any:
        return self.call("Runtime.evaluate", expression=expression)["result"].get("value")


@pytest.fixture
def page(tmp_path: Path) -> Iterator[Page]:
    flags = ["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--remote-debugging-port=0"]
    command = [os.environ["CHROMIUM"], *flags, f"--user-data-dir={tmp_path}", "about:blank"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as browser:
        said = tmp_path / "DevToolsActivePort"
        port = wait_for(lambda: said.exists() and said.read_text().split("\n")[0])
        pages = lambda: json.load(urllib.request.urlopen(f"http://127.0.0.1:{port}/json/list"))  # noqa: E731
        found = wait_for(lambda: [one for one in pages() if one["type"] == "page"])
        yield Page(found[0]["webSocketDebuggerUrl"])
        browser.terminate()


@pytest.fixture
def status(tmp_path: Path) -> Iterator[str]:
    """The address of the status page of a service with a few records."""
    command = [os.environ["STRATALOGD"], "--listen", "127.0.0.1:0", "--dir", str(tmp_path / "log")]
    command += ["--status-listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        port = server.stdout.readline().split("127.0.0.1:")[1].split(",")[0]
        address = server.stdout.readline().split("status page: ")[1].strip()
        with stratalog.connect(f"http://127.0.0.1:{port}") as ingest:
            ingest.submit("notes", [{"id": str(k)} for k in range(COUNT)])
            ingest.advance_cursor("notes", "<b>indexer</b>", 234)
            yield address
        server.terminate()
        assert server.wait(20) == 0


@pytest.mark.parametrize("width", [1280, 390])
def test_the_page_shows_what_the_service_does(page: Page, status: str, width: int) -> None:
    page.call("Emulation.setDeviceMetricsOverride", width=width, height=900, deviceScaleFactor=1, mobile=width < 500)
    page.call("Page.navigate", url=status)
    text = wait_for(lambda: "As of" in (said := page.value("document.body.innerText") or "") and said)
    assert "newest SeqId\n1,235" in text
    assert "records to compact\n1,234" in text
    # A name is text, whatever it holds, and has a lag.
    assert "<b>indexer</b>" in text and "1,000" in text
    assert page.value("document.documentElement.scrollWidth <= window.innerWidth"), "it is wider than the screen"
    # It goes on by itself.
    before = page.value("document.getElementById('banner').textContent")
    wait_for(lambda: page.value("document.getElementById('banner').textContent") != before)
