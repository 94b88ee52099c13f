//! Before anything is rewritten: every segment under its own name, and an end of the log that is surely on
//! the disk.

use crate::check::scan::SegmentState;
use crate::error::{Error, Result};
use crate::log::recovery::apply::{self, rewrite_unsynced};
use crate::log::recovery::scan::UnsyncedFrame;
use crate::segment::names;
use crate::segment::scan::Scanner;
use crate::storage::file_ops;

use super::Repair;

impl Repair<'_> {
    /// Gives every segment the name that its header says. True if anything moved.
    pub(super) fn right_names(&mut self) -> Result<bool> {
        let storage = self.disk();
        let misplaced = std::mem::take(&mut self.found.order.misplaced);
        for stray in &misplaced {
            let target = stray.belongs.map(names::segment);
            match target {
                Some(target) if file_ops::find(storage, &target)?.is_none() => {
                    if self.act(&stray.name, format!("gets its name back: {target}")) {
                        file_ops::rename(storage, &stray.name, &target)?;
                    }
                }
                Some(target) if misplaced.iter().any(|other| other.name == target) => {
                    let expected = format!("base SeqId {}, as the file is named", stray.base);
                    let found = format!("that of {target}, which has a wrong name too; rename both by hand");
                    return Err(Error::corrupt(&stray.name, 32, expected, found));
                }
                _ => {
                    let kept = self.kept_name(&stray.name, stray.base, "misplaced")?;
                    if self.act(&stray.name, format!("moved to {kept}: it does not belong here")) {
                        file_ops::rename(storage, &stray.name, &kept)?;
                    }
                    self.report.copied_aside.push(kept);
                }
            }
        }
        let moved = !misplaced.is_empty();
        if moved && !self.dry {
            file_ops::sync_directory(storage)?;
        }
        Ok(moved)
    }

    /// Does what opening would do at the end of the log. True if segments changed.
    pub(super) fn recover_end(&mut self) -> Result<bool> {
        let storage = self.disk();
        let unreachable = std::mem::take(&mut self.found.end.unreachable);
        let mut unsynced = std::mem::take(&mut self.found.end.unsynced);
        let torn = self.found.end.torn.take();
        if let Some(torn) = &torn {
            let (from, kept) = (names::segment(torn.base), apply::torn_tail_name(storage, torn)?);
            if self.act(&from, format!("{} bytes of an unfinished commit moved to {kept}", torn.bytes)) {
                apply::quarantine_torn_tail(storage, torn)?;
            }
            self.report.copied_aside.push(kept);
        }
        for base in unreachable.iter().rev() {
            let (name, kept) = (names::segment(*base), apply::quarantine_name(storage, *base, 0, u64::MAX)?);
            self.act(&name, format!("moved to {kept}: it lies after an unfinished commit"));
            self.report.copied_aside.push(kept);
        }
        if !self.dry {
            let present = self.found.states.iter().filter(|state| state.present);
            let last = present.map(|state| state.base).rfind(|base| !unreachable.contains(base));
            apply::truncate_tail(storage, last, torn, &unreachable)?;
        }
        for run in unsynced.make_contiguous().chunk_by(|a, b| a.base == b.base) {
            self.rewrite_unsynced(run)?;
        }
        Ok(!unreachable.is_empty() || !unsynced.is_empty())
    }

    /// Frames that may only be in the page cache get a file of their own that is surely synced.
    fn rewrite_unsynced(&mut self, run: &[UnsyncedFrame]) -> Result<()> {
        let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(()) };
        // The new file takes the place of the old one, and all its damage.
        let replaced =
            |state: &&mut SegmentState| state.base == first.first_seq && state.damaged && state.present;
        if let Some(state) = self.found.states.iter_mut().find(replaced) {
            state.damaged = false;
            self.copy_original(first.first_seq)?;
        }
        let what = format!("SeqIds {} to {} rewritten and synced", first.first_seq, last.next_seq - 1);
        if !self.act(&names::segment(first.first_seq), what) {
            return Ok(());
        }
        let state = self.found.states.iter().find(|state| state.base == first.base);
        let Some(old) = state.and_then(|state| state.header) else { return Ok(()) };
        let name = names::segment(first.base);
        let header = self.header(first.first_seq, last.next_seq, false);
        let storage = self.disk();
        let file = file_ops::open(storage, &name)?;
        let mut scanner = Scanner::new(file.as_ref(), &name, old.salt)?;
        rewrite_unsynced(storage, &mut scanner, &name, run, &header).map(drop)
    }
}
