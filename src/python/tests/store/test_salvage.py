"""A damaged log has one cure: importing its directory."""

import json
import os
import sys
from shutil import copyfile, copytree, rmtree
from unittest.mock import Mock

import numpy as np
import pytest
import stratalog
from chromadb.errors import InternalError
from stratalog.chroma import RejectedError
from stratalog.chroma.cli import main
from stratalog.chroma.commands import source
from stratalog.chroma.store import directory, files
from stratalog.chroma.store.catalog import Catalog
from stratalog.chroma.store.engine import Engine
from stratalog.chroma.store.history import WRITES
from stratalog.errors import RepairError

from .conftest import TIMEOUT, connect, fail, refilled
from .test_failures import has_bad
from .test_history import fold
from .test_repair import hide
from .test_transfer import files_in
from .workload import FULL_SIZE, contents

BLOCK = 4096
CURE = "stratalog-chroma import {} --path NEW"


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """Return a closed database, an earlier copy of its cache, and its contents at both times."""
    root = tmp_path_factory.mktemp("template")

    def add(numbers):
        for number in numbers:
            notes.add(str(number), [number, 1], documents=f"<{number}>" + " " * 1000)

    with connect(root / "data") as client:
        client.admin.create_database("other", "acme")
        notes = client.create_collection("before", configuration={"hnsw": {"sync_threshold": 10}})
        add(range(30))
        fold(client)
        add(range(30, 60))
        client.create_collection("gone").add("a", [1], documents="<gone>")
        earlier = contents(client)
    copytree(root / "data/cache", root / "stale")
    with connect(root / "data") as client:
        (notes := client.get_collection("before")).modify("notes", {"k": "<renamed>"})
        client.delete_collection("gone")
        add(range(60, 75))
        notes.update("31", [0, 31], documents="<updated>")
        notes.delete("32")
        add(range(75, 90))
        client.create_collection("small").add("a", [1], documents="<small>")
        expected = contents(client)
        copytree(root / "data", root / "killed")
        return root, earlier, expected, {c.name: c.id for c in client.list_collections()}


def zero(data, text):
    """Zero the block of the log that has the first occurrence of some text."""
    (path,) = (path for path in data.glob("log/*.segment") if text.encode() in path.read_bytes())
    zero_block(path, path.read_bytes().index(text.encode()) // BLOCK)


def zero_block(path, block):
    hide(path, lambda old: (old[: block * BLOCK] + bytes(BLOCK) + old[(block + 1) * BLOCK :])[: len(old)])


def prepare(template, data, cache):
    copytree(template[0] / ("killed" if cache == "killed" else "data"), data)
    if cache in ("stale", "none"):
        rmtree(data / "cache")
    if cache == "stale":
        copytree(template[0] / "stale", data / "cache")


def rescue(data, capsys):
    before, new = files_in(data), data.with_name("new")
    status = main(["import", str(data), "--path", str(new)])
    output = capsys.readouterr().out
    assert files_in(data) == before and status == (3 if "Incomplete" in output else 0), output
    with connect(new) as client:
        return contents(client), {c.name: c.id for c in client.list_collections()}, status and output


@pytest.mark.parametrize("text", ["<10>", "<renamed>", "<updated>"])
def test_good_cache_makes_up_for_any_damage(text, template, data, capsys):
    prepare(template, data, "good")
    zero(data, text)
    assert rescue(data, capsys) == (*template[2:], 0)


@pytest.mark.parametrize(("cache", "text"), [("stale", "<45>"), ("stale", "<65>"), ("none", "<10>")])
def test_losses_are_listed(cache, text, template, data, capsys):
    prepare(template, data, cache)
    zero(data, text)
    found, ids, output = rescue(data, capsys)
    missing = template[2]["notes"].keys() - found["notes"].keys()
    assert ids == template[3] and found["small"] == template[2]["small"]
    assert all(record == template[2]["notes"][id] for id, record in found["notes"].items())
    if text == "<45>":
        assert not (missing or output)
    else:
        assert 0 < len(missing) < 6 and f"'notes' lacks {len(missing)} write(s)" in output


def test_cache_alone_has_the_names(template, data, run, capsys):
    prepare(template, data, "good")
    rmtree(data / "log")
    assert f"import {data}" in run("import", data / "cache", path=data.with_name("new"), status=1)
    found, ids, output = rescue(data, capsys)
    assert (found, ids) == template[2:] and "may have lost its last writes" in output


@pytest.mark.parametrize("pattern", ["*-catalog.mirror", "*-cache.mirror", "*.mirror"])
def test_cache_without_a_mirror_has_the_records(pattern, template, data, capsys):
    prepare(template, data, "good")
    rmtree(data / "log")
    for path in data.glob(f"cache/{pattern}"):
        path.write_bytes(b"")
    found, _, output = rescue(data, capsys)
    recovered = [records for name, records in found.items() if name.startswith("recovered-")]
    assert sorted(recovered, key=len) == sorted(template[2].values(), key=len)
    assert "lost its name" in output and "may be a deleted collection" in output


def test_dead_letters_are_kept(data, run, capsys, monkeypatch):
    fail(monkeypatch, Engine, "_send", ValueError("no"), has_bad)
    with pytest.raises(RejectedError), connect(data) as client:
        client.create_collection("main").add(["a", "bad"], [[1], [2]])
    monkeypatch.undo()
    assert list(rescue(data, capsys)[0]["main"]) == ["a"]
    assert json.loads(run("dead-letters", path=data.with_name("new")))["record"]["id"] == "bad"


def test_log_makes_up_for_a_damaged_index(template, data, run, capsys):
    prepare(template, data, "good")
    zero(data, "<45>")
    for path in data.glob("cache/*/data_level0.bin"):
        old = path.read_bytes()
        path.write_bytes(old.replace(np.float32([7, 1]).tobytes(), np.float32([0, 0]).tobytes()))
    found, _, output = rescue(data, capsys)
    assert found == template[2] and "version of 1 record(s)" in output
    assert json.loads(run("dead-letters", path=data.with_name("new")))["record"]["embedding"] == [0, 0]


def test_lost_write_is_taken_from_an_index_that_is_in_doubt(template, data, capsys):
    prepare(template, data, "good")
    zero(data, "<updated>")
    for path in data.glob("cache/*/link_lists.bin"):
        path.write_bytes(b"damaged")
    assert rescue(data, capsys)[0] == template[2]


@pytest.mark.parametrize(
    ("pattern", "old", "problem"),
    [
        ("*/data_level0.bin", np.float32([45, 1]).tobytes(), "wrong embeddings"),
        ("*.sqlite3", b"<55>", "wrong records"),
    ],
)
def test_cache_that_fails_its_checksum_is_reported(pattern, old, problem, template, data, capsys):
    prepare(template, data, "good")
    zero(data, "<45>")
    for path in data.glob(f"cache/{pattern}"):
        path.write_bytes(path.read_bytes().replace(old, b"0" * len(old)))
    assert f"'notes' may have {problem}" in rescue(data, capsys)[2]


def letters(run, data):
    lines = run("dead-letters", path=data.with_name("new")).splitlines()
    return {record["id"]: record for record in (json.loads(line)["record"] for line in lines)}


def change_cache(data, statement):
    """Change SQLite's contents as a failing disk would, without counting a commit."""
    header = (path := data / "cache/chroma.sqlite3").read_bytes()[:100]
    with files.connect(path.parent) as database, database:
        database.execute(statement)
    path.write_bytes(path.read_bytes()[:24] + header[24:28] + path.read_bytes()[28:])


def test_log_makes_up_for_damaged_text(template, data, run, capsys):
    prepare(template, data, "good")
    zero(data, "<updated>")
    hide(data / "cache/chroma.sqlite3", lambda old: old.replace(b"<55>", b"<??>"))
    found, others = rescue(data, capsys)[0]["notes"], letters(run, data)
    assert found["55"] == template[2]["notes"]["55"] and others["55"]["document"].startswith("<??>")
    # The lost write has changed this one, but so could the damage have.
    assert found["31"] == template[1]["before"]["31"] and others["31"]["document"] == "<updated>"


def zero_root_page(data, name):
    with files.connect(data / "cache", "ro") as database:
        ((page,),) = database.execute("select rootpage from sqlite_master where name = ?", [name])
    zero_block(data / "cache/chroma.sqlite3", page - 1)


@pytest.mark.parametrize(
    "statement",
    [
        "delete from embeddings where embedding_id = '55'",
        "update embedding_metadata set string_value = '?' where string_value like '<55>%'",
    ],
)
def test_cache_without_a_checksum_is_compared_with_the_log(statement, template, data, run, capsys):
    prepare(template, data, "killed")
    zero(data, "<45>")
    change_cache(data, statement)
    assert "dead-letters" in rescue(data, capsys)[2]
    assert list(others := letters(run, data)) == ["55"] and others["55"]["document"].startswith("<55>")


def test_malformed_cache_without_a_checksum_overrides_no_logged_record(template, data, capsys):
    prepare(template, data, "killed")
    zero(data, "<45>")
    hide(data / "cache/chroma.sqlite3", lambda old: old.replace(b"<55>", b"<??>"))
    zero_root_page(data, "embedding_metadata_int_value")
    found, _, output = rescue(data, capsys)
    assert found == template[2] and "'notes' may have wrong records" in output


@pytest.mark.parametrize("table", ["embeddings_queue", "embedding_metadata", "collections"])
def test_unreadable_cache_is_reported(table, template, data, run, capsys):
    prepare(template, data, "good")
    zero(data, "<updated>")
    zero_root_page(data, table)
    found, _, output = rescue(data, capsys)
    assert "could not be read" in output
    assert table != "embeddings_queue" or ("32" not in found["notes"] and "32" in letters(run, data))


@pytest.mark.parametrize(
    "statement",
    [
        "update collections set schema_str = replace(schema_str, 'hnsw', cast(x'68ee7377' as text))",
        "update embeddings set embedding_id = cast(embedding_id as blob)",
        "update embedding_metadata set key = cast(key as blob)",
        "update embedding_metadata set string_value = cast(string_value as blob)",
        "update embedding_metadata set string_value = null, int_value = 1",
        "update embeddings_queue set operation = 'x'",
        "update embeddings_queue set operation = 9",
    ],
)
def test_malformed_row_of_the_cache_is_reported(statement, template, data, capsys):
    prepare(template, data, "good")
    zero(data, "<45>")
    change_cache(data, statement)
    found, _, output = rescue(data, capsys)
    assert "could not be read" in output and found["small"] == template[2]["small"]


@pytest.mark.parametrize(
    "statement",
    [
        "update embedding_metadata set key = x'ff' where string_value like '<55>%'",
        "update max_seq_id set seq_id = 'x'",
    ],
)
def test_malformed_row_revives_no_record_whose_delete_was_lost(statement, template, data, capsys):
    prepare(template, data, "good")
    zero(data, "<updated>")  # The block has the next write too, which deletes a record.
    change_cache(data, statement)
    found, _, output = rescue(data, capsys)
    assert found["notes"].keys() == template[2]["notes"].keys() and "could not be read" in output
    assert found["notes"]["55"] == template[2]["notes"]["55"]


@pytest.mark.parametrize(("old", "new"), [(b'"threshold"', b'"tireshold"'), (b" {", b"9 {")])
def test_damaged_line_of_a_mirror_is_ignored(old, new, template, data, run, capsys):
    prepare(template, data, "good")
    lines = (path := data / "cache/chroma-cache.mirror").read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join([*lines, next(line for line in lines if old in line).replace(old, new)]))
    assert "intact" in run("status")
    rmtree(data / "log")
    assert rescue(data, capsys)[0] == template[2]


def test_older_log_revives_no_collection_that_the_cache_knows_to_be_deleted(data, capsys):
    with connect(data) as client:
        client.create_collection("gone").add("a", [1])
    copytree(data / "log", earlier := data.with_name("earlier"))
    with connect(data) as client:
        client.delete_collection("gone")
        fold(client)
    rmtree(data / "log")
    copytree(earlier, data / "log")
    assert rescue(data, capsys)[0] == {}


@pytest.mark.parametrize(
    "statement",
    [
        "delete from embeddings where embedding_id = '55'",
        "update embeddings set embedding_id = '??' where embedding_id = '55'",
        "insert into embedding_metadata (id, key, int_value) select id, 'k', 1 from embeddings",
        "update embeddings_queue set vector = zeroblob(8) where id = '89'",
        "update embeddings_queue set vector = zeroblob(12) where id = '89'",
        "update embeddings_queue set metadata = '?' where id = '89'",
    ],
)
def test_damaged_sqlite_changes_no_logged_record(statement, data, capsys):
    with connect(data) as client:
        client.create_collection("main").add(["55", "89"], [[1, 2], [3, 4]], documents=["a", "b"])
        expected = contents(client)
    (data / "cache/stratalog.marker").write_text(str(2**62))  # The import therefore reads the cache.
    change_cache(data, statement)
    assert rescue(data, capsys)[0] == expected


@pytest.mark.parametrize("loss", ["gap", "end"])
def test_damaged_sqlite_revives_no_record_whose_delete_was_lost(loss, data, run, capsys):
    with connect(data) as client:
        client.create_collection("main").add(["kept", "<gone>"], [[1], [2]], documents=["<kept>", "text"])
    copytree(data / "log", earlier := data.with_name("earlier"))
    with connect(data) as client:
        client.get_collection("main").delete("<gone>")
        client.get_collection("main").add("later", [3])
    if loss == "gap":
        hide(max(data.glob("log/*.segment")), lambda old: b"<????>".join(old.rsplit(b"<gone>", 1)))
    else:
        rmtree(data / "log")
        copytree(earlier, data / "log")
    hide(data / "cache/chroma.sqlite3", lambda old: old.replace(b"<kept>", b"<????>"))
    found, _, output = rescue(data, capsys)
    assert list(found["main"]) == ["kept", "later"] and "lacks 1 record(s) that" in output
    assert letters(run, data)["<gone>"]["document"] == "text"


@pytest.mark.parametrize(("name", "problem"), [(files.SQLITE, "records"), (files.LABELS, "embeddings")])
def test_read_error_while_closing_is_remembered(name, problem, data, capsys, caplog, monkeypatch):
    def checksum(directory, names, *arguments, original=files.checksum):
        return None if name in names else original(directory, names, *arguments)

    with monkeypatch.context() as patch, connect(data) as client:
        main = client.create_collection("main", configuration={"hnsw": {"sync_threshold": 2}})
        main.add(["a", "b"], [[1], [2]])
        expected = contents(client)
        patch.setattr(files, "checksum", checksum)
    assert "the disk failed to read" in caplog.text
    marker = (path := data / "cache/stratalog.marker").read_text()
    path.write_text(str(2**62))  # The import therefore reads the cache.
    assert f"may have wrong {problem}" in rescue(data, capsys)[2]
    path.write_text(marker)
    indexes = set(data.glob("cache/*/header.bin"))
    with connect(data) as client:
        assert contents(client) == expected and set(data.glob("cache/*/header.bin")) - indexes


@pytest.mark.parametrize("pattern", ["chroma.sqlite3", "*/data_level0.bin", "*.marker", "*.mirror"])
def test_read_error_is_damage_to_the_cache(pattern, template, data, run):
    prepare(template, data, "good")
    zero(data, "<45>")
    for path in data.glob(f"cache/{pattern}"):
        path.unlink()
        path.symlink_to("/proc/self/mem")  # Reading its start fails with EIO.
    is_needed = not pattern.startswith("*.")
    output = run("import", data, path=data.with_name("new"), status=3 if is_needed else 0)
    with connect(data.with_name("new")) as client:
        found = contents(client)["notes"]
    assert all(record == template[2]["notes"][id] for id, record in found.items())
    assert len(found) > 80 and ("'notes' lacks" in output) == is_needed


def import_while_files_shrink(data):
    """Like a bad block, the lost end of a file raises ``SIGBUS`` if it is mapped."""

    def vector(*arguments, original=source._Index.vector):
        for path in data.glob("cache/*/*.bin"):
            os.truncate(path, 0)
        return original(*arguments)

    source._Index.vector = vector
    sys.exit(main(["import", str(data), "--path", str(data.with_name("new"))]))


def test_import_maps_no_index(template, data, spawn):
    prepare(template, data, "good")
    zero(data, "<45>")
    (child := spawn(import_while_files_shrink, data)).join(TIMEOUT)
    assert child.exitcode == 3


@pytest.mark.parametrize("old", ["", "*.mirror", "*.marker"])
def test_cache_that_is_ahead_is_neither_replaced_nor_ignored(old, data, run, capsys, monkeypatch):
    for id in "ab":
        rmtree(earlier := data.with_name("earlier"), ignore_errors=True)
        if data.exists():
            copytree(data, earlier)
        with connect(data) as client:
            client.get_or_create_collection("main").add(id, [1])
    rmtree(data / "log")
    copytree(earlier / "log", data / "log")
    for path in earlier.glob(f"cache/{old or 'none'}"):
        (data / "cache" / path.name).write_bytes(path.read_bytes() if old == "*.mirror" else b"")
    with pytest.raises(RepairError, match="newer than the log"):
        connect(data)
    check_commands_refuse(data, run)
    with monkeypatch.context() as patch:
        patch.setattr(directory, "ORPHAN_SECONDS", 0)
        patch.setattr(directory.Directory, "locked", Mock(side_effect=PermissionError("read-only")))
        with pytest.raises(RepairError, match="newer than the log"):
            directory.Directory(data).read_log()
    assert list(rescue(data, capsys)[0]["main"]) == ["a", "b"]


def check_commands_refuse(data, run):
    for command in (["status"], ["backup", data.with_name("backup")], ["export", data.with_name("export")]):
        assert "newer than the log" in run(*command, path=data, status=1)


def test_reader_waits_for_what_a_running_owner_has_mirrored(data, monkeypatch):
    monkeypatch.setattr(directory, "VISIBILITY_SECONDS", 0)
    monkeypatch.setattr(directory, "ORPHAN_SECONDS", TIMEOUT)
    with connect(data) as client:
        for number in range(5):
            client.admin.create_tenant(name := f"tenant-{number}")
            with directory.Directory(data).read_log() as log:
                assert name in Catalog(log).tenants


def tear(data):
    """Return a copy of a running database, whose last commit is incomplete."""
    with connect(data) as client:
        client.get_or_create_collection("main").count()  # A fill would append to the log later.
    with connect(data, linger=100, max_lag=1000) as client:
        client.get_collection("main").add("a", [1], documents="<last>")
        copytree(data, copy := data.with_name(f"{data.name}-copy"))
    for path in copy.glob("log/*.segment"):
        old = path.read_bytes()
        path.write_bytes(old[: old.find(b"<last>")].ljust(len(old), b"\0") if b"<last>" in old else old)
    (copy / "log/stratalog.witness").unlink(missing_ok=True)
    return copy


@pytest.mark.parametrize("tears", [1, 2])
def test_status_does_not_hide_the_loss_of_the_last_commit(tears, data, run, capsys):
    for _ in range(tears):
        run("status", path=(data := tear(data)))
    assert "may have lost its last writes" in rescue(data, capsys)[2]


def test_removal_of_the_last_commit_is_reported_until_the_database_has_continued(data, run, caplog):
    torn = tear(data)
    run("status", path=torn)
    for expected in (1, 2, 2):
        assert caplog.text.count("recovery has removed the last commit") == expected
        connect(torn).close()


def test_torn_commit_is_no_loss_once_the_database_has_continued(data, capsys):
    with connect(torn := tear(data)) as client:
        client.get_collection("main").add("b", [2])
    copytree(torn, copy := data.with_name("copy"), copy_function=copyfile)
    found, _, output = rescue(copy, capsys)
    assert list(copy.glob("log/*.aside")) and list(found["main"]) == ["b"] and not output


def test_collection_without_a_name_is_recovered(data, capsys):
    with connect(data) as client:
        notes = client.create_collection("notes", metadata={"k": "<created>"})
        notes.add("a", [1], documents="<kept>")
    rmtree(data / "cache")
    for path in data.glob("log/*.segment"):
        hide(path, lambda old: old.replace(b"<created>", b"<damaged>"))
    found, ids, output = rescue(data, capsys)
    assert ids == {(name := f"recovered-{notes.id}"): notes.id} and list(found[name]) == ["a"]
    assert "has lost its name" in output


@pytest.mark.skipif(not FULL_SIZE, reason="it imports the database once for each block")
@pytest.mark.parametrize("cache", ["good", "killed", "stale", "none"])
def test_every_block(cache, template, tmp_path, capsys):
    root, earlier, expected, ids = template
    for path in sorted(
        path for path in root.glob("killed/log/*" if cache == "killed" else "data/log/*") if path.is_file()
    ):
        for block in range(-(-len(path.read_bytes().rstrip(b"\0")) // BLOCK)):
            prepare(template, data := tmp_path / "case/data", cache)
            zero_block(data / "log" / path.name, block)
            found, found_ids, output = rescue(data, capsys)
            assert output or (found, found_ids) == (expected, ids), (path, block)
            assert cache in ("stale", "none") or (found, found_ids) == (expected, ids), (path, block)
            notes = next(found[name] for name, id in found_ids.items() if id == ids["notes"])
            assert len(missing := expected["notes"].keys() - notes.keys()) <= 30  # The copy is one batch.
            assert cache == "none" or not missing & earlier["before"].keys()
            rmtree(data.parent)


def test_every_error_names_the_cure(template, data, run, tmp_path, no_delays):
    prepare(template, data, "good")
    assert json.loads(run("status", "--json"))["log"] == "intact"
    zero(data, "<45>")
    cure, status = CURE.format(data), run("status")
    assert cure in status and "notes: damaged" in status and "small: ready" in status
    for command in (["backup", tmp_path / "backup"], ["export", tmp_path / "export"], ["repair", "--all"]):
        assert cure in run(*command, status=1)
    for path in data.glob("cache/*/header.bin"):
        path.write_bytes(bytes(100))
    with connect(data) as client:
        with pytest.raises(InternalError, match=cure):
            client.get_collection("notes").count()
        assert client.get_collection("small").count() == 1


@pytest.mark.parametrize("is_running", [False, True])
def test_cache_that_the_log_cannot_replace_is_left_alone(is_running, template, data, capsys):
    def change():
        with (data / "cache/chroma.sqlite3").open("ab") as file:
            file.write(bytes(BLOCK))

    prepare(template, data, "good")
    zero(data, "<45>")
    if is_running:
        with connect(data) as client:
            notes = client.get_collection("notes")
            change()
            for call in (notes.count, lambda: notes.add("refused", [1, 2])):
                with pytest.raises(RepairError, match=CURE.format(data)):
                    call()
    else:
        change()
    before = files_in(data / "cache")
    with pytest.raises(RepairError, match=CURE.format(data)):
        connect(data)
    assert files_in(data / "cache") == before and rescue(data, capsys) == (*template[2:], 0)


@pytest.mark.filterwarnings("ignore:a deletion or purge may have been lost")
@pytest.mark.parametrize("is_tail", [True, False])
def test_cache_outlives_writes_that_a_repair_of_the_log_has_lost(is_tail, data, run, capsys):
    copy = data.with_name("copy")
    with connect(data) as client:
        main = client.create_collection("main")
        for number in range(2):
            main.add(str(number), [number], documents=f"<write {number}>")
            assert main.count() == number + 1
        copytree(data, copy)  # Like a crash, this leaves no checkpoint.
    (segment,) = (path for path in copy.glob("log/*.segment") if b"<write 1>" in path.read_bytes())
    contents = bytearray(segment.read_bytes())
    start = contents.rindex(stream_id(data, WRITES + str(main.id)).bytes, 0, contents.index(b"<write 1>"))
    end = len(contents) if is_tail else start + 8
    segment.write_bytes(contents[:start] + bytes(end - start) + contents[end:])
    stratalog.repair((copy / "log").rename(data.with_name("damaged")), copy / "log")
    for _ in range(2):
        with pytest.raises(RepairError, match="newer than the log"):
            connect(copy)
    check_commands_refuse(copy, run)
    assert list(rescue(copy, capsys)[0]["main"]) == ["0", "1"]
    assert list(refilled(copy)["main"]) == ["0"]


def stream_id(data, name):
    with stratalog.Ingest.open(data / "log", read_only=True) as log:
        return next(stream.id for stream in log.streams() if stream.name == name)
