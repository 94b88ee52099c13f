//! Configuration precedence, defaults and error messages.

use std::process::{Command, Output};

use stratalog_service::Config;

use crate::support::*;

fn stratalogd(arguments: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(STRATALOGD);
    command.args(arguments).envs(variables.iter().copied()).output().unwrap()
}

#[test]
fn flags_override_environment_and_file() {
    let file = temp_file(
        "listen = \"127.0.0.1:1\"\ndrain_ms = 7\n\
         [limits]\nmax_concurrent_requests = 5\nmax_connections = 6\n",
    );
    let arguments = ["--print-config", "--listen", "127.0.0.1:2", "--config", file.path().to_str().unwrap()];
    let output = stratalogd(&arguments, &[("STRATALOG_LIMITS__MAX_CONCURRENT_REQUESTS", "9")]);
    let output = String::from_utf8(output.stdout).unwrap();
    for expected in
        ["listen = \"127.0.0.1:2\"", "drain_ms = 7", "max_concurrent_requests = 9", "max_connections = 6"]
    {
        assert!(output.contains(expected), "expected {expected}, found {output}");
    }
    // The output is itself a valid configuration file.
    let file = temp_file(&output);
    let round_trip = stratalogd(&["--print-config", "--config", file.path().to_str().unwrap()], &[]);
    assert_eq!(String::from_utf8(round_trip.stdout).unwrap(), output);
}

#[test]
fn variables_injected_by_kubernetes_are_ignored() {
    let mut command = Command::new(STRATALOGD);
    for service in ["STRATALOG", "STRATALOG_DB_RW", "STRATALOG_TLS", "STRATALOG_LIMITS__2"] {
        for (suffix, value) in [
            ("SERVICE_HOST", "10.0.0.1"),
            ("SERVICE_PORT", "53"),
            ("SERVICE_PORT_GRPC_WEB", "53"),
            ("PORT", "tcp://10.0.0.1:53"),
            ("PORT_53_TCP", "tcp://10.0.0.1:53"),
            ("PORT_53_TCP_PROTO", "tcp"),
            ("PORT_53_TCP_PORT", "53"),
            ("PORT_53_UDP_ADDR", "10.0.0.1"),
        ] {
            command.env(format!("{service}_{suffix}"), value);
        }
    }
    let output = command.arg("--print-config").output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), Config::default().to_toml(), "{output:?}");
}

#[test]
fn variables_are_parsed_as_the_type_of_their_key() {
    for directory in ["2026", "007", "1.50", "true", "[a]"] {
        let output = stratalogd(
            &["--print-config"],
            &[("STRATALOG_DIRECTORY", directory), ("STRATALOG_ALLOW_RESET", "true")],
        );
        let config: Config = toml::from_str(&String::from_utf8_lossy(&output.stdout)).unwrap();
        assert_eq!((config.directory, config.allow_reset), (directory.into(), true), "{output:?}");
    }
    for (key, value, problem) in [
        ("drain_ms", "soon", "expected a non-negative integer"),
        ("limits.max_connections", "-1", "expected a non-negative integer"),
        ("allow_reset", "maybe", "expected true or false"),
        ("durability", "none", "expected sync or buffered"),
        ("limits", "1", "expected a table of settings"),
        ("lisen", "1", "unknown key; did you mean \"listen\"?"),
        ("port", "50051", "unknown key; expected one of listen,"),
    ] {
        let name = format!("STRATALOG_{}", key.to_uppercase().replace('.', "__"));
        let error = String::from_utf8(stratalogd(&["--print-config"], &[(&name, value)]).stderr).unwrap();
        assert!(
            error.contains(&format!("invalid configuration: {key} (set by {name}): {problem}")),
            "{error}"
        );
    }
}

/// `--print-config` has written both values, and neither asks for anything that PostgreSQL lacks.
#[test]
fn postgres_accepts_either_value_of_recycle() {
    for recycle in [false, true] {
        let file = temp_file(&format!("recycle = {recycle}\nbackend = \"postgres://db/log\""));
        let output = stratalogd(&["--print-config", "--config", file.path().to_str().unwrap()], &[]);
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn invalid_settings_are_explained() {
    let cases = [
        ("listen_on = 1", "did you mean \"listen\"?"),
        ("[limits]\nmax_message_byte = 1", "did you mean \"max_message_bytes\"?"),
        ("listen = \"here\"", "listen"),
        ("status_listen = \"127.0.0.1\"", "expected an IP address and a port"),
        ("directory = \"\"", "directory must not be empty"),
        ("read_mode = \"mapped\"\nbackend = \"postgres://db/log\"", "read_mode requires"),
        ("durability = \"buffered\"\nbackend = \"postgres://db/log\"", "durability requires"),
        ("max_disk_bytes = 100_000_000\nbackend = \"postgres://db/log\"", "max_disk_bytes requires"),
        ("checkpoint_bytes = 1", "expected 65536 to"),
        ("checkpoint_bytes = 65536\nbackend = \"postgres://db/log\"", "checkpoint_bytes requires"),
        ("[postgres]\npool_size = 1", "expected 2 to"),
        ("[postgres]\npool_size = 8", "require a PostgreSQL backend"),
        ("durability = \"maybe\"", "sync"),
        ("[limits]\nmax_concurrent_requests = -1", "requests"),
        ("[limits]\nmax_message_bytes = 0", "expected 65536 to"),
        ("[limits]\nmax_memory_bytes = 100_000_000", "six times limits.max_message_bytes"),
        ("[tls]\nkey = \"a\"", "certificate"),
    ];
    for (text, expected) in cases {
        let file = temp_file(text);
        let output = stratalogd(&["--config", file.path().to_str().unwrap()], &[]);
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.code() == Some(2) && error.contains(expected),
            "{text}: expected {expected}, found {error}"
        );
    }
    let missing = stratalogd(&["--config", "/nowhere/at/all"], &[]);
    assert!(String::from_utf8(missing.stderr).unwrap().contains("/nowhere/at/all"));
    let no_port = stratalogd(&["--listen", "127.0.0.1"], &[]);
    assert!(String::from_utf8(no_port.stderr).unwrap().contains("expected an IP address and a port"));
}

#[test]
fn system_database_address_is_validated() {
    let load = |address| stratalogd(&["--print-config"], &[("STRATALOG_CHROMA_SYSDB", address)]);
    for address in ["sysdb:50051", "http://sysdb.chroma:50051/", "[::1]:1"] {
        assert!(load(address).status.success(), "{address}");
    }
    for address in
        ["", "sysdb", "https://sysdb:50051", "postgres://chroma:secret@db:5432/sysdb", "a:secret@db:5432"]
    {
        let error = String::from_utf8(load(address).stderr).unwrap();
        assert!(error.contains("chroma_sysdb: expected") && !error.contains("secret"), "{address}: {error}");
    }
}

#[test]
fn defaults_match_documentation() {
    let defaults: toml::Table = toml::from_str(&Config::default().to_toml()).unwrap();
    let help = String::from_utf8(stratalogd(&["--help"], &[]).stdout).unwrap();
    let mut count = 0;
    for (key, documented) in help.lines().filter_map(|line| line.trim().split_once(" = ")) {
        let mut value = None;
        let mut table = Some(&defaults);
        for part in key.split('.') {
            value = table.and_then(|table| table.get(part));
            table = value.and_then(toml::Value::as_table);
        }
        if let Some(value) = value {
            assert_eq!(value.to_string(), documented, "{key}");
            count += 1;
        }
    }
    assert_eq!(count, 26);
}

#[test]
fn startup_errors_use_configured_log_format() {
    let variables = [("STRATALOG_LOG_FORMAT", "json"), ("STRATALOG_BACKEND", "postgres://log@here/log")];
    let stderr = stratalogd(&["--dir", "log"], &variables).stderr;
    let entry: serde_json::Value = serde_json::from_slice(&stderr).unwrap();
    assert!(entry["message"].as_str().unwrap().contains("--dir") && entry["level"] == "error", "{entry}");
}
