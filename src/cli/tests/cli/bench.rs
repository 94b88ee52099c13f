//! Tests of the `bench` command's reports, cleanup and safety checks. They make no assertions about speed.

use serde_json::Value;

use crate::support::*;

fn file_names(tmp: &TestDir) -> Vec<String> {
    files(&tmp.path("disk")).into_keys().collect()
}

fn create_bench_dir(tmp: &TestDir) -> String {
    std::fs::create_dir(tmp.path("disk")).unwrap();
    tmp.arg("disk")
}

/// Checks that a summary is positive and ordered, and returns its median.
#[track_caller]
fn checked_median(summary: &Value) -> f64 {
    let values = ["min", "median", "max"].map(|key| summary[key].as_f64().unwrap());
    assert!(values[0] > 0.0 && values.is_sorted(), "{summary}");
    values[1]
}

fn assert_complete(workload: &Value) {
    let name = workload["name"].as_str().unwrap();
    let engines = workload["engines"].as_array().unwrap();
    let expected: &[_] = match name {
        "open" => &["stratalog"],
        "buffered" | "buffered-batches" => &["stratalog", "baseline", "memory-copy"],
        _ => &["stratalog", "baseline"],
    };
    assert!(engines.iter().map(|engine| &engine["name"]).eq(expected), "{workload}");
    assert!(workload["rounds"].as_u64().unwrap() >= 3);
    assert_eq!(workload["record_bytes"], 300);
    for metrics in engines.iter().map(|engine| &engine["metrics"]) {
        checked_median(&metrics["rate"]);
        checked_median(&metrics["cpu_fraction"]);
        assert_eq!(metrics["records_per_sync"].is_object(), name.starts_with("durable"));
        if name == "sequential-read" {
            assert!(metrics["p50_micros"].is_null());
        } else {
            let keys = ["p50_micros", "p90_micros", "p99_micros", "p999_micros", "max_micros"];
            assert!(keys.map(|key| checked_median(&metrics[key])).is_sorted(), "{metrics}");
        }
    }
    let diagnosis = &workload["diagnosis"];
    let Some(baseline) = engines.get(1) else {
        assert!(diagnosis.is_null());
        return;
    };
    checked_median(&baseline["ratio"]);
    let bottleneck = diagnosis["bottleneck"].as_str().unwrap();
    assert!(["disk_sync", "write_path", "cpu", "log", "unclear"].contains(&bottleneck));
    assert!(diagnosis["evidence"].as_str().unwrap().contains(char::is_numeric));
    if name.starts_with("durable") {
        let median = |key| checked_median(&baseline["metrics"][key]);
        assert!(median("write_fraction") + median("sync_fraction") <= 1.01, "{baseline}");
    }
}

#[test]
fn reports_all_workloads_and_cleans_up() {
    let tmp = TestDir::new();
    let dir = create_bench_dir(&tmp);
    tmp.file("disk/unrelated", b"data");
    let html = tmp.file("report.html", &vec![b'x'; 1 << 20]);
    let flags = "--seconds 1 --producers 4,2,4 --record-bytes 300 --json";
    let report = run(&format!("bench --dir {dir} {flags} --html {html}")).json();

    assert_eq!(report["version"], env!("CARGO_PKG_VERSION"));
    let machine = &report["machine"];
    for key in ["measured_at", "directory", "file_system"] {
        assert!(!machine[key].as_str().unwrap().is_empty(), "{key}");
    }
    assert!(machine["in_memory"].is_boolean() && machine["cores"].as_u64().unwrap() >= 1);
    assert!(report["warnings"].to_string().contains("short run"));
    let workloads = report["workloads"].as_array().unwrap();
    let names: Vec<_> = workloads.iter().map(|workload| workload["name"].as_str().unwrap()).collect();
    assert_eq!(
        names.join(" "),
        "durable-1-producer durable-2-producers durable-4-producers durable-batches durable-pipelined \
         buffered buffered-batches sequential-read random-read open"
    );
    workloads.iter().for_each(assert_complete);
    assert_valid_html(&std::fs::read_to_string(&html).unwrap(), &names);
    assert_eq!(file_names(&tmp), ["unrelated"]);
}

/// Asserts that the page is well formed and loads no external resources.
#[track_caller]
fn assert_valid_html(page: &str, workloads: &[&str]) {
    let rest = page.strip_prefix("<!DOCTYPE html>").unwrap();
    let mut open: Vec<&str> = Vec::new();
    let mut cells = 0;
    for fragment in rest.split('<').skip(1) {
        let (tag, text) = fragment.split_once('>').unwrap();
        assert!(!text.contains('>'), "{fragment}");
        if let Some(closed) = tag.strip_prefix('/') {
            assert_eq!(open.pop(), Some(closed), "{fragment}");
            continue;
        }
        assert!(tag.matches('"').count().is_multiple_of(2), "{tag}");
        let name = tag.split([' ', '/']).next().unwrap();
        assert!(!["script", "link", "img", "iframe", "object", "image", "use"].contains(&name), "{tag}");
        cells += usize::from(name == "td");
        if !tag.ends_with('/') {
            open.push(name);
        }
    }
    assert_eq!(open, Vec::<&str>::new());
    assert!(page.trim_end().ends_with("</html>"));
    for pattern in ["http:", "https:", "//", "@import", "url(", "src=", "href="] {
        assert!(!page.contains(pattern), "{pattern}");
    }
    assert!(cells > workloads.len() * 5);
    assert_eq!(page.matches("<svg").count(), 2);
    assert!(page.contains("durable-4-producers") && !page.contains("NaN"));
}

#[test]
fn prints_text_report_and_keeps_files_on_request() {
    let tmp = TestDir::new();
    let dir = create_bench_dir(&tmp);
    let output = run(&format!("bench --dir {dir} --seconds 1 --producers 2 --keep"));
    assert!(output.stderr.contains("note: the files are in "), "{}", output.stderr);
    let text = output.text();
    for expected in ["Bottleneck: ", "p99.9", "ratio", "durable-2-producers", "sequential-read"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let kept = file_names(&tmp);
    assert_eq!(kept.len(), 1, "{kept:?}");
    for log in ["durable", "buffered", "read", "open"] {
        assert_intact(&tmp.arg(&format!("disk/{}/stratalog-{log}", kept[0])));
    }
    // A later run mentions the kept files but does not remove them.
    let other = start(&format!("bench --dir {dir} --seconds 600"));
    eventually("the second run has created its directory", || file_names(&tmp).len() == 2);
    signal(&other, "TERM");
    let stderr = CliOutput::from(other.wait_with_output().unwrap()).failure(1);
    assert!(stderr.contains(&kept[0]) && stderr.contains("interrupted"), "{stderr}");
    assert_eq!(file_names(&tmp), kept);
}

#[test]
fn interrupt_removes_temporary_files() {
    let tmp = TestDir::new();
    let dir = create_bench_dir(&tmp);
    let html = tmp.path("report.html");
    let bench = start(&format!("bench --dir {dir} --seconds 600 --html {}", html.display()));
    eventually("the benchmark has started", || {
        let names = file_names(&tmp);
        names.first().is_some_and(|name| tmp.path("disk").join(name).join("stratalog-durable").exists())
    });
    assert!(html.exists());
    signal(&bench, "INT");
    let stderr = CliOutput::from(bench.wait_with_output().unwrap()).failure(1);
    assert!(stderr.contains("the benchmark was interrupted"), "{stderr}");
    assert_eq!(file_names(&tmp), Vec::<String>::new());
    assert!(!html.exists(), "the empty report file should be removed");
}

#[test]
fn rejects_invalid_arguments() {
    let tmp = TestDir::new();
    let dir = create_bench_dir(&tmp);
    for (flags, expected) in [
        ("--seconds 0", "between 1 and 3600"),
        ("--seconds 4000", "between 1 and 3600"),
        ("--record-bytes 0", "between 1 and 262144"),
        ("--record-bytes 300000", "between 1 and 262144"),
        ("--producers 1", "between 2 and 256"),
        ("--producers 4,,16", "--producers"),
        ("--producers many", "--producers"),
    ] {
        let output = run(&format!("bench --dir {dir} {flags}"));
        assert_eq!(output.code, Some(2), "{flags}: {}", output.stderr);
        assert!(output.stderr.contains(expected), "{flags}: {}", output.stderr);
    }
    let missing = tmp.arg("missing");
    let stderr = run(&format!("bench --dir {missing}")).failure(2);
    assert!(stderr.contains("does not exist"), "{stderr}");
    let file = tmp.file("file", b"x");
    let stderr = run(&format!("bench --dir {file}")).failure(2);
    assert!(stderr.contains("is not a directory"), "{stderr}");
    let stderr = run(&format!("bench --dir {dir} --html {missing}/report.html")).failure(1);
    assert!(stderr.contains("report.html"), "{stderr}");
    assert_eq!(file_names(&tmp), Vec::<String>::new());
    assert!(!tmp.path("missing").exists());
}

#[test]
fn rejects_directory_containing_a_log() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 30);
    let before = files(&tmp.path("log"));
    let stderr = run(&format!("bench --dir {dir} --seconds 1")).failure(2);
    assert!(stderr.contains("contains a log"), "{stderr}");
    assert_eq!(files(&tmp.path("log")), before);
}
