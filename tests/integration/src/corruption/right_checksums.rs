//! Files whose checksums are right and whose contents contradict the log: no read gives a wrong record, no open
//! removes what it cannot explain, `verify` finds what an open refuses, and a repair mends it.

use std::sync::Arc;

use crate::corruption::verbs::{
    Reading, all, append, assert_repaired, closed_log, content, frames, image, names, open, options, repair,
    segments, stream, verify, write,
};
use stratalog::storage::MemoryStorage;
use stratalog::{Batch, Record, SeqId};
use testkit::forge::{self, Checkpoint, Control, Index};

fn records(storage: &MemoryStorage) -> Vec<Record> {
    all(&open(&storage.copy().unwrap()).unwrap())
}

fn forge_checkpoints(storage: &MemoryStorage, change: impl Fn(&mut Checkpoint)) {
    for name in names(storage, "").into_iter().filter(|name| name.starts_with("checkpoint-")) {
        let name = name.as_str();
        let mut checkpoint = Checkpoint::parse(&content(storage, name));
        change(&mut checkpoint);
        write(storage, name, &checkpoint.bytes());
    }
}

/// Opening refuses the log and leaves every file as it is, for writing and for reading; `verify` finds it too.
fn assert_refused(storage: &MemoryStorage, what: &str) {
    let before = image(storage);
    let Err(refused) = open(storage) else { panic!("{what}: opened") };
    assert!(refused.is_corruption() && refused.to_string().contains("repair"), "{what}: {refused}");
    let reader = options().open_storage_read_only(Arc::new(storage.clone()));
    assert!(reader.is_err_and(|error| error.is_corruption()), "{what}: opened for reading");
    let after = image(storage);
    for (name, bytes) in before.iter().filter(|(name, _)| *name != "LOCK") {
        assert!(after.get(name) == Some(bytes), "{what}: opening changed {name}");
    }
    assert!(!verify(storage).is_clean(), "{what}: opening refuses it and verify finds nothing");
}

fn bases(storage: &MemoryStorage) -> Vec<u64> {
    segments(storage).iter().map(|name| name.split('.').next().unwrap().parse().unwrap()).collect()
}

#[test]
fn an_index_that_names_another_streams_frames_gives_none_of_its_records() {
    let storage = closed_log();
    let due = records(&storage);
    let mut forged = 0;
    for name in names(&storage, ".index") {
        let mut index = Index::parse(&content(&storage, &name));
        for k in 1..index.runs.len() {
            index.runs[k - 1].frames = index.runs[k].frames.clone();
            forged += 1;
        }
        write(&storage, &name, &index.bytes());
    }
    assert!(forged > 3);
    assert!(!verify(&storage).is_clean());
    let repaired = storage.copy().unwrap();
    let log = open(&storage).unwrap();
    for n in 0..5 {
        let reading = Reading::of(log.stream_reader(stream(n), ..).unwrap());
        let left = due.iter().filter(|record| record.stream == stream(n)).count();
        assert!(reading.records.iter().all(|record| due.contains(record) && record.stream == stream(n)));
        assert!(
            reading.records.len() == left || !reading.errors.is_empty(),
            "stream {n} ends without an error"
        );
    }
    for record in &due {
        if let Ok(found) = log.record_at(record.stream, record.log_offset) {
            assert_eq!(found.as_ref(), Some(record));
        }
    }
    // A purge by such an index frees nothing that is wanted.
    log.purge(stream(1), SeqId(due.len() as u64)).unwrap();
    let left = |record: &&Record| record.stream != stream(1);
    assert_eq!(all(&log).iter().collect::<Vec<_>>(), due.iter().filter(left).collect::<Vec<_>>());
    repair(&repaired).unwrap();
    assert_repaired(&repaired, &due, &(0..0), "indexes");
}

#[test]
fn segments_that_hold_live_records_are_not_removed_though_both_checkpoints_call_them_freed() {
    let whole = closed_log();
    let due = records(&whole);
    let bases = bases(&whole);
    let last = *bases.last().unwrap();
    for (first, end) in [(1, last), (1, bases[1]), (bases[1], last), (1, due.len() as u64 + 1)] {
        let storage = whole.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| checkpoint.controls.push(Control::freed(first, end)));
        let what = format!("freed {first} to {end}");
        assert_refused(&storage, &what);
        repair(&storage).unwrap();
        assert_repaired(&storage, &due, &(0..0), &what);
    }
}

/// Only the next append to it would show it.
#[test]
fn a_stream_of_which_all_is_freed_did_not_begin_in_a_segment_that_is_there() {
    let storage = MemoryStorage::new();
    let session = |n: u64, purged: Option<SeqId>| {
        let log = open(&storage).unwrap();
        log.append(stream(n), &Batch::one(b"one")).unwrap();
        purged.map(|upto| log.purge(stream(2), upto).unwrap());
        log.close().unwrap();
    };
    session(1, None);
    session(2, None);
    session(1, None);
    session(1, Some(SeqId(2)));
    assert!(verify(&storage).is_clean() && !bases(&storage).contains(&2), "{:?}", bases(&storage));
    forge_checkpoints(&storage, |checkpoint| {
        let of_freed = checkpoint.streams.iter_mut().find(|known| known.id == *stream(2).as_bytes());
        of_freed.unwrap().first_seq = 1;
    });
    assert!(!verify(&storage).is_clean());
    repair(&storage).unwrap();
    session(2, None);
    let report = verify(&storage);
    assert!(report.is_clean(), "{:#?}", report.findings);
}

/// The first control record of the log is made into this one.
fn forge_first_control(storage: &MemoryStorage, change: impl Fn(&mut [u8])) -> u64 {
    for name in segments(storage) {
        let mut bytes = content(storage, &name);
        if let Some(at) = forge::frames(&bytes).into_iter().find(|at| forge::kind(&bytes, *at) == 3) {
            let (body, seq) = (forge::body(&bytes, at), forge::u64_at(&bytes, at + 16));
            change(&mut bytes[body..]);
            forge::seal_frame(&mut bytes, at);
            write(storage, &name, &bytes);
            return seq;
        }
    }
    panic!("a log with a control record");
}

/// Every cursor is moved, and the process is killed before the next checkpoint.
fn log_with_controls() -> (MemoryStorage, Vec<Record>) {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    (0..40).for_each(|n| append(&log, n));
    log.checkpoint().unwrap();
    log.advance_cursor(stream(0), "reader", SeqId(9)).unwrap();
    log.purge(stream(3), SeqId(3)).unwrap();
    (40..60).for_each(|n| append(&log, n));
    let storage = storage.copy().unwrap();
    let due = records(&storage);
    (storage, due)
}

#[test]
fn a_control_record_about_later_seq_ids_is_refused_and_a_repair_loses_that_one_only() {
    let (whole, due) = log_with_controls();
    for what in 1..8 {
        for (seq, log_offset) in [(1 << 62, 1), (1 << 62, (1 << 62) + 9), (40_000, 40_001), (9, 1 << 62)] {
            if what == 3 || (what == forge::FREED && seq == 9) {
                continue;
            }
            let storage = whole.copy().unwrap();
            let own = forge_first_control(&storage, |body| {
                let named = u16::from_le_bytes([body[2], body[3]]) > 0;
                body[0] = if named && what > 2 { 1 } else { what };
                forge::put(body, 8, seq);
                forge::put(body, 16, log_offset);
            });
            let what = format!("kind {what} about {seq} and {log_offset}");
            assert_refused(&storage, &what);
            let repaired = repair(&storage).unwrap();
            assert!(repaired.last_seq_id.0 < due.len() as u64 + 20, "{what}: {repaired:?}");
            assert_eq!(repaired.lost, [SeqId(own)..=SeqId(own)], "{what}");
            assert!(verify(&storage).is_clean(), "{what}: {:#?}", verify(&storage).findings);
            let left = Reading::of(open(&storage).unwrap().reader(..).unwrap()).records;
            assert!(due.iter().all(|record| left.contains(record)), "{what}");
        }
    }
}

/// Such a word in a checkpoint alone makes it of no use; the log goes on from the frames.
#[test]
fn a_checkpoint_about_seq_ids_that_cannot_be_is_of_no_use_and_no_number_is_lost() {
    let (whole, due) = log_with_controls();
    for seq in [1 << 62, 1 << 40] {
        let storage = whole.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| {
            let control = Control::freed(seq, 1);
            checkpoint.controls.push(Control { what: forge::PURGE, stream: [9; 16], ..control });
        });
        assert!(!verify(&storage).is_clean(), "{seq}");
        assert_eq!(records(&storage), due);
        repair(&storage).unwrap();
        assert!(verify(&storage).is_clean(), "{:#?}", verify(&storage).findings);
        assert_eq!(records(&storage), due);
    }
}

#[test]
fn verify_finds_a_segment_that_both_checkpoints_leave_out() {
    let whole = closed_log();
    let due = records(&whole);
    for left_out in 0..bases(&whole).len() - 1 {
        let storage = whole.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| {
            checkpoint.bases.remove(left_out);
        });
        let what = format!("without base {left_out}");
        assert_refused(&storage, &what);
        repair(&storage).unwrap();
        assert_repaired(&storage, &due, &(0..0), &what);
    }
}

#[test]
fn verify_finds_a_stream_that_both_checkpoints_leave_out_and_a_repair_brings_it_back() {
    let whole = closed_log();
    let due = records(&whole);
    for left_out in 0..5 {
        let storage = whole.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| {
            checkpoint.streams.remove(left_out);
        });
        assert!(!verify(&storage).is_clean(), "without stream {left_out}");
        repair(&storage).unwrap();
        assert_repaired(&storage, &due, &(0..0), &format!("without stream {left_out}"));
    }
}

/// A record that a repair gave out again would be another one under the same number.
#[test]
fn a_repaired_log_gives_out_no_number_twice() {
    let (storage, due) = log_with_controls();
    forge_first_control(&storage, |body| forge::put(body, 8, 1 << 62));
    repair(&storage).unwrap();
    let log = open(&storage).unwrap();
    let appended = log.append(stream(0), &Batch::one(b"later")).unwrap();
    assert!(appended.first_seq_id > due.last().unwrap().seq_id);
    let newest = due.iter().filter(|record| record.stream == stream(0)).map(|record| record.log_offset).max();
    assert!(appended.first_log_offset > newest.unwrap());
}

/// What is lost may have been records of a stream that has none after it. It was no record of one that goes on: only
/// the next append to that would show it.
#[test]
fn a_lost_record_does_not_excuse_checkpoints_that_put_a_later_stream_too_far() {
    let (whole, _) = log_with_controls();
    open(&whole).unwrap().close().unwrap();
    forge_first_control(&whole, |body| {
        forge::put(body, 8, 150);
        forge::put(body, 16, 140);
    });
    for n in 0..5 {
        let storage = whole.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| {
            let known = checkpoint.streams.iter_mut().find(|known| known.id == *stream(n).as_bytes());
            known.unwrap().next_log_offset += 13;
        });
        repair(&storage).unwrap();
        let log = open(&storage).unwrap();
        log.append(stream(n), &Batch::one(b"later")).unwrap();
        log.close().unwrap();
        let report = verify(&storage);
        assert!(report.is_clean(), "stream {n}: {:#?}", report.findings);
    }
}

/// A whole frame that is none of its stream's next costs its own records and no others.
#[test]
fn a_frame_with_a_wrong_log_offset_or_stream_is_cut_out() {
    let whole = closed_log();
    let due = records(&whole);
    let frames = frames(&whole).into_iter().filter(|frame| !frame.seqs.is_empty());
    for (k, hit) in frames.enumerate().filter(|(k, _)| k % 13 == 5) {
        let storage = whole.copy().unwrap();
        let mut bytes = content(&storage, &hit.file);
        let at = hit.start as usize;
        let log_offset = forge::u64_at(&bytes, at + 48);
        forge::put(&mut bytes, at + 48, [log_offset + 1, 1 << 62, log_offset + 9][k % 3]);
        forge::seal_frame(&mut bytes, at);
        write(&storage, &hit.file, &bytes);
        assert!(!verify(&storage).is_clean(), "{hit:?}");
        repair(&storage).unwrap();
        assert_repaired(&storage, &due, &hit.seqs, &format!("{hit:?}"));
    }
}

/// Its frames say what it is, and so does its name.
#[test]
fn a_header_with_a_wrong_base_costs_no_record() {
    let whole = closed_log();
    let due = records(&whole);
    for (k, name) in segments(&whole).into_iter().enumerate().take(2) {
        for base in [2, bases(&whole)[1 - k], 1 << 40] {
            let storage = whole.copy().unwrap();
            let mut bytes = content(&storage, &name);
            forge::put(&mut bytes[..128], 32, base);
            forge::seal(&mut bytes[..128]);
            write(&storage, &name, &bytes);
            let what = format!("{name} with base {base}");
            assert!(!verify(&storage).is_clean(), "{what}");
            repair(&storage).unwrap();
            assert_repaired(&storage, &due, &(0..0), &what);
        }
    }
}
