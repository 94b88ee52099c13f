//! A slow subscriber costs no memory: what it has not taken yet is in the log, and nowhere else.

use std::sync::mpsc;

use crate::allocator::{alone, heap};
use stratalog::{Batch, Durability, Hub, HubOptions, Options, SeqId, Start, SubscribeOptions};
use testkit::{LONG, payload, stream, until};

#[test]
fn the_heap_is_flat_while_a_subscriber_falls_behind_by_a_hundred_megabytes() {
    let _alone = alone();
    let directory = tempfile::tempdir().unwrap();
    let options = Options::new().durability(Durability::Buffered).segment_bytes(8 << 20);
    let hub = Hub::new(options.open(directory.path()).unwrap(), HubOptions::new()).unwrap();
    let (release, released) = mpsc::channel::<()>();
    let (came, first) = mpsc::channel();
    let start = SubscribeOptions::new().start(Start::After(SeqId(0))).id("slow");
    hub.subscribe(stream(1), start, move |records| {
        came.send(records.len())?;
        released.recv()?;
        Ok(())
    })
    .unwrap();
    let mut batch = Batch::new();
    (0..50).for_each(|n| batch.push(&payload(n, 2_000)));
    // The log's own buffers and the first segments have their size by then.
    for _ in 0..200 {
        hub.append(stream(1), &batch).unwrap();
    }
    first.recv_timeout(LONG).unwrap();
    let before = heap();
    for _ in 0..1_000 {
        hub.append(stream(1), &batch).unwrap();
    }
    // The next segment is being made beside this, through a buffer that comes and goes.
    let grown = || heap().saturating_sub(before);
    until("the heap is where it was", || grown() < 1 << 20);
    let status = hub.statuses().remove(0);
    let lag_bytes = status.lag_records * 2_000;
    println!(
        "{} records, {} bytes of lag; the heap grew by {} bytes",
        status.lag_records,
        lag_bytes,
        grown()
    );
    assert!(lag_bytes >= 100_000_000, "{status:?}");
    drop(release);
    hub.close();
}
