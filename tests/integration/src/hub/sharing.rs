//! Streams with many consumers, which share the work of reading.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use futures_util::StreamExt;
use stratalog::storage::MemoryStorage;
use stratalog::{
    CompactOptions, Error, Log, LogOffset, Pull, PullOptions, ReadMode, Record, Result, SeqId, Start,
};
use testkit::faults::FaultyStorage;
use testkit::{TIMEOUT, batch, buffered_options, open, payload, read_stream, stream, wait_until};

use super::{
    DELIVERY_MODES, from_start, memory_log, offsets, recv_seq_ids, seq_ids, subscribe_channel, with_timeout,
};

const CONSUMERS: usize = 20;

fn poll(pull: &mut Pull) -> Result<Vec<Record>> {
    pull.next_batch(Some(Duration::ZERO))
}

/// Returns consumers of stream 1 that have read its only record.
fn caught_up_pulls(log: &Log, count: usize) -> Vec<Pull> {
    log.stream(stream(1)).append(batch(0, 1, 100)).unwrap();
    let mut pulls: Vec<_> = (0..count).map(|_| log.stream(stream(1)).pull(Start::Oldest).unwrap()).collect();
    pulls.iter_mut().for_each(|pull| assert_eq!(poll(pull).unwrap().len(), 1));
    pulls
}

/// Overwrites the byte that lies `distance` before the start of `payload` in the first segment.
fn corrupt(directory: &Path, payload: &[u8], distance: usize) {
    let path = directory.join("00000000000000000001.segment");
    let bytes = fs::read(&path).unwrap();
    let position = bytes.windows(payload.len()).position(|window| window == payload).unwrap() - distance;
    let mut file = File::options().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start(position as u64)).unwrap();
    file.write_all(&[!bytes[position]]).unwrap();
}

#[test]
fn records_are_read_once_and_released_although_a_consumer_stalls() {
    // In this mode, each read has its own buffer.
    let log = open(&buffered_options().read_mode(ReadMode::Positioned), &MemoryStorage::new());
    let mut pulls = caught_up_pulls(&log, CONSUMERS);
    let _stalled = pulls.pop();
    let mut payloads = Vec::new();
    // Shared records may expire during any one attempt.
    wait_until("all consumers get the same buffer", || {
        log.stream(stream(1)).append(batch(1, 1, 100)).unwrap();
        let consume = |pull: &mut Pull| {
            let record = poll(pull).unwrap().remove(0);
            log.stream(stream(1)).cursor("any").advance(record.seq_id).unwrap();
            record.payload
        };
        payloads = pulls.iter_mut().map(consume).collect();
        payloads.iter().map(|payload| payload.as_ptr()).collect::<HashSet<_>>().len() == 1
    });
    payloads.truncate(1);
    wait_until("the hub releases the buffer", || payloads[0].is_unique());
}

#[test]
fn purges_do_not_keep_consumers_from_sharing() {
    let log = open(&buffered_options().read_mode(ReadMode::Positioned), &MemoryStorage::new());
    let mut pulls = caught_up_pulls(&log, CONSUMERS);
    // Shared records may expire during any one attempt.
    wait_until("all consumers get the same buffer", || {
        let consumed = log.committed();
        log.stream(stream(1)).append(batch(1, 1, 100)).unwrap();
        let consume = |pull: &mut Pull| {
            let record = poll(pull).unwrap().remove(0);
            log.stream(stream(1)).purge(consumed).unwrap();
            let other = log.stream(stream(2));
            other.purge(other.append(["record"]).unwrap().first_seq_id).unwrap();
            record.payload
        };
        let payloads: Vec<_> = pulls.iter_mut().map(consume).collect();
        payloads.iter().map(|payload| payload.as_ptr()).collect::<HashSet<_>>().len() == 1
    });
}

#[test]
fn small_batches_do_not_read_far_ahead() {
    let storage = Arc::new(FaultyStorage::default());
    let options = buffered_options().segment_bytes(8 << 20).checkpoint_bytes(8 << 20);
    let log = options.read_mode(ReadMode::Positioned).open_storage(storage.clone()).unwrap();
    let _others = caught_up_pulls(&log, CONSUMERS);
    let mut pull =
        log.stream(stream(1)).pull(PullOptions::new().start(Start::Oldest).max_batch_records(2)).unwrap();
    assert_eq!(poll(&mut pull).unwrap().len(), 1);
    (0..500).for_each(|n| _ = log.stream(stream(1)).append(batch(n, 1, 4_096)).unwrap());
    // This builds the index.
    read_stream(&log, stream(1));
    let before = storage.bytes_read();
    assert_eq!(seq_ids(&poll(&mut pull).unwrap()), [2, 3]);
    let bytes = storage.bytes_read() - before;
    assert!(bytes < 256 << 10, "{bytes}");
}

#[test]
fn retry_of_a_batch_that_no_longer_exists_does_not_skip_later_records() {
    let log = memory_log();
    let _others = caught_up_pulls(&log, CONSUMERS);
    let (sender, batches) = mpsc::channel();
    let mut first_call = Some(log.clone());
    let subscription = log.stream(stream(1)).subscribe(from_start(), move |records| {
        let Some(log) = first_call.take() else { return Ok(sender.send(records.to_vec())?) };
        log.stream(stream(1)).delete()?;
        log.compact(&CompactOptions::new())?;
        log.stream(stream(1)).append(["new"])?;
        Err("injected".into())
    });
    let _subscription = subscription.unwrap();
    // The subscription stops at the deletion, which drops the callback.
    assert_eq!(batches.recv_timeout(TIMEOUT).map(drop), Err(mpsc::RecvTimeoutError::Disconnected));
}

#[test]
fn batches_are_as_large_as_each_consumers_limits_allow() {
    let log = memory_log();
    let mut random = fastrand::Rng::with_seed(1);
    let mut consumers = Vec::new();
    for _ in 0..CONSUMERS {
        let records = [1, 7, 1_024, 6_000][random.usize(..4)];
        let bytes = [1, 500, 4 << 20][random.usize(..3)];
        let end = stratalog::SeqId(if random.bool() { u64::MAX } else { random.u64(1..500) });
        let options =
            PullOptions::new().start(Start::Oldest).max_batch_records(records).max_batch_bytes(bytes);
        consumers.push((log.stream(stream(1)).pull(options.end(end)).unwrap(), records, bytes, end, 0));
    }
    let mut all = Vec::new();
    for round in 0..200 {
        // The large batch exceeds what can be shared.
        let (id, count) = if round == 120 { (1, 5_000) } else { (random.u128(1..3), random.u64(1..10)) };
        log.stream(stream(id)).append(batch(round, count, random.usize(8..200))).unwrap();
        all.extend(
            log.stream(stream(1))
                .read_offsets(LogOffset(all.len() as u64 + 1)..)
                .unwrap()
                .map(Result::unwrap),
        );
        for _ in 0..CONSUMERS {
            let (pull, max_records, max_bytes, end, consumed) = &mut consumers[random.usize(..CONSUMERS)];
            let mut bytes = 0;
            let fits = |(i, record): &(usize, &Record)| {
                bytes += record.payload.len() as u64;
                *i < *max_records && (*i == 0 || bytes <= *max_bytes) && record.seq_id <= *end
            };
            let count = all[*consumed..].iter().enumerate().take_while(fits).count();
            assert_eq!(poll(pull).unwrap(), all[*consumed..][..count], "round {round}");
            *consumed += count;
        }
    }
}

#[test]
fn purged_records_are_not_delivered_because_another_consumer_has_read_them() {
    let log = memory_log();
    let mut pulls = caught_up_pulls(&log, CONSUMERS);
    log.stream(stream(1)).append(batch(1, 3, 100)).unwrap();
    assert_eq!(seq_ids(&poll(&mut pulls[0]).unwrap()), [2, 3, 4]);
    log.stream(stream(1)).purge(testkit::seq_at(&log, stream(1), 3)).unwrap();
    for pull in &mut pulls[1..] {
        assert!(matches!(poll(pull), Err(Error::Purged { .. })));
        assert_eq!(seq_ids(&poll(pull).unwrap()), [4]);
    }
}

#[test]
fn record_corrupted_after_another_consumer_has_read_it_is_not_delivered() {
    let directory = tempfile::tempdir().unwrap();
    let log = buffered_options().open(directory.path()).unwrap();
    let mut pulls = caught_up_pulls(&log, CONSUMERS);
    log.stream(stream(1)).append(batch(1, 1, 100)).unwrap();
    assert_eq!(poll(&mut pulls[0]).unwrap().len(), 1);
    corrupt(directory.path(), &payload(1, 100), 0);
    for pull in &mut pulls[1..] {
        match poll(pull) {
            Ok(records) => assert_eq!(records[0].payload, payload(1, 100)),
            Err(error) => assert!(matches!(error, Error::Corrupt(_)), "{error}"),
        }
    }
}

#[test]
fn every_consumer_reports_a_corrupt_record_or_frame() {
    // The second distance is within the frame's table, so the frame is missing from the index.
    for (count, distance, is_last) in [1, CONSUMERS]
        .into_iter()
        .flat_map(|count| [(count, 0, false), (count, 1, false), (count, 0, true), (count, 1, true)])
    {
        let directory = tempfile::tempdir().unwrap();
        let log = buffered_options().open(directory.path()).unwrap();
        let mut pulls = caught_up_pulls(&log, count);
        pulls.iter_mut().for_each(|pull| assert!(poll(pull).unwrap().is_empty()));
        // This one has no reader yet, so it does not know which log offset to expect.
        pulls.push(log.stream(stream(1)).pull(Start::Now).unwrap());
        log.stream(stream(1)).append(batch(1, 1, 100)).unwrap();
        corrupt(directory.path(), &payload(1, 100), distance);
        let append = || log.stream(stream(1)).append(batch(2, 1, 100)).unwrap();
        if !is_last {
            append();
        }
        let context = format!("{count} consumers, distance {distance}, last: {is_last}");
        for pull in &mut pulls {
            let result = poll(pull);
            assert!(matches!(result, Err(Error::Corrupt(_))), "{context}: {result:?}");
        }
        if is_last {
            append();
        }
        pulls.iter_mut().for_each(|pull| assert_eq!(offsets(&poll(pull).unwrap()), [3], "{context}"));
    }
}

#[test]
fn consumer_with_an_end_reports_a_corrupt_last_frame() {
    // The range ends within the corrupt batch or just after it, and the stream may continue in a later segment.
    for case in 0..16 {
        let [is_indexed, continues, ends_within, skips_first] = [1, 2, 4, 8].map(|bit| case & bit != 0);
        let directory = tempfile::tempdir().unwrap();
        let log = buffered_options().segment_bytes(64 << 10).open(directory.path()).unwrap();
        let append = |id, batch| log.stream(stream(id)).append(batch).unwrap().first_seq_id;
        let first = append(1, batch(0, 1, 100));
        let corrupt_seq = append(1, batch(1, 2, 100));
        if is_indexed {
            assert_eq!(read_stream(&log, stream(1)).len(), 3);
        }
        corrupt(directory.path(), &payload(1, 100), 1);
        if continues {
            append(2, batch(3, 1, 100_000));
            append(1, batch(4, 1, 100));
        }
        let start = if skips_first { Start::After(first) } else { Start::Oldest };
        let end = SeqId(corrupt_seq.0 + u64::from(!ends_within));
        let mut pull = log.stream(stream(1)).pull(PullOptions::new().start(start).end(end)).unwrap();
        let result = poll(&mut pull).and_then(|_| poll(&mut pull));
        assert!(matches!(result, Err(Error::Corrupt(_))), "case {case}: {result:?}");
    }
}

#[test]
fn all_kinds_of_consumers_receive_every_record_in_order() {
    const BATCHES: u64 = 100;
    const RECORDS: usize = 10 * BATCHES as usize;
    with_timeout(|| {
        let log = memory_log();
        let subscribe = |n: usize| {
            let options = from_start().delivery(DELIVERY_MODES[n % 2]).max_batch_records(5 + n);
            let (subscription, rx) = subscribe_channel(&log, stream(1), options);
            subscription.detach();
            rx
        };
        let channels: Vec<_> = (0..CONSUMERS).map(subscribe).collect();
        let consume = |n: usize| {
            let mut pull = log.stream(stream(1)).pull(Start::Oldest).unwrap();
            thread::spawn(move || {
                let mut seen = Vec::new();
                while n.is_multiple_of(2) && seen.len() < RECORDS {
                    seen.extend(pull.next_batch(None).unwrap());
                }
                let mut batches = pull.into_stream();
                while seen.len() < RECORDS {
                    seen.extend(pollster::block_on(batches.next()).unwrap().unwrap());
                }
                seen
            })
        };
        let threads: Vec<_> = (0..CONSUMERS).map(consume).collect();
        for n in 0..2 * BATCHES {
            log.stream(stream(1 + u128::from(n % 2))).append(batch(n, 10, 100)).unwrap();
        }
        let expected = read_stream(&log, stream(1));
        threads.into_iter().for_each(|thread| assert_eq!(thread.join().unwrap(), expected));
        channels.iter().for_each(|channel| assert_eq!(recv_seq_ids(channel, RECORDS), seq_ids(&expected)));
    });
}
