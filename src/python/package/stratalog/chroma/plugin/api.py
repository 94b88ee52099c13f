"""Makes ``SegmentAPI`` honor or reject the inputs that it would silently ignore.

``SegmentAPI`` is the only local Chroma API with a replaceable log, but it predates many client arguments.
The reference for correct behavior is the default ``PersistentClient`` of chromadb 1.5.9.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import suppress
from threading import RLock
from typing import Any, cast
from uuid import UUID

import numpy as np
from chromadb.api.collection_configuration import CreateCollectionConfiguration, UpdateCollectionConfiguration
from chromadb.api.segment import SegmentAPI, check_index_name
from chromadb.api.types import (
    CollectionMetadata,
    Embeddings,
    GetResult,
    IDs,
    Include,
    IncludeMetadataDocuments,
    IncludeMetadataDocumentsDistances,
    QueryResult,
    Schema,
    Where,
    WhereDocument,
)
from chromadb.config import DEFAULT_DATABASE, DEFAULT_TENANT, Component, System
from chromadb.errors import InvalidDimensionException, NotFoundError
from chromadb.execution.expression.operator import KNN, Filter, Projection, Scan
from chromadb.execution.expression.plan import KNNPlan
from chromadb.quota import Action
from chromadb.segment import MetadataReader, VectorReader
from chromadb.segment.impl.manager.local import LocalSegmentManager
from chromadb.types import Collection, OperationRecord, RequestVersionContext, SegmentScope
from overrides import override

from ...base import logger
from ...errors import Error, InvalidArgumentError, PurgedError, RetryError
from . import validation
from .directory import CODEC
from .segments import PersistentVectorSegment, SegmentManager
from .strata_log import StrataLog

_MAX_GET_ATTEMPTS = 10
_CATALOG_LOCK = RLock()
"""Serializes the creation and deletion of collections, which take several transactions each."""


class CheckedAPI(SegmentAPI):
    """A ``SegmentAPI`` that rejects unsupported input before writing and never reads a stale segment."""

    _manager: SegmentManager
    _producer: StrataLog

    @override
    def create_collection(
        self,
        name: str,
        schema: Schema | None = None,
        configuration: CreateCollectionConfiguration | None = None,
        metadata: CollectionMetadata | None = None,
        get_or_create: bool = False,
        tenant: str = DEFAULT_TENANT,
        database: str = DEFAULT_DATABASE,
    ) -> Collection:
        if schema is not None:
            raise validation.unsupported("schema=", "set index parameters with configuration={'hnsw': ...}")
        validation.check_collection_metadata(metadata)
        configuration = validation.resolve_configuration(configuration or {}, metadata or {})
        with _CATALOG_LOCK:
            return self._with_index_parameters(
                super().create_collection(
                    name, None, configuration, metadata, get_or_create, tenant, database
                )
            )

    @override
    def get_collection(
        self, name: str | None = None, tenant: str = DEFAULT_TENANT, database: str = DEFAULT_DATABASE
    ) -> Collection:
        if not name:  # SegmentAPI matches an empty name with every collection.
            raise NotFoundError(f"Collection {name!r} does not exist.")
        return self._with_index_parameters(super().get_collection(name, tenant, database))

    @override
    def get_collection_by_id(
        self, collection_id: UUID, tenant: str = DEFAULT_TENANT, database: str = DEFAULT_DATABASE
    ) -> Collection:
        collection = super().get_collection_by_id(UUID(str(collection_id)), tenant, database)
        if (collection.tenant, collection.database) != (tenant, database):
            raise NotFoundError(f"Collection {collection_id} does not exist.")
        return self._with_index_parameters(collection)

    @override
    def list_collections(
        self,
        limit: int | None = None,
        offset: int | None = None,
        tenant: str = DEFAULT_TENANT,
        database: str = DEFAULT_DATABASE,
    ) -> Sequence[Collection]:
        validation.check_page(limit, offset)
        collections = super().list_collections(limit, offset, tenant, database)
        return [self._with_index_parameters(collection) for collection in collections]

    def _with_index_parameters(self, collection: Collection) -> Collection:
        """Report the index's actual parameters, which Chroma's ``SegmentAPI`` omitted or stored incorrectly.

        Frameworks such as LangChain need the distance function to compute relevance scores.
        """
        for segment in self._sysdb.get_segments(collection=collection.id, scope=SegmentScope.VECTOR):
            collection.configuration_json.update(hnsw=validation.index_parameters(segment), spann=None)
        return collection

    @override
    def delete_collection(
        self, name: str, tenant: str = DEFAULT_TENANT, database: str = DEFAULT_DATABASE
    ) -> None:
        with _CATALOG_LOCK:
            collection = self.get_collection(name, tenant, database)
            # Chroma leaves the documents in its database unless their segment is loaded.
            with suppress(PurgedError):
                self._manager.get_segment(collection.id, MetadataReader)  # type: ignore[type-abstract]
            super().delete_collection(name, tenant, database)

    @override
    def stop(self) -> None:
        if self._running and self._producer._running and not self._producer.is_removed():
            self._purge_superseded()
        super().stop()

    def _purge_superseded(self) -> None:
        """Purge deleted and overwritten records now, instead of after ``sync_threshold`` more writes."""
        for segment in list(self._manager._instances.values()):
            if isinstance(segment, PersistentVectorSegment) and segment.has_superseded_records:
                try:
                    segment.save()
                    self._producer.purge_log(cast(UUID, segment._collection))
                except (OSError, sqlite3.Error, Error) as error:
                    logger.warning("failed to purge collection %s: %s", segment._collection, error)

    @override
    def _modify(
        self,
        id: UUID,
        new_name: str | None = None,
        new_metadata: CollectionMetadata | None = None,
        new_configuration: UpdateCollectionConfiguration | None = None,
        tenant: str = DEFAULT_TENANT,
        database: str = DEFAULT_DATABASE,
    ) -> None:
        if new_name is not None:
            check_index_name(new_name)
        validation.check_collection_metadata(new_metadata)
        current = validation.hnsw_from_metadata(super()._scan(id).knn["metadata"] or {})
        if new_configuration or current | validation.hnsw_from_metadata(new_metadata or {}) != current:
            raise validation.unsupported(
                "changing a collection's configuration", "set it in create_collection"
            )
        super()._modify(id, new_name, new_metadata, None, tenant, database)

    @override
    def _get(  # type: ignore[override, unused-ignore]  # The retry decorator changes the base method's type.
        self,
        collection_id: UUID,
        ids: IDs | None = None,
        where: Where | None = None,
        limit: int | None = None,
        offset: int | None = None,
        where_document: WhereDocument | None = None,
        include: Include = IncludeMetadataDocuments,
        tenant: str = DEFAULT_TENANT,
        database: str = DEFAULT_DATABASE,
    ) -> GetResult:
        validation.check_page(limit, offset)
        if limit == 0:  # SegmentAPI treats 0 as no limit.
            ids = []
        columns: Include = [column for column in include if column != "embeddings"]
        for _ in range(_MAX_GET_ATTEMPTS):
            result: GetResult = super()._get(
                collection_id, ids, where, limit, offset, where_document, columns, tenant, database
            )
            if "embeddings" in include:
                result["embeddings"] = self._embeddings(collection_id, result["ids"])
                if result["embeddings"] is None:
                    continue  # A record was deleted between the two reads.
            result["included"] = list(include)
            return result
        raise RetryError(
            f"the vector index of collection {collection_id} lacks some of the requested records"
        )

    def _embeddings(self, collection_id: UUID, ids: IDs) -> Embeddings | None:
        """Return one vector per ID, or ``None``. ``SegmentAPI`` misaligns the results if one is missing."""
        segment = self._manager.get_segment(collection_id, VectorReader)  # type: ignore[type-abstract]
        version = RequestVersionContext(collection_version=0, log_position=0)  # Local segments ignore this.
        vectors = segment.get_vectors(version, ids)
        if len(vectors) < len(ids):  # A concurrent write may have reached only the metadata segment so far.
            self._producer.deliver(collection_id)
            vectors = segment.get_vectors(version, ids)
        return [vector["embedding"] for vector in vectors] if len(vectors) == len(ids) else None

    @override
    def _peek(
        self, collection_id: UUID, n: int = 10, tenant: str = DEFAULT_TENANT, database: str = DEFAULT_DATABASE
    ) -> GetResult:
        include: Include = ["metadatas", "documents", "embeddings"]
        return self._get(collection_id, limit=n, include=include, tenant=tenant, database=database)

    @override
    def _query(  # type: ignore[override, unused-ignore]
        self,
        collection_id: UUID,
        query_embeddings: Embeddings,
        ids: IDs | None = None,
        n_results: int = 10,
        where: Where | None = None,
        where_document: WhereDocument | None = None,
        include: Include = IncludeMetadataDocumentsDistances,
        tenant: str = DEFAULT_TENANT,
        database: str = DEFAULT_DATABASE,
    ) -> QueryResult:
        scan = self._scan(collection_id)
        validation.check_index_space(scan.collection, scan.knn)
        for embedding in query_embeddings:
            self._validate_dimension(scan.collection, len(embedding), update=False)
            if not np.isfinite(embedding).all():
                raise InvalidArgumentError("query embeddings must not contain NaN or infinity")
        self._quota_enforcer.enforce(
            Action.QUERY,
            tenant,
            where=where,
            where_document=where_document,
            query_embeddings=query_embeddings,
            n_results=n_results,
        )
        if ids == [] and not where:
            where = {"any": True}  # The executor applies an empty id list only together with another filter.
        projection = Projection(
            document="documents" in include,
            embedding="embeddings" in include,
            metadata="metadatas" in include,
            rank="distances" in include,
            uri="uris" in include,
        )
        plan = KNNPlan(scan, KNN(query_embeddings, n_results), Filter(ids, where, where_document), projection)
        result = self._rate_limit_enforcer.rate_limit(self._executor.knn)(plan)
        result["included"] = list(include)
        return result

    @override
    def _scan(self, collection_id: UUID) -> Scan:
        """Start a read, or raise ``RetryError`` if a segment cannot apply all acknowledged records."""
        scan = super()._scan(collection_id)
        for kind in (MetadataReader, VectorReader):
            segment: Any = self._manager.get_segment(collection_id, kind)
            self._producer.catch_up(segment._subscription)
        return scan

    @override
    def _validate_embedding_record_set(self, collection: Collection, records: list[OperationRecord]) -> None:
        for index, record in enumerate(records):
            validation.prepare_record(index, record)
        if collection.dimension is None:
            # The base class stores the first record's dimension, so all other checks must come first.
            CODEC.batch(records)
            dimensions = {len(record["embedding"]) for record in records if record["embedding"] is not None}
            if len(dimensions) > 1:
                raise InvalidDimensionException(
                    f"the embeddings have different dimensions: {sorted(dimensions)}"
                )
        super()._validate_embedding_record_set(collection, records)


class _Components(dict[type[Component], Component]):
    """A registry that converts Chroma's components to our subclasses, which add no state."""

    def __setitem__(self, kind: type[Component], component: Component) -> None:
        if kind is SegmentAPI:
            component.__class__ = CheckedAPI
        elif kind is LocalSegmentManager:
            component.__class__ = SegmentManager
        super().__setitem__(kind, component)


def install(system: System) -> None:
    """Make ``system`` use ``CheckedAPI`` and our segments. Other systems in the process are not affected.

    No setting can do this, because ``chroma_api_impl`` accepts only Chroma's own classes. The registry is
    replaced because the API's constructor usually creates the log before the API itself is registered.
    """
    components = _Components()
    for kind, component in system._instances.items():
        components[kind] = component
    system._instances = components
