//! The histories that the checker runs.

use fastrand::Rng;

/// The names of the collections. Events refer to them by index.
pub(super) const COLLECTIONS: [&str; 3] = ["a", "b", "c"];
const REPETITIONS: [Repetition; 3] = [Repetition::Twice, Repetition::Reverted, Repetition::Recreated];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// Upserts a row of a collection. This also creates a deleted collection again.
    Upsert(usize, char),
    /// Appends a batch that leaves a row as it is, if the row exists.
    Repeat(usize, char, Repetition),
    /// Makes the store say that a late write may have undone this many of a collection's last records. Their next delivery can
    /// start within what was one batch.
    Rewind(usize, u64),
    DeleteRow(usize, char),
    /// Appends a record that the store rejects.
    AppendBad(usize),
    Delete(usize),
    Fork {
        source: usize,
        target: usize,
    },
    /// Purges the records that the feed has consumed.
    Purge(usize),
    /// Squashes a collection without waiting for the feed. Something can happen after its first batch.
    Squash(usize, Meanwhile),
    /// Makes a collection have a new version of one row, and keeps a second as it is.
    Replace(usize, char, char),
    StartFeed,
    StopFeed,
    /// Makes something happen once the store has passed this many more points of its work on a collection.
    Interrupt(usize, u32, Interruption),
    /// Upserts a row, and leaves it to another process, which is paused after this many points of its work on the collection. It
    /// loses the lease to a new feed.
    Pause(usize, char, u32),
    /// Lets the paused process finish its call, and end. With `true`, a busy successor then overwrites the position.
    Resume(bool),
    BackUpStore,
    /// Restores the store's backup, or empties the store if there is none.
    RestoreStore,
    BackUpLog,
    /// Restores the log's backup, if there is one.
    RestoreLog,
    /// Replaces the log with a new one.
    ReplaceLog,
    /// Swaps the log with the one that was last restored over or replaced.
    ReturnLog,
    /// Keeps all collections that have diverged.
    Keep,
    /// Rebuilds each collection that has diverged.
    Rebuild,
}

/// What happens during a squash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Meanwhile {
    Nothing,
    Crash,
    Upsert(char),
    DeleteRow(char),
    Delete,
    /// The last collection becomes a fork of the one that is being squashed.
    Fork,
    BackUpLog,
    BackUpStore,
}

/// The records of a batch that changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Repetition {
    /// Two upserts of the row's document.
    Twice,
    /// An upsert of another document, and one of the row's.
    Reverted,
    /// A delete, an update that therefore finds nothing, and an add. Without the delete, the other two change the row.
    Recreated,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The store refuses every call until the feed has been dropped.
    Kill,
    BackUpStore,
    RestoreStore,
}

/// The options of the store and the feed, and what happens to them.
#[derive(Debug, Clone, Default)]
pub(super) struct History {
    pub(super) has_transactions: bool,
    pub(super) has_dead_letters: bool,
    pub(super) keeps_lost_records: bool,
    pub(super) batch_records: usize,
    pub(super) events: Vec<Event>,
}

impl History {
    /// Returns every history that has `len` events after the log and the store have been backed up and have moved on.
    pub(super) fn all(len: u32) -> impl Iterator<Item = History> {
        use Event::*;
        const START: [Event; 7] = [
            StartFeed,
            Upsert(0, 'x'),
            Upsert(0, 'y'),
            BackUpLog,
            BackUpStore,
            DeleteRow(0, 'x'),
            Upsert(1, 'z'),
        ];
        const EVENTS: [Event; 17] = [
            Upsert(0, 'z'),
            Upsert(1, 'x'),
            AppendBad(0),
            Delete(0),
            Delete(1),
            Fork { source: 0, target: 2 },
            Purge(0),
            Squash(0, Meanwhile::Nothing),
            StopFeed,
            BackUpStore,
            RestoreStore,
            BackUpLog,
            RestoreLog,
            ReplaceLog,
            ReturnLog,
            Keep,
            Rebuild,
        ];
        (0..2 * EVENTS.len().pow(len)).map(move |number| {
            let chosen = (0..len).map(|digit| EVENTS[number / 2 / EVENTS.len().pow(digit) % EVENTS.len()]);
            let events = START.into_iter().chain(chosen).collect();
            History { has_transactions: number % 2 == 0, batch_records: 2, events, ..History::default() }
        })
    }

    /// Returns every history in which a batch changes nothing, is cut short at any point or not at all, and is delivered again from
    /// any of its records.
    pub(super) fn repetitions() -> Vec<History> {
        use Event::*;
        let mut histories = Vec::new();
        for repetition in REPETITIONS {
            for (points, records) in (0..8).flat_map(|points| (1..=3).map(move |records| (points, records))) {
                let events = vec![
                    StartFeed,
                    Upsert(0, 'x'),
                    Interrupt(0, points, Interruption::Kill),
                    Repeat(0, 'x', repetition),
                    StartFeed,
                    Rewind(0, records),
                ];
                histories.extend([false, true].map(|has_transactions| History {
                    has_transactions,
                    batch_records: 3,
                    events: events.clone(),
                    ..History::default()
                }));
            }
        }
        histories
    }

    /// Returns a history with up to three faults, each of which restores or replaces the store or the log.
    pub(super) fn random(seed: u64) -> History {
        let mut rng = Rng::with_seed(seed);
        let mut events = Vec::from_iter((0..rng.usize(6..24)).map(|_| ordinary_event(&mut rng)));
        for _ in 0..rng.usize(..=2) {
            let at = rng.usize(..events.len());
            if let Event::Upsert(index, id) = events[at] {
                let repeat = Event::Repeat(index, id, REPETITIONS[rng.usize(..REPETITIONS.len())]);
                events.insert(
                    rng.usize(at + 1..=events.len().min(at + 3)),
                    Event::Rewind(index, rng.u64(1..5)),
                );
                events.insert(at + 1, repeat);
            }
        }
        for _ in 0..rng.usize(..=3) {
            let event = squash_or_replace(&mut rng);
            events.insert(rng.usize(events.len() / 4..=events.len()), event);
        }
        for _ in 0..rng.usize(..=3) {
            let at = rng.usize(events.len() / 3..=events.len());
            let (backup, fault) = match rng.u8(..10) {
                0..=3 => (Event::BackUpLog, Event::RestoreLog),
                4 => (Event::BackUpLog, Event::ReplaceLog),
                5 | 6 => (Event::BackUpLog, Event::ReturnLog),
                7 | 8 => (Event::BackUpStore, Event::RestoreStore),
                _ => (Event::BackUpStore, interrupt(&mut rng, Interruption::RestoreStore)),
            };
            events.insert(at, fault);
            if rng.bool() {
                events.insert(
                    rng.usize(at + 1..=events.len()),
                    if rng.bool() { Event::Keep } else { Event::Rebuild },
                );
            }
            events.insert(rng.usize(..=at), backup);
        }
        if rng.u8(..3) == 0 {
            let at = rng.usize(..=events.len());
            events.insert(rng.usize(at..=events.len().min(at + 5)), Event::Resume(rng.bool()));
            events.insert(at, Event::Pause(collection(&mut rng), rng.char('x'..='z'), rng.u32(..14)));
        }
        if rng.u8(..4) > 0 {
            events.insert(0, Event::StartFeed);
        }
        History {
            has_transactions: rng.bool(),
            has_dead_letters: rng.bool(),
            keeps_lost_records: rng.u8(..3) == 0,
            batch_records: rng.usize(1..4),
            events,
        }
    }
}

fn ordinary_event(rng: &mut Rng) -> Event {
    let id = rng.char('x'..='z');
    match rng.u8(..40) {
        0..=14 => Event::Upsert(collection(rng), id),
        15..=17 => Event::DeleteRow(collection(rng), id),
        18 => Event::AppendBad(collection(rng)),
        19..=23 => Event::Delete(collection(rng)),
        24..=26 => Event::Fork { source: rng.usize(..2), target: rng.usize(1..3) },
        27..=29 => Event::Purge(collection(rng)),
        30..=34 => Event::StartFeed,
        35 | 36 => Event::StopFeed,
        37 | 38 => interrupt(rng, Interruption::Kill),
        _ => interrupt(rng, Interruption::BackUpStore),
    }
}

fn squash_or_replace(rng: &mut Rng) -> Event {
    let (index, id) = (collection(rng), rng.char('x'..='z'));
    let meanwhile = match rng.u8(..16) {
        0..=2 => return Event::Replace(index, id, rng.char('x'..='z')),
        3 | 4 => Meanwhile::Crash,
        5 => Meanwhile::Upsert(id),
        6 => Meanwhile::DeleteRow(id),
        7 => Meanwhile::Delete,
        8 => Meanwhile::Fork,
        9 => Meanwhile::BackUpLog,
        10 => Meanwhile::BackUpStore,
        _ => Meanwhile::Nothing,
    };
    Event::Squash(index, meanwhile)
}

fn interrupt(rng: &mut Rng, interruption: Interruption) -> Event {
    Event::Interrupt(collection(rng), rng.u32(..12), interruption)
}

/// Prefers the first collection, so that its events combine, and leaves the last one free to become a fork.
fn collection(rng: &mut Rng) -> usize {
    [0, 0, 0, 0, 1, 1, 1, 2][rng.usize(..8)]
}
