"""Chroma's Python segments, with fixes for incorrect results and for recovery from failed writes."""

from __future__ import annotations

import heapq
import os
import pickle
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any

import numpy as np
from chromadb.db.base import ParameterValue
from chromadb.segment import SegmentImplementation
from chromadb.segment.impl.manager.local import LocalSegmentManager
from chromadb.segment.impl.metadata.sqlite import SqliteMetadataSegment
from chromadb.segment.impl.vector.local_hnsw import LocalHnswSegment
from chromadb.segment.impl.vector.local_persistent_hnsw import PersistentData, PersistentLocalHnswSegment
from chromadb.types import (
    Collection,
    LogRecord,
    Operation,
    RequestVersionContext,
    Segment,
    SegmentScope,
    VectorEmbeddingRecord,
    VectorQuery,
    VectorQueryResult,
)
from chromadb.utils import distance_functions
from chromadb.utils.read_write_lock import ReadRWLock, WriteRWLock
from overrides import override
from pypika import Criterion, Table
from pypika.queries import QueryBuilder
from pypika.terms import Function

from .directory import sync_directory
from .validation import HNSW_METADATA_KEYS, check_condition, unsupported

_MAX_EXACT_SEARCH = 100
"""The largest index that is scanned after deletions, which can disconnect a small HNSW graph."""


class SegmentManager(LocalSegmentManager):
    """Creates this module's segments, with the index parameters of the collection's configuration."""

    @override
    def prepare_segments_for_new_collection(self, collection: Collection) -> Sequence[Segment]:
        hnsw = collection.configuration_json["hnsw"]  # This includes parameters given as metadata.
        segments = super().prepare_segments_for_new_collection(
            collection.model_copy(update={"metadata": None})
        )
        for segment in segments:
            if segment["scope"] == SegmentScope.VECTOR:
                segment["metadata"] = {HNSW_METADATA_KEYS[name]: value for name, value in hnsw.items()}
        return segments

    @override
    def _cls(self, segment: Segment) -> type[SegmentImplementation]:
        replacements: dict[type, type[SegmentImplementation]] = {
            SqliteMetadataSegment: MetadataSegment,
            LocalHnswSegment: VectorSegment,
            PersistentLocalHnswSegment: PersistentVectorSegment,
        }
        return replacements[super()._cls(segment)]


class MetadataSegment(SqliteMetadataSegment):
    """Matches ``$contains`` literally and rejects the filters that the base class misinterprets."""

    @override
    def _where_map_criterion(
        self, q: QueryBuilder, where: Any, metadata_t: Table, embeddings_t: Table
    ) -> Criterion:
        for key, condition in where.items():
            check_condition(key, condition)
        return super()._where_map_criterion(q, where, metadata_t, embeddings_t)

    @override
    def _where_doc_criterion(
        self, q: QueryBuilder, where: Any, metadata_t: Table, fulltext_t: Table, embeddings_t: Table
    ) -> Criterion:
        ((operator, text),) = where.items()
        if operator in ("$and", "$or"):
            return super()._where_doc_criterion(q, where, metadata_t, fulltext_t, embeddings_t)
        if operator not in ("$contains", "$not_contains"):
            raise unsupported(f"{operator} in where_document", "use $contains or $not_contains")
        document: Any = fulltext_t.string_value
        matches = self._db.querybuilder().from_(fulltext_t).select(fulltext_t.rowid)
        matches = matches.where(Function("instr", document, ParameterValue(text)) > 0)
        # LIKE uses the trigram index, but can only narrow the search because % and _ are wildcards.
        # Older versions of SQLite find nothing for a run of one or two multi-byte characters.
        if text.isascii() or (len(text) >= 3 and "%" not in text and "_" not in text):
            matches = matches.where(document.like(ParameterValue(f"%{text}%")))
        criterion: Criterion = embeddings_t.id.isin(matches)
        return criterion if operator == "$contains" else criterion.negate()


class VectorSegment(LocalHnswSegment):
    """Applies records directly and idempotently to the HNSW index.

    This bypasses Chroma's write buffer, which revives a deleted record if it is updated, or added and
    deleted again.
    """

    _index: Any

    @override
    def _write_records(self, records: Sequence[LogRecord]) -> None:
        with WriteRWLock(self._lock):
            changes = self._net_changes(records)
            writes = {id: record for id, record in changes.items() if record is not None}
            if writes:
                self._store_vectors(writes)
            for id in changes.keys() - writes.keys():
                if (label := self._id_to_label.pop(id, None)) is not None:
                    del self._label_to_id[label], self._id_to_seq_id[id]
                    self._delete_label(label)
            self._max_seq_id = records[-1]["log_offset"]

    def _net_changes(self, records: Sequence[LogRecord]) -> dict[str, LogRecord | None]:
        """Map each changed ID to the record with its final vector, or to ``None`` if it is deleted."""
        changes: dict[str, LogRecord | None] = {}
        for record in records:
            id, operation = record["record"]["id"], record["record"]["operation"]
            if record["log_offset"] <= self._id_to_seq_id.get(id, 0):
                continue  # The index was saved after this record, but its position was not.
            exists = changes[id] is not None if id in changes else id in self._id_to_label
            ignored = Operation.ADD if exists else Operation.UPDATE
            if operation == Operation.DELETE:
                changes[id] = None
            elif operation != ignored and record["record"]["embedding"] is not None:
                changes[id] = record
        return changes

    def _store_vectors(self, writes: dict[str, LogRecord]) -> None:
        vectors = np.array([record["record"]["embedding"] for record in writes.values()], dtype=np.float32)
        new_ids = [id for id in writes if id not in self._id_to_label]
        new_labels = {id: label for label, id in enumerate(new_ids, self._total_elements_added + 1)}
        labels = [new_labels.get(id) or self._id_to_label[id] for id in writes]
        self._ensure_index(len(new_ids), vectors.shape[1])
        self._index.add_items(vectors, labels)
        self._total_elements_added += len(new_ids)
        self._id_to_label.update(new_labels)
        self._label_to_id.update(zip(labels, writes))
        self._id_to_seq_id.update((id, record["log_offset"]) for id, record in writes.items())

    def _delete_label(self, label: int) -> None:
        with suppress(RuntimeError):  # An interrupted save may already have stored the deletion.
            self._index.mark_deleted(label)

    @override
    def get_vectors(
        self, request_version_context: RequestVersionContext, ids: Sequence[str] | None = None
    ) -> Sequence[VectorEmbeddingRecord]:
        with ReadRWLock(self._lock):
            return LocalHnswSegment.get_vectors(self, request_version_context, ids)

    @override
    def query_vectors(self, query: VectorQuery) -> Sequence[Sequence[VectorQueryResult]]:
        with ReadRWLock(self._lock):
            live = len(self._id_to_label)
            if live > _MAX_EXACT_SEARCH or live == self._total_elements_added:
                # hnswlib raises if its graph reaches fewer than k records, as with many duplicates.
                with suppress(RuntimeError):
                    return LocalHnswSegment.query_vectors(self, query)
            return [self._search_exhaustively(query, vector) for vector in query["vectors"]]

    def _search_exhaustively(self, query: VectorQuery, vector: Any) -> list[VectorQueryResult]:
        distance = getattr(distance_functions, self._params.space)
        ids = self._id_to_label if query["allowed_ids"] is None else query["allowed_ids"]
        results = (
            VectorQueryResult(
                id=id, distance=distance(stored["embedding"], vector), embedding=stored["embedding"]
            )
            for id in ids
            for stored in self.get_vectors(query["request_version_context"], [id])
        )
        return heapq.nsmallest(query["k"], results, key=lambda result: result["distance"])


class PersistentVectorSegment(VectorSegment, PersistentLocalHnswSegment):
    """Saves the index every ``sync_threshold`` records. A full disk leaves the previous save intact."""

    has_superseded_records = False
    """Whether a record since the last save may have deleted or overwritten an earlier one."""

    @override
    def _init_index(self, dimensionality: int) -> None:
        super()._init_index(dimensionality)
        for label in self._index.get_ids_list():
            if label > self._total_elements_added:  # An interrupted save stored this vector but not its id.
                self._delete_label(label)

    @override
    def _write_records(self, records: Sequence[LogRecord]) -> None:
        pending = [record for record in records if record["log_offset"] > self._max_seq_id]
        while True:
            if self._num_log_records_since_last_persist >= self._sync_threshold:
                self.save()
            if not pending:
                return
            chunk = pending[: self._sync_threshold - self._num_log_records_since_last_persist]
            super()._write_records(chunk)
            self._num_log_records_since_last_persist += len(chunk)
            if any(record["record"]["operation"] != Operation.ADD for record in chunk):
                self.has_superseded_records = True
            del pending[: len(chunk)]

    def save(self) -> None:
        """Make the records that have been applied durable."""
        with WriteRWLock(self._lock):
            if self._index is not None:
                self._persist()
            self._num_log_records_since_last_persist = 0
            self.has_superseded_records = False

    @override
    def _persist(self) -> None:
        """Save and sync the index, then store its position, which allows the log to be purged."""
        folder, ids_path = self._get_storage_folder(), self._get_metadata_file()
        ids = PersistentData(
            self._dimensionality,
            self._total_elements_added,
            self._id_to_label,
            self._label_to_id,
            self._id_to_seq_id,
        )
        ids.max_seq_id = self._max_seq_id  # Chroma falls back to this if the database has no position.
        with open(f"{ids_path}.tmp", "wb") as file:
            pickle.dump(ids, file, pickle.HIGHEST_PROTOCOL)
            file.flush()
            os.fsync(file)
        with ExitStack() as files:
            # hnswlib ignores write errors, so the space has to be allocated before it writes.
            for name, size in self._file_sizes().items():
                fd = os.open(os.path.join(folder, name), os.O_RDWR | os.O_CREAT, 0o666)
                files.callback(os.close, fd)
                os.posix_fallocate(fd, 0, size)
                files.callback(os.fsync, fd)
            self.close_persistent_index()  # Reopening clears the error state of hnswlib's streams.
            self.open_persistent_index()
            self._index.persist_dirty()
        os.replace(f"{ids_path}.tmp", ids_path)
        sync_directory(folder)
        sync_directory(self._persist_directory)
        with self._db.tx() as cursor:
            cursor.execute(
                "INSERT OR REPLACE INTO max_seq_id (segment_id, seq_id) VALUES (?, ?)",
                (str(self._id), self._max_seq_id),
            )

    def _file_sizes(self) -> dict[str, int]:
        """Return the size of each index file, following ``hnswalg.h`` in chroma-hnswlib 0.7.6."""
        count, neighbors = self._index.element_count, self._index.M
        # Each element has 1 / (M - 1) upper levels on average. Readers ignore the excess space.
        upper_levels = 2 * count // max(neighbors - 1, 1) + 100
        return {
            "header.bin": 100,
            "data_level0.bin": count * (4 + 8 * neighbors + 4 * self._index.dim + 8),
            "length.bin": count * 4,
            "link_lists.bin": count * 4 + upper_levels * (4 + 4 * neighbors),
        }

    @override
    def delete(self) -> None:
        self.stop()  # Otherwise a failed save could be retried while the files are being removed.
        super().delete()
