//! The second half of the demo: a consumer that is killed and continues, and a purge of what it has
//! consumed.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Stdio};

use stratalog::{SeqId, StreamId};

use super::{BATCH, COLLECTION, check_stop, command_failed, expect, kill_when, this_program, unexpected};
use crate::error::CliError;
use crate::formatting::count;
use crate::log_directory::{self, FreedSpace};
use crate::output::Output;
use crate::stop_signal::StopSignal;

const CURSOR: &str = "demo-consumer";
/// On a busy machine the consumer may end before it is killed.
const MAX_TRIES: u32 = 10;

pub(super) struct Consumer<'a> {
    pub(super) log: &'a Path,
    /// Its output.
    pub(super) file: &'a Path,
    pub(super) total: u64,
    pub(super) stop: &'a StopSignal,
}

impl Consumer<'_> {
    pub(super) fn show(&self, out: &mut Output) -> Result<(), CliError> {
        writeln!(out, "consume  the records into a file, {BATCH} at a time; a durable cursor follows")?;
        out.flush()?;
        self.consume_and_kill()?;
        let written = self.output()?.iter().filter(|byte| **byte == b'\n').count() as u64;
        let log = log_directory::open_to_write(self.log)?;
        let passed = log.cursor(StreamId::named(COLLECTION), CURSOR).map_or(0, |cursor| cursor.log_offset.0);
        log.close()?;
        let found = format!("a cursor at {passed}, {written} records written");
        expect(passed <= written, "a cursor at or before the end of the file", found)?;
        let (written, passed) = (count(written), count(passed));
        writeln!(
            out,
            "kill -9  in the middle: {written} records in the file, the cursor has passed {passed}"
        )?;
        out.flush()?;

        let status = self.start()?.wait().map_err(command_failed)?;
        check_stop(self.stop)?;
        expect(status.success(), "a consumer that continues", status.to_string())?;
        expect(self.cat()? == self.output()?, "the output of `cat` in the file", "a difference".to_owned())?;
        let total = count(self.total);
        writeln!(out, "restart  all {total} in the file as `cat` prints them: no gap, no duplicate")?;
        self.purge(out)
    }

    /// Starts the consumer and kills it when it has written a third of the records.
    fn consume_and_kill(&self) -> Result<(), CliError> {
        let target = self.cat()?.len() as u64 / 3;
        for _ in 0..MAX_TRIES {
            let written = || fs::metadata(self.file).map_or(0, |metadata| metadata.len());
            let status = kill_when(self.start()?, || {
                check_stop(self.stop)?;
                Ok(written() >= target)
            })?;
            if status.signal() == Some(9) {
                return Ok(());
            }
            expect(status.success(), "a consumer killed by signal 9", status.to_string())?;
            self.start_over()?;
        }
        Err(unexpected("a consumer that is killed in the middle", format!("{MAX_TRIES} that ended before")))
    }

    fn start_over(&self) -> Result<(), CliError> {
        let log = log_directory::open_to_write(self.log)?;
        log.rollback_cursor(StreamId::named(COLLECTION), CURSOR, SeqId(0))?;
        log.close()?;
        fs::remove_file(self.file).map_err(CliError::on("remove", self.file))
    }

    fn start(&self) -> Result<Child, CliError> {
        let mut command = this_program("subscribe", self.log)?;
        command.args(["--collection", COLLECTION, "--cursor", CURSOR, "--batch", &BATCH.to_string()]);
        command.arg("--output").arg(self.file);
        command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().map_err(command_failed)
    }

    fn purge(&self, out: &mut Output) -> Result<(), CliError> {
        let stream = StreamId::named(COLLECTION);
        let (point, freed) = FreedSpace::by(self.log, |log| Ok(log.purge_passed(stream)?))?;
        let purged = point.map_or(0, |point| point.log_offset.0);
        expect(purged == self.total, "all records purged", purged.to_string())?;
        let found = format!("{} bytes", freed.bytes_after);
        expect(freed.bytes_after < freed.bytes_before, "fewer bytes on disk", found)?;
        write!(out, "purge    what the cursor has passed\n{freed}")
    }

    fn cat(&self) -> Result<Vec<u8>, CliError> {
        Ok(this_program("cat", self.log)?.output().map_err(command_failed)?.stdout)
    }

    fn output(&self) -> Result<Vec<u8>, CliError> {
        fs::read(self.file).map_err(CliError::on("read", self.file))
    }
}
