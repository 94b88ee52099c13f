//! Commands that are given the URL of a service.

use std::io::Write as _;
use std::process::Child;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use serde_json::Value;
use servicekit::{Config, Service};
use stratalog::ingest::{Ingest, IngestOptions};
use stratalog::storage::SimulatedStorage;
use stratalog::{PermanentError, Start, StreamId, SubscribeOptions};

use crate::load::{changed_input_is_rejected, load_skips_what_its_id_has_stored, plain_ingest_appends};
use crate::names::{
    collection_that_is_read_by_its_id_keeps_its_name, input_cannot_select_a_named_collection_by_its_id,
    name_that_contains_an_id_is_only_a_name,
};
use crate::rows::rows_are_replaced_and_squashed;
use crate::subscribe::deletion_is_not_passed;
use crate::support::*;

const CERTIFICATES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../service/tests/data");

/// Runs each check on a new log in the service.
macro_rules! on_service {
    ($($check:ident),*) => {
        mod service {
            $(#[test]
            fn $check() {
                super::$check(&super::Service::in_memory().url);
            })*
        }
    };
}

on_service!(
    commands_work,
    many_collections_are_read_in_order_and_purged,
    oldest_backlog_comes_first,
    followers_see_new_records,
    rollback_stops_a_subscriber,
    plain_ingest_appends,
    load_skips_what_its_id_has_stored,
    changed_input_is_rejected,
    deletion_is_not_passed,
    rows_are_replaced_and_squashed,
    name_that_contains_an_id_is_only_a_name,
    input_cannot_select_a_named_collection_by_its_id,
    collection_that_is_read_by_its_id_keeps_its_name,
    concurrent_loads_write_each_record_once
);

#[test]
fn waiting_deletion_is_skipped_only_on_request() {
    let log = Ingest::ephemeral().unwrap();
    log.collection(StreamId::ALL).cursor("indexer").open().unwrap();
    crate::purge::waiting_deletion_is_skipped_only_on_request(&Service::with(log, Config::default()).url);
}

#[test]
fn holder_of_a_lease_is_named_until_it_is_gone() {
    let tmp = TestDir::new();
    let service = Service::start(&tmp.path("log"));
    let log = stratalog_client::connect(&service.url).unwrap();
    let options = SubscribeOptions::from(Start::cursor("indexer")).lease_timeout(Duration::from_secs(1));
    let all = log.subscribe_all(options, |_, _| Err(PermanentError::new("no such tenant").into())).unwrap();
    append_lines(&log, "x", &numbered(0..1));
    let text = |command: &str, log: &str| run(&format!("{command} --log {log}")).text();
    let holder = format!("process {} on ", std::process::id());
    for log in [&service.url, &tmp.arg("log")] {
        testkit::wait_until("the holder is named", || {
            let text = text("cursors", log);
            text.contains(&format!("is held by {holder}")) && text.contains("STOPPED 1 of its collections")
        });
    }
    let lease = &run(&format!("stat --json --log {}", service.url)).json()["log_wide_cursors"][0]["lease"];
    assert_eq!([&lease["pid"], &lease["stopped_collections"]], [std::process::id(), 1]);

    // Nobody renews the lease in a snapshot, as after a kill.
    let copy = tmp.arg("copy");
    run(&format!("snapshot --log {} {copy}", service.url)).success();
    assert!(text("stat", &copy).contains(&format!("was last taken by {holder}")));
    assert!(text("cursors", &copy).contains(&format!("is held by nobody, because {holder}")));

    drop(all);
    testkit::wait_until("the lease is free", || {
        text("cursors", &service.url).contains("is held by nobody\n")
    });
}

#[test]
fn same_commands_work_on_directory() {
    commands_work(&TestDir::new().arg("log"));
}

#[test]
fn oldest_backlog_comes_first_in_directory() {
    oldest_backlog_comes_first(&TestDir::new().arg("log"));
}

/// There are more collections than one request can have.
fn many_collections_are_read_in_order_and_purged(log: &str) {
    let input: String = (0..900).map(|n| line(n, Some(&format!("tenant-{}", n * n % 151)))).collect();
    let others: String = (900..1050).map(|n| line(n, Some(&format!("tenant-{}", n % 150)))).collect();
    run_with(&format!("ingest --log {log}"), (input + &others).as_bytes()).success();
    assert_eq!(ids(&run(&format!("cat --log {log}")).success()), numbered_ids(0..1050));

    let ingest = stratalog_client::connect(log).unwrap();
    for info in ingest.collections().unwrap() {
        ingest.collection(info.id).cursor("reader").advance(info.status.last_seq_id).unwrap();
    }
    assert_eq!(run(&format!("purge --log {log} --consumed --json")).json()["purged_records"], 1050);
    assert_eq!(run(&format!("cat --log {log}")).text(), "");
}

fn oldest_backlog_comes_first(log: &str) {
    let cli = |command: &str| run(&format!("{command} --log {log}"));
    let consume = |name: &str| {
        let last = seq_ids(&cli(&format!("tail -n 1 --collection {name}")).success())[0];
        cli(&format!("cursors --collection {name} --advance indexer --to {last}")).success();
    };
    for (name, records) in [("quiet", 1), ("stuck", 1), ("busy", 50)] {
        run_with(&format!("ingest --log {log} --collection {name}"), &numbered(0..records)).success();
        cli(&format!("cursors --collection {name} --advance indexer --to 0")).success();
    }
    consume("quiet");
    let text = cli("cursors").text();
    assert!(text.starts_with("oldest backlog: collection stuck has waited "), "{text}");
    assert!(
        text.lines().skip(2).filter_map(|line| line.split(' ').next()).eq(["stuck", "busy", "quiet"]),
        "{text}"
    );
    let text = cli("stat").text();
    assert!(text.lines().nth(1).unwrap().contains("collection stuck has waited "), "{text}");
    assert_eq!(cli("cursors --collection busy --json").json()["oldest_backlog"]["lag_records"], 50);

    ["stuck", "busy"].into_iter().for_each(consume);
    for command in ["cursors", "stat"] {
        assert!(!cli(command).text().contains("has waited"));
    }
}

fn commands_work(log: &str) {
    let cli = |command: &str| run(&format!("{command} --log {log}"));
    let expect =
        |command: &str, range| assert_eq!(ids(&cli(command).success()), numbered_ids(range), "{command}");
    let input: String = (0..200).map(|n| line(n, Some(if n / 10 == 15 { "b" } else { "a" }))).collect();
    assert_eq!(run_with(&format!("ingest --log {log} --json"), input.as_bytes()).json()["records"], 200);
    let all = json_lines(&cli("cat --fields collection,seq_id,time").success());
    assert_eq!(all[150]["collection"], "b");
    let seq_id = |n: usize| &all[n]["seq_id"];
    let time = |n: usize| all[n]["time"].as_str().unwrap();

    expect("cat", 0..200);
    expect(&format!("cat --collection a --from {} --to {}", seq_id(3), seq_id(6)), 3..7);
    expect("cat --collection b --offset 3 --limit 2", 152..154);
    expect(&format!("cat --since {} --until {}", time(150), time(160)), 150..160);
    expect(&format!("tail -n 3 --until {}", time(160)), 157..160);
    cli("cat --from 9000000000000000").fails_with(1, "not in the history");
    cli("cat --collection b --from 9000000000000000").fails_with(1, "not in the history");
    expect("cat --collection b --to 1000", 0..0);
    for command in ["cat --from", "subscribe --from", "purge --to", "cursors --advance c --to"] {
        cli(&format!("{command} 1000 --collection b")).fails_with(1, "undo any records after SeqId 0");
    }
    cli("cat --collection b --offset 12").fails_with(2, "at most 11");
    expect("cat --since 9999-12-31T00:00:00Z", 0..0);
    expect("tail -n 45", 155..200);
    expect("tail -n 2 --collection b", 158..160);
    expect(&format!("subscribe --collection a --since {} --to {}", time(150), seq_id(169)), 160..170);
    cli("cat --collection missing").fails_with(1, "no collection");

    let tmp = TestDir::new();
    for last in [9, 19] {
        let output = tmp.arg("out");
        cli(&format!("subscribe --collection a --cursor c --output {output} --to {}", seq_id(last)))
            .success();
    }
    assert_eq!(ids(&std::fs::read(tmp.path("out")).unwrap()), numbered_ids(0..20));
    assert_eq!(cursor(log, "c").2, 170);
    cli(&format!("cursors --collection a --rollback c --to {}", seq_id(9))).success();
    cli(&format!("purge --collection a --to {}", seq_id(10))).fails_with(1, "nothing was purged");
    // The other collection has no cursor.
    assert_eq!(cli("purge --consumed --json").json()["purged_records"], 10);
    cli(&format!("cat --collection a --from {}", seq_id(9))).fails_with(1, "--offset 11");
    expect(&format!("subscribe --collection a --from 1 --to {} --skip-purged", seq_id(11)), 10..12);
    cli("cat --from 1").fails_with(1, "purged");
    expect("cat", 10..200);

    assert_eq!(cli("fork --collection a --to copy --json").json()["records"], 180);
    cli("fork --collection a --to b").fails_with(1, "already exists");
    assert_eq!(cli("purge --older-than 1ms --json").json()["purged_records"], 10);
    cli("cursors --collection copy --remove c").success();
    assert_eq!(cli("delete --collection copy --json").json()["done"], false);
    assert!(!cli("delete --collection a --yes").text().contains("nothing was changed"));
    cli("compact").success();
    let stat = cli("stat --collections --json").json();
    let live = |entry: &Value| format!("{} {}", entry["collection"].as_str().unwrap(), entry["live_records"]);
    let mut listed: Vec<_> = stat["collection_list"].as_array().unwrap().iter().map(live).collect();
    listed.sort();
    assert!(listed.ends_with(&["b 0", "copy 180"].map(String::from)), "{listed:?}");
    assert!(!listed.contains(&"a 0".to_owned()), "the name must be deleted too");
    assert!(cli("stat --collections").text().contains(" KiB"));
    assert_eq!(stat["service_version"] == env!("CARGO_PKG_VERSION"), log.starts_with("http"));
}

fn rollback_stops_a_subscriber(log: &str) {
    let ingest = |range| run_with(&format!("ingest --log {log} --collection c"), &numbered(range)).success();
    let cursors = |args: &str| run(&format!("cursors --log {log} --collection c --json {args}")).json();
    let position = || cursors("")["cursors"][0]["log_offset"].clone();
    ingest(0..5);
    let subscribe = format!("subscribe --log {log} --collection c --cursor reader");
    let subscriber = start(&format!("{subscribe} --until-idle 60s"));
    wait_until("the subscriber has caught up", || position() == 5);
    cursors("--rollback reader --to 0");
    ingest(5..6);
    CliOutput::from(subscriber.wait_with_output().unwrap()).fails_with(1, "rolled back");
    assert_eq!(position(), 0);
    assert_eq!(ids(&run(&format!("{subscribe} --until-idle 100ms")).success()), numbered_ids(0..6));
}

fn followers_see_new_records(log: &str) {
    let ingest = |n, name| run_with(&format!("ingest --log {log}"), line(n, Some(name)).as_bytes()).success();
    ingest(0, "a");
    let commands = ["tail -f", "subscribe --collection a --cursor c"];
    let mut followers = commands.map(|command| start(&format!("{command} {log}")));
    let lines = followers.each_mut().map(stdout_lines);
    lines.iter().for_each(|lines| expect_record(lines, "r0"));
    ingest(1, "new");
    assert!(lines[0].recv_timeout(TIMEOUT).unwrap().starts_with(r#"{"collection":"new""#));
    ingest(2, "a");
    for (mut follower, lines) in followers.into_iter().zip(&lines) {
        expect_record(lines, "r2");
        signal(&follower, "TERM");
        assert!(follower.wait().unwrap().success());
    }
    assert_eq!(cursor(log, "c").1, 2);
}

#[test]
fn followers_continue_after_a_restore_only_from_shared_records() {
    for (lost, added) in [(0, 80), (50, 0), (50, 50), (50, 80)] {
        let tmp = TestDir::new();
        let ingest =
            |name, range| run_with(&format!("ingest --dir {}", tmp.arg(name)), &numbered(range)).success();
        ingest("log", 0..50);
        copy_dir(&tmp.path("log"), &tmp.path("copy"));
        let previous = seq_ids(&run(&format!("cat {}", tmp.arg("log"))).success())[49];
        ingest("log", 50..50 + lost);
        ingest("copy", 100..100 + added);

        // On an address of its own, no other test can take the port during the restart.
        let mut config = Config::default();
        config.listen = ([127, 0, 0, if cfg!(target_os = "linux") { 77 } else { 1 }], 0).into();
        let service = Service::bind(Ingest::open(tmp.path("log")).unwrap(), config.clone());
        let commands = ["tail -f -n 100", "subscribe --collection default"];
        let mut followers = commands.map(|command| start(&format!("{command} {}", service.url)));
        let lines = followers.each_mut().map(stdout_lines);
        let expect = |lines, range| numbered_ids(range).iter().for_each(|id| expect_record(lines, id));
        lines.iter().for_each(|lines| expect(lines, 0..50 + lost));
        config.listen = service.url["http://".len()..].parse().unwrap();
        drop(service);
        // A process that another test is starting has a copy of the listener until it calls `exec`.
        wait_until("the port is closed", || std::net::TcpStream::connect(config.listen).is_err());
        let _service = Service::bind(Ingest::open(tmp.path("copy")).unwrap(), config);

        for (mut follower, lines) in followers.into_iter().zip(&lines) {
            if lost == 0 {
                expect(lines, 100..180);
                signal(&follower, "TERM");
                assert!(follower.wait().unwrap().success());
            } else {
                assert_eq!(lines.recv_timeout(TIMEOUT), Err(RecvTimeoutError::Disconnected));
                CliOutput::from(follower.wait_with_output().unwrap())
                    .fails_with(1, &format!("undo any records after SeqId {previous}"));
            }
        }
    }
}

/// Starts loading from a pipe, and waits until the log has its first record.
fn start_load(log: &str) -> Child {
    run(&format!("ingest --log {log}")).success();
    let mut load = start(&format!("ingest --log {log} --load-id a --linger 1ms"));
    load.stdin.as_mut().unwrap().write_all(&numbered(0..1)).unwrap();
    wait_until("the first record is written", || !log_ids(log).is_empty());
    load
}

fn finish_load(mut load: Child, input: &[u8]) -> CliOutput {
    load.stdin.take().unwrap().write_all(input).unwrap();
    load.wait_with_output().unwrap().into()
}

fn concurrent_loads_write_each_record_once(log: &str) {
    let first = start_load(log);
    run_with(&format!("ingest --log {log} --load-id a"), &numbered(0..3)).success();
    // This batch overlaps the other process's, but ends after it.
    finish_load(first, &numbered(1..9)).fails_with(5, "another process");
    assert_eq!(log_ids(log), numbered_ids(0..3));

    let tmp = TestDir::new();
    let file = tmp.file("input", &numbered(0..200));
    // The first load is under way, and the second is new.
    for id in ["a", "b"] {
        let racing = [2, 3, 7]
            .map(|batch| start(&format!("ingest {file} --log {log} --load-id {id} --batch {batch}")));
        let codes = racing.map(|load| load.wait_with_output().unwrap().status.code().unwrap());
        assert!(codes.contains(&0) && codes.iter().all(|code| [0, 5].contains(code)), "{codes:?}");
    }
    assert_eq!(log_ids(log), [0..200, 0..200].map(numbered_ids).concat());
}

#[test]
fn ingest_stops_at_rejected_batch() {
    let log = IngestOptions::new().log(stratalog::Options::new().max_record_bytes(1000)).ephemeral();
    let service = Service::with(log.unwrap(), Config::default());
    let input = [numbered(0..3), bulk_records(1), numbered(3..9)].concat();
    run_with(&format!("ingest --log {} --batch 1", service.url), &input).failure(3);
    assert_eq!(log_ids(&service.url), numbered_ids(0..3));
    // A load whose first batch was rejected has stored nothing, and can be repeated.
    let load = format!("ingest --log {} --load-id a", service.url);
    assert_eq!(run_with(&load, &bulk_records(1)).code, Some(3));
    run_with(&load, &numbered(3..5)).success();
    assert_eq!(log_ids(&service.url), numbered_ids(0..5));
}

#[test]
fn load_stops_if_it_is_forgotten_while_it_runs() {
    let log = Ingest::ephemeral().unwrap();
    let service = Service::with(log.clone(), Config::default());
    let url = &service.url;
    let local = log.log().unwrap();
    let load = start_load(url);
    local.admin().forget_producers(local.committed()).unwrap();
    finish_load(load, &numbered(1..3)).failure(1);
    run_with(&format!("ingest --log {url} --load-id a"), &numbered(0..3)).fails_with(2, "may have forgotten");
    assert_eq!(log_ids(url), numbered_ids(0..1));
}

#[test]
fn full_disk_is_freed_without_restart() {
    let disk = SimulatedStorage::new(1);
    disk.set_capacity(Some(2 << 20));
    let service =
        Service::with(IngestOptions::new().open_storage(Arc::new(disk)).unwrap(), Config::default());
    let url = &service.url;
    let input = bulk_records(1000);
    run_with(&format!("ingest --log {url} --batch 10 --load-id a"), &input).fails_with(1, "volume is full");
    for command in ["stat --collections", "cursors", "purge --keep-bytes 100KB", "compact"] {
        run(&format!("{command} {url}")).success();
    }
    run_with(&format!("ingest --log {url} --batch 10 --load-id a"), &input).success();
    assert_eq!(json_lines(&run(&format!("tail -n 1 {url}")).success())[0]["log_offset"], 1000);
}

#[test]
fn repaired_log_is_read_backed_up_and_erased() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let backup = tmp.arg("backup");
    run_with(&format!("ingest --dir {dir} --batch 10"), &bulk_records(50)).success();
    let last = &run(&format!("tail {dir} -n 1")).json()["seq_id"];
    let segment = tmp.path("log/00000000000000000001.segment");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[50_000..55_000].fill(1);
    std::fs::write(segment, bytes).unwrap();
    std::fs::rename(&dir, tmp.path("damaged")).unwrap();
    run(&format!("repair {} --to {dir}", tmp.arg("damaged"))).success();
    tmp.file("log/00000000000000000001-9000.aside", b"xxxxxxxx");

    let service = Service::start(&tmp.path("log"));
    let url = &service.url;
    run_with(&format!("ingest --log {url} --collection kept"), &numbered(50..51)).success();
    run(&format!("snapshot --log {url} {backup}")).success();
    assert_eq!(run(&format!("cat {url}")).text(), run(&format!("cat {backup}")).text());
    assert!(log_ids(url).len() < 51);
    for log in [url, &backup] {
        for command in ["cat", "subscribe"] {
            let read = |options| {
                run(&format!("{command} {log} --collection default --from 1 --to {last} {options}"))
            };
            read("").fails_with(1, "--skip-purged");
            assert_eq!(ids(&read("--skip-purged").success()).len(), log_ids(url).len() - 1);
        }
    }

    run(&format!("delete {dir} --collection default --yes")).fails_with(5, "give its URL");
    run(&format!("delete {url} --collection default --yes")).success();
    let report = run(&format!("compact {url} --remove-quarantined")).text();
    assert!(report.lines().any(|line| line.starts_with("removed") && line.ends_with(".aside")), "{report}");
    assert_eq!(files_containing(&dir, "xxxxxxxx"), [""; 0]);
    assert_eq!(log_ids(&dir), ["r50"]);
}

#[test]
fn token_and_certificates_are_sent() {
    let tmp = TestDir::new();
    let token = tmp.file("token", b"a-secret-of-sufficient-length\n");
    let config = format!(
        "token_file = '{token}'\n[tls]\ncertificate = '{CERTIFICATES}/server.pem'\n\
         key = '{CERTIFICATES}/server.key'\nclient_ca = '{CERTIFICATES}/root.pem'\n"
    );
    let config = Config::load(Some(tmp.file("config.toml", config.as_bytes()).as_ref())).unwrap();
    let service = Service::with(Ingest::ephemeral().unwrap(), config);
    let stat = format!("stat {} --tls-ca {CERTIFICATES}/root.pem", service.url);
    run(&format!("{stat} --token-file {token} --timeout 200ms")).failure(1);
    let stat = format!("{stat} --tls-cert {CERTIFICATES}/client.pem --tls-key {CERTIFICATES}/client.key");
    run(&format!("{stat} --token-file {token}")).success();
    let with_variable = |token| {
        CliOutput::from(stratalog().args(stat.split(' ')).env("STRATALOG_TOKEN", token).output().unwrap())
    };
    with_variable("a-secret-of-sufficient-length").success();
    assert!(!with_variable("hunter2").failure(1).contains("hunter2"));
}

#[test]
fn token_files_may_have_byte_order_marks() {
    let tmp = TestDir::new();
    let tokens = tmp.file("tokens", include_bytes!("../../../../tests/data/inputs/tokens_with_bom.txt"));
    let config = tmp.file("config.toml", format!("token_file = '{tokens}'").as_bytes());
    let service = Service::with(Ingest::ephemeral().unwrap(), Config::load(Some(config.as_ref())).unwrap());
    let utf16: Vec<_> = "\u{feff}FIRST-TOKEN\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for token in [&utf16, "\u{feff}write SECOND-TOKEN".as_bytes(), b"THIRD-TOKEN"] {
        run(&format!("stat {} --token-file {}", service.url, tmp.file("token", token))).success();
    }
    run(&format!("stat {}", service.url)).failure(1);
}

#[test]
fn inapplicable_options_are_rejected() {
    for command in [
        "stat log --token-file token",
        "stat log --timeout 1s",
        "stat http://log --segments",
        "cat http://log --skip-corrupt",
        "ingest --log http://log --durability sync",
        "ingest --log http://log --max-disk-bytes 1GB",
        "compact http://log --max-disk-bytes 1GB",
        "cursors http://log --retire a --max-disk-bytes 1GB",
    ] {
        run(command).fails_with(2, "applies only to");
    }
}

#[test]
fn postgres_is_reached_through_the_service() {
    let dir = tempfile::tempdir().unwrap();
    for address in ["postgres://log:hunter2@db/log", "host=db password=hunter2"] {
        for command in [
            "ingest --acks acks --log",
            "ingest --log log",
            "stat",
            "stat --log",
            "cat --log",
            "compact --log",
            "snapshot backup --log",
            "verify",
            "recover --dir",
            "restore backup --dir",
            "restore --dir restored",
            "snapshot --log log",
            "inspect",
            "demo --dir",
        ] {
            let output = stratalog().current_dir(&dir).args(command.split(' ')).arg(address).output();
            let error = CliOutput::from(output.unwrap()).failure(2);
            assert!(
                error.contains("stratalogd --backend") && !error.contains("hunter2"),
                "{command}: {error}"
            );
        }
    }
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn unknown_address_never_becomes_directory() {
    let dir = tempfile::tempdir().unwrap();
    let ingest =
        |log| CliOutput::from(stratalog().current_dir(&dir).args(["ingest", "--log", log]).output().unwrap());
    for address in [
        "mysql://log:hunter2@db/log",
        "jdbc:postgresql://db/log?password=hunter2",
        "postgres:/db/log",
        "log:hunter2@db",
        "localhost:50051",
        "[::1]:50051",
        "Server=db;Pwd=hunter2",
    ] {
        assert!(!ingest(address).failure(2).contains("hunter2"), "{address}");
    }
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    for path in ["./localhost:50051", "date=2026-11-30/hour=12", "backup-12:30"] {
        ingest(path).success();
    }
    assert!(!run("stat log postgres://log:hunter2@db/log").stderr.contains("hunter2"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn seq_id_on_postgres_needs_its_collection() {
    let address = format!("{}?schema=cli_{}", std::env::var("TEST_POSTGRES").unwrap(), std::process::id());
    let log = servicekit::migrate::open(&address, true).unwrap();
    ["a", "b", "a"].into_iter().for_each(|name| append_lines(&log, name, &numbered(0..2)));
    let mut config = Config::default();
    config.backend = Some(address.into());
    let service = Service::with(log, config);
    let cat = |arguments: &str| run(&format!("cat {} {arguments}", service.url));
    let all = seq_ids(&cat("--from 1").success());
    assert_eq!(all.len(), 6);
    for flag in ["--from", "--to"] {
        for seq_id in [all[2], all[1]] {
            cat(&format!("{flag} {seq_id}")).fails_with(2, "--collection");
        }
    }
    assert_eq!(seq_ids(&cat(&format!("--from {} --collection b", all[2])).success()), all[2..4]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn snapshot_on_postgres_does_not_advise_a_retry() {
    let address =
        format!("{}?schema=snapshot_{}", std::env::var("TEST_POSTGRES").unwrap(), std::process::id());
    let log = servicekit::migrate::open(&address, true).unwrap();
    let mut config = Config::default();
    config.backend = Some(address.into());
    let service = Service::with(log, config);
    let tmp = TestDir::new();
    let stderr = run(&format!("snapshot --log {} {}", service.url, tmp.arg("copy"))).failure(1);
    assert!(stderr.contains("backup tools") && !stderr.contains("again"), "{stderr}");
}

#[test]
fn subscriber_saves_its_cursor_once_for_each_turn() {
    let service = Service::in_memory();
    let log = stratalog_client::connect(&service.url).unwrap();
    append_lines(&log, "a", &numbered(0..300));
    log.collection("a").cursor("c").open().unwrap();
    let before = log.status().unwrap().committed;

    let start = std::time::Instant::now();
    let command =
        format!("subscribe --log {} --collection a --cursor c --batch 1 --to {before}", service.url);
    assert_eq!(ids(&run(&command).success()), numbered_ids(0..300));
    // Each save takes a SeqId.
    let saves = log.status().unwrap().committed.0 - before.0;
    assert!(u128::from(saves) <= 1 + start.elapsed().as_millis() / 100, "{saves} saves");
    assert_eq!(log.collection("a").cursor("c").backlog().unwrap(), 0);
}
