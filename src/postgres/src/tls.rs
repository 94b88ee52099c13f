//! TLS connectors, with a stub for builds without the `tls` feature.

use stratalog::Result;
use tokio_postgres::config::{Host, SslMode};

use crate::address::Address;

pub(crate) use implementation::{Tls, is_certificate_error};

/// Returns the TLS connector for an address, or `None` if its connections never use TLS.
pub(crate) fn connector(address: &Address) -> Result<Option<Tls>> {
    match address.config.get_ssl_mode() {
        SslMode::Disable => Ok(None),
        SslMode::Prefer if address.hosts.iter().all(|(host, _)| matches!(host, Host::Unix(_))) => Ok(None),
        _ => implementation::connector(address.root.as_deref()).map(Some),
    }
}

#[cfg(feature = "tls")]
mod implementation {
    use std::path::Path;
    use std::sync::Arc;

    use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
    use rustls::crypto::{self, WebPkiSupportedAlgorithms};
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
    use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
    use stratalog::{Error, Result};
    use x509_cert::Certificate;
    use x509_cert::der::{Decode as _, Encode as _};

    pub(crate) type Tls = tokio_postgres_rustls::MakeRustlsConnect;

    pub(super) fn connector(root: Option<&Path>) -> Result<Tls> {
        #[expect(deprecated, reason = "the log service uses the same provider")]
        let provider = Arc::new(crypto::ring::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::Invalid(format!("failed to configure TLS: {error}")))?;
        let builder = match root {
            Some(file) => builder.with_root_certificates(read_roots(file)?),
            None => {
                builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate(algorithms)))
            }
        };
        Ok(Tls::new(builder.with_no_client_auth()))
    }

    fn read_roots(file: &Path) -> Result<RootCertStore> {
        let invalid = |reason: String| {
            Error::Invalid(format!("failed to load sslrootcert {}: {reason}", file.display()))
        };
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(file).map_err(|error| invalid(error.to_string()))? {
            let certificate = certificate.map_err(|error| invalid(error.to_string()))?;
            roots.add(certificate).map_err(|error| invalid(error.to_string()))?;
        }
        if roots.is_empty() { Err(invalid("no PEM certificates found".to_owned())) } else { Ok(roots) }
    }

    /// Returns whether the server's certificate was rejected, in which case a retry is pointless.
    pub(crate) fn is_certificate_error(error: &tokio_postgres::Error) -> bool {
        std::error::Error::source(error)
            .and_then(|cause| cause.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref())
            .is_some_and(|cause| matches!(cause, rustls::Error::InvalidCertificate(_)))
    }

    /// Encrypts without authenticating the server, as libpq does when it has no root certificate.
    ///
    /// Handshake signatures are still verified because SCRAM channel binding relies on them.
    #[derive(Debug)]
    struct AnyCertificate(WebPkiSupportedAlgorithms);

    impl ServerCertVerifier for AnyCertificate {
        fn verify_server_cert(
            &self,
            _certificate: &CertificateDer<'_>,
            _intermediates: &[CertificateDer<'_>],
            _name: &ServerName<'_>,
            _ocsp: &[u8],
            _now: UnixTime,
        ) -> Result<ServerCertVerified, rustls::Error> {
            Ok(ServerCertVerified::assertion())
        }

        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            crypto::verify_tls12_signature(message, certificate, signature, &self.0)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            // rustls parses only X.509 v3, but `openssl x509 -req` creates v1 certificates before OpenSSL
            // 3.2.
            let key = Certificate::from_der(certificate)
                .and_then(|parsed| parsed.tbs_certificate.subject_public_key_info.to_der());
            match key {
                Ok(key) => {
                    crypto::verify_tls13_signature_with_raw_key(message, &key.into(), signature, &self.0)
                }
                Err(_) => crypto::verify_tls13_signature(message, certificate, signature, &self.0),
            }
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.supported_schemes()
        }
    }
}

#[cfg(not(feature = "tls"))]
mod implementation {
    use std::path::Path;

    use stratalog::{Error, Result};

    pub(crate) type Tls = tokio_postgres::NoTls;

    pub(super) fn connector(_root: Option<&Path>) -> Result<Tls> {
        let message = "built without TLS; enable the `tls` feature, or set sslmode=disable to use plaintext";
        Err(Error::Invalid(message.to_owned()))
    }

    pub(crate) fn is_certificate_error(_: &tokio_postgres::Error) -> bool {
        false
    }
}
