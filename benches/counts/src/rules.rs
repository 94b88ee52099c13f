//! Fixed limits that apply regardless of the recorded values.

use crate::run::Totals;
use crate::workload::{Metric, Workload};

/// System calls that flush data to the disk.
const SYNCS: [&str; 5] = ["fdatasync", "fsync", "msync", "sync_file_range", "syncfs"];
/// System calls that write to a file. A group commit makes one such call.
const WRITES: [&str; 4] = ["pwrite64", "pwritev", "pwritev2", "write"];
/// System calls for thread synchronization, whose number depends on scheduling.
const WAITS: [&str; 3] = ["futex", "sched_yield", "restart_syscall"];

pub(crate) struct Rule {
    pub(crate) description: &'static str,
    /// The metric that must be collected to evaluate this rule.
    pub(crate) metric: Metric,
    /// Name prefixes of the workloads that this rule applies to.
    workloads: &'static [&'static str],
    max: f64,
    evaluate: fn(&Workload, &Totals) -> f64,
}

pub(crate) const RULES: &[Rule] = &[
    Rule {
        description: "allocations in steady-state appends",
        metric: Metric::Allocations,
        workloads: &[
            "append sync",
            "append periodic",
            "append buffered",
            "append 100 sync",
            "append 100 periodic",
            "append 100 buffered",
            "submit 256 in flight",
        ],
        max: 0.0,
        evaluate: |_, totals| totals.counts.get(&Metric::Allocations).copied().unwrap_or(f64::INFINITY),
    },
    // Wait lists grow with the number of simultaneous waiters, which depends on scheduling.
    Rule {
        description: "allocations per concurrent append",
        metric: Metric::Allocations,
        workloads: &["64 producers"],
        max: 0.1,
        evaluate: |workload, totals| {
            totals.counts.get(&Metric::Allocations).map_or(f64::INFINITY, |n| n / workload.iterations as f64)
        },
    },
    Rule {
        description: "syncs per append",
        metric: Metric::SystemCalls,
        workloads: &["append sync", "append 100 sync"],
        max: 1.0,
        evaluate: |workload, totals| count_calls(totals, &SYNCS) / workload.iterations as f64,
    },
    Rule {
        description: "syncs per group commit",
        metric: Metric::SystemCalls,
        workloads: &["submit 256 in flight sync", "64 producers sync"],
        max: 1.0,
        // One sync may belong to a write from before the measured region.
        evaluate: |_, totals| {
            (count_calls(totals, &SYNCS) - 1.0).max(0.0) / count_calls(totals, &WRITES).max(1.0)
        },
    },
    Rule {
        description: "syncs per concurrent append",
        metric: Metric::SystemCalls,
        workloads: &["submit 256 in flight sync", "64 producers sync"],
        max: 0.5,
        evaluate: |workload, totals| {
            count_calls(totals, &SYNCS) / (workload.iterations * workload.records) as f64
        },
    },
    Rule {
        description: "system calls per unsynced record, excluding waits",
        metric: Metric::SystemCalls,
        workloads: &[
            "append buffered",
            "append periodic",
            "append 100 buffered",
            "append 100 periodic",
            "append with 1000 idle",
            "64 producers buffered",
            "append to ",
        ],
        max: 0.05,
        evaluate: |workload, totals| {
            let total: u64 = totals.calls.values().sum();
            (total as f64 - count_calls(totals, &WAITS)) / (workload.iterations * workload.records) as f64
        },
    },
];

impl Rule {
    pub(crate) fn applies_to(&self, workload: &Workload) -> bool {
        self.workloads.iter().any(|prefix| workload.name.starts_with(prefix))
    }

    /// Returns a description of the violation, if there is one.
    pub(crate) fn check(&self, workload: &Workload, totals: &Totals) -> Option<String> {
        let actual = (self.evaluate)(workload, totals);
        let Rule { description, max, .. } = self;
        (actual > *max)
            .then(|| format!("{}: {description}: expected at most {max}, found {actual:.3}", workload.name))
    }
}

fn count_calls(totals: &Totals, names: &[&str]) -> f64 {
    names.iter().filter_map(|name| totals.calls.get(*name)).sum::<u64>() as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload;

    #[test]
    fn workloads_collect_the_metrics_that_rules_need() {
        for rule in RULES {
            for prefix in rule.workloads {
                let mut workloads =
                    workload::all().filter(|workload| workload.name.starts_with(prefix)).peekable();
                assert!(workloads.peek().is_some(), "{}: no workload starts with {prefix}", rule.description);
                for workload in workloads {
                    let counted = workload.metrics.iter().any(|(metric, ..)| *metric == rule.metric);
                    assert!(
                        counted,
                        "{}: {} is not counted for {}",
                        rule.description, rule.metric, workload.name
                    );
                }
            }
        }
    }

    #[test]
    fn rules_detect_violations() {
        let violations = |name: &str, calls: &[(&str, u64)], allocations: f64| {
            let workload = workload::find(name).unwrap_or_else(|error| panic!("{error}"));
            let calls = calls.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect();
            let counts = [(Metric::Allocations, allocations)].into();
            let totals = Totals { counts, calls };
            RULES
                .iter()
                .filter(|rule| rule.applies_to(workload) && rule.check(workload, &totals).is_some())
                .count()
        };
        assert_eq!(violations("append sync 256", &[("fdatasync", 1_000), ("pwrite64", 1_000)], 0.0), 0);
        assert_eq!(violations("append sync 256", &[("fdatasync", 1_001), ("pwrite64", 1_000)], 0.0), 1);
        assert_eq!(violations("append sync 256", &[("fdatasync", 1_000), ("pwrite64", 1_000)], 1.0), 1);
        assert_eq!(violations("append buffered 256", &[("pwrite64", 1_000)], 0.0), 1);
        assert_eq!(violations("append 100 buffered 256", &[("pwrite64", 30)], 0.0), 0);
        assert_eq!(violations("64 producers sync 2048", &[("fdatasync", 70), ("pwrite64", 69)], 9.0), 0);
        assert_eq!(violations("64 producers sync 2048", &[("fdatasync", 138), ("pwrite64", 69)], 9.0), 1);
        assert_eq!(
            violations("64 producers sync 2048", &[("fdatasync", 3_200), ("pwrite64", 3_200)], 9.0),
            1
        );
    }
}
