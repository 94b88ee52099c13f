//! The report as a self-contained page of HTML.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use super::report::Report;
use super::tables::Table;
use super::{plots, tables};
use crate::error::CliError;

const STYLE: &str = "\
:root{--ink:#1b1f24;--soft:#66707c;--line:#d8dde3;--back:#fff;--log:#0b63c4;--floor:#8a939d}\
@media(prefers-color-scheme:dark){:root{--ink:#e6e9ed;--soft:#98a2ad;--line:#343b43;--back:#14171b;--log:#6cb0ff;--floor:#8a939d}}\
body{font:15px/1.5 system-ui,sans-serif;color:var(--ink);background:var(--back);max-width:62rem;margin:2rem auto;padding:0 1rem}\
h1{font-size:1.5rem;margin:0}h2{font-size:1.1rem;margin:2rem 0 .5rem}.soft,figcaption{color:var(--soft)}\
.conclusion{border-left:4px solid var(--log);padding:.3rem 0 .3rem 1rem;font-size:1.1rem}\
.wide{overflow-x:auto}table{border-collapse:collapse;width:100%;font-variant-numeric:tabular-nums}\
th,td{padding:.25rem .6rem;border-bottom:1px solid var(--line);text-align:right;white-space:nowrap}\
th:first-child,td:first-child{text-align:left}td.words,th.words{text-align:left;white-space:normal}\
figure{margin:1rem 0}svg{width:100%;height:auto}svg text{fill:var(--ink);font-size:12px}\
svg .scale{stroke:var(--line)}svg .one{stroke:var(--soft)}svg .log{stroke:var(--log);fill:var(--log)}\
svg .floor{stroke:var(--floor);fill:var(--floor)}svg text.soft{fill:var(--soft)}svg text.end{text-anchor:end}\
svg text.middle{text-anchor:middle}";

/// The file of the report. It is opened before the measurement, which takes a minute.
#[derive(Debug)]
pub(super) struct HtmlFile {
    path: PathBuf,
    file: File,
    /// The file did not exist before. It is removed unless a report is written.
    new: bool,
}

impl HtmlFile {
    pub(super) fn open(path: PathBuf) -> Result<HtmlFile, CliError> {
        let (opened, new) = match File::create_new(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                (File::options().write(true).open(&path), false)
            }
            created => (created, true),
        };
        let file = opened.map_err(CliError::io("open for --html", &path))?;
        Ok(HtmlFile { path, file, new })
    }

    /// Replaces the content of the file.
    pub(super) fn write(mut self, page: &str) -> Result<(), CliError> {
        let regular = self.file.metadata().is_ok_and(|metadata| metadata.is_file());
        let truncated = if regular { self.file.set_len(0) } else { Ok(()) };
        truncated
            .and_then(|()| self.file.write_all(page.as_bytes()))
            .map_err(CliError::io("write", &self.path))?;
        self.new = false;
        Ok(())
    }
}

impl Drop for HtmlFile {
    fn drop(&mut self) {
        if self.new {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Text that is safe between tags and in quotes.
pub(super) fn escaped(text: impl Display) -> String {
    let escapes = [("&", "&amp;"), ("<", "&lt;"), (">", "&gt;"), ("\"", "&quot;"), ("'", "&#39;")];
    escapes.iter().fold(text.to_string(), |text, (meant, escape)| text.replace(meant, escape))
}

pub(super) fn page(report: &Report) -> String {
    let machine = &report.machine;
    let notes: String = report.notes.iter().map(|note| format!("<li>{}</li>", escaped(note))).collect();
    let notes = if notes.is_empty() { notes } else { format!("<ul class=\"soft\">{notes}</ul>\n") };
    let title = escaped(format!("stratalog bench: {}", machine.place()));
    let facts = [
        format!("stratalog {}, {}", report.stratalog, machine.measured_at),
        machine.hardware(),
        report.scope(),
    ];
    let facts = facts.map(escaped).join("<br/>");
    let conclusion = escaped(&report.conclusion.words);
    let note = "<p class=\"soft\">Floor and log take turns. A ratio is that of one round. Shown are the median and \
                the range of all rounds, and the latencies of all rounds together. Of unsynced appends and point \
                reads one in 16 is timed.</p>";
    let sections = [
        ("The log beside the floor", plots::ratios(&report.figures)),
        ("Rates", table(&tables::rates(report))),
        ("Latency", plots::latencies(&report.figures)),
        ("Latency, microseconds", table(&tables::latencies(report))),
        ("What limits each", table(&tables::limits(report))),
        ("What was done", format!("{}\n{note}", table(&tables::workloads(report)))),
    ];
    let sections: String =
        sections.iter().map(|(head, body)| format!("<h2>{}</h2>\n{body}\n", escaped(head))).collect();
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\"/>\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"/>\n\
         <title>{title}</title>\n<style>{STYLE}</style>\n</head>\n<body>\n\
         <h1>{title}</h1>\n<p class=\"soft\">{facts}</p>\n<p class=\"conclusion\">{conclusion}</p>\n{notes}{sections}\
         </body>\n</html>\n"
    )
}

fn table(table: &Table) -> String {
    let row = |tag: &str, cells: &mut dyn Iterator<Item = &str>| {
        let cells = cells.enumerate().map(|(column, cell)| {
            let words = column > 0 && table.text.contains(&column);
            let class = if words { " class=\"words\"" } else { "" };
            format!("<{tag}{class}>{}</{tag}>", escaped(cell))
        });
        format!("<tr>{}</tr>\n", cells.collect::<String>())
    };
    let head = row("th", &mut table.head.iter().copied());
    let rows: String =
        table.rows.iter().map(|row_| row("td", &mut row_.iter().map(String::as_str))).collect();
    format!("<div class=\"wide\"><table>\n<thead>{head}</thead>\n<tbody>{rows}</tbody>\n</table></div>")
}
