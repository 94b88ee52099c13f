//! The key-value store must always hold the result of a prefix of its writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use stratalog::Log;
use stratalog::storage::{MemoryStorage, Storage};

use crate::crashes::{self, Result, Session};
use crate::examples::kv_store::Store;

#[test]
fn survives_power_cuts() {
    crashes::power_cuts(workload);
}

#[test]
fn survives_kills() {
    crashes::kills("kv::survives_kills", workload);
}

#[test]
fn lost_state_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let files = Arc::new(MemoryStorage::new());
    let writes = Log::open(directory.path()).unwrap().stream("writes");
    let mut store = Store::open(writes.clone(), files.clone()).unwrap();
    store.save().unwrap();
    store.write(&[]).unwrap();
    store.write(&[("a", Some("1"))]).unwrap();
    store.save().unwrap();
    assert_eq!(writes.read(..).unwrap().count(), 0);

    files.remove("state").unwrap();
    assert!(Store::open(writes, files).is_err());
}

/// Applies a step to the model, and returns its changes. The key `step` identifies the recovered prefix.
fn advance(
    model: &mut BTreeMap<String, String>,
    session: &Session<'_>,
    step: u64,
) -> Vec<(String, Option<String>)> {
    let mut rng = session.rng(step);
    let mut changes = vec![("step".to_owned(), Some(step.to_string()))];
    for _ in 0..rng.u8(1..5) {
        let value = (rng.u8(..4) > 0).then(|| format!("{step} ").repeat(rng.usize(..300)));
        changes.push((format!("key {}", rng.u8(..20)), value));
    }
    for (key, value) in changes.clone() {
        model.remove(&key);
        model.extend(value.map(|value| (key, value)));
    }
    changes
}

fn workload(session: &mut Session<'_>) -> Result {
    let mut store = Store::open(session.log.stream("writes"), Arc::clone(&session.files))?;
    let recovered = store.memtable().get("step").map_or(0, |step| step.parse().unwrap());
    assert!(recovered >= session.floor, "lost the writes after {recovered}");
    let mut model = BTreeMap::new();
    (1..=recovered).for_each(|step| drop(advance(&mut model, session, step)));
    assert!(*store.memtable() == model, "wrong contents after recovering {recovered} writes");

    for step in recovered + 1..=recovered + session.steps {
        let changes = advance(&mut model, session, step);
        store.write(&changes.iter().map(|(key, value)| (&**key, value.as_deref())).collect::<Vec<_>>())?;
        session.acknowledged(step);
        assert!(*store.memtable() == model, "wrong contents after write {step}");
        if session.rng(!step).u8(..8) == 0 {
            store.save()?;
            session.durable(step);
        }
    }
    Ok(())
}
