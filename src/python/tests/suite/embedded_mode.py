"""Replaces the clients that Chroma's fixtures create, with default options and one directory for each test."""

import os
from contextlib import ExitStack
from tempfile import TemporaryDirectory

import pytest
import stratalog.chroma
from chromadb.test import conftest


class Creator:
    """Stands in for the class ``Client`` or, with ``is_admin``, for ``AdminClient``."""

    def __init__(self, directory, is_admin):
        self._directory, self._is_admin = directory, is_admin

    def __call__(self, settings, **scope):
        scope = {name: value for name, value in scope.items() if value}
        client = clients.enter_context(stratalog.chroma.PersistentClient(self._directory, settings, **scope))
        return Admin(client) if self._is_admin else client

    def from_system(self, system, **scope):
        return self(system.settings, **scope)


class Admin:
    def __init__(self, client):
        self.clear_system_cache, self._admin = client.clear_system_cache, client.admin

    def __getattr__(self, name):
        return getattr(self._admin, name)


clients = ExitStack()
if "SUITE_STOCK" not in os.environ:
    # This skips one invariant, which reads Chroma's own queue through private attributes of the client.
    conftest.is_client_in_process = lambda _: False


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup():
    if "SUITE_STOCK" not in os.environ:
        directory = clients.enter_context(TemporaryDirectory())
        conftest.ClientCreator, conftest.AdminClient = Creator(directory, False), Creator(directory, True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown():
    """Close the clients first. A write that became a dead letter then fails the test."""
    try:
        clients.close()
    finally:
        yield
