"""Exchanges Parquet files between the CLI and pyarrow, polars, pandas and DuckDB.

`.ci/run parquet` runs these tests. STRATALOG is the path of a binary with the `parquet` feature, and SAMPLE
optionally names other sample records.
"""

import datetime as dt
import decimal
import gzip
import json
import os
import random
import resource
import shlex
import shutil
import signal
import subprocess
import time
import uuid
from contextlib import contextmanager
from pathlib import Path

import duckdb
import numpy as np
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

STRATALOG = os.path.abspath(os.environ["STRATALOG"])
SAMPLE = os.environ.get("SAMPLE", Path(__file__).parents[1] / "sample.jsonl.gz")
INPUTS = Path(__file__).parents[3] / "tests/data/inputs"
INGEST = "ingest in.parquet --log log"


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def sample():
    with gzip.open(SAMPLE) as lines:
        return [json.loads(line) for line in lines]


def run(line, code=0, **options):
    result = subprocess.run([STRATALOG, *line.split()], capture_output=True, timeout=300, **options)
    assert result.returncode == code, result.stderr.decode()
    return (result.stderr if code else result.stdout).decode()


def cat(log="log", fields="id,operation,encoding,embedding,document,uri,metadata"):
    return [json.loads(line) for line in run(f"cat {log} --fields {fields}").splitlines()]


def write(columns, **options):
    pq.write_table(pa.table(columns), "in.parquet", **options)


def ingest(columns, flags="", **options):
    write(columns, **options)
    run(f"{INGEST} {flags}")
    return cat()


def flat_table(sample):
    keys = dict.fromkeys(key for record in sample for key in record["metadata"])
    return pa.table(
        {
            "id": [record["id"] for record in sample],
            "embedding": pa.array([record["embedding"] for record in sample], pa.list_(pa.float32())),
            "document": [record["document"] for record in sample],
            **{key: [record["metadata"].get(key) for record in sample] for key in keys},
        }
    )


WRITERS = {
    "pyarrow": lambda table: pq.write_table(table, "in.parquet"),
    "polars": lambda table: pl.from_arrow(table).write_parquet("in.parquet"),
    "pandas": lambda table: table.to_pandas().to_parquet("in.parquet"),
    "duckdb": lambda table: duckdb.from_arrow(table).write_parquet("in.parquet"),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_sample_survives_ingest_and_export(sample, writer):
    WRITERS[writer](flat_table(sample))
    run(INGEST)
    run("export log --output out.parquet")
    rows = duckdb.sql("select id, operation, document, metadata, embedding from 'out.parquet'").fetchall()
    assert len(rows) == len(sample)
    nulls = {key: None for record in sample for key in record["metadata"]}
    for (id, operation, document, metadata, embedding), record in zip(rows, sample):
        assert (id, operation, document) == (record["id"], "UPSERT", record["document"])
        # Compared as text, because 1 == 1.0 == True.
        assert json.dumps(json.loads(metadata), sort_keys=True) == json.dumps(nulls | record["metadata"], sort_keys=True)
        assert np.float32(embedding).tobytes() == np.float32(record["embedding"]).tobytes()


@pytest.mark.parametrize("writer", [None, "pyarrow", "polars", "duckdb"])
def test_export_round_trips(writer):
    lines = r"""
    {"id":"a","operation":"ADD","embedding":[-0.0,1e-45,{"#type":"f32_bits","bits":"7fc00001"}],"uri":"u"}
    {"id":"","operation":"UPSERT","encoding":"INT32","embedding":[-2147483648,16777217],"document":""}
    {"id":"b","operation":"UPDATE","embedding":[],"metadata":{"k":null,"id":1.0,"l":[1,2],"\u0000":"é"}}
    {"id":"c","operation":"DELETE","encoding":"FLOAT32","collection":"other"}
    {"id":"d","operation":"BACKFILL_FN","encoding":"INT32","embedding":[],"metadata":{}}
    {"id":"e","operation":"ADD","metadata":{"k":1,"l":{"#type":"bool_list","values":[]}}}
    {"id":"f","operation":"ADD","metadata":{"k":{"#type":"sparse_vector","indices":[1],"values":[0.5]}}}
    """
    run("ingest --log source", input=lines.encode())
    run("export source -o in.parquet")
    if writer:
        WRITERS[writer](pq.read_table("in.parquet"))
    run(INGEST)
    fields = "--fields collection,id,operation,encoding,embedding,document,uri,metadata"
    assert run(f"cat log {fields}") == run(f"cat source {fields}")


@pytest.mark.parametrize(
    "kind, options",
    [
        (pa.list_(pa.float32()), {"compression": "gzip", "row_group_size": 1}),
        (pa.large_list(pa.float64()), {"compression": "zstd", "data_page_version": "2.0"}),
        (pa.list_(pa.float16(), 2), {"compression": "lz4"}),
        (pa.list_(pa.field("item", pa.float32(), False)), {"use_compliant_nested_type": False}),
    ],
)
def test_vector_types(kind, options):
    vectors = [[0.5, -2.0], [1.25, 65504.0], [0.0, 3.0]]
    records = ingest({"id": [1, 2, 3], "embedding": pa.array(vectors).cast(kind)}, **options)
    assert [record["embedding"] for record in records] == vectors


def test_metadata_types():
    moment = dt.datetime(1969, 12, 31, 23, 59, 59, 250000)
    cases = {
        "int8": (pa.array([-3, None], pa.int8()), -3),
        "uint32": (pa.array([2**32 - 1, None], pa.uint32()), 2**32 - 1),
        "float": (pa.array([0.5, None], pa.float32()), 0.5),
        "bool": ([True, None], True),
        "category": (pa.array(["x", None]).dictionary_encode(), "x"),
        "date": ([moment.date(), None], "1969-12-31"),
        "local": (pa.array([moment, None], pa.timestamp("ns")), "1969-12-31T23:59:59.25"),
        "utc": (pa.array([moment, None], pa.timestamp("ms", "UTC")), "1969-12-31T23:59:59.25Z"),
        "clock": ([moment.time(), None], "23:59:59.25"),
        "uuid": (pa.array([uuid.UUID(int=1).bytes, None], pa.uuid()), str(uuid.UUID(int=1))),
        "tags": ([["a", "b"], None], ["a", "b"]),
        "empty": (pa.array([[], None], pa.list_(pa.string())), {"#type": "string_list", "values": []}),
    }
    columns = {name: column for name, (column, _) in cases.items()}
    columns |= {"id": pa.array([2**64 - 1, 0], pa.uint64()), "uri": [None, None], "document": ["", None]}
    columns |= {"metadata": [{"page": 3}, None], "author": [{"names": ["n"]}, {"names": None}]}
    expected = {name: value for name, (_, value) in cases.items()} | {"page": 3, "author.names": ["n"]}
    assert ingest(columns) == [
        {"id": str(2**64 - 1), "operation": "UPSERT", "document": "", "metadata": expected},
        {"id": "0", "operation": "UPSERT", "metadata": dict.fromkeys([*cases, "author.names"])},
    ]


def test_legacy_timestamps():
    [record] = ingest({"id": [1], "t": [dt.datetime(2500, 1, 2, 3)]}, "--metadata-columns t", use_deprecated_int96_timestamps=True)
    assert record["metadata"] == {"t": "2500-01-02T03:00:00"}


def test_column_options():
    columns = {"key": ["a"], "id": [7], "vector": [[1.0]], "text": ["t"], "operation": ["x"], "raw": [b""]}
    flags = "--id-column key --embedding-column vector --document-column text"
    [record] = ingest(columns, f"{flags} --metadata-columns operation --exclude-columns raw")
    metadata = {"id": 7, "operation": "x"}
    assert record == {"id": "a", "operation": "UPSERT", "embedding": [1.0], "document": "t", "metadata": metadata}


@pytest.mark.parametrize(
    "columns, flags, code, message",
    [
        ({"x": [b""]}, "", 3, '"x" has the unsupported type BINARY'),
        ({"x": [decimal.Decimal("1.5")]}, "", 3, '"x" has the unsupported type DECIMAL'),
        ({"x": [dt.timedelta(1)]}, "", 3, '"x" has the unsupported type duration'),
        ({"x": [[dt.timedelta(1)]]}, "", 3, '"x" has the unsupported type duration'),
        ({"x": [{"y": dt.timedelta(1)}]}, "", 3, '"x.y" has the unsupported type duration'),
        ({"x": [[[1]]]}, "", 3, '"x" has the unsupported type LIST'),
        ({"x": [[{"a": 1}]]}, "", 3, '"x" has the unsupported type LIST'),
        ({"x": pa.array([[("k", [1])]], pa.map_(pa.string(), pa.list_(pa.int8())))}, "", 3, "unsupported type MAP"),
        ({"x": [[0.5]]}, "", 2, "--embedding-column x"),
        ({"x": [1]}, "--document-column y", 2, 'no column "y"; the columns are x, id'),
        ({"x": [1]}, "--exclude-columns y", 2, 'no column "y"'),
        ({"x": [1]}, "--exclude-columns id", 2, "--id-column"),
        ({"x": [1]}, "--id-column x --document-column x", 2, 'two options name the column "x"'),
    ],
)
def test_schema_is_checked_before_the_log_is_created(columns, flags, code, message):
    write(columns | {"id": ["a"]})
    assert message in run(f"{INGEST} {flags}", code)
    assert not Path("log").exists()
    run(f"{INGEST} --exclude-columns x")
    assert cat() == [{"id": "a", "operation": "UPSERT"}]


@pytest.mark.parametrize("row", [5, 6])
@pytest.mark.parametrize(
    "name, good, bad, kind",
    [
        ("id", "a", None, None),
        ("embedding", [1.0], [1.0, None], None),
        ("embedding", [1.0], [None], None),
        ("embedding", [1.0], [1e300], None),
        ("embedding", [1], [2**24 + 1], None),
        ("document", None, 1, None),
        ("operation", "ADD", "PUT", None),
        ("metadata", "{}", "[]", None),
        ("count", 1, 2**63, pa.uint64()),
        ("time", 1, 2**63 - 1, pa.timestamp("ms")),
    ],
)
def test_bad_value_stops_before_its_batch(row, name, good, bad, kind):
    write({"id": range(row), "document": ["text"] * row} | {name: pa.array([good] * (row - 1) + [bad], kind)}, row_group_size=3)
    assert f'in.parquet, row {row}, column "{name}"' in run(f"{INGEST} --batch 2", 3)
    assert len(cat()) == 4


def test_column_options_reach_into_exported_metadata():
    for name in ("pinecone_text_in_metadata", "json_metadata_excluded"):
        shutil.copy(INPUTS / f"{name}.parquet", ".")
    run("ingest pinecone_text_in_metadata.parquet --log log --embedding-column values --document-column metadata.text")
    run("ingest json_metadata_excluded.parquet --log log --exclude-columns metadata.links")
    a = {"id": "a", "embedding": [0.5, 0.25], "metadata": {"team": "red"}}
    b = {"id": "b", "embedding": [-1.0, 2.0], "metadata": {"team": "blue"}}
    expected = [a | {"document": 'café "x"\nline'}, b | {"document": "東京"}, a, b]
    assert cat(fields="id,embedding,document,metadata") == expected


CONTAINERS = {
    "struct": lambda members: pa.array([members]),
    "map": lambda members: pa.array([members], pa.map_(pa.string(), pa.string())),
    "json": lambda members: pa.array([json.dumps(members)], pa.json_()),
    "text": lambda members: pa.array([json.dumps(members)]),
}


@pytest.mark.parametrize(
    "container, column",
    [(container, column) for container in CONTAINERS for column in ("metadata", "metadatas")]
    + [(container, "payload") for container in ("struct", "map", "json")],
)
def test_column_options_reach_members_as_in_json_lines(container, column):
    members = {"key": "a", "text": "words", "secret": "s", "team": "red"}
    flags = f"--id-column {column}.key --document-column {column}.text --metadata-columns {column}.team"
    if container != "map":
        members |= {"deep": {"vector": [0.5], "links": [{"url": "x"}]}}
        flags += f" --embedding-column {column}.deep.vector --exclude-columns {column}.deep.links"
    write({column: CONTAINERS[container](members)})
    Path("in.jsonl").write_text(json.dumps({column: members}))
    for name in ("in.parquet", "in.jsonl"):
        assert "no column" in run(f"ingest {name} --log log {flags} --exclude-columns {column}.secrt", 2)
        run(f"ingest {name} --log log {flags} --exclude-columns {column}.secret")
    first, second = cat()
    assert first == second
    assert (first["id"], first["document"], list(first["metadata"].values())) == ("a", "words", ["red"])


def test_empty_lists_keep_their_type():
    kinds = {
        "int_list": [pa.int8(), pa.int32(), pa.uint32(), pa.int64(), pa.uint64()],
        "float_list": [pa.float16(), pa.float32(), pa.float64()],
        "bool_list": [pa.bool_()],
        "string_list": [pa.string(), pa.date32(), pa.timestamp("us"), pa.null()],
    }
    columns = {str(kind): pa.array([[]], pa.list_(kind)) for group in kinds.values() for kind in group}
    [record] = ingest(columns | {"id": ["a"], "embedding": [[0.5]]})
    expected = {str(kind): {"#type": tag, "values": []} for tag, group in kinds.items() for kind in group}
    assert record["metadata"] == expected


PARTITIONERS = {
    "pyarrow": lambda table, keys: pq.write_to_dataset(table, "parts", partition_cols=keys),
    "pandas": lambda table, keys: table.to_pandas().to_parquet("parts", partition_cols=keys),
    "polars": lambda table, keys: pl.from_arrow(table).write_parquet("parts", partition_by=keys),
    "duckdb": lambda table, keys: duckdb.from_arrow(table).write_parquet("parts", partition_by=keys),
}


def load_partitions():
    """Load each file of the data set alone, and all of them at once, and return the metadata by ID."""
    files = sorted(str(path) for path in Path("parts").rglob("*") if path.is_file())
    for name in files:
        subprocess.run([STRATALOG, "ingest", name, "--log", "alone"], check=True, timeout=300)
    subprocess.run([STRATALOG, "ingest", *files, "--log", "log"], check=True, timeout=300)
    assert cat("alone") == cat()
    return [record["metadata"] for record in sorted(cat(), key=lambda record: int(record["id"]))]


@pytest.mark.parametrize("writer", PARTITIONERS)
def test_partitions_keep_their_values(writer):
    teams = ["a b+c/é=%41:", "NULL", "null", "None", "", "007"]
    table = pa.table({"id": range(6), "document": ["text"] * 6, "team": teams, "year": [2024, -1, 0] * 2})
    PARTITIONERS[writer](table, ["team", "year"])
    assert load_partitions() == table.select(["team", "year"]).to_pylist()


@pytest.mark.parametrize("writer", ["pandas", "polars"])
def test_partition_of_digits_stays_a_text_if_its_file_says_so(writer):
    PARTITIONERS[writer](pa.table({"id": [0, 1], "document": ["x", "y"], "month": ["09", "10"]}), ["month"])
    assert load_partitions() == [{"month": "09"}, {"month": "10"}]


@pytest.mark.parametrize("writer", ["pyarrow", "pandas", "duckdb"])
def test_partition_of_nulls_removes_its_key(writer):
    PARTITIONERS[writer](pa.table({"id": [0, 1], "document": ["x", "y"], "team": ["red", None]}), ["team"])
    assert load_partitions() == [{"team": "red"}, {"team": None}]


def test_early_duckdb_spells_a_null_differently():
    path = Path("parts/team=NULL/data_0.parquet")
    path.parent.mkdir(parents=True)
    shutil.copy(INPUTS / "duckdb_1_4.parquet", path)
    assert load_partitions() == [{"team": None}]


def test_summary_files_are_skipped():
    table, written = pa.table({"id": [0], "document": ["x"], "year": [2024]}), []
    pq.write_to_dataset(table, "parts", partition_cols=["year"], metadata_collector=written)
    schema = table.drop_columns("year").schema
    pq.write_metadata(schema, "parts/_common_metadata")
    pq.write_metadata(schema, "parts/_metadata", metadata_collector=written)
    assert load_partitions() == [{"year": 2024}]


def test_directory_supplies_no_field():
    Path("operation=delete/text=other").mkdir(parents=True)
    path = "operation=delete/text=other/in.parquet"
    pq.write_table(pa.table({"id": ["a"], "embedding": [[0.5]]}), path)
    assert 'no column "text"' in run(f"ingest {path} --log log --document-column text", 2)
    run(f"ingest {path} --log log --exclude-columns text")
    assert cat() == [{"id": "a", "operation": "UPSERT", "embedding": [0.5], "metadata": {"operation": "delete"}}]


def test_only_an_export_gives_a_collection_by_a_derived_id():
    id = str(uuid.uuid5(uuid.NAMESPACE_DNS, "example.com"))
    write({"id": ["a"], "collection": [id]})
    assert "give the collection's name" in run(INGEST, 3)
    run(f"{INGEST} --collection {id}")
    run("export log -o out.parquet")
    run("ingest out.parquet --log copy")
    assert cat("copy", "collection,id") == [{"collection": id, "id": "a"}]


@pytest.mark.parametrize("value", [b"unsupported", [1, None]])
def test_suggested_option_is_quoted(value):
    name = "-it's; $(x)"
    write({"id": ["a"], name: [value]})
    assert shlex.split(run(INGEST, 3).split("`")[-2]) == [f"--exclude-columns={name}"]


def test_resume_after_fixing_a_row():
    ids = [str(n) for n in range(250)]
    write({"id": ids[:230] + [None] * 20})
    run(f"{INGEST} --load-id a --batch 100", 3)
    write({"id": ids}, row_group_size=70)
    Path("more.jsonl").write_text('{"id":"last","operation":"ADD"}')
    summary = json.loads(run(f"{INGEST} more.jsonl --load-id a --json"))
    assert (summary["skipped_records"], summary["records"]) == (200, 51)
    assert [record["id"] for record in cat()] == ids + ["last"]


@pytest.mark.parametrize("flags", ["--document-column text", "--id-column key", "--exclude-columns text"])
def test_load_refuses_other_column_flags(flags):
    columns = {"id": range(1000), "key": [f"k{n}" for n in range(1000)], "text": ["text"] * 1000}
    columns["embedding"] = [[1.0]] * 1000
    records = ingest(columns, f"{flags} --load-id a")
    write(columns, compression="zstd", row_group_size=7)
    assert "checksum mismatch" in run(f"{INGEST} --load-id a", 3)
    assert json.loads(run(f"{INGEST} {flags} --load-id a --json"))["skipped_records"] == 1000
    assert cat() == records


def test_signal_stops_ingest():
    write({"id": np.arange(200_000)})
    os.mkfifo("acks")
    command = [STRATALOG, *f"{INGEST} --batch 1 --durability buffered --acks acks".split()]
    # The acknowledgements do not fit in the pipe, so the ingest cannot finish before the signal.
    with subprocess.Popen(command) as process, open("acks") as acks:
        acks.readline()
        process.send_signal(signal.SIGINT)
        count = 1 + len(acks.readlines())
    assert process.returncode == 130
    assert [record["id"] for record in cat()] == [str(n) for n in range(count)]


def test_corrupt_files_are_rejected_without_crashing():
    write({"id": ["a", "b"], "embedding": [[0.5], None], "n": [1, None]}, compression="none", store_schema=False)
    data = Path("in.parquet").read_bytes()
    Path("in.parquet").write_bytes(data[:-1])
    assert "truncated" in run(INGEST, 3)
    generator = random.Random(1)
    for index in range(int(os.environ.get("ROUNDS", 30))):
        damaged = bytearray(data)
        damaged[generator.randrange(4, len(data))] = generator.randrange(256)
        Path("in.parquet").write_bytes(damaged)
        command = [STRATALOG, "ingest", "in.parquet", "--log", f"log{index}"]
        result = subprocess.run(command, capture_output=True, timeout=300)
        assert result.returncode in (0, 2, 3) and b"panicked" not in result.stderr, index


def test_page_checksums_are_verified():
    write({"id": ["abcdef"]}, compression="none", write_page_checksum=True)
    Path("in.parquet").write_bytes(Path("in.parquet").read_bytes().replace(b"abcdef", b"abcxef"))
    assert 'row 1, column "id"' in run(INGEST, 3)


def test_pipe_is_rejected():
    write({"id": [1]})
    assert "cannot be read from a pipe" in run("ingest --log log", 3, input=Path("in.parquet").read_bytes())


def test_export_selects_live_records():
    ingest({"id": [1, 2, 3], "collection": ["a", "b", "a"]})
    run("fork log --collection a --to c")
    run("delete log --collection b --yes")
    for flags, expected in [("", ["a1", "a3", "c1", "c3"]), ("--collection c", ["c1", "c3"]), ("--collection b", [])]:
        run(f"export log -o out.parquet --force {flags}")
        assert sorted(pl.read_parquet("out.parquet").select(pl.col("collection") + pl.col("id"))[:, 0]) == expected
    assert "no collection" in run("export log -o none.parquet --collection d", 1)


def test_exported_rows_replace_their_collection_without_a_change():
    records = [
        {"id": "a", "embedding": [0.5, 1], "document": "old", "tags": ["x"]},
        {"id": "b", "embedding": [1, 2], "encoding": "INT32"},
        {"id": "c", "document": "gone"},
        {"id": "a", "document": "new"},
        {"id": "c", "operation": "delete"},
    ]
    run("ingest --log log --collection notes", input="\n".join(map(json.dumps, records)).encode())
    run("export --log log --rows --output rows.parquet")
    table = pq.read_table("rows.parquet").sort_by("id")
    assert table.select(["id", "document"]).to_pylist() == [{"id": "a", "document": "new"}, {"id": "b", "document": None}]
    assert {"log_offset", "unix_micros"}.isdisjoint(table.column_names)
    summary = json.loads(run("ingest rows.parquet --log log --replace --json"))
    assert [summary[name] for name in ("added", "changed", "unchanged", "deleted")] == [0, 0, 2, 0]


def test_export_writes_several_row_groups():
    count, text = 70, "x" * 2**20
    write({"id": range(count), "document": [text] * count})
    run(INGEST)
    run("export log -o out.parquet")
    assert pq.read_metadata("out.parquet").num_row_groups == 2
    assert pq.read_table("out.parquet", columns=["id"])["id"].to_pylist() == [str(n) for n in range(count)]


def test_failed_export_keeps_the_old_file():
    ingest({"id": [1]})
    Path("out.parquet").write_text("old")
    assert "--force" in run("export log -o out.parquet", 2)
    os.mkfifo("pipe")
    assert "not a regular file" in run("export log -o pipe --force", 2)
    limit = lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (100, 100))
    assert "failed to write out.parquet" in run("export log -o out.parquet --force", 1, preexec_fn=limit)
    assert sorted(os.listdir()) == ["in.parquet", "log", "out.parquet", "pipe"]
    assert Path("out.parquet").read_text() == "old"


@contextmanager
def live_writer():
    """Keep the log open for writing, starting just after the first commit to the collection `new`."""
    command = [STRATALOG, *"ingest --log log --collection new --batch 1 --acks acks".split()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as writer:
        writer.stdin.write(b'{"id":"<last>","operation":"DELETE"}\n')
        while not (os.path.exists("acks") and os.path.getsize("acks")):
            assert writer.poll() is None
            time.sleep(0.001)
        yield


@pytest.mark.parametrize("flags", ["", "--collection new"])
def test_export_waits_for_the_last_commit(flags):
    with live_writer():
        run(f"export log -o out.parquet {flags}")
    assert pl.read_parquet("out.parquet").select("collection", "id").rows() == [("new", "<last>")]


def test_export_fails_if_the_last_commit_stays_hidden():
    with live_writer():
        shutil.copytree("log", "crashed", ignore=shutil.ignore_patterns("*witness*", "spare*", "*.tmp"))
    # Remove the witness frame, as if the writer had crashed right after the commit.
    segment = max(Path("crashed").glob("*.segment"))
    data = segment.read_bytes()
    segment.write_bytes(data[: data.index(b"<last>") + len("<last>")].ljust(len(data), b"\0"))
    assert "stratalog recover" in run("export crashed -o out.parquet", 1)
    assert not os.path.exists("out.parquet")
    run("recover crashed")
    run("export crashed -o out.parquet")
    assert pq.read_metadata("out.parquet").num_rows == 1


def test_export_with_a_gap_keeps_its_file_but_fails():
    ingest({"id": ["first", "<lost>", "last"]}, "--batch 1")
    run("export log -o complete.parquet")
    for segment in Path("log").glob("*.segment"):
        segment.write_bytes(segment.read_bytes().replace(b"<lost>", b"<LOST>"))
    run("repair log --to repaired")
    assert "was not replaced" in run("export repaired -o complete.parquet --force", 1)
    assert pq.read_metadata("complete.parquet").num_rows == 3
    message = run("export repaired -o out.parquet", 1)
    assert "out.parquet is incomplete" in message and "--force" not in message
    assert pq.read_table("out.parquet")["id"].to_pylist() == ["first", "last"]


@pytest.mark.parametrize("flags", ["", "--collection a"])
def test_export_that_a_purge_overtakes_replaces_nothing(flags):
    # Each run of the command starts a segment, which the purge can remove before the export opens it.
    for start in range(3):
        write({"id": np.arange(start, start + 100_000)})
        run(f"{INGEST} --collection a")
    last = json.loads(run("tail log -n 1"))["seq_id"]
    Path("out.parquet").write_text("the previous export")
    command = [STRATALOG, *f"export log -o out.parquet --force {flags}".split()]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        while not any(Path().glob(".stratalog-export-*")):
            assert process.poll() is None
        process.send_signal(signal.SIGSTOP)
        try:
            run(f"purge log --collection a --to {last - 1}")
        finally:
            process.send_signal(signal.SIGCONT)
        assert "was not replaced" in process.stderr.read()
    assert (process.returncode, Path("out.parquet").read_text()) == (1, "the previous export")


def test_export_cannot_damage_a_log_or_widen_permissions():
    ingest({"id": [1]})
    for path in [*Path("log").iterdir(), "log/new.parquet"]:
        assert "inside a log's directory" in run(f"export log -o {path} --force", 2)
    assert "standard output" in run("export log -o -", 2)
    Path("out.parquet").touch(0o600)
    run("export log -o out.parquet --force")
    assert Path("out.parquet").stat().st_mode & 0o777 == 0o600
    assert pq.read_metadata("out.parquet").num_rows == 1


def test_new_export_is_private_and_a_replaced_one_keeps_its_mode():
    ingest({"id": ["a"]})
    output = Path("out.parquet")
    run(f"export log --output {output}")
    assert output.stat().st_mode & 0o777 == 0o600
    output.chmod(0o640)
    run(f"export log --output {output} --force")
    assert output.stat().st_mode & 0o777 == 0o640
