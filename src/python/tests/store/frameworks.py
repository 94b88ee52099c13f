"""Runs LangChain's standard vector store suite and LlamaIndex's Chroma store on the embedded client.

The frameworks take long to import, so pytest collects this file only if it is named on the command line.
"""

import pytest
from langchain_chroma import Chroma
from langchain_tests.integration_tests.vectorstores import VectorStoreIntegrationTests
from llama_index.core import Document, MockEmbedding, StorageContext, VectorStoreIndex
from llama_index.core.schema import NodeRelationship, TextNode
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters, VectorStoreQuery
from llama_index.vector_stores.chroma import ChromaVectorStore

from .conftest import connect


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with connect(tmp_path_factory.mktemp("frameworks")) as client:
        yield client


class TestLangChain(VectorStoreIntegrationTests):
    @pytest.fixture
    def vectorstore(self, client):
        store = Chroma(client=client, embedding_function=self.get_embeddings())
        yield store
        store.delete_collection()


def test_langchain_relevance_scores(client):
    store = Chroma("scores", TestLangChain.get_embeddings(), client=client)
    store.add_texts(["red", "blue"])
    ((document, score),) = store.similarity_search_with_relevance_scores("red", k=1)
    assert (document.page_content, score) == ("red", pytest.approx(1))


def test_llama_index(client):
    store = ChromaVectorStore(chroma_collection=client.create_collection("llama"))
    nodes = [TextNode(id_=f"n{k}", text=f"text {k}", embedding=[k, 1], metadata={"k": k}) for k in range(4)]
    nodes[1].relationships[NodeRelationship.SOURCE] = Document(id_="source").as_related_node_info()
    context = StorageContext.from_defaults(vector_store=store)
    index = VectorStoreIndex(
        nodes, storage_context=context, embed_model=MockEmbedding(2), transformations=[MockEmbedding(2)]
    )

    def nearest(**options):
        return store.query(VectorStoreQuery([0, 1], similarity_top_k=4, **options)).ids

    assert nearest() == ["n0", "n1", "n2", "n3"]
    assert nearest(filters=MetadataFilters(filters=[MetadataFilter(key="k", value=2)])) == ["n2"]
    store.delete("source")
    store.delete_nodes(["n2"])
    assert [node.text for node in index.as_retriever().retrieve("text")] == ["text 0", "text 3"]
    assert store.get_nodes(["n3"])[0].metadata == {"k": 3}
    store.clear()
    assert nearest() == []
