"""Qdrant's strict mode, which its local mode lacks. ``.ci/run stores`` runs these tests."""

import re
from functools import partial

import pytest
from httpx import Headers
from qdrant_client import QdrantClient, models
from qdrant_client.http.exceptions import UnexpectedResponse
from stratalog.errors import InvalidArgumentError
from stratalog.stores.qdrant import _INDEXES, Qdrant

from .deployments import filtered_fields
from .stores import QDRANT_SERVER
from .test_views import fill


class StrictClient(QdrantClient):
    """A client in local mode that refuses what ``operations/verification`` of Qdrant's server does."""

    def __init__(self):
        super().__init__(":memory:")
        self.strict, self.indexes = models.StrictModeConfigOutput(enabled=False), set(_INDEXES)

    def update_collection(self, name, strict_mode_config):
        self.strict = models.StrictModeConfigOutput(**strict_mode_config.model_dump(exclude_none=True))

    def create_payload_index(self, name, field, schema):
        self.indexes.add(field)

    def get_collection(self, name):
        info = super().get_collection(name)
        info.config.strict_mode_config = self.strict
        return info

    def scroll(self, name, where=None, limit=10, **options):
        self.check_limit(limit, self.strict.max_query_limit)
        return super().scroll(name, where, limit, **options)

    def query_points(self, name, vector, *, query_filter, limit, **options):
        self.check_limit(limit, self.strict.max_query_limit)
        if self.strict.unindexed_filtering_retrieve is False:
            for field in set(filtered_fields(query_filter)) - self.indexes:
                self.refuse(f"Index required but not found for {field}")
        return super().query_points(name, vector, query_filter=query_filter, limit=limit, **options)

    def batch_update_points(self, name, operations, **options):
        for operation in operations:
            if isinstance(operation, models.UpsertOperation):
                self.check_limit(len(operation.upsert.points), self.strict.upsert_max_batchsize)
        return super().batch_update_points(name, operations, **options)

    def check_limit(self, value, limit):
        if limit is not None and value > limit:
            self.refuse(f"Limit exceeded {value} > {limit}")

    def refuse(self, message):
        raise UnexpectedResponse(400, "Bad Request", message.encode(), Headers())


@pytest.fixture(params=["qdrant", *QDRANT_SERVER])
def kind(request):
    return request.param


@pytest.fixture
def create(create, kind):
    return partial(Qdrant, StrictClient()) if kind == "qdrant" else create


def make_strict(store, **limits):
    config = models.StrictModeConfig(enabled=True, **limits)
    store._client.update_collection(store._table, strict_mode_config=config)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_store_keeps_within_the_limits(create, ingest, is_restarted):
    records = [{"id": str(n), "embedding": [n, 0.0]} for n in range(30)]
    fill(ingest, store := create(dimensions=2, distance="l2"), records[0])
    reader = create(dimensions=2, distance="l2")
    make_strict(store, max_query_limit=4, upsert_max_batchsize=3)
    store = create(dimensions=2, distance="l2") if is_restarted else store
    for tenant in "abcde":
        ingest.collection(tenant).append(records[:1])
    fill(ingest, store, *records)
    ids = [record["id"] for record in records]
    assert [match.id for match in reader.search("acme", [0.0, 0.0], 25)] == ids[:25]
    assert [row.id for row in reader.get("acme", ids)] == ids


def test_filter_names_the_indexes_that_it_needs(create, ingest):
    where = {"readers": "ann", "owner.team": 1, "public": True}
    fill(ingest, store := create(dimensions=2), {"id": "a", "embedding": [1.0, 0.0], "metadata": where})
    make_strict(store, unindexed_filtering_retrieve=False)
    with pytest.raises(InvalidArgumentError, match="""'metadata."owner.team"', 'integer'""") as error:
        store.search("acme", [1.0, 0.0], where=where)
    for call in re.findall(r"client\.create_payload_index\(.*?\)", str(error.value)):
        exec(call, {"client": store._client})  # noqa: S102
    assert [match.id for match in store.search("acme", [1.0, 0.0], where=where)] == ["a"]
