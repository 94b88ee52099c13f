//! Checks that the relative links, anchors and repository paths in all Markdown files exist.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

/// The repository root, relative to the directory in which Cargo runs these tests.
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Inline code that starts with one of these prefixes is treated as a path.
const PATH_PREFIXES: &[&str] = &[".ci/", ".github/", "benches/", "docs/", "fuzz/", "src/", "tests/"];

/// Directories that are not part of a fresh checkout.
const GENERATED_DIRS: &[&str] = &["target", "fuzz/target", "fuzz/artifacts"];

#[test]
fn relative_links_resolve() {
    let mut broken = Vec::new();
    for file in markdown_files() {
        // A symbolic link's relative links belong to the file that it points to.
        let file = file.canonicalize().unwrap();
        for link in Document::read(&file).links {
            let (path, anchor) = link.split_once('#').unwrap_or((link.as_str(), ""));
            let target = if path.is_empty() { file.clone() } else { file.parent().unwrap().join(path) };
            let needs_anchor = !anchor.is_empty() && is_markdown(&target);
            if !target.exists() || (needs_anchor && !Document::read(&target).anchors.contains(anchor)) {
                broken.push(format!("{}: {link}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn repository_paths_exist() {
    let mut missing = Vec::new();
    for file in markdown_files() {
        // A crate's README may use paths relative to that crate.
        let bases = [Path::new(ROOT), file.parent().unwrap()];
        for path in Document::read(&file).paths {
            if !bases.iter().any(|base| base.join(&path).exists()) {
                missing.push(format!("{}: {path}", file.display()));
            }
        }
    }
    assert!(missing.is_empty(), "missing paths:\n{}", missing.join("\n"));
}

#[test]
fn parser_extracts_anchors_links_and_paths() {
    let document = Document::parse(
        "# Why `late-sync`?\n# Notes\n# Notes\n\
         [a](a.md#b) [c](https://example.com) `.ci/run lint` `src/*.rs` `fuzz/artifacts`",
    );
    assert_eq!(document.anchors, HashSet::from(["why-late-sync", "notes", "notes-1"].map(String::from)));
    assert_eq!(document.links, ["a.md#b"]);
    assert_eq!(document.paths, [".ci/run"]);
}

/// The anchors that a Markdown file defines, and the relative links and paths that it refers to.
#[derive(Default)]
struct Document {
    anchors: HashSet<String>,
    links: Vec<String>,
    paths: Vec<String>,
}

impl Document {
    fn read(file: &Path) -> Self {
        Self::parse(&fs::read_to_string(file).unwrap())
    }

    fn parse(markdown: &str) -> Self {
        let mut document = Self::default();
        // The text since the start of the most recent heading.
        let mut buffer = String::new();
        for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Heading { .. }) => buffer.clear(),
                Event::End(TagEnd::Heading(_)) => document.add_anchor(&buffer),
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. })
                    if !dest_url.contains(':') =>
                {
                    document.links.push(dest_url.into_string());
                }
                Event::Text(text) => buffer.push_str(&text),
                Event::Code(code) => {
                    buffer.push_str(&code);
                    let paths = code.split_whitespace().filter(|word| is_repository_path(word));
                    document.paths.extend(paths.map(String::from));
                }
                _ => {}
            }
        }
        document
    }

    /// Adds the anchor that GitHub generates for a heading. Duplicates get a numeric suffix.
    fn add_anchor(&mut self, heading: &str) {
        let mut slug = heading.to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        let mut anchor = slug.clone();
        let mut suffix = 0;
        while !self.anchors.insert(anchor) {
            suffix += 1;
            anchor = format!("{slug}-{suffix}");
        }
    }
}

/// Returns `true` for a literal path in the repository, as opposed to a glob or a template.
fn is_repository_path(word: &str) -> bool {
    PATH_PREFIXES.iter().any(|prefix| word.starts_with(*prefix))
        && !word.contains(['*', '<', '{', '[', '$'])
        && !is_generated(Path::new(word))
}

fn is_generated(path: &Path) -> bool {
    GENERATED_DIRS.iter().any(|dir| path.starts_with(dir))
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// Lists the Markdown files, skipping build output, caches and Python virtual environments.
fn markdown_files() -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut dirs = vec![PathBuf::from(ROOT)];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let entry = entry.unwrap();
            let path = entry.path();
            if entry.file_type().unwrap().is_dir() {
                let skip = path.ends_with(".git")
                    || is_generated(path.strip_prefix(ROOT).unwrap())
                    || ["CACHEDIR.TAG", "pyvenv.cfg"].iter().any(|marker| path.join(marker).exists());
                if !skip {
                    dirs.push(path);
                }
            } else if is_markdown(&path) {
                files.push(path);
            }
        }
    }
    assert!(!files.is_empty(), "no Markdown files found in {ROOT}");
    files
}
