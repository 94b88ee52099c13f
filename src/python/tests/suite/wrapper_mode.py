"""Wraps the clients that Chroma's fixtures create, with default options and one log for each test."""

import os
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import stratalog.chroma
from chromadb.api.client import Client
from chromadb.test import conftest


class WrappingCreator:
    """Stands in for the class ``Client``."""

    def __init__(self):
        self.clients = ExitStack()
        self._directory = Path(self.clients.enter_context(TemporaryDirectory()))

    def __call__(self, *arguments, **options):
        return self._wrap(Client(*arguments, **options))

    def from_system(self, *arguments, **options):
        return self._wrap(Client.from_system(*arguments, **options))

    def _wrap(self, client):
        # An in-memory database needs history.
        persistent = client.get_settings().is_persistent
        log = self._directory / ("log" if persistent else str(id(client._server)))
        return self.clients.enter_context(stratalog.chroma.wrap(client, log, history=not persistent))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup():
    if "SUITE_STOCK" not in os.environ:
        conftest.ClientCreator = WrappingCreator()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown():
    """Close the clients before Chroma stops. A write that became a dead letter then fails the test."""
    try:
        if isinstance(conftest.ClientCreator, WrappingCreator):
            conftest.ClientCreator.clients.close()
    finally:
        yield
