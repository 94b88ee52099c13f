//! A squash beside the producers of other processes, which do not pause for it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use stratalog::ingest::OperationRecord;
use testkit::wait_until;

use crate::support::{A, open, schema};

#[test]
#[ignore = "needs PostgreSQL"]
fn squash_finishes_beside_other_handles_and_undoes_nothing() {
    const ROWS: usize = 3_000;
    const PRODUCERS: usize = 3;
    let name = schema();
    let collection = open(&name).collection(A);
    let row = |n: usize| OperationRecord::upsert(n.to_string()).embedding(vec![0.5; n % 3]).document("first");
    collection.append(Vec::from_iter((0..ROWS).map(row))).unwrap();

    let is_done = AtomicBool::new(false);
    let produce = |first: usize| {
        let (collection, mut rng) = (open(&name).collection(A), fastrand::Rng::with_seed(first as u64));
        let mut deleted = Vec::from_iter((first..ROWS).step_by(PRODUCERS));
        rng.shuffle(&mut deleted);
        let mut count = 0;
        while !is_done.load(Ordering::SeqCst) {
            // The record with an embedding makes the server look for the ID at another place.
            let id = deleted[count / 2 % deleted.len()].to_string();
            let other = OperationRecord::update("missing").embedding([1.0; 5]);
            collection.append([other, OperationRecord::delete(id).embedding(vec![1.0; count % 4])]).unwrap();
            count += 1;
        }
        deleted.truncate(count.div_ceil(2));
        deleted
    };
    let deleted: Vec<_> = thread::scope(|scope| {
        let producers = Vec::from_iter((0..PRODUCERS).map(|first| scope.spawn(move || produce(first))));
        wait_until("the producers write", || collection.next_log_offset().unwrap().0 > ROWS as u64 + 20);
        let result = (0..3).try_for_each(|_| collection.squash(None).map(drop));
        is_done.store(true, Ordering::SeqCst);
        result.unwrap();
        producers.into_iter().flat_map(|producer| producer.join().unwrap()).collect()
    });
    let mut ids =
        Vec::from_iter(collection.rows().unwrap().map(|row| row.unwrap().id.parse::<usize>().unwrap()));
    ids.sort_unstable();
    assert_eq!(ids, Vec::from_iter((0..ROWS).filter(|n| !deleted.contains(n))));
}
