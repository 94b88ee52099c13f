//! Everything in the directory that is no segment.

use crate::check::finding::{Finding, Severity};
use crate::error::{Error, Result};
use crate::log::recovery::listing::{ListedFile, not_a_file};
use crate::log::snapshot::read_origin;
use crate::segment::names::Name;
use crate::storage::file_ops;

use super::{LogScan, indexes};

impl LogScan<'_> {
    pub(super) fn other_files(&mut self) -> Result<()> {
        for file in std::mem::take(&mut self.files) {
            let bytes = self.size_of(&file.name);
            if !file.is_file && file.kind != Name::Foreign {
                let error = not_a_file(&file.name);
                let finding = Finding::error(Severity::Damage, &file.name, &error);
                let finding = finding.remedy("move it away, then run a repair");
                self.found.add(Finding { position: None, ..finding });
                self.found.refused = Some(error);
                continue;
            }
            if file.kind == Name::Reserve {
                // It holds no data.
                continue;
            }
            if file.kind != Name::Foreign {
                self.found.report.files += 1;
                self.found.report.bytes += bytes;
            }
            match file.kind {
                Name::Segment(_) => continue,
                Name::Foreign => {}
                Name::Index(base) => {
                    let finding = indexes::check(self.storage, base, &self.expected_indexes)?;
                    if finding.as_ref().is_some_and(|finding| finding.severity > Severity::Note) {
                        self.found.bad_indexes.push(base);
                    }
                    self.found.report.findings.extend(finding);
                }
                Name::Origin => self.origin(&file.name),
                _ => self.read(&file, bytes),
            }
            self.found.report.findings.extend(note_on(&file, bytes));
            self.advance(self.progress.done + bytes);
        }
        Ok(())
    }

    /// What says of which log this is a copy, and which id it has.
    fn origin(&mut self, name: &str) {
        match read_origin(self.storage) {
            Ok(_) => {}
            Err(error @ Error::Corrupt(_)) => {
                let remedy =
                    "a repair, or opening the log for writing, writes it again with a new id of the log";
                self.found.add(Finding::error(Severity::Rebuilt, name, &error).remedy(remedy));
                self.found.bad_origin = true;
            }
            Err(error) => self.found.refuse(Finding::error(Severity::Damage, name, &error), error),
        }
    }

    /// Reads a file whose content means nothing here: it should still be readable.
    fn read(&mut self, file: &ListedFile, bytes: u64) {
        let read = || -> Result<()> {
            let Some(opened) = file_ops::find(self.storage, &file.name)? else { return Ok(()) };
            file_ops::read_chunks(opened.as_ref(), &file.name, 0, bytes, |_, _| Ok(()))
        };
        if let Err(error) = read() {
            self.found.refuse(Finding::error(Severity::Damage, &file.name, &error), error);
        }
    }
}

/// What the mere presence of a file says.
fn note_on(file: &ListedFile, bytes: u64) -> Option<Finding> {
    let (expected, found, remedy) = match file.kind {
        Name::Foreign => ("files of the log", "a file that is not ours".to_owned(), "it was not looked at"),
        Name::Temporary => {
            let found = "one that was never finished".to_owned();
            ("whole files", found, "opening the log for writing removes it")
        }
        Name::Quarantined => {
            let found = format!("{bytes} bytes that a recovery or a repair kept");
            ("files in use", found, "remove it once it is not needed")
        }
        _ => return None,
    };
    Some(Finding::note(&file.name, expected, found).remedy(remedy))
}
