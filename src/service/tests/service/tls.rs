//! Encrypted connections, and clients that must show a certificate.
//!
//! The certificates in `tests/data` are good for 100 years, for `localhost` and 127.0.0.1, and made by `openssl req` and
//! `openssl x509`. Their keys protect nothing.

use std::path::{Path, PathBuf};
use std::time::Duration;

use stratalog::ingest::{Error, OperationRecord};
use stratalog::{LogOffset, StreamId};
use stratalog_client::ClientOptions;
use stratalog_service::Config;

use crate::running::{Running, run};

fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)
}

fn read(name: &str) -> Vec<u8> {
    std::fs::read(data(name)).unwrap()
}

/// As a file says it.
fn encrypted(client_ca: Option<&str>) -> impl FnOnce(&mut Config) {
    let mut text = format!("[tls]\ncertificate = {:?}\nkey = {:?}\n", data("server.pem"), data("server.key"));
    if let Some(roots) = client_ca {
        text += &format!("client_ca = {:?}\n", data(roots));
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    move |config| config.tls = Config::load(Some(file.path())).unwrap().tls
}

/// Connects, submits a record, and says how that went.
async fn submit(address: String, options: ClientOptions) -> Result<LogOffset, Error> {
    let submit = move || {
        let client = options.deadline(Duration::from_secs(2)).connect(&address)?;
        let record = OperationRecord::delete("a");
        Ok(client.submit_with(StreamId::from_u128(1), &[record], &Default::default())?.first_log_offset)
    };
    tokio::task::spawn_blocking(submit).await.unwrap()
}

#[test]
fn a_client_that_has_the_certificate_that_signed_is_served() {
    run(async {
        let service = Running::with(encrypted(None)).await;
        let address = format!("https://{}", service.address);
        let told = submit(address.clone(), ClientOptions::new().root_certificate(read("root.pem"))).await;
        assert_eq!(told.unwrap(), LogOffset(1));
        let without = submit(address.clone(), ClientOptions::new()).await.unwrap_err().to_string();
        assert!(without.contains("expected the certificate that signed"), "{without}");
        // Signed by another.
        submit(address, ClientOptions::new().root_certificate(read("client.pem"))).await.unwrap_err();
        submit(format!("http://{}", service.address), ClientOptions::new()).await.unwrap_err();
        service.end().await;
    });
}

#[test]
fn where_clients_must_show_a_certificate_others_are_not_served() {
    run(async {
        let service = Running::with(encrypted(Some("root.pem"))).await;
        let address = format!("https://{}", service.address);
        let options = ClientOptions::new().root_certificate(read("root.pem"));
        submit(address.clone(), options.clone()).await.unwrap_err();
        let shown = options.identity(read("client.pem"), read("client.key"));
        assert_eq!(submit(address, shown).await.unwrap(), LogOffset(1));
        service.end().await;
    });
}
