//! What a person sees in a narrow terminal.

use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};

use crate::program::*;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

/// Runs a command with standard error in a terminal of so many columns. Returns what was drawn, frame by frame.
fn frames(line: &str, columns: u16) -> Vec<String> {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&master).unwrap();
    unlockpt(&master).unwrap();
    let name = ptsname(&master, Vec::new()).unwrap().into_string().unwrap();
    let terminal: OwnedFd = std::fs::File::options().read(true).write(true).open(name).unwrap().into();
    let size = Winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(terminal.as_fd(), size).unwrap();
    let mut command = stratalog();
    command.args(line.split_ascii_whitespace()).stdout(std::process::Stdio::null()).stderr(terminal);
    // Progress bars are hidden if TERM is unset or "dumb".
    command.env("TERM", "xterm").env_remove("NO_COLOR");
    let mut child = command.spawn().unwrap();
    // The command's end of the terminal is its own by now.
    drop(command);
    let mut drawn = Vec::new();
    // It ends with an error once the other end is closed.
    let _ = std::fs::File::from(master).read_to_end(&mut drawn);
    assert!(child.wait().unwrap().success());
    let drawn = String::from_utf8_lossy(&drawn).into_owned();
    let frames = drawn.split(['\r', '\n', '\u{1b}']).map(|frame| {
        match frame.split_once(|c: char| c.is_alphabetic()) {
            // The end of an escape code.
            Some((code, text)) if code.starts_with('[') => text.to_owned(),
            _ => frame.to_owned(),
        }
    });
    frames.filter(|frame| !frame.trim().is_empty()).collect()
}

#[test]
fn the_progress_fits_a_narrow_terminal_and_moves_while_it_compares() {
    let place = Place::new();
    let dir = place.shown("log");
    let input = place.file("input", &sample().repeat(8));
    for command in [
        format!("ingest {input} --dir {dir} --durability buffered"),
        format!("ingest {input} --dir {dir} --resume"),
        format!("verify {dir}"),
    ] {
        let frames = frames(&command, 64);
        assert!(frames.len() > 1, "{command}: {frames:?}");
        for frame in &frames {
            assert!(frame.chars().count() <= 64, "{command}: {frame:?}");
        }
        if command.ends_with("--resume") {
            let comparing = frames.iter().filter(|frame| frame.contains("comparing"));
            let moved = comparing.filter(|frame| !frame.contains(" 0 B/")).count();
            assert!(moved > 0, "{frames:?}");
        }
    }
}
