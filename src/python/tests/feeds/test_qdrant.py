"""The quick case of ``stores.py``."""

from pathlib import Path

import pytest

from .pipeline import Pipeline


def test_store_is_right_after_kills(tmp_path: Path) -> None:
    pytest.importorskip("qdrant_client")
    pipeline = Pipeline("qdrant", str(tmp_path / "log"), str(tmp_path / "store"))
    pipeline.run_with_kills(2)
    assert pipeline.rows() == pipeline.model
