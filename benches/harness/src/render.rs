//! Renders a [`Report`] as text.

use std::fmt;

use comfy_table::{CellAlignment, Table, presets};

use crate::log::{RECYCLING, STRATALOG};
use crate::report::{Ratio, WorkloadStats};
use crate::{Metric, Report};

const LEGEND: &str = "Values are medians over the rounds. Rates count records or opens. Latencies are per call, in microseconds.\n\
    The ratio is stratalog's rate divided by the other rate. Its 95% confidence interval is in parentheses,\n\
    if there are at least six rounds. The result is a tie if the interval includes 1.\n\
    The rounds of a control also count for stratalog, and an interval spans those of both.\n\
    Consumed is the share of the records that the consumer had received when the producers stopped.\n\
    Delivery is the time in microseconds from the start of a submit until the consumer has the whole batch.\n\
    If stratalog-recycling has run, its control, baseline and the peers that recycle are compared with it.";

pub(crate) fn text(report: &Report, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if let Some(machine) = &report.machine {
        writeln!(f, "{machine}\n")?;
    }
    for workload in &report.workloads {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).add_rows(rows(workload));
        table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
        writeln!(f, "{}, {} rounds\n{}", title(workload), workload.rounds, table.trim_fmt())?;
        for log in [STRATALOG.name, RECYCLING.name] {
            if let Some((peer, ratio)) = workload.best_peer(log) {
                writeln!(f, " Best peer of {log}: {peer}, {}", format_ratio(ratio))?;
            }
        }
        writeln!(f)?;
    }
    writeln!(f, "{LEGEND}")
}

fn title(workload: &WorkloadStats) -> String {
    format!("{}, {} B", workload.name, workload.record_bytes)
}

/// Returns a header row followed by one row per engine.
fn rows(workload: &WorkloadStats) -> Vec<Vec<String>> {
    let mut header = vec!["engine", "per second", "ratio", "result"];
    header.extend(Metric::LATENCIES.map(|(_, label, _)| label));
    let is_measured = |metric| workload.engines.iter().any(|engine| engine.metrics.contains_key(metric));
    let optional: Vec<_> = Metric::OPTIONAL.iter().filter(|(metric, _)| is_measured(metric)).collect();
    header.extend(optional.iter().map(|(_, label)| *label));
    let mut rows = vec![header.into_iter().map(str::to_owned).collect()];
    for engine in &workload.engines {
        let cell = |metric| engine.median(metric).map_or("-".to_owned(), format_number);
        let ratio = engine.ratio.as_ref().map(format_ratio).unwrap_or_default();
        let verdict = engine.ratio.as_ref().and_then(Ratio::verdict).unwrap_or_default();
        let mut row = vec![engine.name.clone(), cell(Metric::Rate), ratio, verdict.to_owned()];
        row.extend(Metric::LATENCIES.map(|(metric, ..)| cell(metric)));
        row.extend(optional.iter().map(|(metric, _)| cell(*metric)));
        rows.push(row);
    }
    rows
}

pub(crate) fn format_ratio(Ratio { median, interval }: &Ratio) -> String {
    match interval {
        Some(interval) => format!("{median:.2} ({:.2}–{:.2})", interval.start(), interval.end()),
        None => format!("{median:.2}"),
    }
}

/// Formats a non-negative number, for example as `0.42`, `61.3` or `1,234`.
pub(crate) fn format_number(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        10.0..100.0 => format!("{value:.1}"),
        _ => indicatif::HumanCount(value.round() as u64).to_string(),
    }
}
