"""Surveys the database that a log was applied to, if it still exists, on behalf of ``rebuild``.

That database may be damaged in ways that hang or crash Chroma, or be open in another process. A child process
therefore does the work, on a temporary copy if the database is embedded.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import chromadb
import httpx
from chromadb.errors import ChromaError

from .database import Database, check_client
from .files import stamp
from .fingerprint import Fingerprint

logger = logging.getLogger("stratalog")

SILENCE_SECONDS = 30.0
"""How long the child may go without progress."""
COPY_ATTEMPTS = 3
COPY_CHUNK_BYTES = 16 << 20


def is_serving(url: str) -> bool:
    try:
        httpx.get(f"{url}/heartbeat", timeout=SILENCE_SECONDS)
    except httpx.HTTPError as error:
        logger.warning("could not check %s for writes that bypassed the log: %r", url, error)
        return False
    return True


def inspect(
    location: str, tenant: str, database: str, *damaged: str
) -> dict[str, tuple[str, Fingerprint | None]] | None:
    """Return the name of each collection by ID, with its fingerprint unless it is ``damaged`` or unreadable.

    Returns ``None`` if the database cannot be opened. Failures are logged.
    """
    with TemporaryDirectory(prefix="stratalog-") as scratch:
        output, errors = Path(scratch, "output"), Path(scratch, "errors")
        program = f"import sys; from {__name__} import _main; _main(*sys.argv[1:])"
        # Without -P, a file such as `random.py` in the working directory would be imported.
        command = [sys.executable, "-P", "-c", program, location, tenant, database, scratch, *damaged]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "ANONYMIZED_TELEMETRY": "False"}
        with output.open("wb") as out, errors.open("wb") as err, suppress(OSError):
            child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=out, stderr=err, env=environment
            )
            try:
                size = -1
                while child.returncode is None and size < (size := output.stat().st_size):
                    with suppress(subprocess.TimeoutExpired):
                        child.wait(SILENCE_SECONDS)
            finally:
                child.kill()
                child.wait()
        lines = [json.loads(line) for line in output.read_text().splitlines() if line.endswith("}")]
        reason = (errors.read_text(errors="replace").splitlines() or ["Chroma did not respond"])[-1]
    names, fingerprints = (lines[0], lines[1:]) if lines else (None, [])
    found = {id: Fingerprint(*fields) for line in fingerprints for id, fields in line.items()}
    if names is None or names.keys() - {*found, *damaged}:
        logger.warning("could not check all of %s for writes that bypassed the log: %s", location, reason)
    return None if names is None else {id: (name, found.get(id)) for id, name in names.items()}


def _main(location: str, tenant: str, name: str, scratch: str, *damaged: str) -> None:
    """Print the names of the collections and then each fingerprint. Empty lines report progress."""
    if os.path.isabs(location):
        copy = Path(scratch, "chroma")
        _copy(Path(location), copy)
        client = chromadb.PersistentClient(copy, tenant=tenant, database=name)
    else:
        client = chromadb.HttpClient(location, tenant=tenant, database=name)
    database = Database(check_client(client), tenant, name)
    models = database.models()
    print(json.dumps({id: model.name for id, model in models.items()}), flush=True)
    for id in models.keys() - damaged:
        try:
            print(json.dumps({id: Fingerprint.of(database, id, _report_progress)}), flush=True)
        except ChromaError as error:
            print(error, file=sys.stderr)


def _copy(source: Path, target: Path) -> None:
    """Copy Chroma's files at a moment when nothing writes to them."""
    for _ in range(COPY_ATTEMPTS):
        shutil.rmtree(target, ignore_errors=True)
        before = stamp(source)
        indexes = [path for header in source.glob("*/header.bin") for path in header.parent.iterdir()]
        files = [*source.glob("chroma.sqlite3*"), *indexes]
        with suppress(FileNotFoundError):
            if sum(path.stat().st_size for path in files) > shutil.disk_usage(target.parent).free // 2:
                sys.exit("the temporary directory has no room for a copy; set TMPDIR")
            for path in files:
                (copy := target / path.relative_to(source)).parent.mkdir(parents=True, exist_ok=True)
                with path.open("rb") as reader, copy.open("wb") as writer:
                    while writer.write(reader.read(COPY_CHUNK_BYTES)):
                        _report_progress()
            if stamp(source) == before:
                return
    sys.exit("the database is being written to")


def _report_progress() -> None:
    print(flush=True)
