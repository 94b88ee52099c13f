//! TLS and mutual TLS.
//!
//! The certificates in `tests/data` were generated with `openssl req` and `openssl x509`, for testing only.
//! They are valid for `localhost` and 127.0.0.1 for 100 years.

use std::path::{Path, PathBuf};
use std::time::Duration;

use stratalog::ingest::{Error, OperationRecord};
use stratalog::{LogOffset, StreamId};
use stratalog_client::ClientOptions;
use stratalog_service::Config;

use crate::support::*;

fn data_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)
}

fn read(name: &str) -> Vec<u8> {
    std::fs::read(data_path(name)).unwrap()
}

/// Returns a function that enables TLS by loading a configuration file.
fn enable_tls(client_ca: Option<&str>) -> impl FnOnce(&mut Config) {
    let mut text =
        format!("[tls]\ncertificate = {:?}\nkey = {:?}\n", data_path("server.pem"), data_path("server.key"));
    if let Some(roots) = client_ca {
        text += &format!("client_ca = {:?}\n", data_path(roots));
    }
    let file = temp_file(&text);
    move |config| config.tls = Config::load(Some(file.path())).unwrap().tls
}

fn submit(address: &str, options: ClientOptions) -> Result<LogOffset, Error> {
    let (client, records) = (options.connect(address)?, [OperationRecord::delete("a")]);
    Ok(client.submit_with(StreamId::from_u128(1), &records, &Default::default())?.first_log_offset)
}

/// Uses a short deadline, because the client retries a failed handshake until it expires.
fn submit_error(address: &str, options: ClientOptions) -> String {
    submit(address, options.deadline(Duration::from_millis(500))).unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn client_needs_matching_root_certificate() {
    let service = TestServer::with_config(enable_tls(None)).await;
    let address = format!("https://{}", service.address);
    let options = ClientOptions::new().root_certificate(read("root.pem"));
    assert_eq!(submit(&address, options).unwrap(), LogOffset(1));
    let error = submit_error(&address, ClientOptions::new());
    assert!(error.contains("requires a root certificate"), "{error}");
    // This certificate did not sign the server's.
    submit_error(&address, ClientOptions::new().root_certificate(read("client.pem")));
    submit_error(&format!("http://{}", service.address), ClientOptions::new());
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mutual_tls_requires_client_certificate() {
    let service = TestServer::with_config(enable_tls(Some("root.pem"))).await;
    let address = format!("https://{}", service.address);
    let options = ClientOptions::new().root_certificate(read("root.pem"));
    submit_error(&address, options.clone());
    let options = options.identity(read("client.pem"), read("client.key"));
    assert_eq!(submit(&address, options).unwrap(), LogOffset(1));
    service.shutdown().await;
}

#[test]
fn sighup_reloads_certificates_and_explains_invalid_ones() {
    let (log, [certificate, key, stderr]) = (TestLog::new(), ["", "", ""].map(temp_file));
    let install = |certificate_name, key_name| {
        std::fs::write(&certificate, read(certificate_name)).unwrap();
        std::fs::write(&key, read(key_name)).unwrap();
    };
    // Clients reject this certificate, because it is not valid for servers.
    install("client.pem", "client.key");
    let (daemon, address) = Daemon::spawn(
        Daemon::command(&log)
            .env("STRATALOG_TLS__CERTIFICATE", certificate.path())
            .env("STRATALOG_TLS__KEY", key.path())
            .stderr(stderr.reopen().unwrap()),
    );
    let (address, options) =
        (format!("https://{address}"), ClientOptions::new().root_certificate(read("root.pem")));
    testkit::wait_until("the client reports the cause", || {
        submit_error(&address, options.clone()).contains("invalid peer certificate")
    });
    install("server.pem", "server.key");
    daemon.signal("HUP");
    submit(&address, options.clone()).unwrap();
    for (certificate, key, cause) in [
        ("server.pem", "client.key", "does not match the certificate"),
        ("server-v1.pem", "server.key", "X.509 v3"),
        ("server.key", "server.key", "contains no certificate"),
        ("server.pem", "server.pem", "contains no unencrypted private key"),
    ] {
        install(certificate, key);
        daemon.signal("HUP");
        testkit::wait_until(cause, || std::fs::read_to_string(&stderr).unwrap().contains(cause));
    }
    submit(&address, options).unwrap();
}
