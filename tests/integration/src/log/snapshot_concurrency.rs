//! Tests of snapshots that are taken while a writer purges and compacts. Storage hooks run the writer at
//! fixed points, so the interleavings are deterministic.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Error, Log, Maintenance, Record, SeqId, check};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{
    assert_clean, batch, buffered_options, fill, manual_options, open, open_follower, read_all, stream,
    thinned,
};

/// A log whose segments are all replaced by every round of writes.
struct Writer {
    storage: MemoryStorage,
    log: Log,
    /// Every record that was ever appended.
    appended: Mutex<BTreeMap<SeqId, Record>>,
}

impl Writer {
    fn new(buffered: bool) -> Arc<Writer> {
        let storage = MemoryStorage::new();
        let options = if buffered { buffered_options() } else { manual_options() };
        let log = open(&options.maintenance(Maintenance::Caller), &storage);
        let writer = Writer { storage, log, appended: Mutex::default() };
        (0..3).for_each(|_| writer.round());
        Arc::new(writer)
    }

    /// Fills more than a segment, purges all but the newest records of two streams, and compacts.
    fn round(&self) {
        let log = &self.log;
        let start = log.committed();
        for n in 0..6 {
            log.stream(stream(n % 2)).append(batch(start.0, 2, 6_000)).unwrap();
        }
        self.appended.lock().extend(read_all(log).into_iter().map(|record| (record.seq_id, record)));
        log.stream(stream(0)).purge(SeqId(start.0 + 5)).unwrap();
        log.stream(stream(1)).purge(SeqId(start.0.saturating_sub(12))).unwrap();
        log.compact(&CompactOptions::new()).unwrap();
    }

    /// Wraps `storage` so that a round runs before each call that `select` accepts.
    fn interfere(
        self: &Arc<Self>,
        storage: &MemoryStorage,
        select: impl Fn(&str, &str) -> bool + Send + Sync + 'static,
    ) -> Arc<HookedStorage> {
        let writer = Arc::clone(self);
        let before = move |operation: &str, file: &str| {
            if select(operation, file) {
                writer.round();
            }
            Ok(())
        };
        Arc::new(HookedStorage::around(Arc::new(storage.clone()), Arc::new(before), no_hook()))
    }

    /// Takes a snapshot, and checks that it has exactly the records that are live according to its own state.
    #[track_caller]
    fn check_snapshot(&self, source: &Log, target: &dyn Storage, copy: &MemoryStorage) {
        let committed = self.log.committed();
        let report = source.snapshot_to(target).unwrap();
        assert!(report.seq_id >= committed, "{report:?}, {committed} was committed");
        assert_clean(copy);
        let copy = open(&manual_options(), copy);
        let is_live = |record: &&Record| {
            let purged = copy.stream(record.stream).purge_point().map_or(SeqId(0), |point| point.seq_id);
            purged < record.seq_id && record.seq_id <= report.seq_id
        };
        let appended = self.appended.lock();
        assert!(read_all(&copy).iter().eq(appended.values().filter(is_live)));
    }
}

#[test]
fn succeeds_if_every_segment_is_replaced_while_one_is_copied() {
    for (buffered, read_only) in [(false, false), (false, true), (true, false), (true, true)] {
        let writer = Writer::new(buffered);
        let copy = MemoryStorage::new();
        let source =
            if read_only { open_follower(&manual_options(), &writer.storage) } else { writer.log.clone() };
        let target =
            writer.interfere(&copy, |operation, file| operation == "create" && file.contains("segment"));
        writer.check_snapshot(&source, target.as_ref(), &copy);
    }
}

#[test]
fn index_of_a_segment_that_was_compacted_after_its_copy_is_left_out() {
    let log = open(&manual_options(), &MemoryStorage::new());
    for _ in 0..20 {
        fill(&log, stream(0), 1);
        fill(&log, stream(1), 3);
    }
    let writer = log.clone();
    let compact = move |operation: &str, file: &str| {
        if operation == "create" && file.contains("index") {
            writer.stream(stream(0)).purge(writer.committed()).unwrap();
            writer.compact(&CompactOptions::new()).unwrap();
        }
        Ok(())
    };
    let copy = MemoryStorage::new();
    log.snapshot_to(&HookedStorage::around(Arc::new(copy.clone()), Arc::new(compact), no_hook())).unwrap();
    let findings = check::verify_storage(&copy, &mut |_| {}).unwrap().findings;
    assert!(findings.is_empty(), "{findings:#?}");
    assert_eq!((read_all(&log).len(), read_all(&open(&manual_options(), &copy)).len()), (60, 80));
}

#[test]
fn follower_tolerates_compaction_before_any_storage_call() {
    for buffered in [false, true] {
        for call in thinned(0.., 11) {
            let writer = Writer::new(buffered);
            let copy = MemoryStorage::new();
            let calls = Arc::new(AtomicU64::new(0));
            let counter = Arc::clone(&calls);
            let source = writer
                .interfere(&writer.storage, move |_, _| counter.fetch_add(1, Ordering::Relaxed) == call);
            writer.check_snapshot(&manual_options().open_storage_read_only(source).unwrap(), &copy, &copy);
            if calls.load(Ordering::Relaxed) <= call {
                break;
            }
        }
    }
}

#[test]
fn follower_that_cannot_keep_up_does_not_report_corruption() {
    let writer = Writer::new(false);
    let source = writer.interfere(&writer.storage, |operation, _| operation == "list");
    let follower = manual_options().open_storage_read_only(source);
    match follower.and_then(|follower| follower.snapshot_to(&MemoryStorage::new())) {
        Err(Error::Io { source, .. }) if source.kind() == ErrorKind::ResourceBusy => {}
        other => panic!("{other:?}"),
    }
}

#[test]
fn records_source_id_if_first_append_happens_during_snapshot() {
    let storage = MemoryStorage::new();
    let copy = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    let follower = open_follower(&manual_options(), &storage);
    let writer = log.clone();
    let append = move |operation: &str, file: &str| {
        if (operation, file) == ("create", "ORIGIN.tmp") {
            fill(&writer, stream(1), 2);
        }
        Ok(())
    };
    follower
        .snapshot_to(&HookedStorage::around(Arc::new(copy.clone()), Arc::new(append), no_hook()))
        .unwrap();
    assert_eq!(open(&manual_options(), &copy).admin().origin().map(|origin| origin.log_id), log.id());
}
