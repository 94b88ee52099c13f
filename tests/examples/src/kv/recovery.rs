//! The store under kills and power cuts.

use std::sync::Arc;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Error, Log, Start, SubscribeOptions};

use super::control::Control;
use super::{Changes, Database, Entries, apply};
use crate::crashes::{self, Result, Session};
use crate::examples::kv_store::Store;

#[test]
fn survives_power_cuts() {
    crashes::power_cuts(one_writer::<Store>);
}

#[test]
fn survives_power_cuts_with_many_writers() {
    crashes::power_cuts(many_writers::<Store>);
}

/// A consumer syncs a buffered log, which would hide a missing sync from the other tests.
#[test]
fn survives_power_cuts_beside_a_purging_consumer() {
    crashes::power_cuts(many_writers_and_a_consumer);
}

#[test]
fn survives_kills() {
    crashes::kills("kv::recovery::survives_kills", many_writers_and_a_consumer);
}

#[test]
fn control_survives_power_cuts_with_one_writer() {
    crashes::power_cuts(one_writer::<Control>);
}

#[test]
#[should_panic(expected = "recovery has")]
fn control_loses_writes_with_many_writers() {
    crashes::power_cuts(many_writers::<Control>);
}

#[test]
fn lost_state_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let files = Arc::new(MemoryStorage::new());
    let writes = Log::open(directory.path()).unwrap().stream("writes");
    let store = Store::open(writes.clone(), files.clone()).unwrap();
    store.save().unwrap();
    pollster::block_on(store.write(&[])).unwrap();
    pollster::block_on(store.write(&[("a", Some("1"))])).unwrap();
    store.save().unwrap();
    assert_eq!(writes.read(..).unwrap().count(), 0);

    files.remove("state").unwrap();
    let error = Store::open(writes, files).err().unwrap();
    assert!(matches!(error.downcast(), Ok(Error::Purged { .. })));
}

/// Applies a step to the model, and returns its changes. The key `step` identifies the recovered prefix.
fn advance(model: &mut Entries, session: &Session<'_>, step: u64) -> Changes {
    let mut rng = session.rng(step);
    let mut changes = vec![("step".to_owned(), Some(step.to_string()))];
    for _ in 0..rng.u8(1..5) {
        let value = (rng.u8(..4) > 0).then(|| format!("{step} ").repeat(rng.usize(..300)));
        changes.push((format!("key {}", rng.u8(..20)), value));
    }
    apply(model, &changes);
    changes
}

/// Opens and checks the database. Returns it with its model, and the number of steps that have survived.
fn recover<D: Database>(session: &Session<'_>) -> Result<(D, Entries, u64)> {
    let database = D::open(session.log.stream("writes"), Arc::clone(&session.files))?;
    let entries = database.entries()?;
    let recovered = entries.get("step").map_or(0, |step| step.parse().unwrap());
    assert!(recovered >= session.floor, "recovery has lost the writes after {recovered}");
    let mut model = Entries::new();
    (1..=recovered).for_each(|step| drop(advance(&mut model, session, step)));
    assert!(entries == model, "recovery has the wrong contents after {recovered} writes");
    Ok((database, model, recovered))
}

fn one_writer<D: Database>(session: &mut Session<'_>) -> Result {
    let (database, mut model, recovered) = recover::<D>(session)?;
    for step in recovered + 1..=recovered + session.steps {
        database.write_blocking(advance(&mut model, session, step))?;
        session.acknowledged(step);
        assert!(database.entries()? == model, "wrong contents after write {step}");
        if session.rng(!step).u8(..8) == 0 {
            database.save()?;
            session.durable(step);
        }
    }
    Ok(())
}

fn many_writers<D: Database>(session: &mut Session<'_>) -> Result {
    let (database, model, recovered) = recover::<D>(session)?;
    write_in_rounds(session, &database, model, recovered)
}

fn many_writers_and_a_consumer(session: &mut Session<'_>) -> Result {
    let (store, model, recovered) = recover::<Store>(session)?;
    let options = SubscribeOptions::from(Start::cursor("export")).purge(true);
    let _consumer = session.log.stream("writes").subscribe(options, |_| Ok(()))?;
    write_in_rounds(session, &store, model, recovered)
}

/// Starts several writes at once, cancels some, and wakes the others in any order, with saves in between.
fn write_in_rounds(
    session: &mut Session<'_>,
    database: &impl Database,
    mut model: Entries,
    recovered: u64,
) -> Result {
    const WRITERS: usize = 8;
    for first in (recovered + 1..=recovered + session.steps).step_by(WRITERS) {
        let mut rng = session.rng(!first);
        let start = |step| (step, database.start_write(advance(&mut model, session, step)));
        let mut writes: Vec<_> = (first..).take(WRITERS).map(start).collect();
        writes.retain(|_| rng.u8(..4) > 0);
        rng.shuffle(&mut writes);
        for (step, write) in writes {
            pollster::block_on(write)?;
            session.acknowledged(step);
            if rng.u8(..8) == 0 {
                database.save()?;
                session.durable(step);
            }
        }
    }
    Ok(())
}
