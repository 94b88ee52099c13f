//! Generates the tables and charts of `docs/benchmarks` from the raw data in its directory `data`.
//!
//! In `results.md`, the text between the lines `<!-- begin NAME -->` and `<!-- end -->` is generated.

mod published;
mod run;
mod sustained;
mod table;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use self::run::Runs;

const PAGE: &str = "results.md";
const END: &str = "<!-- end -->";

/// Rewrites the generated parts of the files in `dir`.
///
/// # Errors
/// Fails if a file is unreadable or malformed, if the data lack a row or a column of a table, or if the page's markers do not
/// match the tables. No file has been changed then.
pub fn update(dir: &Path) -> Result<()> {
    outdated(dir)?.into_iter().try_for_each(|(path, text)| {
        fs::write(&path, text).with_context(|| format!("failed to write {}", path.display()))
    })
}

/// Checks that the files in `dir` follow from their data.
///
/// # Errors
/// Fails if [`update`] would fail or change a file.
pub fn check(dir: &Path) -> Result<()> {
    let names: Vec<_> = outdated(dir)?.iter().map(|(path, _)| path.display().to_string()).collect();
    ensure!(
        names.is_empty(),
        "these files differ from their raw data: {}; run `cargo run -p stratalog-bench --bin results -- update`",
        names.join(", ")
    );
    Ok(())
}

/// Returns the files that differ from what the data give, with the text that they should have.
fn outdated(dir: &Path) -> Result<Vec<(PathBuf, String)>> {
    let runs = Runs::read(&dir.join("data"))?;
    let mut blocks = BTreeMap::from([
        ("machines", runs.machines()),
        ("controls", runs.controls()?),
        (sustained::NAME, sustained::table(&runs)?),
    ]);
    for table in published::tables() {
        let text = table.render(&runs).with_context(|| format!("failed to fill the table {}", table.name))?;
        blocks.insert(table.name, text);
    }
    let files = [
        (PAGE, fill(&read(&dir.join(PAGE))?, blocks)?),
        ("throughput.svg", published::throughput_chart(&runs)?),
        ("recovery.svg", published::recovery_chart(&runs)?),
    ];
    let files = files.into_iter().map(|(name, text)| (dir.join(name), text));
    Ok(files.filter(|(path, text)| !read(path).is_ok_and(|old| old == *text)).collect())
}

/// Replaces the text between the markers of `page`, which must have each of the `blocks` once.
fn fill(page: &str, mut blocks: BTreeMap<&str, String>) -> Result<String> {
    let mut parts = page.split("<!-- begin ");
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let name = part.split_whitespace().next().unwrap_or_default();
        let (_, rest) = part.split_once(END).with_context(|| format!("add {END} after the block {name}"))?;
        let block = blocks
            .remove(name)
            .with_context(|| format!("the block {name} is unknown or repeated; remove it from {PAGE}"))?;
        filled += &format!("<!-- begin {name} -->\n{block}\n{END}{rest}");
    }
    ensure!(blocks.is_empty(), "add markers for these blocks to {PAGE}: {:?}", blocks.keys());
    Ok(filled)
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUBLISHED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/benchmarks");

    #[test]
    fn published_results_follow_from_their_data() {
        check(Path::new(PUBLISHED)).unwrap();
    }

    #[test]
    fn change_of_the_data_is_drift_until_the_update() {
        let copy = tempfile::tempdir().unwrap();
        let dir = copy.path();
        fs::create_dir(dir.join("data")).unwrap();
        let data = fs::read_dir(Path::new(PUBLISHED).join("data")).unwrap();
        for name in data.map(|file| Path::new("data").join(file.unwrap().file_name())).chain([PAGE.into()]) {
            fs::copy(Path::new(PUBLISHED).join(&name), dir.join(name)).unwrap();
        }
        update(dir).unwrap();

        let path = dir.join("data/durable.csv");
        let mut samples = crate::read_csv(&path).unwrap();
        samples.iter_mut().for_each(|sample| sample.value = 987_654_321.0);
        crate::write_csv(&path, &samples).unwrap();
        let error = check(dir).unwrap_err().to_string();
        let is_named = [PAGE, "throughput.svg", "recovery.svg"].map(|name| error.contains(name));
        assert_eq!(is_named, [true, true, false], "{error}");

        update(dir).unwrap();
        check(dir).unwrap();
        assert!(read(&dir.join(PAGE)).unwrap().contains("| 16 producers | 988,000,000 |"));
    }

    #[test]
    fn only_the_text_between_markers_is_replaced() {
        let blocks = BTreeMap::from([("a", "new".to_owned()), ("b", "1\n2".to_owned())]);
        let page = "x\n<!-- begin b -->\nold\n<!-- end -->\ny\n<!-- begin a -->\n<!-- end -->\nz\n";
        let filled = "x\n<!-- begin b -->\n1\n2\n<!-- end -->\ny\n<!-- begin a -->\nnew\n<!-- end -->\nz\n";
        assert_eq!(fill(page, blocks).unwrap(), filled);
    }

    #[test]
    fn markers_must_match_the_blocks() {
        let block = "<!-- begin a -->\n<!-- end -->\n";
        for (page, message) in [
            ("", "add markers"),
            (&*block.repeat(2), "a is unknown or repeated"),
            ("<!-- begin b -->\n<!-- end -->", "b is unknown or repeated"),
            (&format!("<!-- begin a -->\ntext\n{block}"), "add <!-- end -->"),
        ] {
            let error = fill(page, BTreeMap::from([("a", String::new())])).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
