"""LangChain's retriever on pgvector's view. ``.ci/run stores`` runs this last, because it needs other packages."""

from langchain_core.embeddings import Embeddings
from langchain_postgres import PGEngine

from .queries import EXPECTED, TEAM, example, fill_teams
from .stores import on_pgvector
from .test_labels import model


class Model(Embeddings):
    def embed_documents(self, texts):
        return model("any")(texts)

    def embed_query(self, text):
        return self.embed_documents([text])[0].tolist()


@on_pgvector
def test_retriever_finds_fewer_rows_than_it_asks_for(pipeline, create, ingest):
    fill_teams(create, ingest)
    engine = PGEngine.from_connection_string("postgresql+psycopg:" + pipeline.store.partition(":")[2])
    collection = str(ingest.collection("acme").id)
    names = {
        "engine": engine,
        "embeddings": Model(),
        "collection": collection,
        "team": TEAM,
        "question": "tax",
    }
    exec(example("LangChain on pgvector"), names)  # noqa: S102
    assert [(document.id, document.page_content) for document in names["found"]] == EXPECTED
    assert [document.metadata["chunk"] for document in names["found"]] == [1, 0]
    assert names["view"].similarity_search("tax", filter={"owner.team": TEAM}) == []
    assert len(names["view"].similarity_search("tax", k=10, filter={"collection": collection})) == 4
