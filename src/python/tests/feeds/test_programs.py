"""The quick cases of ``stores.py``."""

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from ..conftest import service
from .pipeline import Pipeline


@pytest.fixture(params=["directory", "service"])
def sqlite(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Pipeline]:
    with ExitStack() as stack:
        log = stack.enter_context(service(tmp_path / "log")) if request.param == "service" else str(tmp_path / "log")
        yield Pipeline("sqlite", log, str(tmp_path / "store"), tmp_path / "backup")


def test_qdrant_is_right_after_kills(tmp_path: Path) -> None:
    pytest.importorskip("qdrant_client")
    pipeline = Pipeline("qdrant", str(tmp_path / "log"), str(tmp_path / "store"), tmp_path / "backup")
    pipeline.run_with_kills(2)
    assert pipeline.rows() == pipeline.model


def test_store_of_the_guide_is_right_after_a_random_mix(sqlite: Pipeline) -> None:
    sqlite.run_random_mix(0, 8)
    assert sqlite.rows() == sqlite.model


def test_store_without_positions_is_wrong_after_a_random_mix(sqlite: Pipeline) -> None:
    sqlite.run_random_mix(0, 3, "--forget-positions")
    assert sqlite.rows() != sqlite.model


def test_store_of_the_guide_is_filled_again_after_its_table_is_dropped(sqlite: Pipeline) -> None:
    sqlite.run_random_mix(0, 1)
    with closing(sqlite3.connect(Path(sqlite.store, "store.db"))) as database:
        database.execute("drop table items")
    sqlite.drain()
    assert sqlite.model and sqlite.rows() == sqlite.model
