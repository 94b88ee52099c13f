//! The dead-letter hook.

use std::sync::mpsc;

use stratalog::{ConsumeError, PermanentError, SeqId, SubscriptionState};
use testkit::{TIMEOUT, batch, fill, stream};

use super::{DELIVERY_MODES, from_start, memory_log, seq_ids, wait_for_state};

#[test]
fn hook_receives_only_rejected_records_in_order() {
    let is_bad = |seq_id: &u64| [1, 7, 8, 20].contains(seq_id);
    for delivery in DELIVERY_MODES {
        let log = memory_log();
        log.stream(stream(1)).append(batch(0, 20, 20)).unwrap();
        let (tx, rx) = mpsc::channel();
        let rejected = tx.clone();
        let options = from_start().delivery(delivery).dead_letter(move |_, record, message| {
            assert_eq!(message, "bad");
            Ok(rejected.send((record.seq_id.0, true))?)
        });
        let subscription = log.stream(stream(1)).subscribe(options, move |records| {
            if seq_ids(records).iter().any(is_bad) {
                return Err(PermanentError::new("bad").into());
            }
            Ok(records.iter().try_for_each(|record| tx.send((record.seq_id.0, false)))?)
        });
        subscription.unwrap().wait_for(SeqId(20), Some(TIMEOUT)).unwrap();
        let expected: Vec<_> = (1..=20).map(|seq_id| (seq_id, is_bad(&seq_id))).collect();
        assert_eq!(rx.try_iter().collect::<Vec<_>>(), expected);
        log.close().unwrap();
        assert_eq!(rx.try_recv(), Err(mpsc::TryRecvError::Disconnected), "the hook must be dropped");
    }
}

#[test]
fn record_is_not_skipped_after_failed_hook() {
    type Behavior = fn() -> Result<(), ConsumeError>;
    let temporary: Behavior = || Err("down".into());
    let permanent: Behavior = || Err(PermanentError::new("bad").into());
    for (callback, hook) in [(temporary, temporary), (permanent, temporary), (permanent, permanent)] {
        let log = memory_log();
        fill(&log, stream(1), 2);
        let options = from_start().max_attempts(2).dead_letter(move |_, _, _| hook());
        let subscription = log.stream(stream(1)).subscribe(options, move |_| callback()).unwrap();
        wait_for_state(&subscription, SubscriptionState::Stopped);
        assert_eq!(subscription.status().seq_id, SeqId(0));
    }
}

#[test]
fn temporary_error_diverts_nothing_without_max_attempts() {
    let log = memory_log();
    fill(&log, stream(1), 2);
    let delay = std::time::Duration::from_millis(1);
    let options = from_start().initial_backoff(delay).max_backoff(delay).dead_letter(|_, _, _| Ok(()));
    let subscription = log.stream(stream(1)).subscribe(options, |_| Err("down".into())).unwrap();
    testkit::wait_until("it has kept failing", || subscription.status().failures > 20);
    assert_eq!(subscription.status().seq_id, SeqId(0));
}

#[test]
fn error_stays_permanent_inside_another() {
    type Wrapper = fn(PermanentError) -> ConsumeError;
    let wrappers: [(Wrapper, &str); 3] = [
        (|error| anyhow::Error::from(error).into(), "bad"),
        (|error| anyhow::Error::from(error).context("cannot index").into(), "cannot index: bad"),
        (|error| std::io::Error::other(error).into(), "bad"),
    ];
    for (wrap, expected) in wrappers {
        let log = memory_log();
        fill(&log, stream(1), 1);
        let reject = move |_: &[stratalog::Record]| Err(wrap(PermanentError::new("bad")));
        let stopping = log.stream(stream(1)).subscribe(from_start(), reject).unwrap();
        wait_for_state(&stopping, SubscriptionState::Stopped);
        assert_eq!(stopping.status().failures, 1);

        let (tx, rx) = mpsc::channel();
        let options = from_start().dead_letter(move |_, _, message| Ok(tx.send(message.to_owned())?));
        let _diverting = log.stream(stream(1)).subscribe(options, reject).unwrap();
        assert_eq!(rx.recv_timeout(TIMEOUT).unwrap(), expected);
    }
}
