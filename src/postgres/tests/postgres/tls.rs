//! TLS negotiation for combinations of URL parameters and environment variables.

use std::path::Path;
use std::process::Command;

use crate::servers::PrivateServer;
use crate::support::{address, options, schema, sql};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../service/tests/data");
const ENCRYPTED: &str = "ssl: t";
const PLAINTEXT: &str = "ssl: f";

/// Connects once per (URL parameters, environment, expected output), in a child process that has that
/// environment.
fn check(server: &PrivateServer, cases: &[(&str, &str, &str)]) {
    for (parameters, variables, expected) in cases {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "tls::report_encryption", "--include-ignored", "--nocapture"])
            .current_dir(DATA)
            .envs([
                ("TEST_POSTGRES", server.address.as_str()),
                ("TEST_PARAMETERS", parameters),
                ("HOME", DATA),
            ])
            .envs(variables.split_whitespace().map(|variable| variable.split_once('=').unwrap()))
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && stdout.contains(expected), "{parameters} {variables}: {output:?}");
    }
}

/// Copies a file to the server and points a setting at it. The server writes the file because it must own its
/// key.
fn install(server: &PrivateServer, setting: &str, name: &str) {
    let text = std::fs::read_to_string(Path::new(DATA).join(name)).unwrap();
    let lines = format!("select unnest(string_to_array('{}', E'\\n'))", text.trim());
    sql(&server.address, &format!("copy ({lines}) to program 'umask 077; cat > {name}'"));
    server.set(setting, name);
}

#[test]
#[ignore = "runs as a child process of another test"]
fn report_encryption() {
    let (name, parameters) = (schema(), std::env::var("TEST_PARAMETERS").unwrap_or_default());
    match options("encrypted").connect(&format!("{}?application_name={name}&{parameters}", address())) {
        Ok(_ingest) => {
            let query = "select bool_and(ssl) from pg_stat_ssl join pg_stat_activity using (pid)";
            let plain = format!("{}?sslmode=disable", address());
            println!("ssl: {}", sql(&plain, &format!("{query} where application_name = '{name}'")));
        }
        Err(error) => {
            assert_eq!(error.kind(), stratalog::ErrorKind::InvalidArgument, "{error}");
            println!("{error}");
        }
    }
}

#[test]
fn tls_settings_are_enforced() {
    let server = PrivateServer::start();
    let no_tls = "does not support TLS";
    check(
        &server,
        &[
            ("", "", PLAINTEXT),
            ("sslmode=prefer", "", PLAINTEXT),
            ("", "PGSSLMODE=require", no_tls),
            ("", "PGREQUIRESSL=1", no_tls),
            ("", "PGSSLMODE=verify-full PGSSLROOTCERT=root.pem", no_tls),
            ("sslmode=require", "", no_tls),
            ("sslmode=prefer&sslrootcert=root.pem", "", no_tls),
        ],
    );

    install(&server, "ssl_cert_file", "server.pem");
    install(&server, "ssl_key_file", "server.key");
    server.set("ssl", "on");
    let untrusted = "invalid peer certificate";
    check(
        &server,
        &[
            ("", "", ENCRYPTED),
            ("sslmode=allow", "", ENCRYPTED),
            ("sslmode=prefer", "", ENCRYPTED),
            ("sslmode=require", "PGSSLMODE=disable", ENCRYPTED),
            ("sslmode=disable&ssl%6dode=require", "", ENCRYPTED),
            ("sslmode=verify-ca&sslrootcert=root.pem", "", ENCRYPTED),
            ("sslmode=verify-full&sslrootcert=.%2Froot.pem", "", ENCRYPTED),
            ("sslrootcert=root.pem", "PGSSLMODE=disable", ENCRYPTED),
            ("", "PGSSLMODE=verify-full PGSSLROOTCERT=root.pem PGGSSENCMODE=disable", ENCRYPTED),
            ("sslmode=disable", "PGSSLMODE=require PGSSLROOTCERT=root.pem", PLAINTEXT),
            ("", "PGSSLMODE=disable", PLAINTEXT),
            ("sslrootcert=client.pem", "", untrusted),
            ("sslmode=require", "PGSSLROOTCERT=client.pem", untrusted),
            ("sslrootcert=server.key", "", "no PEM certificates"),
            ("sslrootcert=system", "", "not supported"),
            ("sslmode=disable&sslrootcert=root.pem", "", "conflicts"),
            ("sslmode=verify-ca", "", "needs a root certificate"),
            ("", "PGSSLMODE=verify-full", "needs a root certificate"),
            ("", "PGSSLMODE=verify_full", "invalid sslmode"),
            ("", "PGCHANNELBINDING=require", "channel binding"),
            ("sslcert=client.pem", "", "sslcert"),
            ("", "PGSSLCERT=client.pem", "PGSSLCERT"),
            ("", "PGSSLCRL=revoked.pem", "PGSSLCRL"),
            ("", "PGGSSENCMODE=require", "PGGSSENCMODE"),
            ("", "PGSSLMINPROTOCOLVERSION=TLSv1.3", "PGSSLMINPROTOCOLVERSION"),
            ("", "PGSERVICE=production", "PGSERVICE"),
        ],
    );

    install(&server, "ssl_cert_file", "server-v1.pem");
    check(
        &server,
        &[("", "", ENCRYPTED), ("sslmode=require", "", ENCRYPTED), ("sslrootcert=root.pem", "", untrusted)],
    );
}
