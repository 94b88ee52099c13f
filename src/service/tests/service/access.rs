//! Which configurations may serve beyond loopback. `--print-config` makes the same check as a start, and opens no port.

use std::process::Command;

use crate::support::*;

fn refusal(variables: &[(&str, &str)]) -> Option<String> {
    let output =
        Command::new(STRATALOGD).arg("--print-config").envs(variables.iter().copied()).output().unwrap();
    (!output.status.success()).then(|| String::from_utf8(output.stderr).unwrap())
}

#[test]
fn public_address_needs_authentication_or_consent() {
    let tokens = temp_file("secret");
    for address in ["0.0.0.0:50051", "[::]:50051", "192.0.2.1:50051", "[::ffff:192.0.2.1]:50051"] {
        let listen = ("STRATALOG_LISTEN", address);
        let error = refusal(&[listen]).unwrap();
        assert!(error.contains("token_file") && error.contains("--allow-anonymous"), "{error}");
        assert_eq!(refusal(&[listen, ("STRATALOG_ALLOW_ANONYMOUS", "true")]), None);
        assert_eq!(refusal(&[listen, ("STRATALOG_TOKEN_FILE", tokens.path().to_str().unwrap())]), None);
    }
    for address in ["127.0.0.1:50051", "127.1.2.3:50051", "[::1]:50051", "[::ffff:127.0.0.1]:50051"] {
        assert_eq!(refusal(&[("STRATALOG_LISTEN", address)]), None);
    }
}

#[test]
fn encryption_alone_is_not_authentication() {
    let mut variables = vec![
        ("STRATALOG_LISTEN", "0.0.0.0:50051"),
        ("STRATALOG_TLS__CERTIFICATE", "server.pem"),
        ("STRATALOG_TLS__KEY", "server.key"),
    ];
    assert!(refusal(&variables).unwrap().contains("tls.client_ca"));
    variables.push(("STRATALOG_TLS__CLIENT_CA", "clients.pem"));
    assert_eq!(refusal(&variables), None);
}

#[test]
fn tokens_do_not_protect_the_port_for_chroma() {
    let variables = [("STRATALOG_CHROMA_LISTEN", "0.0.0.0:50052"), ("STRATALOG_TOKEN_FILE", "tokens")];
    assert!(refusal(&variables).unwrap().contains("chroma_listen has no authentication"));
}

#[test]
fn token_of_a_client_is_not_mistaken_for_protection() {
    let log = TestLog::new();
    let output = Daemon::command(&log).env("STRATALOG_TOKEN", "hunter2").output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && error.contains("STRATALOG_TOKEN_FILE"), "{error}");
    assert!(!error.contains("hunter2"), "{error}");
}

#[test]
fn image_does_not_start_without_authentication() {
    let words = include_str!("../../../../docs/deploy/Containerfile")
        .lines()
        .filter_map(|line| line.strip_prefix("ENV "));
    let variables: Vec<_> =
        words.flat_map(str::split_whitespace).filter_map(|word| word.split_once('=')).collect();
    assert!(refusal(&variables).unwrap().contains("token_file"));
}
