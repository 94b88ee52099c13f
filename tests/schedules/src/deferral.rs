//! An advance that leaves its sync to the next batch must finish whatever happens instead of that batch.

use std::io::ErrorKind;

use shuttle::rand::{Rng, thread_rng};
use shuttle::thread::JoinHandle;
use stratalog::{Error, Log, Maintenance, Options, Result, SeqId};

use crate::disk::Disk;
use crate::harness::{batch, explore, open, options, spawn_with, stream};

/// A producer's last batch and the advance of a cursor, which race on a log that defers advances.
struct Race {
    disk: Disk,
    log: Log,
    /// The position to which the cursor advances, from 0.
    target: SeqId,
}

impl Race {
    fn new(disk: Disk, options: Options) -> Race {
        let maintenance = if thread_rng().gen_bool(0.5) { Maintenance::Threads } else { Maintenance::Caller };
        let log = open(&options.maintenance(maintenance), &disk);
        let orders = log.stream(stream(1));
        orders.cursor("c").open().unwrap();
        // Advances are deferred after four in a row have met a batch, which is certain without a committer.
        let mut target = SeqId(0);
        for n in 0..4 {
            let pending = orders.submit(&batch(9, n)).unwrap();
            log.stream(stream(9)).cursor("earlier").advance(target).unwrap();
            target = pending.wait().unwrap().first_seq_id;
        }
        Race { disk, log, target }
    }

    /// Runs `other` beside the batch and the advance, and returns the result of the advance.
    fn run(&self, other: impl FnOnce(&Log)) -> Result<()> {
        let producer = spawn_with(&self.log, |log| log.stream(stream(1)).append(&batch(0, 1)));
        let consumer = self.spawn_advance();
        other(&self.log);
        // Some of the faults reject the batch.
        let _ = producer.join().unwrap();
        consumer.join().unwrap()
    }

    fn spawn_advance(&self) -> JoinHandle<Result<()>> {
        let target = self.target;
        spawn_with(&self.log, move |log| {
            let before = log.stats().watermarks.appended;
            log.stream(stream(1)).cursor("c").advance(target)?;
            assert!(log.durable() > before, "the advance returned before its sync");
            Ok(())
        })
    }

    fn recovered_position(&self) -> SeqId {
        let _ = self.log.close();
        let log = open(&options().maintenance(Maintenance::Caller), &self.disk.after_crash());
        log.stream(stream(1)).cursors()[0].seq_id
    }
}

#[test]
fn advances_commit_when_no_batch_follows() {
    explore(|| {
        let race = Race::new(Disk::default(), options());
        race.run(|log| _ = log.stream(stream(2)).cursor("other").open().unwrap()).unwrap();
        assert_eq!(race.recovered_position(), race.target);
    });
}

#[test]
fn advance_commits_beside_a_batch_that_nobody_awaits() {
    explore(|| {
        let race = Race::new(Disk::default(), options());
        race.run(|log| drop(log.stream(stream(2)).submit(&batch(1, 0)))).unwrap();
        assert_eq!(race.recovered_position(), race.target);
    });
}

#[test]
fn advance_makes_room_for_a_batch_that_fills_the_queue() {
    explore(|| {
        let race = Race::new(Disk::default(), options().queue_bytes(64 << 10));
        race.run(|log| _ = log.stream(stream(2)).append([vec![7; 64 << 10]]).unwrap()).unwrap();
        assert_eq!(race.recovered_position(), race.target);
    });
}

#[test]
fn close_commits_or_rejects_an_advance() {
    explore(|| {
        let race = Race::new(Disk::default(), options());
        let expected = match race.run(|log| log.close().unwrap()) {
            Ok(()) => race.target,
            Err(Error::Closed) => SeqId(0),
            Err(error) => panic!("{error}"),
        };
        assert_eq!(race.recovered_position(), expected);
    });
}

#[test]
fn advance_does_not_undo_a_rollback() {
    explore(|| {
        let race = Race::new(Disk::default(), options());
        let result = race.run(|log| _ = log.stream(stream(1)).cursor("c").rollback(SeqId(0)).unwrap());
        assert!(matches!(result, Ok(()) | Err(Error::CursorReset { .. })), "{result:?}");
        assert_eq!(race.recovered_position(), SeqId(0));
    });
}

#[test]
fn checkpoint_keeps_an_advance() {
    explore(|| {
        let mut race = Race::new(Disk::default(), options());
        race.run(|log| log.checkpoint().unwrap()).unwrap();
        // Closing the log would write another checkpoint.
        race.disk = race.disk.after_crash();
        assert_eq!(race.recovered_position(), race.target);
    });
}

#[test]
fn failed_sync_fails_an_advance() {
    explore(|| {
        let race = Race::new(Disk::default(), options());
        race.disk.fail_after(0);
        let result = race.run(|_| ());
        assert!(matches!(result, Err(Error::Poisoned(_))), "{result:?}");
        let _ = race.log.close();
    });
}

#[test]
fn advance_succeeds_when_a_full_volume_rolls_back_its_group() {
    explore(|| {
        let race = Race::new(Disk::with_space(), options());
        race.disk.fill();
        let result = race.run(|log| {
            let error = log.stream(stream(2)).append([vec![7; 100 << 10]]).unwrap_err();
            assert!(
                matches!(&error, Error::Io { source, .. } if source.kind() == ErrorKind::StorageFull),
                "{error}"
            );
        });
        result.unwrap();
        assert_eq!(race.recovered_position(), race.target);
    });
}
