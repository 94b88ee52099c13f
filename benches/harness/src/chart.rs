//! Draws the statistics of workloads as SVG charts.

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::log::STRATALOG;
use crate::render::format_number;
use crate::report::{Summary, WorkloadStats, original};
use crate::workload::{Cache, recovery_name};
use crate::{Metric, RECOVERY_MEBIBYTES};

// Chart dimensions in pixels.
const PANEL_WIDTH: u32 = 450;
const LABEL_WIDTH: i32 = 160;
const MAX_BAR_WIDTH: f64 = 200.0;
const ROW_HEIGHT: i32 = 20;
const RECOVERY_HEIGHT: u32 = 340;

const LOG_COLOR: RGBColor = RGBColor(66, 139, 224);
const PEER_COLOR: RGBColor = RGBColor(184, 191, 199);
/// The colors of the lines of engines other than stratalog.
const LINE_COLORS: [RGBColor; 3] = [RGBColor(230, 126, 34), RGBColor(90, 98, 108), RGBColor(39, 174, 96)];

fn heading_font() -> TextStyle<'static> {
    ("sans-serif", 16, FontStyle::Bold).into()
}

/// Draws one panel per workload, with a bar for each engine's median rate per second and a line for its range.
pub(crate) fn throughput(workloads: &[&WorkloadStats]) -> Result<String> {
    let panels: Vec<_> = workloads
        .iter()
        .map(|&workload| (workload, bars(workload)))
        .filter(|(_, bars)| !bars.is_empty())
        .collect();
    let mut top = 0;
    let mut corners = Vec::new();
    for pair in panels.chunks(2) {
        corners.extend([(0, top), (PANEL_WIDTH, top)]);
        let max_bars = pair.iter().map(|(_, bars)| bars.len()).max().unwrap_or(0);
        top += (max_bars as u32 + 3) * ROW_HEIGHT as u32;
    }
    let height = top.max(1);
    let font = |anchor| TextStyle::from(("sans-serif", 15)).pos(Pos::new(anchor, VPos::Center));

    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (2 * PANEL_WIDTH, height)).into_drawing_area();
    root.fill(&WHITE)?;
    for (corner, (workload, bars)) in corners.into_iter().zip(panels) {
        let area = root.clone().shrink(corner, (PANEL_WIDTH, height));
        area.draw_text(plain_title(&workload.name), &heading_font(), (10, 12))?;
        let scale = MAX_BAR_WIDTH / bars.iter().map(|(_, summary)| summary.max).fold(0.0, f64::max);
        let x = |value: f64| LABEL_WIDTH + (value * scale) as i32;
        for (row, (name, Summary { min, median, max })) in (2..).zip(bars) {
            let y = row * ROW_HEIGHT;
            let color = if name == STRATALOG.name { LOG_COLOR } else { PEER_COLOR };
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
        .filter(|engine| original(&engine.name) == engine.name)
        .filter_map(|engine| Some((&*engine.name, *engine.metrics.get(&Metric::Rate)?)))
        .collect()
}

fn plain_title(workload: &str) -> &str {
    match workload {
        "ingest-1-by-1" => "Producer to consumer: single records",
        "ingest-1-by-100" => "Producer to consumer: batches of 100",
        "ingest-16-by-1" => "16 producers to a consumer: single records",
        "ingest-16-by-100" => "16 producers to a consumer: batches of 100",
        "ingest-1000-collections" => "16 producers, 1,000 collections: batches of 10",
        "ingest-slow-disk" => "Single records, 4 ms per sync",
        "ingest-slow-disk-and-sink" => "Single records, 4 ms per sync, 2 ms per callback",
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

/// The median recovery times of one engine, as pairs of mebibytes and milliseconds.
type Curve<'a> = (&'a str, Vec<(f64, f64)>);

/// Draws the time of recovery by the size of the log, with one panel for each state of the page cache.
pub(crate) fn recovery(workloads: &[&WorkloadStats]) -> Result<Option<String>> {
    let panels = [("Cached", curves(workloads, Cache::Warm)), ("Cold", curves(workloads, Cache::Cold))];
    if panels.iter().any(|(_, curves)| curves.is_empty()) {
        return Ok(None);
    }
    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (2 * PANEL_WIDTH, RECOVERY_HEIGHT)).into_drawing_area();
    root.fill(&WHITE)?;
    for (area, (title, curves)) in root.split_evenly((1, 2)).into_iter().zip(panels) {
        draw_curves(&area, title, curves)?;
    }
    root.present()?;
    drop(root);
    Ok(Some(svg))
}

/// Returns the curves of the engines that were measured at more than one size.
fn curves<'a>(workloads: &[&'a WorkloadStats], cache: Cache) -> Vec<Curve<'a>> {
    let mut curves: Vec<Curve<'_>> = Vec::new();
    for mebibytes in RECOVERY_MEBIBYTES {
        let name = recovery_name(mebibytes, cache);
        let workloads = workloads.iter().copied().filter(|workload| workload.name == name);
        for (engine, rate) in workloads.flat_map(bars) {
            let point = (mebibytes as f64, 1e3 / rate.median);
            match curves.iter_mut().find(|(name, _)| *name == engine) {
                Some((_, points)) => points.push(point),
                None => curves.push((engine, vec![point])),
            }
        }
    }
    curves.retain(|(_, points)| points.len() > 1);
    curves
}

fn draw_curves(area: &DrawingArea<SVGBackend<'_>, Shift>, title: &str, curves: Vec<Curve<'_>>) -> Result<()> {
    let points = || curves.iter().flat_map(|(_, points)| points);
    let sizes = RECOVERY_MEBIBYTES.map(|mebibytes| mebibytes as f64);
    let [smallest, ..] = sizes;
    let largest = points().map(|(size, _)| *size).fold(smallest, f64::max);
    let sizes = Vec::from_iter(sizes.into_iter().filter(|size| *size <= largest));
    let times = points().map(|(_, millis)| *millis);
    let mut chart = ChartBuilder::on(area)
        .caption(title, heading_font())
        .margin(12)
        .x_label_area_size(44)
        .y_label_area_size(64)
        .build_cartesian_2d(
            (0.8 * smallest..1.25 * largest).log_scale().with_key_points(sizes),
            0.0..1.1 * times.fold(0.0, f64::max),
        )?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style(("sans-serif", 15))
        .x_desc("Size of the log, MiB")
        .y_desc("Time to the first durable append, ms")
        .x_label_formatter(&|size| format_number(*size))
        .y_label_formatter(&|millis| format!("{millis:.0}"))
        .draw()?;
    let mut colors = LINE_COLORS.into_iter();
    for (name, points) in curves {
        let color = if name == STRATALOG.name { LOG_COLOR } else { colors.next().unwrap_or(PEER_COLOR) };
        let style = color.filled().stroke_width(2);
        let legend = move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style);
        chart.draw_series(LineSeries::new(points, style).point_size(3))?.label(name).legend(legend);
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .label_font(("sans-serif", 15))
        .draw()?;
    Ok(())
}
