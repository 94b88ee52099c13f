//! Any number of callbacks that block hold up no other one, up to a bound that the status shows.

use std::sync::mpsc::{self, Receiver, Sender};

use crate::hub::verbs::{from_start, in_time, receive, take, until};
use stratalog::storage::MemoryStorage;
use stratalog::{Hub, HubOptions, Log, SubscribeOptions, SubscriptionId};
use testkit::{batch, buffered, open, stream};

/// Long enough to start hundreds of threads on a loaded machine.
const DEADLINE: std::time::Duration = std::time::Duration::from_secs(300);

fn log() -> Log {
    open(&buffered(), &MemoryStorage::new())
}

/// So many subscriptions to stream 1 that block in their next call until what is returned is dropped.
fn block(log: &Log, hub: &Hub, count: usize) -> (Receiver<()>, Vec<Sender<()>>, Vec<SubscriptionId>) {
    let (entered, inside) = mpsc::channel();
    let (mut release, mut ids) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let entered = entered.clone();
        let (open, gate) = mpsc::channel::<()>();
        release.push(open);
        let id = hub.subscribe(stream(1), SubscribeOptions::new(), move |_| {
            let _ = entered.send(());
            let _ = gate.recv();
            Ok(())
        });
        ids.push(id.unwrap());
    }
    log.append(stream(1), &batch(0, 1, 20)).unwrap();
    (inside, release, ids)
}

#[test]
fn others_are_called_while_four_hundred_block() {
    let log = log();
    let hub = Hub::new(log.clone(), HubOptions::new()).unwrap();
    let (inside, release, _) = block(&log, &hub, 400);
    (0..400).for_each(|n| inside.recv_timeout(DEADLINE).unwrap_or_else(|_| panic!("only {n} are called")));
    let (id, told) = receive(&hub, stream(1), from_start());
    assert_eq!(take(&told, 1), [1]);
    log.append(stream(1), &batch(1, 1, 20)).unwrap();
    assert_eq!(take(&told, 1), [2]);
    assert!(!hub.status(&id).unwrap().waiting_for_worker);
    drop(release);
    in_time("close", move || hub.close());
}

#[test]
fn at_the_bound_the_status_names_the_subscriptions_that_wait_for_a_thread() {
    let log = log();
    let hub = Hub::new(log.clone(), HubOptions::new().max_threads(2)).unwrap();
    let (inside, release, blocked) = block(&log, &hub, 2);
    (0..2).for_each(|_| inside.recv_timeout(DEADLINE).unwrap());
    let (id, told) = receive(&hub, stream(1), from_start());
    until("it waits for a thread", || hub.status(&id).unwrap().waiting_for_worker);
    assert!(told.try_recv().is_err());
    assert!(blocked.iter().all(|id| !hub.status(id).unwrap().waiting_for_worker), "these have one");
    drop(release);
    assert_eq!(take(&told, 1), [1]);
    until("it is idle", || !hub.status(&id).unwrap().waiting_for_worker);
}
