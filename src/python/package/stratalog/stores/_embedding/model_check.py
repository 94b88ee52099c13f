"""Makes sure that a table has one model, and that either all of its documents are split or none.

The table keeps a fingerprint of the embedding of a fixed sentence. For a table without one, one of its documents is embedded again.

The store is used only between blocks, because a store of the user's may allow one at a time. The model is used only for a batch
that writes rows, so that it never holds up an erasure.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np

from ...errors import InvalidArgumentError, PermanentError, RetryError
from .._arguments import Vector
from .._protocol import FINGERPRINT, LABEL, StoredCollection
from .._table import Table
from .chunks import ID, chunk_id, chunk_number, head_id, is_head
from .documents import has_text
from .fingerprint import decode, encode, read_fingerprint, sketch, write_fingerprint
from .model_calls import PATIENCE_SECONDS, SENTENCE

_MAX_DEVIATION = 0.3
"""How far two embeddings of one text may be apart, relative to their length. A quantized MiniLM-L6 measures 0.11, another
training of it 0.61, and MiniLM-L12 1.0."""
_FRESH_SECONDS = 1.0
"""How long a fingerprint counts without being read again. A table can be replaced while a process searches it."""
_MODEL_FRESH_SECONDS = 30.0
"""How long the model's answer counts without being asked for again. Its server can be redeployed while a process searches."""
_POLL_SECONDS = 0.5
_NEW_TABLE = "or feed a new table with a new cursor"

logger = logging.getLogger("stratalog")


class Refusal(InvalidArgumentError):
    """A store does not suit its table. This ends the feed, which would otherwise keep its lease from a process that does."""


class Sample(NamedTuple):
    """A text and its embedding in a table. If either is missing, no model has filled the table."""

    text: str | None
    vector: Vector | None
    is_split: bool
    fingerprint: str | None = None
    """The fingerprint that this stands for, in which case the vector is a sketch."""


class ModelCheck:
    """What this process knows of its table's model. The methods that start with ``find`` return the reason for a refusal."""

    def __init__(self, table: Table, embed: Callable[[list[str]], list[Vector]], *, is_split: bool) -> None:
        self._table = table
        self._embed = embed
        self._is_split = is_split
        self._store_lock = threading.Lock()
        """Held while a thread has a reserved collection open, or looks for a document."""
        self._sample: Sample | Exception | None = None
        self._read_at = -math.inf
        self._is_accepted = False
        """Whether the table has no fingerprint, and has been found to suit this model."""
        self._expected = ""
        """The fingerprint that the model has been found to have."""
        self._empty: dict[str, str] = {}
        """The position at which each collection has had no document, so that not every block opens it again."""
        self._empty_until = -math.inf
        self._calls_lock = threading.Lock()
        self._calls: dict[str, tuple[Future[Vector], float]] = {}
        """The newest call of the model for each text, and when it has started."""

    @property
    def is_known(self) -> bool:
        """Whether the table has a fingerprint, or has been accepted without one."""
        return self._is_accepted or self._fingerprint is not None

    @property
    def _fingerprint(self) -> str | None:
        return sample.fingerprint if isinstance(sample := self._sample, Sample) else None

    @property
    def is_empty(self) -> bool:
        return self._sample is None

    @property
    def may_hide_documents(self) -> bool:
        """Whether the table seems empty, but has collections whose rows only the log could have named."""
        return self.is_empty and self._table.is_users and bool(self._empty)

    def read(self) -> None:
        """Look at the table, unless what is known of it is recent. A failure is raised by the next check."""
        now = time.monotonic()
        if (self._is_accepted or isinstance(self._sample, Sample)) and now < self._read_at + _FRESH_SECONDS:
            return
        with self._store_lock:
            if now <= self._read_at:
                return
            self._read_at = time.monotonic()
            try:
                fingerprint = read_fingerprint(self._table)
            except Exception as error:  # noqa: BLE001 - The next check raises it.
                if self._fingerprint is None:
                    self._sample, self._is_accepted = error, False
                return
            if fingerprint is not None:
                self._sample, self._is_accepted = _to_sample(fingerprint), False
            elif not self._is_accepted:
                self._sample = self._sample_a_document()

    @contextmanager
    def open(self, collection: str) -> Iterator[StoredCollection]:
        """Open a reserved collection. The feed's next label no longer says where the row of an earlier release is."""
        with self._store_lock:
            if collection == LABEL:
                read_fingerprint(self._table, migrates=True)
            with self._table.open(collection) as stored:
                yield stored

    def forget_empty_collections(self) -> None:
        """Look into every collection again, because ``find_ids`` may now find more."""
        self._empty_until = -math.inf

    def find_missing_vectors(self, has_any_document: Callable[[], bool]) -> str | None:
        """Tell a table that no search for a text can ever find anything in from one that is merely empty."""
        if self.is_known or not has_any_document():
            return None
        # A feed with a model writes its fingerprint before its first document, which may be newer than the last read.
        self.read()
        sample = self._known_sample()
        if self.is_known or (sample is not None and sample.vector is not None):
            return None
        return (
            f"the documents in {self._table.name()} have no embeddings, because its feed has no embed; "
            "feed a new table with embed and a new cursor, or append the documents with their vectors"
        )

    def find_other_layout(self) -> str | None:
        """Compare the table with this store, as far as that needs no call of the model."""
        sample, name = self._known_sample(), self._table.name()
        if sample is None:
            return None
        if sample.text is None or sample.vector is None:
            return f"{name} has rows that were written without embed; remove embed, {_NEW_TABLE}"
        return self._find_other_split(sample)

    def find_other_model(self, *, is_feed: bool, is_wanted: Callable[[], bool] = lambda: True) -> str | None:
        """Compare the table with the model. A search may embed its queries for the producers' vectors."""
        sample = self._known_sample()
        if is_feed and (refusal := self.find_other_layout()):
            return refusal
        # From then on, each call of the model passes through `check_sentence`.
        if is_feed and (self._is_accepted or self._fingerprint == self._expected):
            return None
        if refusal := self._compare_with(sample, is_wanted):
            return refusal
        if sample is not None and sample.fingerprint:
            self._expected = sample.fingerprint
        # Accepting the producers' rows for a search says nothing about a feed.
        elif (is_feed or sample is not None) and not (self._is_accepted or self.find_other_layout()):
            sentence = self._vector_of(SENTENCE, is_wanted)
            # The model may have been redeployed since it has embedded the sample.
            if refusal := self._compare_with(sample, is_wanted):
                return refusal
            self._expected = encode(sentence, self._is_split)
            self._is_accepted = self._sample is sample
        return None

    def check_sentence(self, vector: Vector) -> None:
        """Raise an exception if a call's embedding of the sentence is not that of the model which was accepted."""
        if not self._is_near(decode(self._expected)[0], sketch(vector)):
            raise RetryError(
                f"embed has changed to another model than the one that has filled {self._table.name()}; "
                f"bring that one back, {_NEW_TABLE}"
            )

    def write(self) -> None:
        """Write the fingerprint of a table that has been accepted without one."""
        if not self._is_accepted:
            return
        with self._store_lock:
            if not self._is_accepted:
                return
            write_fingerprint(self._table, self._expected)
            if fingerprint := read_fingerprint(self._table):
                if self.may_hide_documents:
                    logger.warning(
                        "the feed has trusted its model, because it found no document in %s to check it with; "
                        "if another model has filled that, feed a new table with a new cursor",
                        self._table.name(),
                    )
                self._sample, self._is_accepted = _to_sample(fingerprint), False

    def _known_sample(self) -> Sample | None:
        if isinstance(sample := self._sample, Exception):
            raise InvalidArgumentError(
                f"cannot tell which model has filled {self._table.name()}: {sample}"
            ) from sample
        return sample

    def _compare_with(self, sample: Sample | None, is_wanted: Callable[[], bool]) -> str | None:
        if sample is None or sample.text is None or sample.vector is None:
            return None
        if refusal := self._find_other_split(sample):
            return refusal
        own = self._vector_of(sample.text, is_wanted)
        if self._is_near(sample.vector, sketch(own) if sample.fingerprint else own):
            return None
        return (
            f"another model has computed the embeddings in {self._table.name()}; pass the embed that has "
            f"filled it, {_NEW_TABLE}"
        )

    def _find_other_split(self, sample: Sample) -> str | None:
        if sample.is_split == self._is_split:
            return None
        state, remedy = ("are", "pass split") if sample.is_split else ("are not", "remove split")
        return f"the documents in {self._table.name()} {state} split into chunks; {remedy}, {_NEW_TABLE}"

    def _sample_a_document(self) -> Sample | Exception | None:
        failure = None
        try:
            positions = {str(collection): text for collection, text in self._table.positions().items()}
        except Exception as error:  # noqa: BLE001 - The next check raises it.
            return error
        # Without transactions, rows can appear before their position moves.
        if is_expired := time.monotonic() >= self._empty_until:
            self._empty = {}
        for collection, position in positions.items():
            if collection in (LABEL, FINGERPRINT) or (collection, position) in self._empty.items():
                continue
            try:
                if sample := next(self._samples(collection), None):
                    return sample
                self._empty[collection] = position
            except Exception as error:  # noqa: BLE001 - One damaged collection must not hold up the others.
                failure = error
        if is_expired:
            self._empty_until = time.monotonic() + _FRESH_SECONDS
        return failure

    def _samples(self, collection: str) -> Iterator[Sample]:
        ids = {key for id in self._table.find_ids(collection) for key in (id, head_id(id))}
        if not ids:
            return
        with self._table.open(collection) as stored:
            rows = list(stored.read(sorted(ids)))
            # A store without chunks may refuse their IDs.
            if chunk_ids := [chunk_id(row.metadata[ID], 0) for row in rows if is_head(row)]:
                rows = [row for row in rows if not is_head(row)] + list(stored.read(chunk_ids))
        # A short text is cheap, and is not cut off at a limit that has changed since.
        for row in sorted(
            rows, key=lambda row: (row.embedding is None, not has_text(row.document), len(row.document or ""))
        ):
            vector = None if row.embedding is None else np.asarray(row.embedding, np.float32)
            text = row.document if has_text(row.document) else None
            # Earlier releases embedded mere white space too, which says nothing about the model.
            if text or (vector is not None and not row.document):
                yield Sample(text, vector, chunk_number(row.id, row.metadata or {}) is not None)

    def _vector_of(self, text: str, is_wanted: Callable[[], bool]) -> Vector:
        """Embed a text once for all threads, unless that call fails, hangs or is old."""
        call, is_own = self._find_call(text)
        while not wait([call], _POLL_SECONDS).done:
            if not is_wanted():
                raise RetryError("the model's answer is no longer needed")
            if not is_own:
                call, is_own = self._find_call(text)
        return call.result()

    def _find_call(self, text: str) -> tuple[Future[Vector], bool]:
        """Return a call for the text, and whether this has started it."""
        own: Future[Vector] = Future()

        def run() -> None:
            try:
                [vector] = self._embed([text])
                # A sample's older vector cannot vouch for the model that has embedded the sentence.
                with self._calls_lock:
                    self._calls = {key: call for key, call in self._calls.items() if key in (text, SENTENCE)}
                own.set_result(vector)
            except PermanentError as error:  # No record is to blame.
                own.set_exception(
                    InvalidArgumentError(f"the model has refused the text that identifies it: {error}")
                )
            except BaseException as error:  # noqa: BLE001 - Each thread that waits raises it.
                own.set_exception(error)

        with self._calls_lock:
            call, start = self._calls.get(text, (own, -math.inf))
            lifetime = _MODEL_FRESH_SECONDS if call.done() else PATIENCE_SECONDS
            if time.monotonic() < start + lifetime and not (call.done() and call.exception()):
                return call, False
            threading.Thread(target=run, name="stratalog-model", daemon=True).start()
            self._calls[text] = own, time.monotonic()
        return own, True

    def _is_near(self, stored: Vector, own: Vector) -> bool:
        """Compare two embeddings of a text. After a difference, the next check asks the model again."""
        if not self._table.compares_lengths:
            stored, own = _to_unit(stored), _to_unit(own)
        limit = _MAX_DEVIATION * np.linalg.norm(stored)
        is_near = stored.shape == own.shape and bool(np.linalg.norm(stored - own) <= limit)
        if not is_near:
            with self._calls_lock:
                self._calls = {}
        return is_near


def find_missing_model(table: Table) -> str | None:
    """Return the reason to refuse a store without a model whose table has one."""
    if not read_fingerprint(table):
        return None
    return f"a model has computed the embeddings in {table.name()}; pass the embed that has filled it, {_NEW_TABLE}"


def _to_sample(fingerprint: str) -> Sample | Exception:
    try:
        return Sample(SENTENCE, *decode(fingerprint), fingerprint)
    except ValueError as error:
        return error


def _to_unit(vector: Vector) -> Vector:
    return np.asarray(vector / (np.linalg.norm(vector) or 1), np.float32)
