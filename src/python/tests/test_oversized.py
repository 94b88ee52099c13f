"""A small Python value can stand for a batch that does not fit in memory."""

import subprocess
import sys

import pytest

from .conftest import TIMEOUT

PROGRAM = """
import itertools, resource, sys
import numpy as np, stratalog
from stratalog.errors import BatchSizeError, LimitError
resource.setrlimit(resource.RLIMIT_AS, (2 << 30, 2 << 30))
text = "d" * 100_000
ids = ["a"] * 100_000
with stratalog.Ingest.open(sys.argv[1] + "/a") as ingest, stratalog.Log.open(sys.argv[1] + "/b") as log:
    collection, stream = ingest.collection("a"), log.stream("a")
    try:
        eval(sys.argv[2])
    except (BatchSizeError, LimitError):
        print("refused", len(collection.append([{"id": "a"}])), len(list(collection.read())), len(list(log.read())))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not enforce RLIMIT_AS")
@pytest.mark.parametrize(
    "call",
    [
        'collection.append([{"id": "a", "document": text}] * 100_000)',
        'collection.append([{"id": "a", "document": text}] * 30_000)',
        'collection.append(itertools.repeat({"id": "a"}))',
        'collection.append(itertools.repeat({"id": "a", "document": text}))',
        'collection.append([{"id": "a", "metadata": {"texts": [text] * 100_000}}])',
        'collection.append([{"id": "a", "metadata": {str(n): text for n in range(100_000)}}])',
        'collection.append([{"id": "a", "embedding": np.broadcast_to(np.float32(1), 1 << 32)}])',
        "collection.append_columns(ids[:30_000], documents=[text] * 30_000)",
        'collection.append_columns(ids[:30_000], metadatas=[{"text": text}] * 30_000)',
        "collection.append_columns(ids[:30_000], embeddings=np.broadcast_to(1.0, (30_000, 60_000)))",
        "collection.append_columns(ids[:30_000], embeddings=[[1.0] * 60_000] * 30_000)",
        'collection.append_columns(itertools.repeat("a"))',
        "stream.append([text.encode()] * 30_000)",
        'stream.append(itertools.repeat(b""))',
    ],
)
def test_oversized_batch_is_refused(tmp_path, call):
    command = [sys.executable, "-c", PROGRAM, tmp_path, call]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT)
    assert (result.returncode, result.stdout) == (0, "refused 1 1 0\n"), result.stderr
