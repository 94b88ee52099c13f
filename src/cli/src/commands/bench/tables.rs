//! The tables of a report, for text and for HTML.

use super::report::{Figure, Latency, Report, Side, percent, shown_micros, shown_rate};
use crate::formatting::count;

/// Rates and ratios. The columns that text shows too come first.
pub(super) fn rates(report: &Report) -> Table {
    let mib = |side: &Side| or_dash(side.mib_per_second.map(|mib| format!("{mib:.0}")));
    let rows = report.figures.iter().map(|figure| {
        let (floor, log) = (figure.floor.as_ref(), &figure.log);
        vec![
            figure.title.clone(),
            or_dash(floor.map(|floor| shown_rate(floor.per_second.median))),
            shown_rate(log.per_second.median),
            or_dash(figure.ratio.map(|ratio| format!("{:.2}", ratio.median))),
            or_dash(figure.ratio.map(|ratio| ratio.range())),
            figure.limit.map_or("", |limit| limit.words()).to_owned(),
            or_dash(floor.map(mib)),
            mib(log),
            or_dash(log.records_per_sync.map(|records| format!("{records:.1}"))),
            percent(log.cpu_share),
        ]
    });
    let head = vec![
        "per second",
        "floor",
        "log",
        "ratio",
        "of rounds",
        "limited by",
        "floor MiB/s",
        "log MiB/s",
        "records per sync",
        "cores busy",
    ];
    Table { head, text: &[0, 5], rows: rows.collect() }
}

pub(super) fn latencies(report: &Report) -> Table {
    let row = |figure: &Figure| -> Vec<Vec<String>> {
        let title = &figure.title;
        let row = |(side, latency): (&str, Latency)| {
            let shown = latency.all().map(shown_micros);
            [title.clone(), side.to_owned(), count(latency.count)].into_iter().chain(shown).collect()
        };
        figure.latencies().map(row).collect()
    };
    let head = vec!["microseconds", "", "timed", "p50", "p90", "p99", "p99.9", "max"];
    Table { head, text: &[0, 1], rows: report.figures.iter().flat_map(row).collect() }
}

/// What limits each workload, and the numbers that show it.
pub(super) fn limits(report: &Report) -> Table {
    let rows = report.figures.iter().filter_map(|figure| {
        Some(vec![figure.title.clone(), figure.limit?.words().to_owned(), figure.why.clone()?])
    });
    Table { head: vec!["", "limited by", "the numbers"], text: &[0, 1, 2], rows: rows.collect() }
}

/// What floor and log do.
pub(super) fn workloads(report: &Report) -> Table {
    let rows = report.figures.iter().map(|figure| {
        let floor = figure.floor.as_ref().map(|floor| floor.what.clone());
        vec![figure.title.clone(), or_dash(floor), figure.log.what.clone()]
    });
    Table { head: vec!["", "the floor", "the log"], text: &[0, 1, 2], rows: rows.collect() }
}

fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".to_owned())
}

pub(super) struct Table {
    pub(super) head: Vec<&'static str>,
    pub(super) text: &'static [usize],
    pub(super) rows: Vec<Vec<String>>,
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "{}", crate::formatting::table(&self.head, self.text, self.rows.iter().cloned()))
    }
}
