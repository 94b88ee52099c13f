//! Renders the table of the sustained load on PostgreSQL, from samples of the database's size over time.

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use super::run::{Runs, link};
use super::table::{MISSING, markdown, three_digits};

pub(super) const NAME: &str = "sustained";

#[derive(Deserialize)]
struct Sample {
    run: String,
    postgresql: u32,
    seconds: f64,
    appended_mib: f64,
    consumed_mib: f64,
    database_mib: f64,
    vacuum_seconds: Option<f64>,
}

pub(super) fn table(runs: &Runs) -> Result<String> {
    let path = runs.dir.join(NAME).with_extension("csv");
    let samples: Vec<Sample> = csv::Reader::from_path(&path)
        .and_then(|reader| reader.into_deserialize().collect())
        .with_context(|| format!("failed to read {}", path.display()))?;
    let loads = samples.chunk_by(|a, b| a.run == b.run && a.postgresql == b.postgresql);
    let rows = loads.map(row).collect::<Result<Vec<_>>>()?;
    let headings = ["Load", "PostgreSQL", "Seconds", "MiB/s", "Backlog, MiB", "Database, MiB", "Vacuum"];
    Ok(format!("{}\n\n*Source: {}.*", markdown(&headings, "--:", rows.into_iter()), link(NAME)))
}

fn row(samples: &[Sample]) -> Result<Vec<String>> {
    let last = samples.last().context("a load has no samples")?;
    let label = match &*last.run {
        "steady" => "Steady",
        "full-speed" => "Full speed",
        "outage" => "The consumer stops for a minute",
        "retained" => "Beside 10 GiB of retained records",
        other => bail!("the load {other:?} has no label; add one to {}", file!()),
    };
    let backlog = samples.iter().map(|sample| sample.appended_mib - sample.consumed_mib).fold(0.0, f64::max);
    let mut sizes = [0.0_f64; 3];
    for sample in samples {
        let third = ((3.0 * sample.seconds / last.seconds) as usize).min(2);
        sizes[third] = sizes[third].max(sample.database_mib);
    }
    // Retained records are vacuumed before the load starts.
    let vacuum = last.vacuum_seconds.zip(samples[0].vacuum_seconds).map(|(end, start)| end - start);
    let vacuum = vacuum.map(|seconds| format!("{:.0}%", 100.0 * seconds / last.seconds));
    Ok(vec![
        label.to_owned(),
        last.postgresql.to_string(),
        format!("{:.0}", last.seconds),
        three_digits(last.appended_mib / last.seconds),
        three_digits(backlog),
        sizes.map(three_digits).join(" / "),
        vacuum.unwrap_or(MISSING.to_owned()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_has_the_largest_size_in_each_third() {
        let sample = |(seconds, database_mib): (f64, f64)| Sample {
            run: "steady".to_owned(),
            postgresql: 18,
            seconds,
            appended_mib: 20.0 * seconds,
            consumed_mib: if seconds < 30.0 { 0.0 } else { 20.0 * seconds },
            database_mib,
            vacuum_seconds: Some(9.0 + seconds / 4.0),
        };
        let samples = [(0.0, 300.0), (10.0, 100.0), (25.0, 200.0), (45.0, 100.0), (60.0, 400.0)].map(sample);
        assert_eq!(row(&samples).unwrap(), ["Steady", "18", "60", "20.0", "500", "300 / 200 / 400", "25%"]);
    }
}
