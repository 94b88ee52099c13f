//! Passwords, tokens and private keys never appear in output, and TLS settings are never ignored.

use std::process::Command;
use std::time::Duration;

use stratalog::StreamId;
use stratalog::ingest::{Ingest, OperationRecord};
use stratalog_client::ClientOptions;
use stratalog_service::Config;

use crate::support::*;

const SECRET: &str = "hunter2";

const MALFORMED: [&str; 17] = [
    "host=db port=x password=hunter2",
    "password = 'x hunter2' host = db port = x",
    "Server=db;Password=hunter2",
    "log:hunter2@db/log",
    "postgres:/log:hunter2@db/log",
    "postgress://db/log?password=hunter2",
    "postgres://log:x@hunter2@db/log",
    "postgres://log:x@y?hunter2=z@db/log",
    "postgres://log:x hunter2@db/log",
    "postgres://log:hunter2/log",
    "postgres://db:5432?password=x@hunter2",
    "postgres://db/log?password=x&hunter2=y",
    "postgres://db/log&password=hunter2",
    "postgres://db/log?schema=a?password=hunter2",
    "postgres://db/log?sslrootcert=a;password=hunter2",
    "postgres://db/log?sslpassword=hunter2",
    "http://log:hunter2@db:1",
];

/// Runs the daemon to completion and checks that it leaks no secret. Returns its success and its output.
fn run(arguments: &[&str], variables: &[(&str, &str)], config: &str) -> (bool, String) {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("config"), config).unwrap();
    let output = Command::new(STRATALOGD)
        .current_dir(&directory)
        .args(arguments)
        // No interface has this address, so a configuration that is wrongly accepted cannot hang the test.
        .env("STRATALOG_LISTEN", "192.0.2.1:1")
        .env("STRATALOG_ALLOW_ANONYMOUS", "true")
        .envs(CREATE_LOG)
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!text.contains(SECRET), "{arguments:?} {config}: {text}");
    for entry in directory.path().read_dir().unwrap() {
        let name = entry.unwrap().file_name();
        assert!(name == "config" || name == "stratalog-data", "{arguments:?} created {name:?}");
    }
    (output.status.success(), text)
}

#[test]
fn printed_configuration_is_redacted() {
    for address in [
        "postgres://log:hunter2@north,[::1]:5433/log",
        "postgres://log@db/a?password=hunter2&sslmode=require",
        "postgres://log@db/log?schema=second&sslrootcert=/etc/root.pem",
    ] {
        let (_, text) = run(&["--print-config", "--backend", address], &[], "");
        assert!(text.contains(&address.replace(SECRET, "[REDACTED]")), "{text}");
    }
    for address in MALFORMED {
        let variables = [("STRATALOG_BACKEND", address), ("STRATALOG_TRACE_ENDPOINT", address)];
        assert!(run(&["--print-config"], &variables, "").0);
        assert!(run(&["--help"], &variables, "").0);
        let mut config = Config::default();
        (config.backend, config.trace_endpoint) = (Some(address.into()), Some(address.into()));
        assert!(!format!("{config:?}").contains(SECRET));
    }
    let (_, text) = run(&["--backend", "postgres://log:[REDACTED]@db/log"], &[], "");
    assert!(text.contains("--print-config"), "{text}");
}

#[test]
#[cfg(feature = "postgres")]
fn several_databases_are_rejected() {
    let list = "north=postgres://log:hunter2@a/log south=postgres://log:hunter2@b/log";
    for (is_success, text) in [
        run(&["--backend", list], &[], ""),
        run(&[], &[("STRATALOG_BACKEND", list)], ""),
        run(&["--config", "config"], &[], &format!("backend = '{list}'")),
        run(&["create", "--log", list], &[], ""),
    ] {
        assert!(!is_success && text.contains("one database"), "{text}");
    }
    assert!(run(&["--print-config", "--backend", list], &[], "").0);
}

#[test]
fn invalid_addresses_are_rejected_without_being_printed() {
    let directory = tempfile::tempdir().unwrap();
    let source = Ingest::open(directory.path()).unwrap();
    source.submit_embedding(StreamId::from_u128(1), &OperationRecord::delete("a")).unwrap();
    source.close().unwrap();
    let log = directory.path().to_str().unwrap();
    for address in MALFORMED {
        for arguments in [
            &["migrate", "--from", log, "--to", address][..],
            &["migrate", "--from", address, "--to", log],
            &["--backend", address],
            &["--print-config", "--dir", address],
            &["--config", address],
            &["--listen", address],
            &["migrate", address],
            &[address],
        ] {
            assert!(!run(arguments, &[], "").0, "{arguments:?}");
        }
    }
}

#[test]
fn configuration_errors_omit_values() {
    for (config, location) in [
        ("\nbackend = \"postgres://log:hunter2@db/log", "line 2"),
        ("backend = postgres://log:hunter2@db/log", "line 1"),
        ("token = 123456789012345678901234567890", "line 1: invalid TOML: the integer is too large"),
        ("token = 'hunter2'", "token"),
        ("token_file = 'hunter2'", "token_file"),
        ("tls = 'hunter2'", "tls"),
        ("durability = 'hunter2'", "durability"),
        ("[tls]\ncertificate = 'config'\nkey = 'hunter2'", "tls"),
        ("[tls]\ncertificate = 'config'\nkey = '-----BEGIN PRIVATE KEY-----hunter2'", "path of a PEM file"),
        ("trace_endpoint = 'http://log:hunter2@collector:4317'", "trace_endpoint"),
    ] {
        let (succeeded, text) = run(&["--config", "config"], &[], config);
        assert!(!succeeded && text.contains(location), "{config}: {text}");
    }
}

#[test]
fn invalid_tls_settings_are_rejected() {
    let certificate =
        ("STRATALOG_TLS__CERTIFICATE", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/server.pem"));
    let key = ("STRATALOG_TLS__KEY", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/server.key"));
    let empty_roots = ("STRATALOG_TLS__CLIENT_CA", "config");
    for (variables, reason) in [
        (&[certificate][..], "`key`"),
        (&[key], "`certificate`"),
        (&[empty_roots], "`certificate`"),
        (&[certificate, key, empty_roots], "tls:"),
    ] {
        let (succeeded, text) = run(&[], variables, "");
        assert!(!succeeded && text.contains(reason), "{variables:?}: {text}");
    }
}

#[test]
fn traces_are_never_dropped_or_sent_unencrypted_by_mistake() {
    let traces = |endpoint| ("STRATALOG_TRACE_ENDPOINT", endpoint);
    for (variables, reason) in [
        (&[traces("https://collector:4317")][..], "TLS and credentials are not supported"),
        (&[traces("grpcs://collector:4317")], "TLS and credentials are not supported"),
        (&[traces("http://log:hunter2@collector:4317")], "TLS and credentials are not supported"),
        (&[traces("http://collector:4317"), ("OTEL_EXPORTER_OTLP_CERTIFICATE", "a")], "OTLP_CERTIFICATE"),
    ] {
        let reason = if cfg!(feature = "otlp") { reason } else { "--features otlp" };
        let (succeeded, text) = run(&[], variables, "");
        assert!(!succeeded && text.contains(reason), "{variables:?}: {text}");
    }
}

#[test]
fn client_redacts_secrets() {
    let debug = format!("{:?}", ClientOptions::new().token(SECRET).identity("certificate", [251, 252]));
    assert!(!debug.contains(SECRET) && !debug.contains("251, 252"), "{debug}");
    for address in
        MALFORMED.into_iter().chain(["http://db:1?token=hunter2", "http://db:1#hunter2", "http://a:hunter2"])
    {
        let error = ClientOptions::new().deadline(Duration::ZERO).connect(address).unwrap_err();
        assert!(!format!("{error} {error:?}").contains(SECRET), "{error}");
    }
}

#[test]
fn client_rejects_tls_options_for_plaintext_address() {
    let options = ClientOptions::new().deadline(Duration::ZERO);
    for options in [options.clone().root_certificate("root"), options.identity("certificate", "key")] {
        let error = options.connect("http://127.0.0.1:1").unwrap_err().to_string();
        assert!(error.contains("use https://"), "{error}");
    }
}
