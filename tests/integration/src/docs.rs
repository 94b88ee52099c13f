//! What the papers name is there: files, functions, and the targets of links.

use std::fs;
use std::path::Path;

#[test]
fn files_that_the_papers_name_are_there() {
    for (paper, text) in papers() {
        for path in code(&text) {
            let roots = ["src/", "tests/", "benches/", "fuzz/", "docs/"];
            let whole = path.ends_with(".rs") || path.ends_with(".md");
            if whole && roots.iter().any(|root| path.starts_with(root)) {
                assert!(Path::new(path).is_file(), "{paper} names {path}, which is not there");
            }
        }
    }
}

#[test]
fn functions_that_the_architecture_names_are_where_it_says() {
    let text = fs::read_to_string("docs/architecture.md").unwrap();
    let mut found = 0;
    for (functions, file) in text.lines().filter_map(functions_of) {
        let source = fs::read_to_string(file).unwrap();
        for function in functions {
            let there =
                source.contains(&format!("fn {function}(")) || source.contains(&format!("fn {function}<"));
            assert!(there, "docs/architecture.md: {file} has no function {function}");
            found += 1;
        }
    }
    assert!(found > 50, "expected the steps of an append, a read and so on, found {found} functions");
}

/// The functions that a line names, and the file in which it says they are. In a table its cells are a step, the
/// file, functions, and a text. In a block it is `caller -> function, function  src/file.rs  text`.
fn functions_of(line: &str) -> Option<(Vec<&str>, &str)> {
    let (functions, file) = if line.starts_with('|') {
        let cells: Vec<_> = line.trim_matches('|').split('|').map(code).collect();
        let [_, file, functions, _] = &cells[..] else { return None };
        (functions.clone(), *file.first()?)
    } else {
        let (names, _) = line.split_once("  src/")?;
        let names = names.rsplit("->").next()?.split(',').filter_map(|name| name.trim().rsplit("::").next());
        let file = line.split_whitespace().find(|word| word.starts_with("src/"))?;
        (names.filter(|name| !name.is_empty() && !name.contains(' ')).collect(), file)
    };
    file.ends_with(".rs").then_some((functions, file))
}

#[test]
fn links_lead_to_what_is_there() {
    for (paper, text) in papers() {
        for target in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if target.starts_with("http") || target.contains(' ') {
                continue;
            }
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let place = Path::new(&paper).parent().unwrap().join(file);
            let place = if file.is_empty() { Path::new(&paper).to_owned() } else { place };
            assert!(place.exists(), "{paper} links to {target}, which is not there");
            let headings = fs::read_to_string(&place).unwrap_or_default();
            let found =
                headings.lines().filter(|line| line.starts_with('#')).any(|line| slug(line) == anchor);
            assert!(anchor.is_empty() || found, "{paper} links to {target}, where no such heading is");
        }
    }
}

/// As web pages of repositories name their headings.
fn slug(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

/// What stands in `code font`.
fn code(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

fn papers() -> Vec<(String, String)> {
    let listed =
        fs::read_dir("docs").unwrap().map(|entry| entry.unwrap().path().to_str().unwrap().to_owned());
    let beside = ["README.md", "fuzz/README.md"].map(str::to_owned).into_iter();
    let tests = ["model", "mutants", "schedules"].map(|name| format!("tests/{name}/README.md"));
    let papers = listed.filter(|path| path.ends_with(".md")).chain(beside).chain(tests);
    papers.map(|path| (path.clone(), fs::read_to_string(&path).unwrap())).collect()
}

#[test]
fn headings_are_named_as_links_name_them() {
    assert_eq!(slug("## Torn or corrupt"), "torn-or-corrupt");
    assert_eq!(slug("### Writing: positioned, or `map`?"), "writing-positioned-or-map");
}
