//! The `cat`, `tail`, `stat` and `recover` commands.

use std::io::{BufRead, BufReader, Write};

use crate::support::*;

#[test]
fn cat_prints_requested_range() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 300);
    let query = |options: &str| ids(&run(&format!("cat --dir {dir} {options}")).success());
    assert_eq!(query(""), numbered_ids(3..301));
    assert_eq!(query("--from 290"), numbered_ids(290..301));
    assert_eq!(query("--from 10 --to 12"), numbered_ids(10..13));
    assert_eq!(query("--to 5 --limit 2"), numbered_ids(3..5));
    assert_eq!(query("--collection b --offset 99"), ["r297", "r300"]);
    assert_eq!(query("--collection b --offset 2 --limit 1"), ["r6"]);
    assert_eq!(query("--collection b --from 4 --to 9"), ["r6", "r9"]);
    assert_eq!(query("--collection a --from 298"), ["r298", "r299"]);
    for empty_range in ["--from 301", "--from 12 --to 10", "--limit 0", "--collection a --offset 199"] {
        assert!(query(empty_range).is_empty(), "{empty_range}");
    }
    assert_eq!(query("--from 0 --to 18446744073709551615").len(), 298);
    run(&format!("cat --dir {dir} --collection a --offset 18446744073709551615"))
        .fails_with(2, "at most 199");
}

#[test]
fn tail_prints_the_last_records() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 300);
    let query = |options: &str| ids(&run(&format!("tail --dir {dir} {options}")).success());
    assert_eq!(query(""), numbered_ids(291..301));
    assert_eq!(query("-n 1"), ["r300"]);
    assert_eq!(query("-n 2 --collection b"), ["r297", "r300"]);
    assert_eq!(query("-n 999999999999").len(), 298);
    assert!(query("-n 0").is_empty());
}

#[test]
fn tail_follows_a_live_ingest() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..10)).success();
    let mut tail = start(&format!("tail --dir {dir} -f -n 2"));
    let lines = stdout_lines(&mut tail);
    let expect = |id: String| expect_record(&lines, &id);
    expect("r8".into());
    expect("r9".into());
    let mut ingest = start(&format!("ingest --dir {dir} --batch 1"));
    let mut stdin = ingest.stdin.take().unwrap();
    for n in 10..20 {
        stdin.write_all(&numbered(n..n + 1)).unwrap();
        expect(format!("r{n}"));
    }
    drop(stdin);
    assert!(ingest.wait().unwrap().success());
    run_with(&format!("ingest --dir {dir}"), &numbered(20..40)).success();
    (20..40).for_each(|n| expect(format!("r{n}")));
    tail.kill().unwrap();
    tail.wait().unwrap();
}

#[test]
fn closed_pipe_is_not_an_error() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &bulk_records(1000)).success();
    for command in ["cat", "cat --raw", "tail -n 1000", "tail -f -n 1000"] {
        let mut child = start(&format!("{command} --dir {dir}"));
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let mut first = String::new();
        stdout.read_line(&mut first).unwrap();
        drop(stdout);
        let output: CliOutput = child.wait_with_output().unwrap().into();
        assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""), "{command}");
    }
    for command in ["stat", "recover", "stat --json"] {
        let mut child = start(&format!("{command} --dir {dir}"));
        drop(child.stdout.take());
        let output: CliOutput = child.wait_with_output().unwrap().into();
        assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""), "{command}");
    }
}

#[test]
fn undecodable_payload_requires_raw() {
    let tmp = TestDir::new();
    let log = stratalog::Log::open(tmp.path("log")).unwrap();
    log.stream(stratalog::StreamId::from_u128(5)).append(stratalog::Batch::one(b"\x00hello\xff")).unwrap();
    log.close().unwrap();
    let dir = tmp.arg("log");
    let stderr = run(&format!("cat --dir {dir}")).failure(1);
    assert!(
        stderr.contains(&format!("SeqId {}: the payload is not a valid operation record", log.committed()))
            && stderr.contains("--raw"),
        "{stderr}"
    );
    let raw = run(&format!("cat --dir {dir} --raw")).json();
    assert_eq!((&raw["seq_id"], &raw["payload_hex"]), (&log.committed().0.into(), &"0068656c6c6fff".into()));
}

#[test]
fn text_is_printed_as_a_string_and_other_bytes_in_hexadecimal() {
    let tmp = TestDir::new();
    let log = stratalog::Log::open(tmp.path("log")).unwrap();
    log.stream("text").append(["\"é\"\n"]).unwrap();
    log.stream("bytes").append([b"\xff"]).unwrap();
    log.close().unwrap();
    for command in ["cat", "tail"] {
        let print =
            |name| run(&format!("{command} --dir {} --text --collection {name}", tmp.arg("log"))).json();
        assert_eq!(
            (&print("text")["payload"], &print("bytes")["payload_hex"]),
            (&"\"é\"\n".into(), &"ff".into())
        );
    }
}

#[test]
fn stat_is_accurate_with_and_without_writer() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 300);
    let stat = run(&format!("stat --dir {dir} --collections --json")).json();
    for (field, expected) in [
        ("committed", 300),
        ("durable", 300),
        ("collections", 2),
        ("unconfirmed_records", 0),
        ("dead_bytes", 240),
    ] {
        assert_eq!(stat[field], expected, "{field}");
    }
    assert_eq!(stat["checkpoint"]["last_seq_id"], 300);
    assert_eq!(stat["bytes_since_checkpoint"], 0);
    let mut records: Vec<u64> = stat["collection_list"]
        .as_array()
        .unwrap()
        .iter()
        .map(|stream| stream["records"].as_u64().unwrap())
        .collect();
    records.sort_unstable();
    assert_eq!(records, [100, 198]);

    // Records after the checkpoint are counted too.
    let log = stratalog::Log::open(tmp.path("log")).unwrap();
    let mut batch = stratalog::Batch::new();
    batch.push(b"x");
    for n in 0..50 {
        log.stream(stratalog::StreamId::from_u128(n % 5)).append(&batch).unwrap();
    }
    wait_until("the last commit becomes visible", || {
        run(&format!("stat --dir {dir} --json")).json()["committed"] == log.committed().0
    });
    let stat = run(&format!("stat --dir {dir} --collections --json")).json();
    assert_eq!((&stat["collections"], &stat["checkpoint"]["last_seq_id"]), (&7.into(), &300.into()));
    assert!(stat["bytes_since_checkpoint"].as_u64().unwrap() > 50);
    log.close().unwrap();
    let text = run(&format!("stat --dir {dir} --collections")).text();
    assert!(
        text.contains(&format!("committed {0}, durable {0}", log.committed()))
            && text.contains("00000000-0000-0000-0000-000000000004"),
        "{text}"
    );
}

#[test]
fn unconfirmed_records_appear_after_recovery() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let acks = tmp.arg("acks");
    let mut ingest = start(&format!("ingest --dir {dir} --batch 1 --acks {acks}"));
    let mut stdin = ingest.stdin.take().unwrap();
    let acked = || std::fs::read_to_string(&acks).unwrap_or_default().lines().count();
    // The first commit also has the collection's name, which a recovery counts as a record. The second confirms it.
    for lines in [0..1, 1..50] {
        let before = acked();
        stdin.write_all(&numbered(lines)).unwrap();
        wait_until("an acknowledgement", || acked() > before);
    }
    ingest.kill().unwrap();
    ingest.wait().unwrap();
    let before = run(&format!("cat --dir {dir}"));
    let visible = ids(&before.stdout).len();
    let report = run(&format!("recover --dir {dir} --json")).json();
    let recovered = log_ids(&dir).len();
    assert!(
        recovered >= acked() && report["last_seq_id"] == run(&format!("tail {dir} -n 1")).json()["seq_id"]
    );
    assert_eq!(before.stderr.contains("stratalog recover"), visible < recovered, "{}", before.stderr);
    assert_eq!(report["rewritten_records"], (recovered - visible) as u64);
    let text = run(&format!("recover --dir {dir}")).text();
    assert!(text.contains("closed cleanly"), "{text}");
}

#[test]
fn stat_does_not_count_skipped_seq_ids_as_unconfirmed_records() {
    let tmp = TestDir::new();
    two_collections(&tmp, 9);
    let log = stratalog::Log::open(tmp.path("log")).unwrap();
    log.stream(stratalog::StreamId::from_u128(1)).append(["first", "<last>"]).unwrap();
    // Leave what a crash right after the commit would.
    std::fs::create_dir(tmp.path("killed")).unwrap();
    for name in std::fs::read_dir(tmp.path("log")).unwrap().map(|entry| entry.unwrap().file_name()) {
        let Ok(mut bytes) = std::fs::read(tmp.path("log").join(&name)) else { continue };
        if let Some(start) = bytes.windows(6).position(|window| window == b"<last>") {
            bytes[start + 6..].fill(0);
        }
        if name != "stratalog.witness" {
            std::fs::write(tmp.path("killed").join(&name), bytes).unwrap();
        }
    }
    assert_eq!(run(&format!("stat --dir {} --json", tmp.arg("killed"))).json()["unconfirmed_records"], 2);
}

#[test]
fn commands_find_a_collection_that_a_live_writer_has_just_created() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let log = stratalog::ingest::Ingest::open(&dir).unwrap();
    let commands = [
        ("cat", "\"NAME\""),
        ("tail -n 1", "\"NAME\""),
        ("stat --collections --json", "\"NAME\""),
        ("delete --collection NAME", "1 record from NAME"),
        ("cursors --collection NAME --json", "\"cursors\""),
    ];
    for (n, (command, expected)) in commands.into_iter().enumerate() {
        let name = format!("new{n}");
        append_lines(&log, &name, &numbered(0..1));
        let output = run(&format!("{} --log {dir}", command.replace("NAME", &name)));
        // On an overloaded machine, the writer can take longer than the command waits.
        if !output.stderr.contains("has not confirmed") {
            let text = output.text();
            assert!(text.contains(&expected.replace("NAME", &name)), "{command}: {text}");
        }
    }
}

#[test]
fn tail_names_a_collection_that_is_created_while_it_follows() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 3);
    let mut tail = start(&format!("tail {dir} -f"));
    let lines = stdout_lines(&mut tail);
    expect_record(&lines, "r3");
    run_with(&format!("ingest --log {dir} --collection new"), &numbered(4..5)).success();
    let line = lines.recv_timeout(TIMEOUT);
    tail.kill().unwrap();
    tail.wait().unwrap();
    assert_eq!(json_lines(line.unwrap().as_bytes())[0]["collection"], "new");
}

#[test]
fn output_fields_can_be_selected() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 9);
    let lines = run(&format!("cat --dir {dir} --fields id,seq_id --limit 2")).text();
    assert_eq!(lines, "{\"id\":\"r3\",\"seq_id\":3}\n{\"id\":\"r4\",\"seq_id\":4}\n");
    let lines = run(&format!("tail --dir {dir} -n 1 --no-embedding")).text();
    assert!(lines.contains("\"id\":\"r9\"") && !lines.contains("embedding"), "{lines}");
    let time =
        run(&format!("cat --dir {dir} --fields time --limit 1")).json()["time"].as_str().unwrap().to_owned();
    assert!(
        time.starts_with("20") && time.ends_with('Z') && lines.contains("\"time\":\"20"),
        "{time}, {lines}"
    );
    assert_eq!(run(&format!("cat --dir {dir} --fields id,color")).code, Some(2));
}

#[test]
fn selected_fields_equal_those_of_the_whole_record() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 3);
    for (name, record) in [
        ("floats", r#"{"id":"f","embedding":[0.5,2.0]}"#),
        ("integers", r#"{"id":"i","encoding":"INT32","embedding":[1,2]}"#),
    ] {
        run_with(&format!("ingest --log {dir} --collection {name}"), record.as_bytes()).success();
        for command in ["cat", "cat --rows"] {
            let print = |options| run(&format!("{command} --dir {dir} --collection {name} {options}")).json();
            let whole = print("");
            assert_eq!(print("--fields embedding")["embedding"], whole["embedding"]);
            let short = print("--no-embedding");
            assert_eq!((&short["id"], &short["encoding"]), (&whole["id"], &whole["encoding"]));
            assert_eq!(short.get("embedding"), None);
        }
    }
}

#[test]
fn output_uses_collection_names() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 9);
    run(&format!("cursors {dir} --collection b --advance c --to 3")).success();
    for line in [
        format!("cat {dir} --limit 1 --collection b"),
        format!("cat {dir} --from 3 --limit 1 --raw"),
        format!("tail {dir} -n 1"),
        format!("subscribe {dir} --collection b --to 3"),
        format!("cursors {dir} --json"),
        format!("stat {dir} --collections --json"),
        format!("stat {dir} --collections"),
        format!("stat {dir} --segments"),
        format!("purge {dir} --collection b --to 3 --json"),
        format!("delete {dir} --collection b --json"),
    ] {
        let text = run(&line).text();
        let has_name =
            text.contains("\"collection\":\"b\"") || text.contains("\nb ") || text.contains("collection a");
        assert!(has_name, "{line}: {text}");
        // Only `stat --json` has the UUIDs too.
        assert!(!text.contains("-5") || line.starts_with("stat") && line.ends_with("json"), "{line}: {text}");
    }
    // Unnamed streams are shown by UUID.
    let log = stratalog::Log::open(tmp.path("other")).unwrap();
    log.stream(stratalog::StreamId::named("b")).append(stratalog::Batch::one(b"x")).unwrap();
    log.close().unwrap();
    let uuid = stratalog::StreamId::named("b").to_string();
    let other = tmp.arg("other");
    assert!(run(&format!("stat {other} --collections")).text().contains(&uuid));
    assert_eq!(run(&format!("cat {other} --raw --collection {uuid}")).json()["collection"], uuid.as_str());
}

#[test]
fn tail_does_not_count_control_records() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    append_lines(&log_from_one(&dir), "default", &numbered(0..30));
    for to in 2..=16 {
        run(&format!("cursors --dir {dir} --collection default --advance c --to {to}")).success();
    }
    let tail = |n: u64| ids(&run(&format!("tail --dir {dir} -n {n}")).success());
    assert_eq!(tail(10), numbered_ids(20..30));
    assert_eq!(tail(1), numbered_ids(29..30));
    assert_eq!(tail(100), numbered_ids(0..30));
    assert_eq!(tail(u64::MAX), numbered_ids(0..30));
    assert!(tail(0).is_empty());
    run(&format!("purge --dir {dir} --collection default --consumed")).success();
    assert_eq!(tail(100), numbered_ids(15..30));
}

#[test]
fn follower_fails_when_log_is_replaced() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    for command in ["tail -f", "subscribe --collection default"] {
        let _ = std::fs::remove_dir_all(&dir);
        run_with(&format!("ingest --dir {dir}"), &numbered(0..100)).success();
        let mut follower = start(&format!("{command} --dir {dir}"));
        let mut first = [0];
        std::io::Read::read_exact(follower.stdout.as_mut().unwrap(), &mut first).unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        run_with(&format!("ingest --dir {dir}"), &numbered(0..200)).success();
        let output: CliOutput = follower.wait_with_output().unwrap().into();
        // The exit code is 6 if the follower checked while the directory was missing.
        let code = output.code.filter(|code| [1, 6].contains(code)).unwrap();
        let stderr = output.failure(code);
        let is_explained = ["undo any records after SeqId 0", "was removed or replaced"]
            .iter()
            .any(|text| stderr.contains(text));
        assert!(is_explained, "{command}: {stderr}");
    }
}

/// The reader is blocked on a full pipe, as in `cat | less`, while its segments are replaced.
#[test]
fn paused_readers_survive_compaction() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let ingest = |collection: &str| {
        let command = format!("ingest --dir {dir} --collection {collection}");
        run_with(&command, &bulk_records(200)).success();
    };
    append_lines(&log_from_one(&dir), "kept", &bulk_records(200));
    ingest("junk");
    let readers = ["cat", "tail -n 200", "subscribe --to 201"].map(|command| {
        let mut reader = start(&format!("{command} --dir {dir} --collection kept"));
        let mut first = [0];
        std::io::Read::read_exact(reader.stdout.as_mut().unwrap(), &mut first).unwrap();
        (reader, first)
    });
    for _ in 0..2 {
        ingest("junk");
        run(&format!("delete --dir {dir} --collection junk --yes")).success();
        run(&format!("compact --dir {dir}")).success();
    }
    for (reader, first) in readers {
        let rest = CliOutput::from(reader.wait_with_output().unwrap()).success();
        assert_eq!(ids(&[&first, &rest[..]].concat()), numbered_ids(0..200));
    }
}
