//! Ingest, subscribe, purge, resume, delete and kill in random order, against a model: each record is in the
//! output exactly once, nothing is ingested twice, and no command is refused without a way on.
//!
//! A few rounds; `ROUNDS=500` for more, `SEED=7` for the same again.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::program::*;

/// The files, and the collection that each is ingested into. The records of the last one are deleted again and
/// again.
const FILES: [(&str, &str); 4] = [("a", "kept"), ("b", "kept"), ("c", "purged"), ("d", "junk")];
const JUNK: &str = "junk";

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

struct Rounds {
    place: Place,
    dir: String,
    random: Random,
    /// The number of lines in each file.
    lines: BTreeMap<&'static str, u64>,
    said: Vec<String>,
}

impl Rounds {
    fn shown_history(&self) -> String {
        let from = self.said.len().saturating_sub(30);
        self.said[from..].join("\n")
    }

    /// Runs a command; kills it in the middle of it, every other time. Returns whether it ran to its end.
    fn run(&mut self, command: &str) -> bool {
        match self.random.below(4) {
            0 => self.killed(command, "KILL"),
            1 => self.killed(command, "TERM"),
            _ => {
                self.complete(command);
                true
            }
        }
    }

    fn complete(&mut self, command: &str) {
        let ran = run(command);
        self.said.push(format!("{command}: {:?} {}", ran.code, ran.stderr));
        let nothing_there = ran.stderr.contains("there is no collection");
        assert!(ran.code == Some(0) || nothing_there, "{}", self.shown_history());
    }

    fn killed(&mut self, command: &str, with: &str) -> bool {
        let child = start(command);
        std::thread::sleep(Duration::from_micros(self.random.below(30_000)));
        // It may have ended before.
        let _ =
            std::process::Command::new("kill").args([&format!("-{with}"), &child.id().to_string()]).output();
        let ended: Ran = child.wait_with_output().unwrap().into();
        self.said.push(format!("{command}, {with}: {:?} {}", ended.code, ended.stderr));
        let fine =
            matches!(ended.code, Some(0 | 130) | None) || ended.stderr.contains("there is no collection");
        assert!(fine, "{}", self.shown_history());
        ended.code == Some(0)
    }

    fn grow(&mut self, file: &'static str) {
        use std::fmt::Write;
        let more = self.random.below(60);
        let lines = self.lines.entry(file).or_default();
        let mut text = String::new();
        for n in *lines..*lines + more {
            let filler = "x".repeat((n % 7 * 900) as usize);
            writeln!(text, "{{\"id\":\"{file}{n}\",\"operation\":\"ADD\",\"document\":\"{filler}\"}}")
                .unwrap();
        }
        *lines += more;
        let path = self.place.path(file);
        let mut open = std::fs::File::options().create(true).append(true).open(path).unwrap();
        std::io::Write::write_all(&mut open, text.as_bytes()).unwrap();
    }

    fn ingest(&mut self, (file, collection): (&str, &str)) -> String {
        let (batch, producers) = (1 + self.random.below(20), 1 + self.random.below(3));
        let durability = ["sync", "buffered"][self.random.below(2) as usize];
        format!(
            "ingest {} --dir {} --collection {collection} --resume --batch {batch} --producers {producers} \
             --durability {durability}",
            self.place.shown(file),
            self.dir
        )
    }

    fn subscribe(&mut self, collection: &str) -> String {
        let batch = 1 + self.random.below(20);
        let skip = if collection == JUNK { "--skip-purged" } else { "" };
        format!(
            "subscribe --dir {} --collection {collection} --cursor c --output {} --batch {batch} {skip}",
            self.dir,
            self.place.shown(&format!("{collection}.out"))
        )
    }

    fn step(&mut self) {
        let (file, collection) = FILES[self.random.below(FILES.len() as u64) as usize];
        let dir = self.dir.clone();
        match self.random.below(10) {
            0 | 1 => self.grow(file),
            2..=4 => {
                let command = self.ingest((file, collection));
                self.run(&command);
            }
            5 | 6 => {
                let command = self.subscribe(collection);
                self.run(&command);
            }
            7 if collection != "kept" => {
                self.run(&format!("purge --dir {dir} --collection {collection} --passed"));
            }
            8 => {
                self.run(&format!("delete --dir {dir} --collection {JUNK} --yes"));
            }
            _ => self.complete(&format!("recover --dir {dir}")),
        }
    }

    fn output(&self, collection: &str) -> Vec<String> {
        ids(&std::fs::read(self.place.path(&format!("{collection}.out"))).unwrap_or_default())
    }

    /// Everything is brought to its end, and compared.
    fn check(&mut self) {
        for file in FILES {
            let command = self.ingest(file);
            self.complete(&command);
        }
        for collection in ["kept", "purged", JUNK] {
            let command = self.subscribe(collection);
            self.complete(&command);
        }
        check_whole(&self.dir);
        let history = self.shown_history();
        let listed = run(&format!("stat --dir {} --streams --json", self.dir)).json();
        let mut appended: Vec<u64> = listed["stream_list"]
            .as_array()
            .unwrap()
            .iter()
            .map(|stream| stream["records"].as_u64().unwrap())
            .collect();
        let of = |collection: &str| -> u64 {
            let files = FILES.iter().filter(|(_, of)| *of == collection);
            files.map(|(file, _)| self.lines.get(file).copied().unwrap_or(0)).sum()
        };
        let mut expected: Vec<u64> =
            ["kept", "purged", JUNK].iter().map(|collection| of(collection)).filter(|n| *n > 0).collect();
        appended.sort_unstable();
        expected.sort_unstable();
        assert_eq!(appended, expected, "ingested twice, or not at all: {history}");
        for (file, collection) in FILES {
            let ids: Vec<u64> = self
                .output(collection)
                .iter()
                .filter_map(|id| id.strip_prefix(file))
                .map(|number| number.parse().unwrap())
                .collect();
            let all: Vec<u64> = (0..self.lines.get(file).copied().unwrap_or(0)).collect();
            match collection {
                JUNK => assert!(ids.windows(2).all(|pair| pair[0] < pair[1]), "{file}: {ids:?}\n{history}"),
                _ => assert!(ids == all, "{file}: {} of {}: {ids:?}\n{history}", ids.len(), all.len()),
            }
        }
    }
}

#[test]
fn each_record_is_in_the_output_exactly_once_whatever_comes_in_between() {
    let seed = variable("SEED").unwrap_or_else(|| Random::new().below(1 << 31));
    eprintln!("SEED={seed}");
    let place = Place::new();
    let dir = place.shown("log");
    let mut rounds =
        Rounds { place, dir, random: Random::seeded(seed), lines: BTreeMap::new(), said: Vec::new() };
    for (file, _) in FILES {
        rounds.grow(file);
    }
    // The first run makes the log.
    let first = rounds.ingest(FILES[0]);
    rounds.complete(&first);
    for round in 1..=variable("ROUNDS").unwrap_or(30) {
        rounds.step();
        if round % 50 == 0 {
            rounds.check();
        }
    }
    rounds.check();
}
