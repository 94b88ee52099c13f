//! Where the databases are.

use std::collections::HashMap;
use std::path::PathBuf;
use std::str::FromStr as _;

use percent_encoding::percent_decode_str;
use stratalog::{Error, Result};
use tokio_postgres::Config;
use tokio_postgres::config::Host;

use crate::{failure, security};

const EXPECTED: &str = "expected postgres://USER@HOST,HOST,HOST/DATABASE, or several as NAME=postgres://... with a \
     blank between them";

/// One database, on several hosts of which one is the leader.
#[derive(Debug, Clone)]
pub(crate) struct Address {
    /// Empty if it is the only one.
    pub(crate) name: String,
    pub(crate) config: Config,
    pub(crate) hosts: Vec<(Host, u16)>,
    /// The file with the certificate that has signed the servers'.
    pub(crate) root: Option<PathBuf>,
    /// The schema with the tables, if it is named here.
    pub(crate) schema: Option<String>,
    /// Without the password.
    pub(crate) redacted: String,
}

impl Address {
    /// One of its hosts, in words.
    pub(crate) fn host(&self, host: usize) -> String {
        match &self.hosts[host] {
            (Host::Tcp(name), port) => format!("{name}:{port}"),
            (Host::Unix(path), port) => format!("{}:{port}", path.display()),
        }
    }
}

/// One address, or several with names.
pub(crate) fn parse(text: &str) -> Result<Vec<Address>> {
    let mut all = text.split_whitespace().map(one).collect::<Result<Vec<_>>>()?;
    all.sort_by(|a, b| a.name.cmp(&b.name));
    let is_alone = all.len() == 1;
    let unnamed = all.iter().filter(|address| address.name.is_empty()).count();
    if all.is_empty() || unnamed > 0 && !is_alone {
        let found = if all.is_empty() { "none".to_owned() } else { format!("{unnamed} without a name") };
        return Err(Error::Invalid(format!("address: {EXPECTED}, found {found}")));
    }
    match all.windows(2).find(|two| two[0].name == two[1].name) {
        Some(twice) => {
            let name = &twice[0].name;
            Err(Error::Invalid(format!("address: expected each name once, found {name} twice")))
        }
        None => Ok(all),
    }
}

/// Returns whether `text` looks like a PostgreSQL address rather than a directory or service URL.
#[must_use]
pub fn is_address(text: &str) -> bool {
    let first = text.split_whitespace().next().unwrap_or_default();
    let (_, url) = named(first);
    url.starts_with("postgres://") || url.starts_with("postgresql://")
}

fn named(text: &str) -> (&str, &str) {
    match text.split_once('=') {
        Some((name, url)) if !name.contains(':') => (name, url),
        _ => ("", text),
    }
}

fn one(text: &str) -> Result<Address> {
    let (name, url) = named(text);
    if !is_address(text) || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_') {
        // Not the text itself: it may have a password.
        return Err(Error::Invalid(format!("address: {EXPECTED}, found something else")));
    }
    let (mut config, mut parameters) = parse_url(url)?;
    let schema = parameters.remove("schema");
    if let Some(schema) = &schema
        && (schema.is_empty() || !schema.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
    {
        return Err(Error::Invalid("address: schema must consist of letters, digits and _".to_owned()));
    }
    let root = security::configure(&mut config, &parameters)?;
    if let (None, Some(password)) = (config.get_password(), std::env::var_os("PGPASSWORD")) {
        config.password(password.into_encoded_bytes());
    }
    let port = |k: usize| config.get_ports().get(k).or(config.get_ports().first()).copied().unwrap_or(5432);
    let hosts: Vec<_> =
        config.get_hosts().iter().enumerate().map(|(k, host)| (host.clone(), port(k))).collect();
    if hosts.is_empty() {
        return Err(Error::Invalid(format!("address: {EXPECTED}, found no host")));
    }
    let database = config.get_dbname().or(config.get_user()).unwrap_or_default().to_owned();
    let mut address = Address { name: name.to_owned(), config, hosts, root, schema, redacted: String::new() };
    let named: Vec<_> = (0..address.hosts.len()).map(|host| address.host(host)).collect();
    let schema = address.schema.iter().map(|schema| format!("?schema={schema}")).collect::<String>();
    address.redacted = format!("postgres://{}/{database}{schema}", named.join(","));
    Ok(address)
}

/// Parses a URL, and returns separately the decoded parameters that this crate interprets itself.
///
/// Hosts, user, database and file names appear in messages. A URL is therefore refused if a typo or missing
/// percent-encoding could have moved part of a password into one of them.
fn parse_url(url: &str) -> Result<(Config, HashMap<String, String>)> {
    let malformed = || {
        Error::Invalid(format!(
            "address: malformed URL or unsupported parameter; {EXPECTED}. Percent-encode special characters in passwords"
        ))
    };
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    // tokio-postgres takes everything before the first `@` as credentials.
    let (credentials, rest) = url.split_at(url.find('@').map_or(0, |at| at + 1));
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    if location.contains(['@', '=']) || credentials.to_lowercase().contains("password=") {
        return Err(malformed());
    }
    let (mut own, mut others) = (HashMap::new(), Vec::new());
    let mut may_be_password = query.contains('@');
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (key, value) = parameter.split_once('=').ok_or_else(malformed)?;
        let (key, value) = (decode(key), decode(value));
        match key.as_str() {
            "password" => {
                may_be_password = true;
                others.push(parameter);
            }
            _ if value.to_lowercase().contains("password=") => return Err(malformed()),
            // As in libpq, the last occurrence wins.
            "schema" | "sslmode" | "sslrootcert" | "channel_binding" => drop(own.insert(key, value)),
            _ => others.push(parameter),
        }
    }
    match Config::from_str(&format!("{credentials}{location}?{}", others.join("&"))) {
        Ok(config) => Ok((config, own)),
        // The parser quotes unknown parameter names.
        Err(_) if may_be_password => Err(malformed()),
        Err(error) => Err(Error::Invalid(format!("address: {EXPECTED}: {}", failure::describe(&error)))),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio_postgres::config::SslMode;

    use super::*;

    #[test]
    fn an_address_names_one_database_or_several() {
        let alone = parse("postgres://log:secret@north,south:5433/log").unwrap();
        assert_eq!(alone[0].redacted, "postgres://north:5432,south:5433/log");
        let several = parse("b=postgres://log@h/two a=postgres://log@h/one").unwrap();
        assert_eq!(several.iter().map(|one| one.name.as_str()).collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn an_address_that_is_none_is_refused_without_its_password() {
        let wrong = [
            "",
            "http://log:secret@h/log",
            "postgres://log:secret@h/log postgres://log:secret@g/log",
            "a=postgres://log:secret@h/log a=postgres://log:secret@g/log",
            "postgres://log:secret@h/log?sslmode=never",
            "a b=postgres://log:secret@h/log",
            "postgres:///log",
        ];
        for text in wrong {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains("expected") && !error.contains("secret"), "{text}: {error}");
        }
    }

    #[test]
    fn an_address_may_name_the_schema() {
        let address = parse("postgres://log@h/log?schema=second&connect_timeout=3").unwrap().remove(0);
        assert_eq!(address.schema.as_deref(), Some("second"));
        assert_eq!(address.redacted, "postgres://h:5432/log?schema=second");
        assert!(
            parse("postgres://log@h/log?schema=").is_err()
                && parse("postgres://log@h/log?schema=a%20b").is_err()
        );
    }

    #[test]
    fn a_root_certificate_asks_for_encryption() {
        let address =
            parse("postgres://log@h/log?sslrootcert=/etc/root.pem&connect_timeout=3").unwrap().remove(0);
        assert_eq!(address.root.as_deref(), Some("/etc/root.pem".as_ref()));
        assert_eq!(address.config.get_ssl_mode(), SslMode::Require);
        let strict = parse("postgres://log@h/log?sslmode=verify-full&sslrootcert=r").unwrap().remove(0);
        assert_eq!(strict.config.get_ssl_mode(), SslMode::Require);
    }
}
