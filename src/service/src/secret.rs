//! Keeps passwords out of printed configurations and error messages.

use std::fmt;

use secrecy::{ExposeSecret as _, SecretString};
use serde::{Deserialize, Serialize, Serializer};

/// The text that is shown in place of a secret.
pub const REDACTED: &str = "[REDACTED]";

/// URL parameters whose values are safe to show.
const PUBLIC_PARAMETERS: [&str; 12] = [
    "application_name",
    "channel_binding",
    "connect_timeout",
    "dbname",
    "host",
    "options",
    "port",
    "schema",
    "sslmode",
    "sslrootcert",
    "target_session_attrs",
    "user",
];

/// A URL that may contain passwords.
///
/// `Debug` and `Serialize` show only the parts known to be public. Malformed text is redacted entirely.
#[derive(Clone, Deserialize)]
#[serde(from = "String")]
pub struct SecretUrl(SecretString);

impl SecretUrl {
    /// Returns the original text, including passwords.
    #[must_use]
    pub fn expose_secret(&self) -> &str {
        self.0.expose_secret()
    }

    /// Returns the parts that are safe to show.
    #[must_use]
    pub fn redacted(&self) -> String {
        redact_url(self.expose_secret().trim()).unwrap_or_else(|| REDACTED.to_owned())
    }
}

impl From<String> for SecretUrl {
    fn from(text: String) -> Self {
        SecretUrl(text.into())
    }
}

impl From<&str> for SecretUrl {
    fn from(text: &str) -> Self {
        SecretUrl(text.into())
    }
}

impl PartialEq for SecretUrl {
    fn eq(&self, other: &Self) -> bool {
        self.expose_secret() == other.expose_secret()
    }
}

impl Eq for SecretUrl {}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.redacted().fmt(f)
    }
}

impl Serialize for SecretUrl {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.redacted())
    }
}

/// Redacts a URL, or returns `None` if it is too malformed to tell where a password ends. General URL
/// parsers cannot be used because they reject PostgreSQL's host lists.
fn redact_url(url: &str) -> Option<String> {
    let is_plain = |text: &str| text.chars().all(|c| c.is_alphanumeric() || "-_.,/%~".contains(c));
    let is_host = |host: &str| match host.rsplit_once(':') {
        Some(_) if host.starts_with('[') => host.chars().all(|c| c.is_ascii_hexdigit() || "[]:.".contains(c)),
        Some((name, port)) => is_plain(name) && port.parse::<u16>().is_ok(),
        None => is_plain(host),
    };
    let (scheme, rest) = url.split_once("://")?;
    let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (hosts, path) = location.split_once('/').unwrap_or((location, ""));
    let is_well_formed = matches!(scheme, "postgres" | "postgresql" | "http" | "https")
        && !url.contains(char::is_whitespace)
        && !credentials.contains(['?', '='])
        && hosts.split(',').all(is_host)
        && is_plain(path);
    if !is_well_formed {
        return None;
    }
    let credentials = match credentials.split_once(':') {
        _ if credentials.is_empty() => String::new(),
        // HTTP services commonly take a token as the user name.
        _ if scheme.starts_with("http") => format!("{REDACTED}@"),
        Some((user, _password)) => format!("{user}:{REDACTED}@"),
        None => format!("{credentials}@"),
    };
    let parameters = query.split_terminator('&').map(|parameter| match parameter.split_once('=') {
        Some((key, value)) if PUBLIC_PARAMETERS.contains(&key) && is_plain(value) => parameter.to_owned(),
        Some(("password", _)) => format!("password={REDACTED}"),
        _ => REDACTED.to_owned(),
    });
    let separator = if query.is_empty() { "" } else { "?" };
    Some(format!("{scheme}://{credentials}{location}{separator}{}", parameters.collect::<Vec<_>>().join("&")))
}

/// Returns whether text that should be a path or a plain argument looks like a connection string instead.
#[must_use]
pub fn may_contain_password(text: &str) -> bool {
    let in_order = |first: &str, then: char| {
        text.to_lowercase().split_once(first).is_some_and(|(_, rest)| rest.contains(then))
    };
    text.contains("://") || !text.starts_with(['/', '.']) && (in_order("password", '=') || in_order(":", '@'))
}
