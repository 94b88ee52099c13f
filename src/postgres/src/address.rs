//! Parsing of connection URLs and shard lists.

use std::collections::HashMap;
use std::path::PathBuf;
use std::str::FromStr as _;

use percent_encoding::percent_decode_str;
use stratalog::{Error, Result};
use tokio_postgres::Config;
use tokio_postgres::config::Host;

use crate::{failure, security};

const SYNTAX: &str =
    "expected postgres://USER@HOST,HOST,HOST/DATABASE, or a space-separated list of NAME=postgres://...";

/// The address of one shard: a database, and the hosts that can become its primary.
#[derive(Debug, Clone)]
pub(crate) struct Address {
    /// The shard's name, which may be empty if the log has only one shard.
    pub(crate) name: String,
    pub(crate) config: Config,
    pub(crate) hosts: Vec<(Host, u16)>,
    /// The root certificate file used to verify the servers.
    pub(crate) root: Option<PathBuf>,
    /// The URL's `schema` parameter.
    pub(crate) schema: Option<String>,
    /// The URL without credentials, for use in messages.
    pub(crate) redacted: String,
}

impl Address {
    /// Formats the host at `index` as `name:port`.
    pub(crate) fn host(&self, index: usize) -> String {
        match &self.hosts[index] {
            (Host::Tcp(name), port) => format!("{name}:{port}"),
            (Host::Unix(path), port) => format!("{}:{port}", path.display()),
        }
    }
}

/// Parses a URL or a list of `NAME=URL` entries. The result is sorted by name.
pub(crate) fn parse(text: &str) -> Result<Vec<Address>> {
    let mut shards = text.split_whitespace().map(parse_shard).collect::<Result<Vec<_>>>()?;
    shards.sort_by(|a, b| a.name.cmp(&b.name));
    if shards.is_empty() {
        return Err(syntax_error("it is empty"));
    }
    if shards.len() > 1 && shards.iter().any(|shard| shard.name.is_empty()) {
        return Err(syntax_error("every shard needs a name"));
    }
    match shards.windows(2).find(|pair| pair[0].name == pair[1].name) {
        Some(pair) => Err(syntax_error(&format!("duplicate shard name {}", pair[0].name))),
        None => Ok(shards),
    }
}

fn syntax_error(reason: &str) -> Error {
    Error::Invalid(format!("invalid address: {reason}; {SYNTAX}"))
}

/// Returns whether `text` looks like a PostgreSQL address rather than a directory or service URL.
#[must_use]
pub fn is_address(text: &str) -> bool {
    let first = text.split_whitespace().next().unwrap_or_default();
    let (_, url) = split_name(first);
    url.starts_with("postgres://") || url.starts_with("postgresql://")
}

fn split_name(text: &str) -> (&str, &str) {
    match text.split_once('=') {
        Some((name, url)) if !name.contains(':') => (name, url),
        _ => ("", text),
    }
}

fn parse_shard(text: &str) -> Result<Address> {
    let (name, url) = split_name(text);
    if !is_address(text) || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_') {
        // The input is not quoted because it may contain a password.
        return Err(syntax_error("unsupported scheme or shard name"));
    }
    let (mut config, mut parameters) = parse_url(url)?;
    let schema = parameters.remove("schema");
    if let Some(schema) = &schema
        && (schema.is_empty() || !schema.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
    {
        return Err(Error::Invalid(
            "invalid address: schema must consist of letters, digits and _".to_owned(),
        ));
    }
    let root = security::configure(&mut config, &parameters)?;
    if let (None, Some(password)) = (config.get_password(), std::env::var_os("PGPASSWORD")) {
        config.password(password.into_encoded_bytes());
    }
    let port = |i: usize| config.get_ports().get(i).or(config.get_ports().first()).copied().unwrap_or(5432);
    let hosts: Vec<_> =
        config.get_hosts().iter().enumerate().map(|(i, host)| (host.clone(), port(i))).collect();
    if hosts.is_empty() {
        return Err(syntax_error("missing host"));
    }
    let database = config.get_dbname().or(config.get_user()).unwrap_or_default().to_owned();
    let mut address = Address { name: name.to_owned(), config, hosts, root, schema, redacted: String::new() };
    let hosts: Vec<_> = (0..address.hosts.len()).map(|index| address.host(index)).collect();
    let schema = address.schema.iter().map(|schema| format!("?schema={schema}")).collect::<String>();
    address.redacted = format!("postgres://{}/{database}{schema}", hosts.join(","));
    Ok(address)
}

/// Parses a URL, and returns separately the decoded parameters that this crate interprets itself.
///
/// Hosts, user, database and file names appear in messages. A URL is therefore rejected if a typo or missing
/// percent-encoding could have moved part of a password into one of them.
fn parse_url(url: &str) -> Result<(Config, HashMap<String, String>)> {
    let malformed =
        || syntax_error("malformed URL or unsupported parameter (passwords must be percent-encoded)");
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    // tokio-postgres takes everything before the first `@` as credentials.
    let (credentials, rest) = url.split_at(url.find('@').map_or(0, |index| index + 1));
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    if location.contains(['@', '=']) || credentials.to_lowercase().contains("password=") {
        return Err(malformed());
    }
    let (mut local_params, mut driver_params) = (HashMap::new(), Vec::new());
    let mut may_contain_password = query.contains('@');
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (key, value) = parameter.split_once('=').ok_or_else(malformed)?;
        let (key, value) = (decode(key), decode(value));
        match key.as_str() {
            "password" => {
                may_contain_password = true;
                driver_params.push(parameter);
            }
            _ if value.to_lowercase().contains("password=") => return Err(malformed()),
            // As in libpq, the last occurrence wins.
            "schema" | "sslmode" | "sslrootcert" | "channel_binding" => drop(local_params.insert(key, value)),
            _ => driver_params.push(parameter),
        }
    }
    match Config::from_str(&format!("{credentials}{location}?{}", driver_params.join("&"))) {
        Ok(config) => Ok((config, local_params)),
        // The parser quotes unknown parameter names.
        Err(_) if may_contain_password => Err(malformed()),
        Err(error) => Err(syntax_error(&failure::describe(&error))),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio_postgres::config::SslMode;

    use super::*;

    #[test]
    fn parses_single_and_sharded_addresses() {
        let single = parse("postgres://log:secret@north,south:5433/log").unwrap();
        assert_eq!(single[0].redacted, "postgres://north:5432,south:5433/log");
        let sharded = parse("b=postgres://log@h/two a=postgres://log@h/one").unwrap();
        assert_eq!(sharded.iter().map(|shard| shard.name.as_str()).collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn an_address_that_is_none_is_rejected_without_its_password() {
        let invalid = [
            "",
            "http://log:secret@h/log",
            "postgres://log:secret@h/log postgres://log:secret@g/log",
            "a=postgres://log:secret@h/log a=postgres://log:secret@g/log",
            "postgres://log:secret@h/log?sslmode=never",
            "a b=postgres://log:secret@h/log",
            "postgres:///log",
        ];
        for text in invalid {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains("expected") && !error.contains("secret"), "{text}: {error}");
        }
    }

    #[test]
    fn parses_schema_parameter() {
        let address = parse("postgres://log@h/log?schema=second&connect_timeout=3").unwrap().remove(0);
        assert_eq!(address.schema.as_deref(), Some("second"));
        assert_eq!(address.redacted, "postgres://h:5432/log?schema=second");
        assert!(
            parse("postgres://log@h/log?schema=").is_err()
                && parse("postgres://log@h/log?schema=a%20b").is_err()
        );
    }

    #[test]
    fn root_certificate_requires_tls() {
        let address =
            parse("postgres://log@h/log?sslrootcert=/etc/root.pem&connect_timeout=3").unwrap().remove(0);
        assert_eq!(address.root.as_deref(), Some("/etc/root.pem".as_ref()));
        assert_eq!(address.config.get_ssl_mode(), SslMode::Require);
        let strict = parse("postgres://log@h/log?sslmode=verify-full&sslrootcert=r").unwrap().remove(0);
        assert_eq!(strict.config.get_ssl_mode(), SslMode::Require);
    }
}
