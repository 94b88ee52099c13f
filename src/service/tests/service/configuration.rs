//! A configuration that is wrong says what is expected.

use std::process::{Command, Output};

use stratalog_service::Config;

use crate::backend::TestLog;

fn stratalogd(arguments: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stratalogd"));
    command.args(arguments).envs(variables.iter().copied()).output().unwrap()
}

fn written(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    file
}

#[test]
fn file_then_environment_then_flags() {
    let file = written(
        "listen = \"127.0.0.1:1\"\ndrain_ms = 7\n[limits]\nmax_concurrent_requests = 5\nmax_connections = 6\n",
    );
    let arguments = ["--print-config", "--listen", "127.0.0.1:2", "--config", file.path().to_str().unwrap()];
    let printed = stratalogd(&arguments, &[("STRATALOG_LIMITS__MAX_CONCURRENT_REQUESTS", "9")]);
    let printed = String::from_utf8(printed.stdout).unwrap();
    for said in
        ["listen = \"127.0.0.1:2\"", "drain_ms = 7", "max_concurrent_requests = 9", "max_connections = 6"]
    {
        assert!(printed.contains(said), "expected {said}, found {printed}");
    }
    // Kubernetes sets these for a service of that name.
    let told = [("STRATALOG_PORT", "tcp://10.0.0.1:50051"), ("STRATALOG_SERVICE_HOST", "10.0.0.1")];
    assert!(stratalogd(&["--print-config"], &told).status.success());
    // What is printed is a configuration.
    let again = written(&printed);
    let repeated = stratalogd(&["--print-config", "--config", again.path().to_str().unwrap()], &[]);
    assert_eq!(String::from_utf8(repeated.stdout).unwrap(), printed);
}

#[test]
fn a_wrong_key_or_value_is_named_with_what_is_right() {
    let wrong = [
        ("listen_on = 1", "did you mean \"listen\"?"),
        ("[limits]\nmax_message_byte = 1", "did you mean \"max_message_bytes\"?"),
        ("listen = \"here\"", "listen"),
        ("status_listen = \"127.0.0.1\"", "expected an IP address and a port"),
        ("directory = \"\"", "directory must not be empty"),
        ("durability = \"maybe\"", "sync"),
        ("[limits]\nmax_concurrent_requests = -1", "requests"),
        ("[limits]\nmax_message_bytes = 0", "expected 65536 to"),
        ("[tls]\nkey = \"a\"", "certificate"),
    ];
    for (text, said) in wrong {
        let file = written(text);
        let output = stratalogd(&["--config", file.path().to_str().unwrap()], &[]);
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.code() == Some(2) && error.contains(said),
            "{text}: expected {said}, found {error}"
        );
    }
    let missing = stratalogd(&["--config", "/nowhere/at/all"], &[]);
    assert!(String::from_utf8(missing.stderr).unwrap().contains("/nowhere/at/all"));
    let no_port = stratalogd(&["--listen", "127.0.0.1"], &[]);
    assert!(String::from_utf8(no_port.stderr).unwrap().contains("expected an IP address and a port"));
}

#[test]
fn positions_of_another_log_are_read_before_anything_is_served() {
    let log = TestLog::new();
    let location = log.arguments();
    let start = |positions: &str| {
        let file = written(positions);
        let mut arguments = vec!["--positions", file.path().to_str().unwrap()];
        arguments.extend(location.iter().map(String::as_str));
        // A port that nothing can listen on: it ends after it has read them.
        String::from_utf8(stratalogd(&[&arguments[..], &["--listen", "192.0.2.1:1"]].concat(), &[]).stderr)
            .unwrap()
    };
    for wrong in ["a 1", "c0110000-0000-4000-8000-000000000001", "c0110000-0000-4000-8000-000000000001 -1"] {
        assert!(start(wrong).contains("line 1 must have a collection ID"), "{wrong}");
    }
    assert!(start("c0110000-0000-4000-8000-000000000001 5000\n").contains("listen"));
}

#[test]
fn the_defaults_are_those_of_the_page() {
    let defaults: toml::Table = toml::from_str(&Config::default().to_toml()).unwrap();
    let page = include_str!("../../../../docs/service.md");
    let mut compared = 0;
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<_> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        let (key, due) = (cells[1], cells[2]);
        let mut found = None;
        let mut table = Some(&defaults);
        for part in key.split('.') {
            found = table.and_then(|table| table.get(part));
            table = found.and_then(toml::Value::as_table);
        }
        if let Some(found) = found {
            assert_eq!(found.to_string().trim_matches('"'), due, "{key}");
            compared += 1;
        }
    }
    assert_eq!(compared, 14);
}

#[test]
fn errors_have_the_form_that_was_asked_for() {
    let told = [("STRATALOG_LOG_FORMAT", "json"), ("STRATALOG_BACKEND", "postgres://log@here/log")];
    let said = stratalogd(&["--dir", "log"], &told).stderr;
    let said: serde_json::Value = serde_json::from_slice(&said).unwrap();
    assert!(said["message"].as_str().unwrap().contains("--dir") && said["level"] == "error", "{said}");
}
