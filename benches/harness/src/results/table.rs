//! Renders a Markdown table with a row for each workload.

use std::collections::BTreeSet;

use anyhow::{Result, bail};

use super::run::{Runs, link};
use crate::Metric;
use crate::render::{format_number, format_ratio};
use crate::report::{Ratio, WorkloadStats};

pub(super) const MISSING: &str = "–";

/// Pairs of a label and the name of a workload or an engine.
pub(super) type Names = &'static [(&'static str, &'static str)];

/// What a column shows of a workload.
#[derive(Clone, Copy)]
pub(super) enum Cell {
    /// An engine's medians of these metrics. Microseconds are shown as milliseconds.
    Medians(&'static str, &'static [Metric]),
    /// The milliseconds that one operation of an engine takes.
    Millis(&'static str),
    /// The ratio to an engine.
    RatioTo(&'static str),
    /// The ratio of this variant of stratalog to its best peer, and its result against all of them.
    RatioToBest(&'static str),
    /// A cell of the workload whose name is that of the row with this suffix.
    Of(&'static str, &'static Cell),
}

impl Cell {
    /// Returns the text of the cell and the rounds behind it, if it was measured.
    fn render(self, workloads: &[&WorkloadStats], name: &str) -> Option<(String, usize)> {
        let workload = workloads.iter().find(|workload| workload.name == name);
        let engine = |name| workload?.engines.iter().find(|engine| engine.name == name);
        let text = match self {
            Self::Of(suffix, cell) => return cell.render(workloads, &format!("{name}{suffix}")),
            Self::Medians(name, metrics) => {
                let text = |&metric| Some(format_metric(metric, engine(name)?.median(metric)?));
                metrics.iter().map(text).collect::<Option<Vec<_>>>()?.join(" / ")
            }
            Self::Millis(name) => three_digits(1e3 / engine(name)?.median(Metric::Rate)?),
            Self::RatioTo(name) => lowest_ratio(&[engine(name)?.ratio.as_ref()?])?,
            Self::RatioToBest(log) => {
                lowest_ratio(&Vec::from_iter(workload?.peers(log).map(|(_, ratio)| ratio)))?
            }
        };
        Some((text, workload?.rounds))
    }
}

/// Formats the lowest of the ratios with the worst of their results.
fn lowest_ratio(ratios: &[&Ratio]) -> Option<String> {
    let text = format_ratio(ratios.iter().min_by(|a, b| a.median.total_cmp(&b.median))?);
    let has = |verdict: &&str| ratios.iter().any(|ratio| ratio.verdict() == Some(verdict));
    Some(match ["loss", "tie", "win"].into_iter().find(has) {
        Some("loss") => format!("{text}, **loss**"),
        Some(verdict) => format!("{text}, {verdict}"),
        None => text,
    })
}

fn format_metric(metric: Metric, value: f64) -> String {
    match metric {
        Metric::Threads => format!("{value:.0}"),
        Metric::P50Micros
        | Metric::P90Micros
        | Metric::P99Micros
        | Metric::P999Micros
        | Metric::MaxMicros
        | Metric::DeliveryP50Micros
        | Metric::DeliveryP99Micros
        | Metric::StallMicros => three_digits(value / 1e3),
        _ => three_digits(value),
    }
}

/// Formats a number with at most three significant digits, because the others are noise.
pub(super) fn three_digits(value: f64) -> String {
    let unit = 10_f64.powf(value.max(1.0).log10().floor() - 2.0);
    format_number((value / unit).round() * unit)
}

pub(super) struct Table {
    /// The name in the page's marker.
    pub(super) name: &'static str,
    /// The comparisons that have the workloads.
    runs: &'static [&'static str],
    /// The heading of the first column.
    heading: &'static str,
    rows: Names,
    columns: Vec<(&'static str, Cell)>,
}

impl Table {
    pub(super) fn new(
        name: &'static str,
        runs: &'static [&'static str],
        heading: &'static str,
        rows: Names,
    ) -> Self {
        Self { name, runs, heading, rows, columns: Vec::new() }
    }

    pub(super) fn column(mut self, heading: &'static str, cell: Cell) -> Self {
        self.columns.push((heading, cell));
        self
    }

    /// Adds a column for each of the `engines`.
    pub(super) fn each(self, engines: Names, cell: impl Fn(&'static str) -> Cell) -> Self {
        engines.iter().fold(self, |table, (heading, engine)| table.column(heading, cell(engine)))
    }

    /// Returns the table and a line with its sources. A missing run, row or column is an error, because it could hide a loss.
    pub(super) fn render(&self, runs: &Runs) -> Result<String> {
        if let Some(name) = self.runs.iter().find(|name| !runs.contains(name)) {
            bail!("the comparison {name} has no data; run `benches/run {name}`");
        }
        let workloads: Vec<_> = runs.workloads(self.runs).collect();
        let row = |name| Vec::from_iter(self.columns.iter().map(|(_, cell)| cell.render(&workloads, name)));
        let cells: Vec<_> = self.rows.iter().map(|(_, name)| row(name)).collect();
        if let Some(row) = cells.iter().position(|row| row.iter().all(Option::is_none)) {
            bail!("its runs lack the workload {:?}; repeat them, or remove the row", self.rows[row].1);
        }
        if let Some(column) = (0..self.columns.len()).find(|&n| cells.iter().all(|row| row[n].is_none())) {
            bail!("its runs lack the column {:?}; repeat them, or remove it", self.columns[column].0);
        }

        let rounds: BTreeSet<_> = cells.iter().flatten().flatten().map(|(_, rounds)| *rounds).collect();
        let rounds: Vec<_> = rounds.iter().map(usize::to_string).collect();
        let links: Vec<_> = self.runs.iter().copied().map(link).collect();
        let headings: Vec<_> = self.columns.iter().map(|(heading, _)| *heading).collect();
        let rows = self.rows.iter().zip(cells).map(|((label, _), cells)| {
            let cells = cells.into_iter().map(|cell| cell.map_or(MISSING.to_owned(), |(text, _)| text));
            [(*label).to_owned()].into_iter().chain(cells).collect()
        });
        let table = markdown(&[&[self.heading], &*headings].concat(), "--:", rows);
        Ok(format!("{table}\n\n*Source: {}. Rounds: {}.*", links.join(", "), rounds.join(" or ")))
    }
}

/// Formats a table. All columns but the first have the given `alignment`.
pub(super) fn markdown(
    headings: &[&str],
    alignment: &str,
    rows: impl Iterator<Item = Vec<String>>,
) -> String {
    let rule = format!("{alignment}|").repeat(headings.len() - 1);
    let rows: String = rows.map(|row| format!("\n| {} |", row.join(" | "))).collect();
    format!("| {} |\n|---|{rule}{rows}", headings.join(" | "))
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::fs;

    use super::*;

    /// Renders a table from a run whose rows are `workload,engine,metric` and the value in each round.
    fn render(table: &Table, rows: &[(&str, &[f64])]) -> Result<String> {
        let dir = tempfile::tempdir()?;
        let mut csv = "workload,engine,metric,round,value\n".to_owned();
        for (key, values) in rows {
            values.iter().zip(0..).try_for_each(|(value, round)| writeln!(csv, "{key},{round},{value}"))?;
        }
        fs::write(dir.path().join("run.csv"), csv)?;
        fs::write(dir.path().join("run.txt"), "date: today\nmachine: this one\n")?;
        table.render(&Runs::read(dir.path())?)
    }

    fn table(rows: Names, cell: Cell) -> Table {
        Table::new("test", &["run"], "Unit", rows).column("Value", cell)
    }

    #[test]
    fn table_has_medians_gaps_and_its_source() {
        let table = table(&[("A", "a"), ("B", "b")], Cell::Medians("stratalog", &[Metric::Rate]))
            .column("Time", Cell::Millis("stratalog"))
            .column("Cold", Cell::Of("-cold", &Cell::Medians("x", &[Metric::P50Micros, Metric::Threads])));
        let rows: [(_, &[_]); _] = [
            ("a,stratalog,rate", &[1.0, 12_345.0, 99_999.0]),
            ("a-cold,x,p50_micros", &[1_500.0]),
            ("a-cold,x,threads", &[7.0]),
            ("b,stratalog,rate", &[40.0]),
        ];
        let expected = "| Unit | Value | Time | Cold |\n|---|--:|--:|--:|\n\
            | A | 12,300 | 0.08 | 1.50 / 7 |\n| B | 40.0 | 25.0 | – |\n\n\
            *Source: [run](data/run.txt). Rounds: 1 or 3.*";
        assert_eq!(render(&table, &rows).unwrap(), expected);
    }

    #[test]
    fn win_must_hold_against_every_peer() {
        let table = table(&[("A", "a")], Cell::RatioToBest("stratalog"));
        for (other, expected) in [
            ([1.0; 6], "| 2.00 (2.00–2.00), win |"),
            ([1.0, 1.0, 1.0, 1.0, 1.0, 5.0], "| 2.00 (2.00–2.00), tie |"),
            ([8.0; 6], "| 0.50 (0.50–0.50), **loss** |"),
        ] {
            let rows: [(_, &[_]); _] = [
                ("a,stratalog,rate", &[4.0; 6]),
                ("a,steady,rate", &[2.0; 6]),
                ("a,other,rate", &other),
                ("a,baseline,rate", &[100.0; 6]),
            ];
            let text = render(&table, &rows).unwrap();
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn shorter_time_gives_a_ratio_above_one() {
        let rows: [(_, &[_]); _] = [("a,stratalog,seconds", &[2.0]), ("a,peer,seconds", &[3.0])];
        let text = render(&table(&[("A", "a")], Cell::RatioTo("peer")), &rows).unwrap();
        assert!(text.contains("| A | 1.50 |"), "{text}");
    }

    #[test]
    fn empty_row_or_column_is_an_error() {
        let error = |table| render(&table, &[("a,x,rate", &[1.0])]).unwrap_err().to_string();
        assert!(error(table(&[("A", "a"), ("B", "b")], Cell::Millis("x"))).contains("workload \"b\""));
        let with_column = table(&[("A", "a")], Cell::Millis("x")).column("Y", Cell::Millis("y"));
        assert!(error(with_column).contains("column \"Y\""));
    }

    #[test]
    fn comparison_without_a_run_names_its_command() {
        let table = Table::new("test", &["run", "absent"], "Unit", &[]);
        assert!(render(&table, &[]).unwrap_err().to_string().contains("`benches/run absent`"));
    }

    #[test]
    fn numbers_have_three_significant_digits() {
        let texts = [0.0, 0.126, 9.996, 99.96, 999.6, 1_234_567.0].map(three_digits);
        assert_eq!(texts, ["0.00", "0.13", "10.0", "100", "1,000", "1,230,000"]);
    }
}
