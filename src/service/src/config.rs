//! What the service can be told: in a file, by the environment, by flags.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use figment::Figment;
use figment::providers::{Env, Format, Serialized, Toml};
use figment::value::UncasedStr;
use serde::{Deserialize, Serialize};

use crate::output::Output;
use crate::secret::{REDACTED, SecretUrl, may_contain_password};

/// The prefix of the environment's variables. Two underscores stand for the dot: `STRATALOG_LIMITS__MESSAGE_BYTES`.
pub const ENVIRONMENT: &str = "STRATALOG_";

/// What an address to listen at looks like.
pub const AN_ADDRESS: &str = "an IP address and a port, as 127.0.0.1:50051";

/// Everything the service can be told. `stratalogd --print-config` shows it as a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Config {
    /// Where to listen. Port 0: any that is free.
    pub listen: SocketAddr,
    /// Where the status page and the metrics are, over HTTP. Without it: nowhere. All that can reach it see them.
    pub status_listen: Option<SocketAddr>,
    /// The directory of the log.
    pub directory: PathBuf,
    /// A log in PostgreSQL instead: `postgres://USER@HOST,HOST,HOST/DATABASE`.
    pub backend: Option<SecretUrl>,
    /// Accepts a database server without standbys: what was acknowledged is lost with it.
    pub one_node_is_enough: bool,
    /// `sync`: a push that was acknowledged survives a power cut. `buffered`: a crash of the process only.
    pub durability: Durability,
    /// The form of what the service says on its output: `text` or `json`, a line for each event.
    pub output: Output,
    /// How long requests are still taken after SIGTERM, in milliseconds: until clients know.
    pub drain_ms: u64,
    /// Whether clients may delete every collection with one call (`stratalog.v1.Ingest/Reset`).
    pub allow_reset: bool,
    /// A file with the token that requests must bear (`authorization: Bearer ...`). Without it: none.
    pub token_file: Option<PathBuf>,
    /// Where spans of requests go: a collector of OpenTelemetry, by OTLP over gRPC. Without it: nowhere.
    pub trace_endpoint: Option<SecretUrl>,
    /// Limits.
    pub limits: Limits,
    /// When space is given back.
    pub purge: Purge,
    /// Encrypted connections. Without it: none.
    pub tls: Option<Tls>,
}

/// The crash that an acknowledged push survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Durability {
    /// A power cut.
    Sync,
    /// A crash of the process.
    Buffered,
}

/// Limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Limits {
    /// The largest message, in bytes. Chroma's clients take and send up to 32,000,000.
    pub message_bytes: u64,
    /// Requests of one connection at the same time; further ones wait at the client.
    pub requests: u32,
    /// Connections; more wait to be accepted.
    pub connections: usize,
    /// Records of a collection that may wait for the compactor; then pushes are refused until it has caught up.
    pub uncompacted_records: u64,
    /// A collection with fewer records than the compactor asks for is named after this many seconds all the same.
    pub compact_after_seconds: u64,
}

/// When space is given back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Purge {
    /// Records stay for this many seconds after they were compacted: query nodes may still read them.
    pub compacted_seconds: u64,
    /// Logs of collections that Chroma has deleted stay for this many seconds. 0: for ever.
    pub deleted_seconds: u64,
}

/// Files for encrypted connections, in PEM form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Tls {
    /// The server's certificate, with those between it and the root.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Clients must show a certificate that one of these has signed. Without it: none.
    pub client_roots: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            listen: SocketAddr::from(([127, 0, 0, 1], 50_051)),
            status_listen: None,
            directory: PathBuf::from("stratalog-data"),
            backend: None,
            one_node_is_enough: false,
            durability: Durability::Sync,
            output: Output::Text,
            drain_ms: 1_000,
            allow_reset: false,
            token_file: None,
            trace_endpoint: None,
            limits: Limits::default(),
            purge: Purge::default(),
            tls: None,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            message_bytes: 40 << 20,
            requests: 256,
            connections: 4_096,
            uncompacted_records: 1_000_000,
            compact_after_seconds: 100,
        }
    }
}

impl Default for Purge {
    fn default() -> Self {
        Purge { compacted_seconds: 3_600, deleted_seconds: 7 * 86_400 }
    }
}

impl Limits {
    pub(crate) fn compact_after(&self) -> Duration {
        Duration::from_secs(self.compact_after_seconds)
    }
}

impl Config {
    /// The defaults, then `file`, then the environment. What comes later counts.
    ///
    /// # Errors
    /// [`ConfigError`] if there is no such file, for a key that does not exist, and for a value that does not fit.
    pub fn load(file: Option<&Path>) -> Result<Config, ConfigError> {
        let mut figment = Figment::from(Serialized::defaults(Config::default()));
        if let Some(file) = file {
            if !file.is_file() {
                let shown =
                    if may_contain_password(&file.to_string_lossy()) { Path::new(REDACTED) } else { file };
                let found = if file.exists() { "something else" } else { "none" };
                return Err(ConfigError(format!("{}: expected a file, found {found}", shown.display())));
            }
            check_syntax(file)?;
            figment = figment.merge(Toml::file_exact(file));
        }
        // Kubernetes tells each pod where a service `stratalog` is, in variables of the same prefix.
        let ours = |key: &UncasedStr| !key.starts_with("port") && !key.starts_with("service_");
        let figment = figment.merge(Env::prefixed(ENVIRONMENT).filter(ours).split("__"));
        let config: Config = figment.extract().map_err(|error| ConfigError(said(error)))?;
        config.check()?;
        Ok(config)
    }

    /// Refuses limits with which nothing could be served, and PEM data in place of a path, which would be printed.
    fn check(&self) -> Result<(), ConfigError> {
        let mut files =
            self.tls.iter().flat_map(|tls| [&tls.certificate, &tls.key].into_iter().chain(&tls.client_roots));
        if files.any(|file| file.to_string_lossy().contains("-----BEGIN")) {
            return Err(ConfigError("tls: give the path of a PEM file, not its contents".to_owned()));
        }
        let limits = &self.limits;
        let ranges = [
            ("limits.message_bytes", limits.message_bytes, 1 << 16, i32::MAX as u64),
            ("limits.requests", limits.requests.into(), 1, 1 << 20),
            ("limits.connections", limits.connections as u64, 1, 1 << 20),
            ("limits.uncompacted_records", limits.uncompacted_records, 1, i64::MAX as u64),
            ("limits.compact_after_seconds", limits.compact_after_seconds, 0, 1 << 32),
            ("purge.compacted_seconds", self.purge.compacted_seconds, 0, 1 << 32),
            ("purge.deleted_seconds", self.purge.deleted_seconds, 0, 1 << 32),
            ("drain_ms", self.drain_ms, 0, 1 << 32),
        ];
        match ranges.into_iter().find(|(_, found, least, most)| found < least || found > most) {
            Some((key, found, least, most)) => {
                Err(ConfigError(format!("{key}: expected {least} to {most}, found {found}")))
            }
            None => Ok(()),
        }
    }

    /// As a file for [`load`](Config::load), with passwords redacted.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string_pretty(self).unwrap_or_default()
    }
}

/// Reports a syntax error by line number. The parser's own message quotes the line, which may contain a password.
fn check_syntax(file: &Path) -> Result<(), ConfigError> {
    let text =
        std::fs::read_to_string(file).map_err(|error| ConfigError(format!("{}: {error}", file.display())))?;
    text.parse::<toml::Table>().map(drop).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        ConfigError(format!(
            "{}, line {line}: invalid TOML: {}",
            file.display(),
            error.message().replace('\n', "; ")
        ))
    })
}

/// Describes an error without quoting string values, which may be misplaced secrets.
fn said(mut error: figment::Error) -> String {
    use figment::error::{Actual, Kind};
    if let Kind::InvalidType(Actual::Str(value), _)
    | Kind::InvalidValue(Actual::Str(value), _)
    | Kind::UnknownVariant(value, _) = &mut error.kind
    {
        REDACTED.clone_into(value);
    }
    let mut text = error.to_string();
    if let Kind::UnknownField(found, known) = &error.kind {
        let distance = |key: &&&str| strsim::damerau_levenshtein(found, key);
        let nearest = known.iter().min_by_key(distance).map(|key| format!("; did you mean {key:?}?"));
        text.push_str(&nearest.unwrap_or_default());
    }
    if text.contains("socket address") {
        text.push_str("; expected ");
        text.push_str(AN_ADDRESS);
    }
    text
}

/// The configuration does not say what it should.
#[derive(Debug, Clone)]
pub struct ConfigError(pub(crate) String);

impl ConfigError {
    /// In words: what was expected, and what was found.
    #[must_use]
    pub fn new(text: String) -> Self {
        ConfigError(text)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "configuration: {}", self.0)
    }
}

impl std::error::Error for ConfigError {}
