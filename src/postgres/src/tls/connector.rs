//! The rustls configuration, and certificate verification that follows libpq's rules.

use std::error::Error;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_cert::Certificate;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::SubjectAltName;

use super::{Roots, TlsSettings};

/// Creates the connector for one connection. Files are read each time, so that they can be rotated.
pub(crate) fn connector(settings: &TlsSettings) -> Result<MakeRustlsConnect, String> {
    #[expect(deprecated, reason = "the log service uses the same provider")]
    let provider = Arc::new(crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| format!("failed to configure TLS: {error}"))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(settings, &provider)?));
    let mut config = match &settings.identity {
        Some((certificate, key)) => {
            let chain = read_certificates("sslcert", certificate)?;
            let key = read_key(key, &provider)
                .map_err(|error| format!("failed to load sslkey {}: {error}", key.display()))?;
            // `with_client_auth_cert` would reject X.509 v1 certificates, which the server accepts.
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))
        }
        None => builder.with_no_client_auth(),
    };
    config.enable_sni = settings.sends_host_name;
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(MakeRustlsConnect::new(config))
}

/// Returns whether either side rejected the handshake, in which case a retry is pointless.
pub(crate) fn is_handshake_error(error: &tokio_postgres::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<std::io::Error>()?.get_ref());
    cause.is_some_and(|cause| cause.is::<rustls::Error>())
}

fn read_certificates(parameter: &str, file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let reason = match CertificateDer::pem_file_iter(file).and_then(Result::<Vec<_>, _>::from_iter) {
        Ok(certificates) if !certificates.is_empty() => return Ok(certificates),
        Ok(_) => "no PEM certificates found".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("failed to load {parameter} {}: {reason}", file.display()))
}

fn read_key(file: &Path, provider: &CryptoProvider) -> Result<Arc<dyn SigningKey>, Box<dyn Error>> {
    let metadata = file.metadata()?;
    let forbidden = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    if metadata.mode() & forbidden != 0 {
        return Err("other users have access to it; set its mode to 0600, or 0640 if root owns it".into());
    }
    // The parser's errors can quote the file.
    let key = PrivateKeyDer::from_pem_slice(&std::fs::read(file)?);
    Ok(provider.key_provider.load_private_key(key.map_err(|_| "expected an unencrypted PEM key")?)?)
}

/// Verifies as much of the server's certificate as `sslmode` requires.
///
/// Handshake signatures are always verified because SCRAM channel binding relies on them.
#[derive(Debug)]
struct Verifier {
    /// If `None`, any certificate is accepted.
    roots: Option<Vec<CertificateDer<'static>>>,
    verifies_host_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn new(settings: &TlsSettings, provider: &CryptoProvider) -> Result<Self, String> {
        let roots = match &settings.roots {
            None => None,
            Some(Roots::File(file)) => Some(read_certificates("sslrootcert", file)?),
            Some(Roots::System) => Some(rustls_native_certs::load_native_certs().certs),
        };
        if roots.as_ref().is_some_and(Vec::is_empty) {
            return Err("sslrootcert=system found no certificates; install ca-certificates".to_owned());
        }
        let algorithms = provider.signature_verification_algorithms;
        Ok(Verifier { roots, verifies_host_name: settings.verifies_host_name, algorithms })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(certificate)?;
        // `openssl req -x509` marks a self-signed certificate as a CA, which rustls rejects for a server.
        if !(roots.contains(certificate) && is_valid_at(certificate, now)) {
            let mut store = RootCertStore::empty();
            store.add_parsable_certificates(roots.iter().cloned());
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &store,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        if self.verifies_host_name && !matches_common_name(certificate, &name.to_str()) {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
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
            .and_then(|parsed| parsed.tbs_certificate().subject_public_key_info().to_der());
        match key {
            Ok(key) => {
                crypto::verify_tls13_signature_with_raw_key(message, &key.into(), signature, &self.algorithms)
            }
            Err(_) => crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn is_valid_at(certificate: &[u8], now: UnixTime) -> bool {
    Certificate::from_der(certificate).is_ok_and(|certificate| {
        let validity = certificate.tbs_certificate().validity();
        let [start, end] = [validity.not_before, validity.not_after].map(|time| time.to_unix_duration());
        (start.as_secs()..=end.as_secs()).contains(&now.as_secs())
    })
}

/// Returns whether the certificate has no alternative names and its common name matches `host`.
fn matches_common_name(certificate: &[u8], host: &str) -> bool {
    let Ok(certificate) = Certificate::from_der(certificate) else { return false };
    let fields = certificate.tbs_certificate();
    let common_name = fields.subject().iter().find(|item| item.oid == COMMON_NAME);
    let (Some(common_name), Ok(None)) = (common_name, fields.get_extension::<SubjectAltName>()) else {
        return false;
    };
    let pattern = common_name.value.value();
    match (pattern.strip_prefix(b"*."), host.split_once('.')) {
        (Some(suffix), Some((_, domain))) => suffix.eq_ignore_ascii_case(domain.as_bytes()),
        _ => pattern.eq_ignore_ascii_case(host.as_bytes()),
    }
}
