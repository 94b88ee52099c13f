//! Server-side TLS. Tonic's own support is not used because it cannot replace certificates while running.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{Error, RootCertStore, ServerConfig, crypto};
use tracing::warn;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::BasicConstraints;

use crate::config::{ConfigError, Tls};
use crate::transport::Transport;

const NOT_A_CA_ADVICE: &str =
    "create it again, passing `-addext basicConstraints=critical,CA:FALSE` to `openssl req`";

/// An empty SETTINGS frame, and a GOAWAY frame with the code INADEQUATE_SECURITY (RFC 9113, sections 6 and 7).
const TLS_REQUIRED: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x14\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0cTLS required";
const MAX_DISCARDED_BYTES: u64 = 64 << 10;

/// Performs handshakes with one set of certificates.
#[derive(Clone)]
pub(crate) struct Acceptor {
    inner: TlsAcceptor,
    expiry: Option<SystemTime>,
}

impl Acceptor {
    pub(crate) fn load(files: &Tls) -> Result<Self, ConfigError> {
        #[allow(deprecated, reason = "the other provider, aws-lc, takes much longer to build")]
        let provider = Arc::new(crypto::ring::default_provider());
        let chain = read_pem("certificate", &files.certificate, "certificate")?;
        let key = read_pem("key", &files.key, "unencrypted private key")?.swap_remove(0);
        let mut expiry = chain.iter().filter_map(not_after).min();
        if chain.first().is_some_and(is_ca) {
            warn!("tls.certificate is marked as a CA, which stratalog's clients reject; {NOT_A_CA_ADVICE}");
        }
        let mut verifier = WebPkiClientVerifier::no_client_auth();
        if let Some(path) = &files.client_ca {
            let mut roots = RootCertStore::empty();
            let certificates = read_pem("client_ca", path, "certificate")?;
            // A bundle may keep an old CA next to its replacement.
            expiry = expiry.into_iter().chain(certificates.iter().filter_map(not_after).max()).min();
            for root in certificates {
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
        Ok(Acceptor { inner: Arc::new(config).into(), expiry })
    }

    /// Returns the time at which the first certificate expires.
    pub(crate) fn expiry(&self) -> Option<SystemTime> {
        self.expiry
    }

    pub(crate) async fn accept(&self, mut stream: TcpStream) -> io::Result<Box<dyn Transport>> {
        // HTTP/2's preface starts with "PRI". Such a client would take a TLS alert for an outage, and retry.
        let mut first = [0];
        if stream.peek(&mut first).await? == 1 && first == *b"P" {
            stream.write_all(TLS_REQUIRED).await?;
            // Closing with unread data resets the connection, which can discard the reply.
            let _ = tokio::io::copy(&mut stream.take(MAX_DISCARDED_BYTES), &mut tokio::io::sink()).await;
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the client does not use TLS"));
        }
        match self.inner.accept(stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) if error.to_string().contains("CaUsedAsEndEntity") => {
                let message = format!("the client's certificate is marked as a CA; {NOT_A_CA_ADVICE}");
                Err(io::Error::new(error.kind(), message))
            }
            Err(error) => Err(error),
        }
    }
}

fn not_after(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let validity = *Certificate::from_der(certificate).ok()?.tbs_certificate().validity();
    UNIX_EPOCH.checked_add(validity.not_after.to_unix_duration())
}

fn is_ca(certificate: &CertificateDer<'_>) -> bool {
    Certificate::from_der(certificate).is_ok_and(|certificate| {
        matches!(
            certificate.tbs_certificate().get_extension(),
            Ok(Some((_, BasicConstraints { ca: true, .. })))
        )
    })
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
