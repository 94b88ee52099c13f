"""Keeps a store equal to a folder of documents, and searches those that some teams may read.

    pip install stratalog fastembed semantic-text-splitter
    python search_documents.py handbook "How many days of leave do I have?" --teams staff sales

Each subfolder is named after the team that may read it, as in handbook/staff/leave.md. Only the Markdown files
in those are read. The log and the store are in the current directory, so a later run embeds only the chunks that
have changed.
"""

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import stratalog
from fastembed import TextEmbedding
from fastembed.common.model_description import ModelSource, PoolingType
from semantic_text_splitter import MarkdownSplitter
from stratalog.stores.sqlite import SQLite

MODEL = "Xenova/all-MiniLM-L6-v2"
CHUNK_TOKENS = 200
"""A chunk must fit in the 256 tokens for which the model is meant."""

# This is needed only for a model that is not in FastEmbed's own list.
TextEmbedding.add_custom_model(
    MODEL, PoolingType.MEAN, normalization=True, sources=ModelSource(hf=MODEL), dim=384
)


def open_store() -> SQLite:
    encoder = TextEmbedding(MODEL)
    splitter = MarkdownSplitter.from_callback(encoder.token_count, CHUNK_TOKENS)

    def embed(texts: list[str]) -> list[Any]:
        return list(encoder.embed(texts))

    def split(document: str) -> Iterator[tuple[str, dict[str, int]]]:
        for start, text in splitter.chunk_indices(document):
            yield text, {"line": 1 + document.count("\n", 0, start)}

    return SQLite("store.db", dimensions=encoder.embedding_size, embed=embed, split=split)


def read_documents(folder: Path) -> Iterator[dict[str, Any]]:
    for path in sorted(folder.glob("*/**/*")):
        if path.suffix.lower() != ".md" or path.name.startswith("."):
            continue
        try:
            text = path.read_text(encoding="utf-8-sig")
        except UnicodeDecodeError:
            sys.exit(f"{path} is not in UTF-8; save it in that encoding, and sync again")
        name = path.relative_to(folder)
        yield {"id": name.as_posix(), "document": text, "metadata": {"team": name.parts[0]}}


def sync(folder: Path, store: SQLite, service: str | None) -> None:
    ingest = stratalog.connect(service) if service else stratalog.Ingest.open("log")
    with ingest, ingest.feed(store, "search") as feed:
        result = ingest.collection("documents").replace(read_documents(folder))
        feed.wait_for("documents", result.last_seq_id)
    print(f"{result.added} added, {result.changed} changed, {result.deleted} deleted")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", type=Path, help="a folder with a subfolder of Markdown files for each team")
    parser.add_argument("question")
    parser.add_argument("--teams", nargs="+", required=True, help="the teams of the person who asks")
    parser.add_argument("--service", metavar="URL", help="use the log of this service instead of a directory")
    args = parser.parse_args()
    if not any(read_documents(args.folder)):
        parser.error(f"{args.folder} is not a folder with Markdown files in its subfolders")

    store = open_store()
    sync(args.folder, store, args.service)
    for match in store.search("documents", args.question, limit=3, where={"team": args.teams}):
        print(f"\n{match.id}, line {match.metadata['line']}:\n{match.document}")


if __name__ == "__main__":
    main()
