//! A store that is correct only for one blocking writer, without other consumers or concurrent backups.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use stratalog::Stream;
use stratalog::storage::{DiskStorage, Storage};

use super::{Changes, Database, Entries, apply};
use crate::examples::kv_store::Memtable;

/// Each writer applies its own changes, a save purges without a cursor, and a backup does not exclude saves.
pub(super) struct Control<const BACKS_UP_LOG_FIRST: bool = false> {
    writes: Stream,
    files: Arc<dyn Storage>,
    memtable: Mutex<Memtable>,
}

impl<const BACKS_UP_LOG_FIRST: bool> Database for Control<BACKS_UP_LOG_FIRST> {
    fn open(writes: Stream, files: Arc<dyn Storage>) -> io::Result<Self> {
        let mut memtable = Memtable::load(&*files)?;
        for record in writes.read(memtable.applied.next()..)? {
            let record = record?;
            apply(&mut memtable.entries, &vec![serde_json::from_slice(&record.payload)?]);
            memtable.applied = record.seq_id;
        }
        Ok(Control { writes, files, memtable: Mutex::new(memtable) })
    }

    fn entries(&self) -> io::Result<Entries> {
        Ok(self.memtable.lock().entries.clone())
    }

    async fn write(&self, changes: Changes) -> io::Result<()> {
        let records = changes.iter().map(serde_json::to_vec).collect::<Result<Vec<_>, _>>()?;
        let appended = self.writes.append_async(records).await?;
        let mut memtable = self.memtable.lock();
        apply(&mut memtable.entries, &changes);
        memtable.applied = memtable.applied.max(appended.last_seq_id().unwrap());
        Ok(())
    }

    fn save(&self) -> io::Result<()> {
        let memtable = self.memtable.lock().clone();
        self.writes.log().sync()?;
        memtable.save(&*self.files)?;
        self.writes.purge(memtable.applied)?;
        Ok(())
    }

    fn back_up(&self, directory: &Path) -> io::Result<()> {
        if BACKS_UP_LOG_FIRST {
            self.writes.log().snapshot(directory.join("log"))?;
        }
        Memtable::load(&*self.files)?.save(&DiskStorage::create(directory.join("data"))?)?;
        if !BACKS_UP_LOG_FIRST {
            self.writes.log().snapshot(directory.join("log"))?;
        }
        Ok(())
    }
}
