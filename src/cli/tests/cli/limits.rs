//! The command in a process that may have little: descriptors, address space, large files.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use stratalog::ingest::OperationRecord;
use stratalog::{Batch, Durability, Options, StreamId};

use crate::program::*;
use testkit::many_segments;

const SEGMENTS: u64 = 2_000;
const MOST: StreamId = StreamId::from_u128(1);
/// Of every 20th record.
const FEW: StreamId = StreamId::from_u128(2);

fn record(n: u64) -> Vec<u8> {
    let mut payload = Vec::new();
    let record = OperationRecord::upsert(format!("r{n}")).document("x".repeat(40_000));
    record.encode_into(&mut payload).unwrap();
    payload
}

fn limited(limits: &str, line: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{limits}; exec {} {line}", env!("CARGO_BIN_EXE_stratalog"))]);
    shell
}

/// Enough for a log of any size.
fn run_limited(line: &str) -> Ran {
    limited("ulimit -n 64; ulimit -v 262144", line).output().unwrap().into()
}

#[test]
fn every_command_reads_a_log_of_2000_segments_with_64_descriptors() {
    let place = many_segments::directory();
    let dir = place.path().display();
    many_segments::fill(place.path(), SEGMENTS, |n| (if n % 20 == 0 { FEW } else { MOST }, record(n)));
    let few =
        |from: u64| (from..=SEGMENTS).filter(|n| n % 20 == 0).map(|n| format!("r{n}")).collect::<Vec<_>>();
    // It looks for these records in all segments.
    let cat = format!("cat --dir {dir} --collection {FEW} --fields id");

    // What a killed writer left, beside which nobody recovers.
    assert_eq!(ids(&run_limited(&cat).fine()), few(1));
    let tail = run_limited(&format!("tail --dir {dir} --lines 100 --fields id")).fine();
    assert_eq!(ids(&tail), (1901..=SEGMENTS).map(|n| format!("r{n}")).collect::<Vec<_>>());
    let stat = run_limited(&format!("stat --dir {dir} --json --segments --streams")).json();
    assert_eq!(stat["segments"].as_array().unwrap().len() as u64, SEGMENTS);
    run_limited(&format!("verify --dir {dir}")).fine();

    run_limited(&format!("recover --dir {dir}")).fine();
    let line = format!("subscribe --dir {dir} --collection {FEW} --cursor c --until-idle 10ms");
    assert_eq!(ids(&run_limited(&line).fine()), few(1));
    run_limited(&format!("purge --dir {dir} --collection {MOST} --to 1900")).fine();
    assert!(segments(place.path()) < 250);
    run_limited(&format!("purge --dir {dir} --collection {FEW} --passed")).fine();
    assert!(segments(place.path()) < 150);
    run_limited(&format!("verify --dir {dir}")).fine();
}

fn segments(directory: &Path) -> usize {
    let names = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_str().unwrap().ends_with(".segment")).count()
}

#[test]
fn tail_follows_a_writer_through_any_number_of_segments() {
    let place = many_segments::directory();
    let dir = place.path().display();
    let log =
        Options::new().segment_bytes(64 << 10).durability(Durability::Buffered).open(place.path()).unwrap();
    log.append(MOST, &Batch::one(&record(0))).unwrap();
    let line = format!("tail --dir {dir} --follow --fields id");
    let mut command = limited("ulimit -n 64; ulimit -v 262144", &line);
    let mut tail = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines();
    let open = || std::fs::read_dir(format!("/proc/{}/fd", tail.id())).unwrap().count();
    let mut after_100 = 0;
    for n in 0..=400 {
        assert_eq!(ids(lines.next().unwrap().unwrap().as_bytes()), [format!("r{n}")]);
        if n == 100 {
            after_100 = open();
        }
        log.append(MOST, &Batch::one(&record(n + 1))).unwrap();
    }
    // One of them may be open for a moment.
    assert!(open() <= after_100 + 2, "{after_100} descriptors, and {} after 300 more segments", open());
    signal(&tail, "TERM");
    tail.wait().unwrap();
}

/// Of the log, and of what is printed.
#[test]
fn a_limit_on_the_size_of_files_is_an_error_and_no_signal() {
    let place = Place::new();
    let (dir, sample) = (place.shown("log"), place.file("sample", &sample()));
    let line = format!("ingest {sample} --dir {dir}");
    // The log goes on with smaller segments, as far as one can hold a batch.
    let said: Ran = limited("ulimit -f 2048", &line).output().unwrap().into();
    said.fine();
    let said: Ran = limited("ulimit -f 8", &format!("{line}2")).output().unwrap().into();
    assert!(said.refused(1).contains("File too large"));
    let printed = place.shown("printed");
    let said: Ran = limited("ulimit -f 8", &format!("cat --dir {dir} > {printed}")).output().unwrap().into();
    assert!(said.code == Some(1) && said.stderr.contains("File too large"), "{said:?}");
}

#[test]
fn a_line_that_is_one_long_list_takes_little_more_than_its_values() {
    let place = Place::new();
    let ones = "1,".repeat(32 << 20);
    let line = format!("{{\"id\":\"a\",\"operation\":\"ADD\",\"metadata\":{{\"n\":[{}1]}}}}", &ones[200..]);
    let line = place.file("ones", line.as_bytes());
    let line = format!("ingest --dir {} --producers 1 {line}", place.shown("log"));
    let ran: Ran = limited("ulimit -v 1572864", &line).output().unwrap().into();
    let said = ran.refused(3);
    assert!(said.contains("expected a record of at most"), "{said}");
}

#[test]
fn a_large_file_that_is_no_output_is_refused_without_reading_it() {
    let place = Place::new();
    let dir = three_to_one(&place, 9);
    let notes = place.file("notes", b"buy milk\n");
    std::fs::File::options().write(true).open(&notes).unwrap().set_len(8 << 30).unwrap();
    let said = run_limited(&format!("subscribe --dir {dir} --collection b --output {notes}")).refused(1);
    assert!(said.contains("something else at position 0"), "{said}");
}
