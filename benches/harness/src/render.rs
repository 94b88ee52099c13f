//! Renders a [`Report`] as text or SVG.

use std::fmt;

use anyhow::Result;
use comfy_table::{CellAlignment, Table, presets};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::log::STRATALOG;
use crate::report::{Summary, WorkloadStats};
use crate::{Metric, Report};

const LEGEND: &str = "Values are medians over the rounds. Latencies are per call, in microseconds.\n\
    The ratio is stratalog's rate divided by the other rate, with its range in parentheses.";

// Chart dimensions in pixels.
const PANEL_WIDTH: u32 = 450;
const LABEL_WIDTH: i32 = 160;
const MAX_BAR_WIDTH: f64 = 200.0;
const ROW_HEIGHT: i32 = 20;

pub(crate) fn text(report: &Report, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if let Some(machine) = &report.machine {
        writeln!(f, "{machine}\n")?;
    }
    for workload in &report.workloads {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).add_rows(rows(workload));
        table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
        writeln!(f, "{}, {} rounds\n{}", title(workload), workload.rounds, table.trim_fmt())?;
        writeln!(f)?;
    }
    writeln!(f, "{LEGEND}")
}

/// Draws one panel per workload, with a bar for each engine's median rate and a line for its range.
pub(crate) fn chart(report: &Report) -> Result<String> {
    let panels: Vec<_> = report
        .workloads
        .iter()
        .map(|workload| (workload, bars(workload)))
        .filter(|(_, bars)| !bars.is_empty())
        .collect();
    let grid_rows = panels.len().div_ceil(2).max(1);
    let max_bars = panels.iter().map(|(_, bars)| bars.len()).max().unwrap_or(0);
    let height = (grid_rows * (max_bars + 2)) as u32 * ROW_HEIGHT as u32;
    let font = |anchor| TextStyle::from(("sans-serif", 15)).pos(Pos::new(anchor, VPos::Center));

    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (2 * PANEL_WIDTH, height)).into_drawing_area();
    root.fill(&WHITE)?;
    for (area, (workload, bars)) in root.split_evenly((grid_rows, 2)).into_iter().zip(panels) {
        let heading = format!("{} ({})", plain_title(&workload.name), rate_unit(workload));
        area.draw_text(&heading, &("sans-serif", 16, FontStyle::Bold).into(), (10, 12))?;
        let scale = MAX_BAR_WIDTH / bars.iter().map(|(_, summary)| summary.max).fold(0.0, f64::max);
        let x = |value: f64| LABEL_WIDTH + (value * scale) as i32;
        for (row, (name, Summary { min, median, max })) in (2..).zip(bars) {
            let y = row * ROW_HEIGHT;
            let color = if name == STRATALOG.name { RGBColor(66, 139, 224) } else { RGBColor(184, 191, 199) };
            area.draw_text(name, &font(HPos::Right), (LABEL_WIDTH - 8, y))?;
            area.draw(&Rectangle::new([(x(0.0), y - 7), (x(median), y + 7)], color.filled()))?;
            area.draw(&PathElement::new([(x(min), y), (x(max), y)], BLACK))?;
            area.draw_text(&format_number(median), &font(HPos::Left), (x(max) + 6, y))?;
        }
    }
    root.present()?;
    drop(root);
    Ok(svg)
}

fn bars(workload: &WorkloadStats) -> Vec<(&str, Summary)> {
    workload
        .engines
        .iter()
        .filter_map(|engine| Some((&*engine.name, *engine.metrics.get(&Metric::Rate)?)))
        .collect()
}

fn title(workload: &WorkloadStats) -> String {
    format!("{}, {} B", workload.name, workload.record_bytes)
}

fn plain_title(workload: &str) -> &str {
    match workload {
        "durable-1-producer" => "One durable producer",
        "durable-16-producers" => "16 durable producers",
        "durable-64-producers" => "64 durable producers",
        "durable-batches" => "Durable batches of 100",
        "buffered" => "Buffered appends",
        "buffered-batches" => "Buffered batches of 100",
        "bulk-load" => "Durable load of 512 MiB",
        "cold-replay" => "Replay from the disk",
        "cold-stream-read" => "One stream of 400 from the disk",
        "sequential-read" => "Replay from the page cache",
        "random-read" => "Random reads from the page cache",
        other => other,
    }
}

fn rate_unit(workload: &WorkloadStats) -> &'static str {
    if matches!(workload.name.as_str(), "open" | "recovery" | "recovery-buffered") {
        "opens/s"
    } else {
        "records/s"
    }
}

/// Returns a header row followed by one row per engine.
fn rows(workload: &WorkloadStats) -> Vec<Vec<String>> {
    let mut header = vec!["engine", rate_unit(workload), "ratio"];
    header.extend(Metric::LATENCIES.map(|(_, label, _)| label));
    let is_measured = |metric| workload.engines.iter().any(|engine| engine.metrics.contains_key(metric));
    let resources: Vec<_> = Metric::RESOURCES.iter().filter(|(metric, _)| is_measured(metric)).collect();
    header.extend(resources.iter().map(|(_, label)| *label));
    let mut rows = vec![header.into_iter().map(str::to_owned).collect()];
    for engine in &workload.engines {
        let cell = |metric| engine.median(metric).map_or("-".to_owned(), format_number);
        let ratio =
            engine.ratio.map(|Summary { min, median, max }| format!("{median:.2} ({min:.2}-{max:.2})"));
        let mut row = vec![engine.name.clone(), cell(Metric::Rate), ratio.unwrap_or_default()];
        row.extend(Metric::LATENCIES.map(|(metric, ..)| cell(metric)));
        row.extend(resources.iter().map(|(metric, _)| cell(*metric)));
        rows.push(row);
    }
    rows
}

/// Formats a non-negative number, for example as `0.42`, `61.3` or `1,234`.
fn format_number(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        10.0..100.0 => format!("{value:.1}"),
        _ => indicatif::HumanCount(value.round() as u64).to_string(),
    }
}
