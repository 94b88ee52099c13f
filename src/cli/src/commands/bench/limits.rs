//! What limits each workload, by the ratios.

use serde::Serialize;

use super::machine::Machine;
use super::report::{Figure, Side, percent, shown_micros};
use super::workload::Kind;

/// Below this share of the floor, the log itself is the limit.
const LOG_BELOW: f64 = 0.75;
/// Above this share of all cores, the processor is the limit.
const CPU_ABOVE: f64 = 0.85;
/// A sync that is faster than this did not reach the medium.
const CACHED_SYNC_MICROS: f64 = 100.0;
/// Rounds that contradict each other, and are further apart than this, prove nothing.
const CONTRADICTION: f64 = 2.0;
/// Rounds further apart than this were measured on a busy machine.
const QUIET_WIDTH: f64 = 0.4;
/// Shorter runs measure each workload for a few hundredths of a second only.
const RELIABLE_SECONDS: u32 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Limit {
    DiskSync,
    WritePath,
    Cpu,
    Log,
    /// The rounds contradict each other.
    Unclear,
}

impl Limit {
    pub(super) fn words(self) -> &'static str {
        match self {
            Limit::DiskSync => "the disk's sync",
            Limit::WritePath => "the kernel's write path",
            Limit::Cpu => "the processor",
            Limit::Log => "the log itself",
            Limit::Unclear => "unclear",
        }
    }
}

/// The limit of one durable producer, the first question to a disk.
#[derive(Debug, Serialize)]
pub(super) struct Conclusion {
    pub(super) limit: Option<Limit>,
    pub(super) words: String,
}

impl Conclusion {
    pub(super) fn of(figures: &[Figure]) -> Conclusion {
        let first = figures.iter().find(|figure| figure.limit.is_some());
        let Some((figure, limit)) = first.and_then(|figure| Some((figure, figure.limit?))) else {
            return Conclusion { limit: None, words: "nothing was measured".to_owned() };
        };
        let why = figure.why.as_deref().unwrap_or_default();
        let mut words = match limit {
            Limit::Unclear => format!("The limit of a durable append is unclear: {why}."),
            _ => format!("A durable append is limited by {}: {why}.", limit.words()),
        };
        let durable = figures.iter().filter(|figure| figure.kind == Kind::Durable);
        let fastest = durable.max_by(|a, b| a.log.per_second.median.total_cmp(&b.log.per_second.median));
        if let Some(fastest) = fastest.filter(|fastest| fastest.work != figure.work) {
            let times = fastest.log.per_second.median / figure.log.per_second.median.max(1e-9);
            words.push_str(&format!(
                " The fastest durable workload is \"{}\", with {times:.1} times the records of one producer.",
                fastest.title
            ));
        }
        Conclusion { limit: Some(limit), words }
    }
}

/// What limits a workload, and the numbers that show it. `None` if it has no floor.
pub(super) fn of(figure: &Figure) -> Option<(Limit, String)> {
    let (floor, rounds, log) = (figure.floor.as_ref()?, figure.ratio?, &figure.log);
    let ratio = rounds.median;
    if rounds.least < LOG_BELOW && rounds.most >= LOG_BELOW && rounds.most > CONTRADICTION * rounds.least {
        let (least, most) = (rounds.least, rounds.most);
        return Some((
            Limit::Unclear,
            format!("the log reaches {least:.2} of the floor in one round, {most:.2} in another"),
        ));
    }
    let reaches = format!("the log reaches {ratio:.2} of the floor");
    if ratio < LOG_BELOW {
        let busy = percent(log.cpu_share);
        return Some((Limit::Log, format!("{reaches}, with {busy} of the cores busy")));
    }
    let (limit, why) = match figure.kind {
        Kind::Durable if log.cpu_share > CPU_ABOVE => {
            (Limit::Cpu, format!("the log keeps {} of the cores busy", percent(log.cpu_share)))
        }
        Kind::Durable => of_calls(floor)?,
        Kind::Unsynced => of_memory(figure, floor)?,
        Kind::Read => {
            let mib = floor.mib_per_second?;
            (Limit::Cpu, format!("the floor's checksums alone get through {mib:.0} MiB/s"))
        }
        Kind::Open => return None,
    };
    Some((limit, format!("{why}; {reaches}")))
}

/// The limit of a durable floor: where it spends its time.
fn of_calls(floor: &Side) -> Option<(Limit, String)> {
    let (writing, syncing) = (floor.write_share?, floor.sync_share?);
    let rest = 1.0 - writing - syncing;
    let mean = shown_micros(floor.sync_mean_micros?);
    let (writing_shown, syncing_shown) = (percent(writing), percent(syncing));
    if syncing >= writing && syncing >= rest {
        let why = format!("{syncing_shown} of the floor's time is inside fdatasync, {mean} us each");
        return Some((Limit::DiskSync, why));
    }
    if writing >= rest {
        let why =
            format!("{writing_shown} of the floor's time is inside write, {syncing_shown} in fdatasync");
        return Some((Limit::WritePath, why));
    }
    let rest = percent(rest);
    Some((Limit::Cpu, format!("{rest} of the floor's time is outside write and fdatasync")))
}

/// The limit of an unsynced floor: how much of its time is left within memory.
fn of_memory(figure: &Figure, floor: &Side) -> Option<(Limit, String)> {
    let per_record = |per_second: f64| 1e6 / per_second.max(1e-9);
    let (all, processor) =
        (per_record(floor.per_second.median), per_record(figure.memory_per_second?.median));
    let kernel = (1.0 - processor / all).max(0.0);
    let limit = if kernel >= 0.5 { Limit::WritePath } else { Limit::Cpu };
    let why = format!(
        "of the floor's {} us a record, CRC and copy alone take {}, the kernel's pages and calls {}",
        shown_micros(all),
        shown_micros(processor.min(all)),
        percent(kernel)
    );
    Some((limit, why))
}

/// Reasons to read the figures with care.
pub(super) fn notes(machine: &Machine, figures: &[Figure], seconds: u32) -> Vec<String> {
    let mut notes = Vec::new();
    if machine.memory {
        notes.push(format!(
            "{} is in memory: nothing reached a disk, and a sync does nothing",
            machine.file_system
        ));
    }
    let first = figures.iter().find_map(|figure| figure.floor.as_ref());
    let sync = first.and_then(|floor| floor.sync_mean_micros);
    if let Some(sync) = sync.filter(|sync| *sync < CACHED_SYNC_MICROS && !machine.memory) {
        notes.push(format!(
            "an fdatasync takes {} us, so a cache of the disk or of a virtual machine answers it; this test can't \
             show whether that cache survives a power cut",
            shown_micros(sync)
        ));
    }
    if seconds < RELIABLE_SECONDS {
        notes.push(format!("--seconds {seconds} is a short run: the figures are rough"));
    }
    if let Some(load) = machine.load.filter(|load| *load > machine.cores as f64 / 4.0) {
        notes.push(format!(
            "on average {load:.1} threads competed for the {} cores in the minute before the run",
            machine.cores
        ));
    }
    let width = first.map_or(0.0, |floor| floor.per_second.width());
    if width > QUIET_WIDTH {
        notes.push(format!(
            "the rounds of the floor differ by {} of their median: something else uses the disk or the processor; \
             run it again on a quiet machine",
            percent(width)
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::super::report::Spread;
    use super::*;

    fn spread(median: f64) -> Spread {
        Spread { median, least: median, most: median }
    }

    fn side(per_second: f64, calls: Option<(f64, f64)>, cpu_share: f64) -> Side {
        Side {
            per_second: spread(per_second),
            mib_per_second: Some(per_second / 512.0),
            cpu_share,
            write_share: calls.map(|(write, _)| write),
            sync_share: calls.map(|(_, sync)| sync),
            sync_mean_micros: calls.map(|_| 55.0),
            ..Side::default()
        }
    }

    fn figure(kind: Kind, floor: Side, log: Side, memory: Option<f64>) -> Figure {
        let ratio = Some(spread(log.per_second.median / floor.per_second.median));
        Figure {
            kind,
            ratio,
            floor: Some(floor),
            log,
            memory_per_second: memory.map(spread),
            ..Figure::default()
        }
    }

    #[track_caller]
    fn check(figure: &Figure, limit: Limit, number: &str) {
        let (found, why) = of(figure).unwrap();
        assert_eq!(found, limit, "{why}");
        assert!(why.contains(number), "{why}");
    }

    #[test]
    fn each_limit_comes_with_the_number_that_shows_it() {
        let durable = |calls, ratio: f64, cpu| {
            figure(Kind::Durable, side(1e4, Some(calls), 0.2), side(1e4 * ratio, None, cpu), None)
        };
        check(&durable((0.1, 0.88), 0.99, 0.3), Limit::DiskSync, "88 %");
        check(&durable((0.7, 0.25), 0.99, 0.3), Limit::WritePath, "70 %");
        check(&durable((0.1, 0.2), 0.99, 0.3), Limit::Cpu, "70 %");
        check(&durable((0.1, 0.88), 0.99, 0.93), Limit::Cpu, "93 %");
        check(&durable((0.1, 0.88), 0.5, 0.93), Limit::Log, "0.50");
        let unsynced = |memory, ratio: f64| {
            figure(Kind::Unsynced, side(1e6, None, 0.5), side(1e6 * ratio, None, 0.5), Some(memory))
        };
        check(&unsynced(4e6, 0.9), Limit::WritePath, "75 %");
        check(&unsynced(1.25e6, 0.9), Limit::Cpu, "20 %");
        check(&unsynced(4e6, 0.3), Limit::Log, "0.30");
        let read = |ratio: f64| figure(Kind::Read, side(1e6, None, 0.5), side(1e6 * ratio, None, 0.5), None);
        check(&read(0.95), Limit::Cpu, "1953 MiB/s");
        check(&read(0.4), Limit::Log, "0.40");
        let mut apart = read(0.7);
        apart.ratio = Some(Spread { median: 0.7, least: 0.3, most: 1.2 });
        check(&apart, Limit::Unclear, "1.20");
        apart.ratio = Some(Spread { median: 0.3, least: 0.1, most: 0.5 });
        check(&apart, Limit::Log, "0.30");
    }
}
