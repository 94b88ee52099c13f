//! Server-side TLS. Tonic's own support is not used because it cannot replace certificates while running.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{Error, RootCertStore, ServerConfig, crypto};

use super::connection::Transport;
use crate::config::{ConfigError, Tls};

/// Performs handshakes with one set of certificates.
#[derive(Clone)]
pub(crate) struct Acceptor(TlsAcceptor);

impl Acceptor {
    pub(crate) fn load(files: &Tls) -> Result<Self, ConfigError> {
        #[allow(deprecated, reason = "the other provider, aws-lc, takes much longer to build")]
        let provider = Arc::new(crypto::ring::default_provider());
        let chain = read_pem("certificate", &files.certificate, "certificate")?;
        let key = read_pem("key", &files.key, "unencrypted private key")?.swap_remove(0);
        let mut verifier = WebPkiClientVerifier::no_client_auth();
        if let Some(path) = &files.client_ca {
            let mut roots = RootCertStore::empty();
            for root in read_pem("client_ca", path, "certificate")? {
                roots.add(root).map_err(|error| invalid("client_ca", error))?;
            }
            let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
            verifier = builder.build().map_err(|error| invalid("client_ca", error))?;
        }
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_client_cert_verifier(verifier).with_single_cert(chain, key))
            .map_err(|error| match error {
                Error::InconsistentKeys(_) => invalid("key", "it does not match the certificate"),
                Error::InvalidCertificate(cause) => {
                    invalid("certificate", format!("expected a valid X.509 v3 certificate: {cause}"))
                }
                error => invalid("key", error),
            })?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Acceptor(Arc::new(config).into()))
    }

    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<Box<dyn Transport>> {
        Ok(Box::new(self.0.accept(stream).await?))
    }
}

/// Reads at least one item. Errors omit the path and the contents, because either may be a private key.
fn read_pem<T: PemObject>(key: &str, path: &Path, item: &str) -> Result<Vec<T>, ConfigError> {
    let pem =
        std::fs::read(path).map_err(|error| ConfigError(format!("failed to read tls.{key}: {error}")))?;
    match T::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>() {
        Ok(items) if !items.is_empty() => Ok(items),
        Ok(_) => Err(invalid(key, format!("the file contains no {item} in PEM format"))),
        Err(_) => Err(invalid(key, "the PEM file is truncated or malformed")),
    }
}

fn invalid(key: &str, cause: impl std::fmt::Display) -> ConfigError {
    ConfigError(format!("tls: cannot use `{key}`: {cause}"))
}
