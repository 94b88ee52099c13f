//! TLS settings, as described in <https://www.postgresql.org/docs/current/libpq-ssl.html>.
#![cfg_attr(not(feature = "tls"), allow(dead_code))]

#[cfg(feature = "tls")]
mod connector;

#[cfg(not(feature = "tls"))]
mod connector {
    pub(crate) fn connector(_: &super::TlsSettings) -> Result<tokio_postgres::NoTls, String> {
        Err("built without TLS; enable the `tls` feature, or set sslmode=disable to use plaintext".to_owned())
    }

    pub(crate) fn is_handshake_error(_: &tokio_postgres::Error) -> bool {
        false
    }
}

use std::path::PathBuf;

use stratalog::{Error, Result};
use tokio_postgres::config::SslMode;

pub(crate) use self::connector::{connector, is_handshake_error};
use crate::parameters::Parameters;

#[derive(Debug, Clone)]
pub(crate) struct TlsSettings {
    pub(crate) mode: SslMode,
    /// The mode of a second attempt, which is made if the server does not admit the first.
    pub(crate) fallback: Option<SslMode>,
    roots: Option<Roots>,
    verifies_host_name: bool,
    sends_host_name: bool,
    /// The client's certificate and key files.
    identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Debug, Clone)]
enum Roots {
    System,
    File(PathBuf),
}

impl TlsSettings {
    pub(crate) fn new(parameters: &Parameters) -> Result<Self> {
        let roots = match parameters.get("sslrootcert") {
            Some("system") => Some(Roots::System),
            _ => parameters.file("sslrootcert", ".postgresql/root.crt").map(Roots::File),
        };
        let uses_system_roots = matches!(roots, Some(Roots::System));
        // libpq defaults to `prefer` even with a root file, which lets an attacker bypass verification.
        let names_roots = parameters.explicit("sslrootcert").is_some_and(|file| !file.is_empty());
        let default = if uses_system_roots || names_roots { "verify-full" } else { "prefer" };
        let sslmode = parameters.get("sslmode").unwrap_or(default);
        let (mode, fallback) = match sslmode {
            "disable" => (SslMode::Disable, None),
            "allow" => (SslMode::Disable, Some(SslMode::Require)),
            "prefer" => (SslMode::Prefer, Some(SslMode::Disable)),
            _ => (SslMode::Require, None),
        };
        let invalid = |problem| Err(Error::Invalid(format!("sslmode={sslmode} {problem}")));
        if uses_system_roots && sslmode != "verify-full" {
            return invalid("is too weak for sslrootcert=system; use verify-full");
        }
        if names_roots && sslmode == "disable" {
            return invalid("conflicts with sslrootcert; remove one of them");
        }
        if roots.is_none() && sslmode.starts_with("verify") {
            return invalid("needs a root certificate; set sslrootcert to a file or to `system`");
        }
        if parameters.get("sslnegotiation") == Some("direct") && mode != SslMode::Require {
            return invalid("is too weak for sslnegotiation=direct; use require or verify-full");
        }
        let has_crl = parameters.file("sslcrl", ".postgresql/root.crl").is_some();
        if has_crl && roots.is_some() && sslmode != "disable" {
            return invalid("would use ~/.postgresql/root.crl, but sslcrl is not supported; remove the file");
        }
        let certificate = parameters.file("sslcert", ".postgresql/postgresql.crt");
        let identity = match (certificate, parameters.file("sslkey", ".postgresql/postgresql.key")) {
            _ if sslmode == "disable" || parameters.get("sslcertmode") == Some("disable") => None,
            (Some(_), None) => {
                return Err(Error::Invalid("sslcert needs a private key; set sslkey".to_owned()));
            }
            (certificate, key) => certificate.zip(key),
        };
        Ok(TlsSettings {
            mode,
            fallback,
            roots,
            verifies_host_name: sslmode == "verify-full",
            sends_host_name: parameters.get("sslsni") != Some("0"),
            identity,
        })
    }
}
