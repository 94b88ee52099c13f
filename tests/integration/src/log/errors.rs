//! The text of an error names each cause once, and the way out.

use std::fmt;
use std::io;
use std::sync::Arc;

use stratalog::{Batch, Error, Log, SeqId, StreamId};
use testkit::remove_directory;

fn failed(source: io::Error) -> Error {
    Error::Io { operation: "write", file: "a".into(), source: Arc::new(source) }
}

fn poisoned(cause: &Error) -> Error {
    Error::Poisoned(Arc::new(cause.clone()))
}

fn chain(error: &dyn std::error::Error) -> String {
    let rest = error.source().map_or(String::new(), |source| format!(": {}", chain(source)));
    format!("{error}{rest}")
}

#[test]
fn a_chain_prints_each_cause_once() {
    #[derive(Debug)]
    struct Outer(io::Error);
    impl fmt::Display for Outer {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("outer")
        }
    }
    impl std::error::Error for Outer {
        fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
            Some(&self.0)
        }
    }
    let plain = failed(io::Error::other("inner"));
    let nested = failed(io::Error::other(Outer(io::Error::other("inner"))));
    for error in [plain.clone(), poisoned(&plain), nested.clone(), poisoned(&nested)] {
        let text = chain(&error);
        assert_eq!(text.matches("inner").count(), 1, "{text}");
        assert!(text.matches("outer").count() <= 1, "{text}");
        assert_eq!(text.matches("write a").count(), 1, "{text}");
    }
}

#[test]
fn an_error_of_a_file_names_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display().to_string();
    let file = dir.path().join("file");
    std::fs::write(&file, "theirs").unwrap();
    let error = Log::open(&file).unwrap_err();
    assert!(matches!(error, Error::NotALog { .. }) && error.to_string().contains("found a file"), "{error}");

    let log = Log::open(dir.path().join("log")).unwrap();
    log.append(StreamId::default(), &Batch::one(b"one")).unwrap();
    remove_directory(&dir.path().join("log"));
    for error in [
        log.append(StreamId::default(), &Batch::one(b"two")).unwrap_err(),
        log.append(StreamId::default(), &Batch::one(b"three")).unwrap_err(),
        log.checkpoint().unwrap_err(),
    ] {
        assert!(error.to_string().contains(&format!("{place}/log/")), "{error}");
    }
}

#[test]
fn nobody_is_told_to_stop_the_own_process() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path()).unwrap();
    let error = Log::open(dir.path()).unwrap_err().to_string();
    assert!(error.contains("in this process") && !error.contains("stop"), "{error}");
    log.close().unwrap();
}

#[test]
fn bounds_are_named_by_the_records_they_include() {
    let gone = |first, next| Error::Gone { first: SeqId(first), next: SeqId(next) }.to_string();
    assert!(gone(5, 9).contains("SeqIds 5 to 8;"), "{}", gone(5, 9));
    assert!(gone(5, 6).contains("SeqId 5;"), "{}", gone(5, 6));
}

#[test]
fn a_cursor_that_moves_the_wrong_way_names_the_call_for_the_other_one() {
    let refused = |at, asked| {
        let (at, asked) = (SeqId(at), SeqId(asked));
        Error::CursorDirection {
            stream: StreamId::default(),
            cursor: "c".into(),
            current: at,
            requested: asked,
        }
        .to_string()
    };
    assert!(refused(9, 5).contains("at least SeqId 9") && refused(9, 5).ends_with("use rollback_cursor"));
    assert!(refused(5, 9).contains("at most SeqId 5") && refused(5, 9).ends_with("use advance_cursor"));
}
