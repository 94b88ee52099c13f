//! libpq's connection parameters, read from a connection string and the environment.
//!
//! The driver's parser is not used because it rejects the TLS parameters and quotes passwords in its errors.
//! See <https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-CONNSTRING>.

use std::collections::HashMap;
use std::env;
use std::path::{self, PathBuf};

use percent_encoding::percent_decode_str;
use stratalog::{Error, Result};

use self::Values::{Any, OneOf, Unsupported};

pub(crate) const SCHEMES: [&str; 2] = ["postgres://", "postgresql://"];

enum Values {
    Any,
    OneOf(&'static [&'static str]),
    Unsupported,
}

/// Each parameter's name, environment variable (if any) and supported values.
const PARAMETERS: &[(&str, &str, Values)] = &[
    ("application_name", "PGAPPNAME", Any),
    ("channel_binding", "PGCHANNELBINDING", OneOf(&["disable", "prefer", "require"])),
    ("client_encoding", "", OneOf(&["UTF8", "utf8", "UTF-8", "utf-8", "auto"])),
    ("connect_timeout", "PGCONNECT_TIMEOUT", Any),
    ("dbname", "PGDATABASE", Any),
    ("fallback_application_name", "", Any),
    ("gssdelegation", "", Unsupported),
    ("gssencmode", "PGGSSENCMODE", OneOf(&["disable", "prefer"])),
    ("gsslib", "", Unsupported),
    ("host", "PGHOST", Any),
    ("hostaddr", "PGHOSTADDR", Any),
    ("keepalives", "", OneOf(&["0", "1"])),
    ("keepalives_count", "", Any),
    ("keepalives_idle", "", Any),
    ("keepalives_interval", "", Any),
    ("krbsrvname", "", Unsupported),
    // Only the primary is used, so the order of the hosts does not matter.
    ("load_balance_hosts", "PGLOADBALANCEHOSTS", OneOf(&["disable", "random"])),
    ("max_protocol_version", "", Unsupported),
    ("min_protocol_version", "", Unsupported),
    ("options", "PGOPTIONS", Any),
    ("passfile", "PGPASSFILE", Any),
    ("password", "PGPASSWORD", Any),
    ("port", "PGPORT", Any),
    ("replication", "", Unsupported),
    ("require_auth", "PGREQUIREAUTH", Unsupported),
    ("requirepeer", "PGREQUIREPEER", Unsupported),
    ("requiressl", "", Unsupported),
    ("schema", "", Any),
    ("service", "PGSERVICE", Unsupported),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", OneOf(&["TLSv1.3"])),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", OneOf(&["TLSv1", "TLSv1.1", "TLSv1.2"])),
    ("sslcert", "PGSSLCERT", Any),
    ("sslcertmode", "PGSSLCERTMODE", OneOf(&["disable", "allow"])),
    ("sslcompression", "", OneOf(&["0"])),
    ("sslcrl", "PGSSLCRL", Unsupported),
    ("sslcrldir", "PGSSLCRLDIR", Unsupported),
    ("sslkey", "PGSSLKEY", Any),
    ("sslkeylogfile", "", Unsupported),
    ("sslmode", "PGSSLMODE", OneOf(&["disable", "allow", "prefer", "require", "verify-ca", "verify-full"])),
    ("sslnegotiation", "PGSSLNEGOTIATION", OneOf(&["postgres", "direct"])),
    ("sslpassword", "", Unsupported),
    ("sslrootcert", "PGSSLROOTCERT", Any),
    ("sslsni", "PGSSLSNI", OneOf(&["0", "1"])),
    ("target_session_attrs", "PGTARGETSESSIONATTRS", OneOf(&["any", "primary", "read-write"])),
    ("tcp_user_timeout", "", Any),
    ("user", "PGUSER", Any),
];

/// The parameters of one connection string. This type is not `Debug` because it holds the password.
#[derive(Default)]
pub(crate) struct Parameters {
    explicit: HashMap<&'static str, String>,
    environment: HashMap<&'static str, String>,
}

impl Parameters {
    /// Parses a URL or a list of `keyword=value` pairs, and takes missing parameters from the environment.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut parameters = Parameters::default();
        match strip_scheme(text) {
            Some(url) => parameters.parse_url(url)?,
            None => parameters.extend(parse_keywords(text).ok_or_else(malformed)?, false)?,
        }
        for (name, variable, values) in PARAMETERS {
            let (value, source) = if let Some(value) = parameters.explicit.get(name) {
                (value, (*name).to_owned())
            } else if let Some(value) = env_var(variable)? {
                (&*parameters.environment.entry(name).or_insert(value), format!("{name} (from {variable})"))
            } else {
                continue;
            };
            return Err(Error::Invalid(match values {
                Unsupported => format!("the connection parameter {source} is not supported; remove it"),
                OneOf(values) if !values.contains(&value.as_str()) => {
                    format!("invalid {source}: expected a supported value ({})", values.join(", "))
                }
                _ => continue,
            }));
        }
        if env_var("PGREQUIRESSL")?.is_some_and(|value| value.starts_with('1')) {
            parameters.environment.entry("sslmode").or_insert("require".to_owned());
        }
        Ok(parameters)
    }

    /// Returns a parameter's value. An empty value selects the default, even if the environment has another.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let value = self.explicit.get(name).or(self.environment.get(name));
        value.map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns the value in the connection string itself.
    pub(crate) fn explicit(&self, name: &str) -> Option<&str> {
        self.explicit.get(name).map(String::as_str)
    }

    pub(crate) fn list(&self, name: &str) -> Vec<&str> {
        self.get(name).map_or_else(Vec::new, |list| list.split(',').collect())
    }

    /// Returns an integer parameter. As in libpq, a negative value means zero.
    pub(crate) fn integer(&self, name: &str) -> Result<Option<u32>> {
        let value = self.get(name).map(|value| value.trim().parse::<i32>()).transpose();
        let value = value.map_err(|_| Error::Invalid(format!("invalid {name}: expected an integer")))?;
        Ok(value.map(|value| value.try_into().unwrap_or(0)))
    }

    /// Returns the path in a parameter, or else `default` in the home directory if that file exists.
    pub(crate) fn file(&self, name: &str, default: &str) -> Option<PathBuf> {
        match self.get(name) {
            Some(file) => Some(path::absolute(file).unwrap_or_else(|_| file.into())),
            None => env::home_dir().map(|home| home.join(default)).filter(|file| file.exists()),
        }
    }

    /// Hosts, user, database and file names appear in messages. A URL is therefore rejected if a typo or
    /// missing percent-encoding could have moved part of a password into one of them.
    fn parse_url(&mut self, url: &str) -> Result<()> {
        let reaches_query = |text: &str| text.split_once('/').is_some_and(|(_, path)| path.contains('?'));
        let (credentials, rest) =
            url.split_once('@').filter(|(prefix, _)| !reaches_query(prefix)).unwrap_or(("", url));
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        if location.contains(['@', '=']) || mentions_password(credentials) {
            return Err(malformed());
        }
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let (endpoints, database) = location.split_once('/').unwrap_or((location, ""));
        let endpoints: Option<(Vec<_>, Vec<_>)> = endpoints.split(',').map(split_port).collect();
        let (hosts, ports) = endpoints.ok_or_else(malformed)?;
        let values = [user, password, &hosts.join(","), &ports.join(","), database];
        for (name, value) in ["user", "password", "host", "port", "dbname"].into_iter().zip(values) {
            if !value.is_empty() {
                self.explicit.insert(name, decode(value)?);
            }
        }
        let pairs = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            // libpq accepts this JDBC spelling.
            let pair = if pair == "ssl=true" { "sslmode=require" } else { pair };
            let (name, value) = pair.split_once('=').ok_or_else(malformed)?;
            Ok((decode(name)?, decode(value)?))
        });
        self.extend(pairs.collect::<Result<_>>()?, query.contains('@'))
    }

    /// Adds parameters. The last occurrence of a name wins.
    fn extend(&mut self, pairs: Vec<(String, String)>, mut may_be_password: bool) -> Result<()> {
        for (position, (name, value)) in (1..).zip(pairs) {
            let Some((name, ..)) = PARAMETERS.iter().find(|(known, ..)| *known == name) else {
                let is_word = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
                return Err(syntax_error(&if may_be_password || !is_word {
                    format!("parameter {position} is not supported (not shown, as it may be a password)")
                } else {
                    format!("the parameter {name} is not supported")
                }));
            };
            if name.ends_with("password") {
                may_be_password = true;
            } else if mentions_password(&value) || strip_scheme(&value).is_some() {
                return Err(malformed());
            }
            self.explicit.insert(name, value);
        }
        Ok(())
    }
}

/// Returns the rest of a PostgreSQL URL, or `None` if `text` is not one.
pub(crate) fn strip_scheme(text: &str) -> Option<&str> {
    SCHEMES.iter().find_map(|scheme| text.strip_prefix(scheme))
}

/// Splits `host:port` or `[IPv6 address]:port`. Either part may be empty.
fn split_port(endpoint: &str) -> Option<(&str, &str)> {
    let Some(bracketed) = endpoint.strip_prefix('[') else {
        return endpoint.split_once(':').or(Some((endpoint, "")));
    };
    bracketed.split_once("]:").or_else(|| Some((bracketed.strip_suffix(']')?, "")))
}

/// Parses `keyword = value` pairs. Values may be single-quoted, and a backslash escapes the next character.
fn parse_keywords(mut text: &str) -> Option<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    while !text.trim().is_empty() {
        let (name, rest) = text.split_once('=')?;
        let quoted = rest.trim_start().strip_prefix('\'');
        let mut chars = quoted.unwrap_or(rest.trim_start()).chars();
        let mut value = String::new();
        loop {
            match (chars.next(), quoted.is_some()) {
                (Some('\\'), _) => value.extend(chars.next()),
                (Some('\''), true) | (None, false) => break,
                (Some(c), false) if c.is_ascii_whitespace() => break,
                (c, _) => value.push(c?),
            }
        }
        pairs.push((name.trim().to_owned(), value));
        text = chars.as_str();
    }
    Some(pairs)
}

fn decode(text: &str) -> Result<String> {
    Ok(percent_decode_str(text).decode_utf8().map_err(|_| malformed())?.into_owned())
}

fn mentions_password(text: &str) -> bool {
    text.to_lowercase().contains("password=")
}

fn env_var(name: &str) -> Result<Option<String>> {
    let value = env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.into_string());
    value.transpose().map_err(|_| Error::Invalid(format!("invalid {name}: expected UTF-8")))
}

fn malformed() -> Error {
    syntax_error("malformed connection string (a password in a URL must be percent-encoded)")
}

/// `reason` must not quote the address, which may contain a password.
pub(crate) fn syntax_error(reason: &str) -> Error {
    Error::Invalid(format!(
        "invalid address: {reason}; expected postgres://USER@HOST,HOST,HOST/DATABASE or KEYWORD=VALUE pairs"
    ))
}
