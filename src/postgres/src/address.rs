//! The address of a log.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use stratalog::{Error, Result};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslNegotiation, TargetSessionAttrs};

use crate::parameters::{Parameters, SCHEMES, strip_scheme, syntax_error};
use crate::tls::TlsSettings;

/// libpq waits forever by default, but a hung server accepts connections and never responds.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// The server truncates longer names.
const MAX_NAME_BYTES: usize = 63;

/// A database, and the hosts that can become its primary.
#[derive(Debug, Clone)]
pub(crate) struct Address {
    /// The driver settings that apply to every host.
    pub(crate) config: Config,
    pub(crate) hosts: Vec<Host>,
    pub(crate) tls: TlsSettings,
    pub(crate) password_file: Option<PathBuf>,
    /// The time limit for connecting and logging in to one host.
    pub(crate) connect_timeout: Duration,
    /// The `schema` parameter.
    pub(crate) schema: Option<String>,
    /// The address as a URL without credentials, for use in messages.
    pub(crate) redacted: String,
}

impl Address {
    /// Parses a URL or a list of `keyword=value` pairs.
    pub(crate) fn parse(text: &str) -> Result<Address> {
        let text = text.trim();
        let after_scheme = strip_scheme(text);
        if text.is_empty() {
            return Err(syntax_error("it is empty"));
        } else if SCHEMES.iter().any(|scheme| after_scheme.unwrap_or(text).contains(scheme)) {
            return Err(syntax_error(
                "a log is one database and cannot be sharded, so give a single URL without a name in front of it",
            ));
        } else if after_scheme.is_some_and(|url| url.contains(char::is_whitespace)) {
            return Err(syntax_error("a space in a URL must be percent-encoded"));
        }
        let parameters = Parameters::parse(text)?;
        let schema = parameters.explicit("schema").map(str::to_owned);
        if let Some(schema) = &schema
            && (schema.is_empty() || !schema.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
        {
            return Err(Error::Invalid(
                "invalid address: schema must consist of letters, digits and _".to_owned(),
            ));
        }
        let hosts = Host::list(&parameters)?;
        let config = driver_config(&parameters)?;
        let redacted = format!(
            "postgres://{}/{}{}",
            hosts.iter().map(Host::to_string).collect::<Vec<_>>().join(","),
            config.get_dbname().unwrap_or_default(),
            schema.as_ref().map_or_else(String::new, |schema| format!("?schema={schema}"))
        );
        Ok(Address {
            tls: TlsSettings::new(&parameters)?,
            password_file: parameters.file("passfile", ".pgpass"),
            connect_timeout: match parameters.integer("connect_timeout")? {
                None => DEFAULT_CONNECT_TIMEOUT,
                Some(0) => Duration::MAX,
                Some(seconds) => Duration::from_secs(seconds.into()),
            },
            config,
            hosts,
            schema,
            redacted,
        })
    }
}

/// A server or connection pooler.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    /// A host name, an IP address, or the directory of a Unix socket.
    pub(crate) name: String,
    /// If set, `name` is not resolved, and is used only for TLS and the password file.
    pub(crate) ip: Option<IpAddr>,
    pub(crate) port: u16,
}

impl Host {
    fn list(parameters: &Parameters) -> Result<Vec<Host>> {
        let [names, ips, ports] = ["host", "hostaddr", "port"].map(|name| parameters.list(name));
        let count = names.len().max(ips.len()).max(1);
        let ports = if ports.len() == 1 { ports.repeat(count) } else { ports };
        let lists = [&names, &ips, &ports];
        if lists.iter().any(|list| !list.is_empty() && list.len() != count) {
            return Err(syntax_error("the host, hostaddr and port lists differ in length"));
        }
        let host = |index: usize| {
            let [name, ip, port] = lists.map(|list| list.get(index).copied().filter(|item| !item.is_empty()));
            let port = port.unwrap_or("5432").parse().ok().filter(|port| *port != 0);
            Ok(Host {
                name: name.or(ip).unwrap_or_else(|| default_socket_directory()).to_owned(),
                ip: ip
                    .map(str::parse)
                    .transpose()
                    .map_err(|_| syntax_error("hostaddr is not an IP address"))?,
                port: port.ok_or_else(|| syntax_error("the port is not a number from 1 to 65535"))?,
            })
        };
        (0..count).map(host).collect()
    }

    pub(crate) fn is_unix_socket(&self) -> bool {
        self.ip.is_none() && self.name.starts_with('/')
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip.map_or_else(|| self.name.clone(), |ip| ip.to_string()) {
            name if name.contains(':') => write!(f, "[{name}]:{}", self.port),
            name => write!(f, "{name}:{}", self.port),
        }
    }
}

/// libpq's default is set at build time. Linux distributions change it from `/tmp`.
pub(crate) fn default_socket_directory() -> &'static str {
    if Path::new("/var/run/postgresql").exists() { "/var/run/postgresql" } else { "/tmp" }
}

fn driver_config(parameters: &Parameters) -> Result<Config> {
    let user = parameters.get("user").map_or_else(whoami::username, |user| Ok(user.to_owned()));
    let user = user.map_err(|_| syntax_error("it has no user, and the operating system user has no name"))?;
    let database = parameters.get("dbname").unwrap_or(&user);
    if user.len().max(database.len()) > MAX_NAME_BYTES {
        return Err(syntax_error(&format!("user or dbname is longer than {MAX_NAME_BYTES} bytes")));
    }
    let application = parameters.get("application_name").or(parameters.get("fallback_application_name"));
    let mut config = Config::new();
    config.user(&user).dbname(database).application_name(application.unwrap_or("stratalog"));
    if let Some(password) = parameters.get("password") {
        config.password(password);
    }
    if let Some(options) = parameters.get("options") {
        config.options(options);
    }
    config.channel_binding(match parameters.get("channel_binding") {
        Some("disable") => ChannelBinding::Disable,
        Some("require") => ChannelBinding::Require,
        _ => ChannelBinding::Prefer,
    });
    if parameters.get("sslnegotiation") == Some("direct") {
        config.ssl_negotiation(SslNegotiation::Direct);
    }
    if matches!(parameters.get("target_session_attrs"), Some("read-write" | "primary")) {
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
    }
    config.keepalives(parameters.get("keepalives") != Some("0"));
    if let Some(seconds @ 1..) = parameters.integer("keepalives_idle")? {
        config.keepalives_idle(Duration::from_secs(seconds.into()));
    }
    if let Some(seconds @ 1..) = parameters.integer("keepalives_interval")? {
        config.keepalives_interval(Duration::from_secs(seconds.into()));
    }
    if let Some(count @ 1..) = parameters.integer("keepalives_count")? {
        config.keepalives_retries(count);
    }
    if let Some(millis @ 1..) = parameters.integer("tcp_user_timeout")? {
        config.tcp_user_timeout(Duration::from_millis(millis.into()));
    }
    Ok(config)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn parses_urls_and_keywords() {
        for text in [
            "postgres://log:secret@north,[::1]:5433/log",
            "postgresql:///log?host=north,::1&port=,5433&user=a@b",
            r"host = north,::1 password='a \' b' port=5432,5433 dbname=log",
        ] {
            assert_eq!(Address::parse(text).unwrap().redacted, "postgres://north:5432,[::1]:5433/log");
        }
    }

    #[test]
    fn rejects_several_databases() {
        for text in [
            "a=postgres://log:secret@h/a b=postgres://log:secret@g/b",
            "a=postgresql://log:secret@h/a",
            "postgres://log:secret@h/a\npostgres://log:secret@g/b",
            "postgres://h/a,postgres://g/b",
        ] {
            let error = Address::parse(text).unwrap_err().to_string();
            assert!(error.contains("one database") && error.contains("HOST,HOST,HOST"), "{text}: {error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn errors_omit_the_password() {
        let invalid = [
            "",
            "http://log:secret@h/log",
            "http://log:secret@h/log?sslmode=require",
            "postgres://log:secret@h/log other",
            "postgres://log:secret@h/log?sslmode=never",
            "postgres://log:secret@[::1/log",
            "a b=postgres://log:secret@h/log",
            "host=h dbname=postgres://log:secret@h/log",
            "host=h password=my secret=1",
            "host=h password='secret",
            "host= password=secret",
            "host=a,b port=1,2,3",
        ];
        for text in invalid {
            let error = Address::parse(text).unwrap_err().to_string();
            assert!(error.contains("expected") && !error.contains("secret"), "{text}: {error}");
        }
    }

    #[test]
    fn parses_schema_parameter() {
        let address = Address::parse("postgres://log@h:5432/log?schema=second&connect_timeout=3").unwrap();
        assert_eq!(address.schema.as_deref(), Some("second"));
        assert_eq!(address.redacted, "postgres://h:5432/log?schema=second");
        assert!(
            Address::parse("postgres://log@h/log?schema=").is_err()
                && Address::parse("postgres://log@h/log?schema=a%20b").is_err()
        );
    }
}
