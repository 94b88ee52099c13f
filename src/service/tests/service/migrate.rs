//! `stratalogd migrate`, between a directory and the backend under test.

use std::panic::{self, AssertUnwindSafe};
use std::process::Command;
use std::time::Duration;

use stratalog::ingest::{
    Error, Ingest, IngestOptions, OperationRecord, Producer as _, Result, SubmitOptions,
};
use stratalog::{Appended, Error as LogError, LogOffset, Options, ProducerId, Retention, SeqId, StreamId};
use stratalog_service::migrate;
use testkit::wait_until;

use crate::support::*;

const A: StreamId = StreamId::from_u128(1);
const B: StreamId = StreamId::from_u128(2);

/// Submits a batch of three records.
fn submit(ingest: &Ingest, id: StreamId, producer: u128, sequence: u64) -> Result<Appended> {
    let records = [0, 1, 2].map(|n| OperationRecord::delete(format!("{producer} {sequence} {n}")));
    ingest
        .collection(id)
        .append_with(&records, &SubmitOptions::new().producer(ProducerId::from_u128(producer), sequence))
}

fn offsets(ingest: &Ingest, id: StreamId) -> (u64, u64) {
    let range = ingest.collection(id).log_offsets().unwrap();
    (range.start.0, range.end.0)
}

#[test]
fn names_cursors_attributes_and_producers_survive() {
    let logs = [TestLog::directory_only(), TestLog::new(), TestLog::directory_only()];
    let source = logs[0].open();
    let id = source.admin().name_collection("packages").unwrap();
    // The purge removes the first producer's batch and a part of the second's.
    let batches = [1, 2, 3].map(|producer| submit(&source, id, producer, 7).unwrap());
    source.collection(id).purge(batches[1].first_seq_id).unwrap();
    source.collection(id).cursor("index").advance(batches[2].first_seq_id).unwrap();
    source.collection(id).set_attribute("vote", [7]).unwrap();
    source.collection(A).set_attribute("without records", "").unwrap();
    source.close().unwrap();
    for pair in logs.windows(2) {
        let [from, to] = [&pair[0], &pair[1]].map(|log| log.arguments().remove(1));
        let arguments = ["migrate", "--allow-single-node", "--from", &from, "--to", &to];
        let output = Command::new(STRATALOGD).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");

        let target = pair[1].open();
        for (producer, original) in (1..).zip(batches) {
            assert_eq!(submit(&target, id, producer, 7).unwrap().first_log_offset, original.first_log_offset);
            let stale = submit(&target, id, producer, 6);
            assert!(matches!(stale, Err(Error::Log(LogError::StaleSequence { .. }))), "{stale:?}");
        }
        assert_eq!(
            Some(submit(&target, id, 3, 7).unwrap().first_seq_id),
            target.collection(id).seq_id_at(LogOffset(7)).unwrap()
        );
        assert_eq!(offsets(&target, id), (5, 10));
        assert_eq!(target.collections().unwrap()[0].name.as_deref(), Some("packages"));
        assert_eq!(target.collection(id).cursors().unwrap()[0].log_offset, LogOffset(7));
        assert_eq!(target.collection(id).attributes().unwrap(), [("vote".into(), vec![7])].into());
        assert_eq!(target.collection(A).attribute("without records").unwrap(), Some(vec![]));
        target.close().unwrap();
    }
}

#[test]
fn deleted_collection_stays_deleted_and_keeps_its_offsets() {
    let logs = [TestLog::directory_only(), TestLog::new(), TestLog::directory_only()];
    let ingests = logs.each_ref().map(TestLog::open);
    for (id, producer) in [(A, 1), (B, 2)] {
        submit(&ingests[0], id, producer, 1).unwrap();
    }
    assert!(!ingests[0].admin().delete_if_empty(A).unwrap());
    ingests[0].delete_log(A).unwrap();
    for pair in ingests.windows(2) {
        assert_eq!(migrate::run(&pair[0], &pair[1], &[], false, |_, _| ()).unwrap().collections, 1);
        assert!(pair[1].collections().unwrap().iter().map(|info| info.id).eq([B]));
        assert!(!pair[1].admin().delete_if_empty(B).unwrap());
        assert_eq!((offsets(&pair[1], A), offsets(&pair[1], B)), ((4, 4), (1, 4)));
    }
}

#[test]
fn source_is_intact_until_everything_is_copied() {
    let logs = [TestLog::new(), TestLog::new()];
    let [from, to] = logs.each_ref().map(TestLog::open);
    submit(&from, A, 1, 1).unwrap();
    submit(&from, B, 2, 1).unwrap();
    let interrupt = |done, total| assert!(done < total, "interrupted");
    panic::catch_unwind(AssertUnwindSafe(|| migrate::run(&from, &to, &[], false, interrupt))).unwrap_err();
    let write = |_, _| assert_eq!(submit(&from, A, 1, 2).unwrap().count, 3);
    let error = migrate::run(&from, &to, &[], false, write).unwrap_err().to_string();
    assert!(error.contains("stop its writers"), "{error}");
    assert_eq!([A, B].map(|id| offsets(&from, id)), [(1, 7), (1, 4)]);

    let mut progress = Vec::new();
    migrate::run(&from, &to, &[], false, |done, total| progress.push((done, total))).unwrap();
    assert_eq!(progress, [(3, 9), (6, 9), (9, 9)]);
    assert_eq!([A, B].map(|id| offsets(&from, id)), [(7, 7), (4, 4)]);
    // Another run must not roll back a producer that has moved to the target.
    for _ in 0..2 {
        submit(&to, A, 1, 3).unwrap();
        migrate::run(&from, &to, &[], false, |_, _| ()).unwrap();
    }
    assert_eq!([A, B].map(|id| offsets(&to, id)), [(1, 10), (1, 4)]);
}

/// Returns the offsets, record IDs, cursors and attributes of the collections numbered 1 to 7.
fn contents(ingest: &Ingest) -> Vec<String> {
    let describe = |id| {
        let offsets = ingest.collection(id).log_offsets().unwrap();
        let records = ingest.collection(id).read_page(offsets.start, 1_000, 1 << 20).unwrap();
        let ids: Vec<_> = records.iter().map(|entry| entry.record.id()).collect();
        let cursors = ingest
            .collection(id)
            .cursors()
            .unwrap()
            .into_iter()
            .map(|cursor| (cursor.name, cursor.log_offset));
        let mut attributes = ingest.collection(id).attributes().unwrap();
        attributes.retain(|key, _| !key.starts_with("stratalog.local."));
        format!("{offsets:?} {ids:?} {attributes:?} {:?}", cursors.collect::<Vec<_>>())
    };
    (1..=7).map(StreamId::from_u128).map(describe).collect()
}

fn append(ingest: &Ingest, id: StreamId, count: u32) {
    let records: Vec<_> = (0..count).map(|n| OperationRecord::delete(n.to_string())).collect();
    ingest.submit_embeddings(id, &records).unwrap();
}

fn seq_id(ingest: &Ingest, id: StreamId, offset: u64) -> SeqId {
    ingest.collection(id).seq_id_at(LogOffset(offset)).unwrap().unwrap()
}

#[test]
fn copy_follows_changes_to_source() {
    let [deleted, purged, overtaken, consumed, unwritten, refilled, fork] =
        [1, 2, 3, 4, 5, 6, 7].map(StreamId::from_u128);
    for (is_interrupted, keep_source) in [(false, false), (false, true), (true, false)] {
        let mut logs = [TestLog::directory_only(), TestLog::new()];
        logs.rotate_left(keep_source.into());
        let [from, to] = logs.each_ref().map(TestLog::open);
        for (id, count) in [(deleted, 5), (purged, 100), (overtaken, 3), (consumed, 9), (refilled, 2)] {
            append(&from, id, count);
            from.collection(id).cursor("index").advance(seq_id(&from, id, 2)).unwrap();
            from.collection(id).set_attribute("vote", "old").unwrap();
        }
        from.collection(consumed).cursor("dropped").advance(seq_id(&from, consumed, 1)).unwrap();
        from.collection(unwritten).cursor("index").advance(SeqId(0)).unwrap();
        let interrupt = |done, total| assert!(!is_interrupted || done < total, "interrupted");
        let first_run = AssertUnwindSafe(|| migrate::run(&from, &to, &[], true, interrupt).unwrap());
        assert_eq!(panic::catch_unwind(first_run).is_err(), is_interrupted);

        from.collection(purged).fork(fork, LogOffset(1)).unwrap();
        append(&from, overtaken, 7);
        for (id, last) in [(purged, 50), (overtaken, 8)] {
            from.collection(id).cursor("index").advance(seq_id(&from, id, last + 1)).unwrap();
            from.collection(id).purge(seq_id(&from, id, last)).unwrap();
        }
        from.collection(consumed).cursor("index").rollback(seq_id(&from, consumed, 1)).unwrap();
        from.collection(consumed).cursor("dropped").remove().unwrap();
        from.collection(consumed).set_attribute("vote", "new").unwrap();
        from.collection(purged).remove_attribute("vote").unwrap();
        [deleted, unwritten, refilled].into_iter().for_each(|id| from.delete_log(id).unwrap());
        append(&from, refilled, 4);
        let expected = contents(&from);
        for _ in 0..2 {
            migrate::run(&from, &to, &[], keep_source, |_, _| ()).unwrap();
            assert_eq!(contents(&to), expected);
        }
        assert_eq!([deleted, purged, fork].map(|id| offsets(&to, id)), [(6, 6), (51, 101), (1, 101)]);
        assert!(keep_source || to.status().unwrap().cursors.iter().all(|cursor| cursor.name == "index"));
    }
}

#[test]
fn only_unused_copy_is_overwritten() {
    let changes: [fn(&Ingest, &Ingest); 6] = [
        |from, to| {
            [(from, "a"), (to, "b")]
                .iter()
                .for_each(|(log, vote)| log.collection(A).set_attribute("vote", vote).unwrap())
        },
        |_, to| drop(to.collection(A).cursor("index").advance(seq_id(to, A, 3)).unwrap()),
        |_, to| drop(to.collection(A).cursor("new").advance(seq_id(to, A, 1)).unwrap()),
        |from, to| {
            append(to, A, 1);
            from.delete_log(A).unwrap();
        },
        // The purge hides that the two logs have different records at offset 4.
        |from, to| {
            [from, to].into_iter().for_each(|log| append(log, A, 1));
            from.collection(A).cursor("index").remove().unwrap();
            from.collection(A).purge(seq_id(from, A, 4)).unwrap();
        },
        |from, to| {
            [from, to].into_iter().for_each(|log| append(log, B, 2));
            from.delete_log(B).unwrap();
        },
    ];
    for change in changes {
        let (from, log) = (Ingest::ephemeral().unwrap(), TestLog::new());
        let to = log.open();
        append(&from, A, 3);
        from.collection(A).cursor("index").advance(seq_id(&from, A, 1)).unwrap();
        migrate::run(&from, &to, &[], true, |_, _| ()).unwrap();
        change(&from, &to);
        let before = [&from, &to].map(contents);
        let error = migrate::run(&from, &to, &[], false, |_, _| ()).unwrap_err().to_string();
        assert!(error.contains("new directory or schema"), "{error}");
        assert_eq!([&from, &to].map(contents), before);
    }
}

#[test]
fn change_during_migration_is_detected() {
    let changes: [fn(&Ingest); 4] = [
        |from| from.collection(A).set_attribute("vote", "new").unwrap(),
        |from| from.delete_log(A).unwrap(),
        |from| _ = from.collection(A).purge(seq_id(from, A, 1)).unwrap(),
        |from| drop(from.collection(A).cursor("index").rollback(seq_id(from, A, 1)).unwrap()),
    ];
    for change in changes {
        let (log, to) = (TestLog::new(), Ingest::ephemeral().unwrap());
        let from = log.open();
        append(&from, A, 3);
        from.collection(A).cursor("index").advance(seq_id(&from, A, 2)).unwrap();
        let error = migrate::run(&from, &to, &[], false, |_, _| change(&from)).unwrap_err().to_string();
        assert!(error.contains("changed during the migration"), "{error}");
        let expected = contents(&from);
        migrate::run(&from, &to, &[], false, |_, _| ()).unwrap();
        assert_eq!(contents(&to), expected);
    }
}

#[test]
fn migrated_source_does_not_spoil_another_target() {
    let logs = [TestLog::new(), TestLog::new(), TestLog::new()];
    let [first, second, third] = logs.each_ref().map(TestLog::open);
    submit(&first, A, 1, 1).unwrap();
    migrate::run(&first, &second, &[], false, |_, _| ()).unwrap();
    let error = migrate::run(&first, &third, &[], false, |_, _| ()).unwrap_err().to_string();
    assert!(error.contains("migrated already"), "{error}");
    assert_eq!(migrate::run(&second, &third, &[], false, |_, _| ()).unwrap().records, 3);

    let offsets_only = Ingest::ephemeral().unwrap();
    migrate::run(&first, &offsets_only, &[], true, |_, _| ()).unwrap();
    assert_eq!(offsets(&offsets_only, A), (4, 4));
}

#[test]
fn conflicting_target_is_not_extended() {
    let (from, log) = (Ingest::ephemeral().unwrap(), TestLog::new());
    let to = log.open();
    submit(&from, A, 1, 1).unwrap();
    to.submit_embedding(A, &OperationRecord::delete("unrelated")).unwrap();
    migrate::run(&from, &to, &[], false, |_, _| ()).unwrap_err();
    to.admin().restore_producers(&from.admin().producers().unwrap()).unwrap_err();
    assert_eq!(
        (offsets(&from, A), offsets(&to, A), to.admin().producers().unwrap()),
        ((1, 4), (1, 2), vec![])
    );
}

#[test]
fn mistyped_locations_create_nothing() {
    let (log, missing, directory) = (TestLog::new(), TestLog::new(), tempfile::tempdir().unwrap());
    let source = log.open();
    submit(&source, A, 1, 1).unwrap();
    source.close().unwrap();
    let [from, absent] = [&log, &missing].map(|log| log.arguments().remove(1));
    for (from, to) in [
        (&from, "host=db port=none password=hunter2"),
        (&from, "postgress://log:hunter2@db/log"),
        (&from, "postgres//db/log"),
        (&from, "log@db/log"),
        (&from, "http://127.0.0.1:1"),
        (&from, ""),
        (&absent, "target"),
    ] {
        let arguments = ["migrate", "--allow-single-node", "--from", from, "--to", to];
        let output = Command::new(STRATALOGD).args(arguments).current_dir(&directory).output().unwrap();
        assert!(!output.status.success() && !format!("{output:?}").contains("hunter2"), "{output:?}");
        assert_eq!(directory.path().read_dir().unwrap().count(), 0, "{to}");
    }
    migrate::open_existing(&absent, true).unwrap_err();
    assert_eq!(offsets(&log.open(), A), (1, 4));
}

#[test]
fn overrun_cursor_is_rejected_until_it_is_advanced() {
    let options = Options::new().retention_past_cursors(Retention::new().max_age(Duration::from_millis(20)));
    let (from, log) = (IngestOptions::new().log(options).ephemeral().unwrap(), TestLog::new());
    let to = log.open();
    from.collection(A).cursor("index").advance(SeqId(0)).unwrap();
    let last = submit(&from, A, 1, 1).unwrap().last_seq_id().unwrap();
    wait_until("retention overruns the cursor", || offsets(&from, A) == (4, 4));
    let error = migrate::run(&from, &to, &[], false, |_, _| ()).unwrap_err().to_string();
    assert!(error.contains("\"index\"") && error.contains(&format!("SeqId {last} ")), "{error}");
    assert_eq!((from.collection(A).cursors().unwrap()[0].seq_id, offsets(&to, A)), (SeqId(0), (1, 1)));

    from.collection(A).cursor("index").advance(last).unwrap();
    migrate::run(&from, &to, &[], false, |_, _| ()).unwrap();
    assert_eq!(to.collection(A).cursors().unwrap()[0].log_offset, LogOffset(3));
}
