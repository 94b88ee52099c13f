"""A connection belongs to the log that it was opened on."""

from pathlib import Path

import pytest
import stratalog
from stratalog import errors

from .conftest import service


def test_a_connection_survives_a_restart_but_refuses_a_different_log(tmp_path: Path) -> None:
    with service(tmp_path / "log") as address:
        ingest = stratalog.connect(address)
        ingest.submit("notes", [{"id": "a"}])
    listen = address.removeprefix("http://")
    with ingest:
        with service(tmp_path / "log", listen):
            assert len(list(ingest.read("notes"))) == 1
        with service(tmp_path / "other", listen):
            with pytest.raises(errors.RepairError, match="replaced or rolled back"):
                list(ingest.read("notes"))
            with pytest.raises(errors.RepairError, match="replaced or rolled back"):
                ingest.submit("notes", [{"id": "b"}])
