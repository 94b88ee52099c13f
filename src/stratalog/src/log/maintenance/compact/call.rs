//! `Log::compact`.

use crate::error::{Error, Result};
use crate::log::Log;
use crate::log::core::LogCore;
use crate::log::maintenance::compact::report::CompactReport;
use crate::log::recovery::listing;
use crate::options::CompactOptions;
use crate::segment::names::Name;
use crate::storage::named;

impl Log {
    /// Rewrites segments without their dead records, and gives the space back: purged records, those of deleted
    /// streams, and what the log wrote about itself. All others stay as they are, with their numbers and times.
    /// Neighbours of which little is left become one segment.
    ///
    /// With the default options, nothing of a record that was purged before the call is left in any file of the log,
    /// unless the report names one. The log can be appended to, read and purged meanwhile. A reader keeps an old file
    /// on the disk, without a name, for as long as it stands in it.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] for an option, and as [`purge`](Log::purge). After an error of the system the log goes
    /// on; what was rewritten by then stays so.
    pub fn compact(&self, options: &CompactOptions) -> Result<CompactReport> {
        options.validate()?;
        let log = self.state();
        log.appender.check_running()?;
        let may_go_on = || if log.core.maintenance.stopped() { Err(Error::Closed) } else { Ok(()) };
        let mut report = CompactReport { bytes_before: file_bytes(&log.core)?, ..CompactReport::default() };
        {
            let (storage, preallocator) = (log.core.storage(), &log.core.preallocator);
            let _none_is_recycled = preallocator.recycled.suspend(storage);
            preallocator.remove_recycled(storage)?;
            let compaction = log.compaction(&may_go_on);
            loop {
                may_go_on()?;
                let chosen = compaction.choose(&mut log.compactor.exclude(storage), options, &mut report)?;
                if compaction.rewrite_all(&mut log.compactor.exclude(storage), &chosen, &mut report)? {
                    break;
                }
            }
            // What it says of purges may begin a segment: the one before is no longer the last.
            let _none_closes_the_log = log.compactor.exclude(storage);
            report.freed += compaction.free_dead()?;
        }
        report.aside = aside(&log.core, options.remove_aside)?;
        report.bytes_after = file_bytes(&log.core)?;
        Ok(report)
    }
}

/// Bytes in the files of the log, excluding the reserve.
fn file_bytes(core: &LogCore) -> Result<u64> {
    let mut bytes = 0;
    for file in listing::files(core.storage())?
        .iter()
        .filter(|file| !matches!(file.kind, Name::Foreign | Name::Reserve) && file.is_file)
    {
        // Names come and go meanwhile.
        if let Some(opened) = named::find(core.storage(), &file.name)? {
            bytes += named::size(opened.as_ref(), &file.name)?;
        }
    }
    Ok(bytes)
}

/// The files that keep what was cut out or replaced, as far as they are not removed.
fn aside(core: &LogCore, remove: bool) -> Result<Vec<String>> {
    let files = listing::files(core.storage())?.into_iter().filter(|file| file.kind == Name::Aside);
    let names: Vec<String> = files.map(|file| file.name).collect();
    if !remove {
        return Ok(names);
    }
    names.iter().try_for_each(|name| named::remove(core.storage(), name))?;
    Ok(Vec::new())
}
