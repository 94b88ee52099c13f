//! Resolves the security settings of a connection from its URL and libpq's environment variables.
//!
//! The result is at least as strict as libpq's, and a requirement that cannot be met is an error. See
//! <https://www.postgresql.org/docs/current/libpq-ssl.html> and
//! <https://www.postgresql.org/docs/current/libpq-envars.html>.

use std::collections::HashMap;
use std::env;
use std::path::PathBuf;

use stratalog::{Error, Result};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode};

/// Variables that are not implemented, each with the values that are safe to accept anyway.
const UNSUPPORTED: [(&str, &[&str]); 11] = [
    ("PGGSSENCMODE", &["disable", "prefer"]),
    ("PGREQUIREAUTH", &[]),
    ("PGREQUIREPEER", &[]),
    // A service file can set any parameter, including sslmode.
    ("PGSERVICE", &[]),
    ("PGSSLCERT", &[]),
    ("PGSSLCERTMODE", &["disable", "allow"]),
    ("PGSSLCRL", &[]),
    ("PGSSLCRLDIR", &[]),
    ("PGSSLKEY", &[]),
    ("PGSSLMAXPROTOCOLVERSION", &["TLSv1.3"]),
    ("PGSSLMINPROTOCOLVERSION", &["TLSv1", "TLSv1.1", "TLSv1.2"]),
];

/// Sets the TLS mode and channel binding. Returns the root certificate file if servers are to be verified.
pub(crate) fn configure(config: &mut Config, url: &HashMap<String, String>) -> Result<Option<PathBuf>> {
    let invalid = |message: &str| Err(Error::Invalid(message.to_owned()));
    for (name, accepted) in UNSUPPORTED {
        if env_var(name).is_some_and(|value| !accepted.contains(&value.as_str())) {
            return invalid(&format!(
                "the environment variable {name} is not supported; unset it to connect without it"
            ));
        }
    }
    let setting = |key: &str, name| url.get(key).cloned().or_else(|| env_var(name));
    config.channel_binding(match setting("channel_binding", "PGCHANNELBINDING").as_deref() {
        Some("disable") => ChannelBinding::Disable,
        Some("prefer") | None => ChannelBinding::Prefer,
        Some("require") => ChannelBinding::Require,
        Some(_) => {
            return invalid(
                "invalid channel_binding or PGCHANNELBINDING: expected disable, prefer or require",
            );
        }
    });

    let root = setting("sslrootcert", "PGSSLROOTCERT");
    if root.as_deref() == Some("system") {
        return invalid(
            "sslrootcert=system is not supported; give the path of the system's certificate bundle",
        );
    }
    let root = root.map(PathBuf::from);
    let default_root =
        || env::home_dir().map(|home| home.join(".postgresql/root.crt")).filter(|file| file.exists());
    let url_has_root = url.contains_key("sslrootcert");
    let mode = if url_has_root { url.get("sslmode").cloned() } else { setting("sslmode", "PGSSLMODE") };
    let legacy_require = env_var("PGREQUIRESSL").is_some_and(|value| value.starts_with('1'));
    let (mode, root) = match mode.as_deref().unwrap_or(if legacy_require { "require" } else { "prefer" }) {
        "disable" if url_has_root => {
            return invalid("sslmode=disable conflicts with sslrootcert; remove one of them");
        }
        "disable" => (SslMode::Disable, None),
        "allow" | "prefer" if root.is_none() => (SslMode::Prefer, None),
        "allow" | "prefer" | "require" => (SslMode::Require, root.or_else(default_root)),
        mode @ ("verify-ca" | "verify-full") => match root.or_else(default_root) {
            None => {
                return invalid(&format!(
                    "sslmode {mode} needs a root certificate; set sslrootcert or PGSSLROOTCERT"
                ));
            }
            root => (SslMode::Require, root),
        },
        _ => {
            return invalid(
                "invalid sslmode or PGSSLMODE: expected disable, allow, prefer, require, verify-ca or \
                 verify-full",
            );
        }
    };
    config.ssl_mode(mode);
    Ok(root)
}

fn env_var(name: &str) -> Option<String> {
    env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}
