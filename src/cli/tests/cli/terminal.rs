//! Terminal output: progress bars and escaping of control characters.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::support::*;

/// Runs a command with standard error attached to a terminal. Returns each frame that was drawn.
fn frames(line: &str, columns: u16) -> Vec<String> {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&master).unwrap();
    unlockpt(&master).unwrap();
    let name = ptsname(&master, Vec::new()).unwrap().into_string().unwrap();
    let mut terminal = File::options().read(true).write(true).open(name).unwrap();
    let size = Winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&terminal, size).unwrap();
    let mut command = stratalog();
    command.args(line.split_ascii_whitespace()).stdout(std::process::Stdio::null());
    command.stderr(terminal.try_clone().unwrap());
    // Progress bars are hidden if TERM is unset or "dumb".
    command.env("TERM", "xterm").env_remove("NO_COLOR");
    let mut child = command.spawn().unwrap();
    // Not every system ends a read when the terminal is closed, so a NUL marks the end of the output.
    let waiter = std::thread::spawn(move || {
        let status = child.wait().unwrap();
        terminal.write_all(b"\0").unwrap();
        status
    });
    let mut screen = testkit::with_timeout(move || {
        let mut screen = Vec::new();
        BufReader::new(File::from(master)).read_until(0, &mut screen).unwrap();
        screen
    });
    assert_eq!(screen.pop(), Some(0));
    assert!(waiter.join().unwrap().success());
    let screen = String::from_utf8_lossy(&screen).into_owned();
    let frames = screen.split(['\r', '\n', '\u{1b}']).map(|frame| {
        match frame.split_once(|c: char| c.is_alphabetic()) {
            // Strip the rest of the escape sequence.
            Some((code, text)) if code.starts_with('[') => text.to_owned(),
            _ => frame.to_owned(),
        }
    });
    frames.filter(|frame| !frame.trim().is_empty()).collect()
}

#[test]
fn progress_fits_narrow_terminal_and_advances_during_resume() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let input = tmp.file("input", &sample());
    for command in [
        format!("ingest {input} --dir {dir} --load-id a --durability buffered"),
        format!("ingest {input} --dir {dir} --load-id a"),
        format!("verify {dir}"),
    ] {
        let frames = frames(&command, 64);
        assert!(frames.len() > 1, "{command}: {frames:?}");
        for frame in &frames {
            assert!(frame.chars().count() <= 64, "{command}: {frame:?}");
        }
        if command.ends_with("--load-id a") {
            let comparing = frames.iter().filter(|frame| frame.contains("comparing"));
            let advanced = comparing.filter(|frame| !frame.contains(" 0 B/")).count();
            assert!(advanced > 0, "{frames:?}");
        }
    }
}

#[test]
fn cursor_names_are_escaped() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 9);
    let name = "a\u{1b}[31mb\nc";
    for flags in [&["--advance", name, "--to", "3"][..], &[], &["--advance", name, "--to", "2"]] {
        let mut command = stratalog();
        command.args(["cursors", "--dir", &dir, "--collection", "b"]).args(flags);
        let output = CliOutput::from(command.output().unwrap());
        let text = [output.stdout, output.stderr.into_bytes()].concat();
        assert!(!text.contains(&0x1b), "{}", String::from_utf8_lossy(&text));
    }
    let mut command = stratalog();
    command.args(["ingest", "--dir", &dir, "--collection", ""]);
    assert_eq!(command.output().unwrap().status.code(), Some(2));
}

#[test]
fn file_and_cursor_names_are_escaped_in_reports() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 9);
    std::fs::write(tmp.path("log/\u{1b}[31mred"), "").unwrap();
    let log = stratalog::Log::open(tmp.path("log")).unwrap();
    log.stream(stratalog::StreamId::named("a"))
        .cursor("\u{1b}[32mgreen")
        .advance(stratalog::SeqId(1))
        .unwrap();
    log.stream(stratalog::StreamId::named("b")).purge(stratalog::SeqId(9)).unwrap();
    log.close().unwrap();
    for command in ["stat", "stat --segments", "verify", "inspect"] {
        let path = if command == "inspect" { format!("{dir}/checkpoint-0") } else { dir.clone() };
        let output = run(&format!("{command} {path}"));
        let text = [output.stdout, output.stderr.into_bytes()].concat();
        assert!(!text.contains(&0x1b), "{command}: {}", String::from_utf8_lossy(&text));
    }
}
