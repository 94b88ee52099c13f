//! Raw samples, their CSV format, and the statistics derived from them.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::baseline::OVERWRITE;
use crate::log::{CONTROL, RECYCLING, RECYCLING_CONTROL, STRATALOG};
use crate::{Machine, Metric, chart, render};

/// The largest probability that a confidence interval misses the true median.
const SIGNIFICANCE: f64 = 0.05;

/// The value of one metric in one round.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// Name of the workload.
    pub workload: String,
    /// Size of each record in bytes, or zero if the file does not record it.
    #[serde(default)]
    pub record_bytes: usize,
    /// Name of the engine.
    pub engine: String,
    pub(crate) round: usize,
    pub(crate) metric: Metric,
    pub(crate) value: f64,
}

impl Sample {
    /// Returns the samples of one engine in one round, which is counted from zero.
    pub fn of_round(
        workload: &str,
        record_bytes: usize,
        engine: &str,
        round: usize,
        metrics: impl IntoIterator<Item = (Metric, f64)>,
    ) -> Vec<Self> {
        let sample = |(metric, value)| Self {
            workload: workload.to_owned(),
            record_bytes,
            engine: engine.to_owned(),
            round,
            metric,
            value,
        };
        metrics.into_iter().map(sample).collect()
    }

    /// Returns the value by which engines are compared, if this sample has it. A higher one is better.
    fn rate(&self) -> Option<f64> {
        match self.metric {
            Metric::Rate => Some(self.value),
            Metric::Seconds | Metric::Amount => Some(self.value.recip()),
            _ => None,
        }
    }
}

/// Reads a file written by [`write_csv`].
///
/// # Errors
/// Fails if the file is unreadable or malformed.
pub fn read_csv(path: &Path) -> Result<Vec<Sample>> {
    csv::Reader::from_path(path)
        .and_then(|reader| reader.into_deserialize().collect())
        .with_context(|| format!("failed to read {}", path.display()))
}

/// Writes a header and one row per sample, replacing any existing file.
///
/// # Errors
/// Fails if the file cannot be written. An existing file is then unchanged.
pub fn write_csv(path: &Path, samples: &[Sample]) -> Result<()> {
    let context = || format!("failed to write {}", path.display());
    let temporary = path.with_extension("csv.tmp");
    let mut writer = csv::Writer::from_path(&temporary).with_context(context)?;
    samples.iter().try_for_each(|sample| writer.serialize(sample)).with_context(context)?;
    writer.flush().with_context(context)?;
    std::fs::rename(&temporary, path).with_context(context)
}

/// The results of a run. `Display` renders them as text.
#[derive(Debug)]
pub struct Report {
    pub(crate) machine: Option<Machine>,
    pub(crate) workloads: Vec<WorkloadStats>,
}

impl Report {
    /// Summarizes `samples`, listing workloads and engines in order of first appearance.
    pub fn new(machine: Option<Machine>, samples: &[Sample]) -> Self {
        let workloads: Vec<_> = group_by(samples, |sample| (&sample.workload, sample.record_bytes))
            .into_iter()
            .map(|((name, record_bytes), samples)| WorkloadStats::new(name, record_bytes, &samples))
            .collect();
        Self { machine, workloads }
    }

    /// Renders the throughput chart as an SVG document.
    ///
    /// # Errors
    /// Fails if the chart cannot be drawn.
    pub fn throughput_svg(&self) -> Result<String> {
        chart::throughput(&Vec::from_iter(&self.workloads))
    }

    /// Renders the time of recovery by the size of the log as an SVG document, if several sizes were measured.
    ///
    /// # Errors
    /// Fails if the chart cannot be drawn.
    pub fn recovery_svg(&self) -> Result<Option<String>> {
        chart::recovery(&Vec::from_iter(&self.workloads))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        render::text(self, f)
    }
}

#[derive(Debug)]
pub(crate) struct WorkloadStats {
    pub(crate) name: String,
    pub(crate) record_bytes: usize,
    pub(crate) rounds: usize,
    pub(crate) engines: Vec<EngineStats>,
}

impl WorkloadStats {
    fn new(name: &str, record_bytes: usize, samples: &[&Sample]) -> Self {
        let engines = group_by(samples.iter().copied(), |sample| &sample.engine)
            .into_iter()
            .map(|(name, _)| EngineStats::new(name, samples))
            .collect();
        let rounds = group_by(samples.iter().copied(), |sample| sample.round).len();
        Self { name: name.to_owned(), record_bytes, rounds, engines }
    }

    /// Returns the peers that are compared with the engine named `log`, with their ratios.
    pub(crate) fn peers(&self, log: &str) -> impl Iterator<Item = (&str, &Ratio)> {
        self.engines
            .iter()
            .filter(move |engine| is_peer(&engine.name) && reference(&engine.name) == log)
            .filter_map(|engine| Some((engine.name.as_str(), engine.ratio.as_ref()?)))
    }

    /// Returns the peer with the lowest ratio, if several are compared with the engine named `log`.
    pub(crate) fn best_peer(&self, log: &str) -> Option<(&str, &Ratio)> {
        let peers: Vec<_> = self.peers(log).collect();
        if peers.len() < 2 {
            return None;
        }
        peers.into_iter().min_by(|(_, a), (_, b)| a.median.total_cmp(&b.median))
    }
}

/// Returns whether `engine` is neither a variant of stratalog nor a baseline. Recorded samples have only its name.
fn is_peer(engine: &str) -> bool {
    !["stratalog", "baseline", "plain-file", "empty"].iter().any(|prefix| engine.starts_with(prefix))
}

/// Returns the variant of stratalog that `engine` is compared with.
fn reference(engine: &str) -> &'static str {
    let is_recycling_peer = is_peer(engine) && engine.ends_with("-recycling");
    if is_recycling_peer || engine == RECYCLING_CONTROL.name { RECYCLING.name } else { STRATALOG.name }
}

/// Returns the engine that `engine` is the control of, or else `engine` itself.
pub(crate) fn original(engine: &str) -> &str {
    if [CONTROL.name, RECYCLING_CONTROL.name].contains(&engine) { reference(engine) } else { engine }
}

#[derive(Debug)]
pub(crate) struct EngineStats {
    pub(crate) name: String,
    /// These include the rounds of the engine's control, if it has one.
    pub(crate) metrics: BTreeMap<Metric, Summary>,
    /// The rate of the [`reference()`], and that of its control, divided by this engine's rate in the same round.
    /// Without a rate, the inverse of a cost takes its place.
    pub(crate) ratio: Option<Ratio>,
}

impl EngineStats {
    /// Summarizes one engine, given all the samples of its workload.
    fn new(name: &str, samples: &[&Sample]) -> Self {
        let samples = samples.iter().copied();
        let own = samples.clone().filter(|sample| sample.engine == name || original(&sample.engine) == name);
        let metrics = group_by(own, |sample| sample.metric)
            .into_iter()
            .filter_map(|(metric, samples)| {
                Some((metric, Summary::new(samples.iter().map(|sample| sample.value).collect())?))
            })
            .collect();

        let (own_rates, other_rates): (Vec<_>, Vec<_>) =
            samples.filter(|sample| sample.rate().is_some()).partition(|sample| sample.engine == name);
        // The baseline that overwrites belongs beside the engines that do, if those were measured.
        let has_recycling = other_rates.iter().any(|sample| sample.engine == RECYCLING.name);
        let reference =
            if name == OVERWRITE.name && has_recycling { RECYCLING.name } else { reference(name) };
        let ratio_to = |other: &Sample| {
            Some(other.rate()? / own_rates.iter().find(|own| own.round == other.round)?.rate()?)
        };
        let series: Vec<Vec<f64>> = group_by(other_rates, |sample| &sample.engine)
            .into_iter()
            .filter(|(engine, _)| name != STRATALOG.name && original(engine) == reference)
            .map(|(_, rates)| rates.into_iter().filter_map(ratio_to).collect())
            .collect();
        Self { name: name.to_owned(), metrics, ratio: Ratio::pooled(&series) }
    }

    pub(crate) fn median(&self, metric: Metric) -> Option<f64> {
        self.metrics.get(&metric).map(|summary| summary.median)
    }
}

/// The median and range of a value over all rounds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Summary {
    pub(crate) min: f64,
    pub(crate) median: f64,
    pub(crate) max: f64,
}

impl Summary {
    pub(crate) fn new(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let min = *values.first()?;
        let max = *values.last()?;
        Some(Self { min, median: values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]), max })
    }
}

/// The median of the ratios of all rounds, and its 95% confidence interval.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Ratio {
    pub(crate) median: f64,
    /// Fewer than six rounds give no interval.
    pub(crate) interval: Option<RangeInclusive<f64>>,
}

impl Ratio {
    /// The interval is that of the sign test, which assumes nothing about the distribution. A stall of the disk
    /// therefore counts as one bad round, however long it is.
    fn new(mut ratios: Vec<f64>) -> Option<Self> {
        ratios.sort_by(f64::total_cmp);
        let rounds = ratios.len();
        let mut interval = None;
        // Each round falls below the true median with a probability of a half.
        let mut exactly = 0.5_f64.powi(rounds as i32);
        let mut at_most = 0.0;
        for below in 0..rounds / 2 {
            at_most += exactly;
            if 2.0 * at_most > SIGNIFICANCE {
                break;
            }
            interval = Some(ratios[below]..=ratios[rounds - 1 - below]);
            exactly *= (rounds - below) as f64 / (below + 1) as f64;
        }
        Some(Self { median: Summary::new(ratios)?.median, interval })
    }

    /// Combines the ratios of stratalog with those of its control. They share the other engine's rounds, and so are not
    /// independent. The interval therefore spans the intervals of both, instead of becoming narrower.
    fn pooled(series: &[Vec<f64>]) -> Option<Self> {
        let intervals = series.iter().filter_map(|ratios| Ratio::new(ratios.clone())?.interval);
        let interval = intervals.reduce(|a, b| a.start().min(*b.start())..=a.end().max(*b.end()));
        Some(Self { median: Summary::new(series.concat())?.median, interval })
    }

    /// Returns the result for stratalog, or `None` without an interval.
    pub(crate) fn verdict(&self) -> Option<&'static str> {
        Some(match self.interval.as_ref()? {
            interval if interval.contains(&1.0) => "tie",
            _ if self.median > 1.0 => "win",
            _ => "loss",
        })
    }
}

/// Groups samples by key, in order of first appearance.
fn group_by<'a, K: PartialEq>(
    samples: impl IntoIterator<Item = &'a Sample>,
    key: fn(&'a Sample) -> K,
) -> Vec<(K, Vec<&'a Sample>)> {
    let mut groups: Vec<(K, Vec<_>)> = Vec::new();
    for sample in samples {
        match groups.iter_mut().find(|(group_key, _)| *group_key == key(sample)) {
            Some((_, group)) => group.push(sample),
            None => groups.push((key(sample), vec![sample])),
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the samples of one workload from `(engine, metric, value per round)` rows.
    fn samples(rows: &[(&str, Metric, &[f64])]) -> Vec<Sample> {
        let mut samples = Vec::new();
        for &(engine, metric, values) in rows {
            for (round, &value) in values.iter().enumerate() {
                let workload = "test".to_owned();
                let engine = engine.to_owned();
                samples.push(Sample { workload, record_bytes: 2048, engine, round, metric, value });
            }
        }
        samples
    }

    #[test]
    fn summary_handles_odd_even_and_empty_input() {
        assert_eq!(Summary::new(vec![9.0, 1.0, 2.0]), Some(Summary { min: 1.0, median: 2.0, max: 9.0 }));
        assert_eq!(Summary::new(vec![4.0, 1.0, 2.0, 9.0]).unwrap().median, 3.0);
        assert_eq!(Summary::new(vec![]), None);
    }

    #[test]
    fn ratios_are_computed_within_each_round() {
        let samples = samples(&[
            ("stratalog", Metric::Rate, &[2.0, 4.0, 12.0]),
            ("other", Metric::Rate, &[1.0, 8.0, 4.0]),
        ]);
        let report = Report::new(None, &samples);
        assert_eq!(report.workloads[0].engines[1].ratio, Some(Ratio { median: 2.0, interval: None }));
    }

    #[test]
    fn win_that_the_control_does_not_repeat_is_a_tie() {
        let samples = samples(&[
            ("stratalog", Metric::Rate, &[4.0; 6]),
            ("stratalog-control", Metric::Rate, &[0.5, 2.0, 2.0, 2.0, 2.0, 2.0]),
            ("other", Metric::Rate, &[1.0; 6]),
        ]);
        let engines = &Report::new(None, &samples).workloads[0].engines;
        assert_eq!(engines[0].median(Metric::Rate), Some(3.0));
        assert_eq!(engines[1].ratio, Some(Ratio { median: 2.0, interval: Some(2.0..=8.0) }));
        assert_eq!(engines[2].ratio, Some(Ratio { median: 3.0, interval: Some(0.5..=4.0) }));
    }

    #[test]
    fn best_peer_has_the_lowest_ratio_of_its_group() {
        let samples = samples(&[
            ("stratalog", Metric::Rate, &[4.0]),
            ("stratalog-no-recycling", Metric::Rate, &[3.0]),
            ("baseline", Metric::Rate, &[9.0]),
            ("sqlite", Metric::Rate, &[1.0]),
            ("sqlite-grouped", Metric::Rate, &[2.0]),
            ("stratalog-recycling", Metric::Rate, &[9.0]),
            ("okaywal-recycling", Metric::Rate, &[6.0]),
            ("raft-engine-recycling", Metric::Rate, &[3.0]),
        ]);
        let report = Report::new(None, &samples);
        let best = |log| report.workloads[0].best_peer(log).map(|(name, ratio)| (name, ratio.median));
        assert_eq!(best("stratalog"), Some(("sqlite-grouped", 2.0)));
        assert_eq!(best("stratalog-recycling"), Some(("okaywal-recycling", 1.5)));
    }

    #[test]
    fn each_baseline_is_compared_with_the_log_that_writes_as_it_does() {
        let samples = samples(&[
            ("baseline", Metric::Rate, &[10.0]),
            ("baseline-new-blocks", Metric::Rate, &[2.0]),
            ("stratalog", Metric::Rate, &[4.0]),
            ("stratalog-recycling", Metric::Rate, &[8.0]),
        ]);
        let ratios = |samples| {
            let engines = &Report::new(None, samples).workloads[0].engines;
            [0, 1].map(|index| engines[index].ratio.as_ref().unwrap().median)
        };
        assert_eq!((ratios(&samples), ratios(&samples[..3])), ([0.8, 2.0], [0.4, 2.0]));
    }

    /// The expected ranks are those in tables of the sign test.
    #[test]
    fn interval_narrows_with_more_rounds() {
        let interval =
            |rounds: u32| Ratio::new((1..=rounds).rev().map(f64::from).collect()).unwrap().interval;
        assert_eq!(interval(5), None);
        assert_eq!(interval(6), Some(1.0..=6.0));
        assert_eq!(interval(8), Some(1.0..=8.0));
        assert_eq!(interval(9), Some(2.0..=8.0));
        assert_eq!(interval(15), Some(4.0..=12.0));
        assert_eq!(interval(100), Some(40.0..=61.0));
    }

    #[test]
    fn interval_that_includes_one_is_a_tie() {
        let verdict = |ratios: &[f64]| Ratio::new(ratios.to_vec()).unwrap().verdict();
        assert_eq!(verdict(&[0.99, 2.0, 2.0, 2.0, 2.0, 2.0]), Some("tie"));
        assert_eq!(verdict(&[1.01, 2.0, 2.0, 2.0, 2.0, 2.0]), Some("win"));
        assert_eq!(verdict(&[0.99; 6]), Some("loss"));
        assert_eq!(verdict(&[2.0; 5]), None);
    }

    #[test]
    fn csv_round_trips() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let samples = samples(&[("a, \"b\"", Metric::P999Micros, &[0.1, 1e9])]);
        write_csv(file.path(), &samples).unwrap();
        assert_eq!(read_csv(file.path()).unwrap(), samples);
    }
}
