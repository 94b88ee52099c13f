//! The service's configuration, loaded from a TOML file and environment variables.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use figment::Figment;
use figment::providers::{Env, Format, Serialized, Toml};
use figment::value::UncasedStr;
use serde::{Deserialize, Serialize};

use crate::secret::{REDACTED, SecretUrl, may_contain_password};

/// The prefix of environment variables. Nested keys use `__`, as in `STRATALOG_LIMITS__MAX_CONNECTIONS`.
const ENV_PREFIX: &str = "STRATALOG_";

/// The hint shown for a malformed listen address.
pub const ADDRESS_HINT: &str = "expected an IP address and a port, such as 127.0.0.1:50051";

/// The service's configuration. `stratalogd --print-config` prints it as TOML.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Config {
    /// The gRPC listen address. Port 0 selects a free port. Defaults to `127.0.0.1:50051`.
    pub listen: SocketAddr,
    /// The HTTP address of the status page and metrics, which are unauthenticated. Disabled by default.
    pub status_listen: Option<SocketAddr>,
    /// The log directory. Defaults to `stratalog-data`.
    pub directory: PathBuf,
    /// Stores the log in PostgreSQL instead of a directory: `postgres://USER@HOST,HOST,HOST/DATABASE`.
    pub backend: Option<SecretUrl>,
    /// Allows a PostgreSQL primary without standbys. Losing that server then loses acknowledged writes.
    pub allow_single_node: bool,
    /// The durability of acknowledged writes to a log directory. Defaults to `sync`.
    pub durability: Durability,
    /// The format of the daemon's log messages. Defaults to `text`.
    pub log_format: LogFormat,
    /// The time to keep serving after SIGTERM, so that clients notice the health change. Defaults to 1,000.
    pub drain_ms: u64,
    /// Enables `stratalog.v1.Ingest/Reset`, which deletes all collections. Disabled by default.
    pub allow_reset: bool,
    /// A file containing the bearer token that clients must send. No token is required by default.
    pub token_file: Option<PathBuf>,
    /// The OTLP/gRPC endpoint to which request spans are exported. Disabled by default.
    pub trace_endpoint: Option<SecretUrl>,
    /// Resource limits and backpressure thresholds.
    pub limits: Limits,
    /// Retention periods for Chroma's collections.
    pub retention: Retention,
    /// TLS settings. Connections use plaintext by default.
    pub tls: Option<Tls>,
}

/// The format of the daemon's log messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line, with the keys `unix_seconds`, `level` and `message`.
    Json,
}

/// The durability of an acknowledged write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Durability {
    /// Survives power loss.
    Sync,
    /// Survives a process crash, but not power loss.
    Buffered,
}

/// Resource limits and backpressure thresholds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Limits {
    /// The maximum gRPC message size. Defaults to 40 MiB; Chroma's clients use up to 32,000,000 bytes.
    pub max_message_bytes: u64,
    /// The maximum number of in-flight requests per connection. Defaults to 256.
    pub max_concurrent_requests: u32,
    /// The maximum number of open connections. Additional ones wait to be accepted. Defaults to 4,096.
    pub max_connections: usize,
    /// The per-collection compaction backlog at which pushes are rejected. Defaults to 1,000,000.
    pub max_uncompacted_records: u64,
    /// The age at which a backlog is reported to the compactor regardless of its size. Defaults to 100.
    pub compact_after_seconds: u64,
}

/// Retention periods for Chroma's collections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Retention {
    /// The time to keep compacted records, which query nodes may still be reading. Defaults to one hour.
    pub compacted_seconds: u64,
    /// The time to keep collections that Chroma has deleted, or 0 for forever. Defaults to seven days.
    pub deleted_seconds: u64,
}

/// Paths of the PEM files used for TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Tls {
    /// The server's certificate chain.
    pub certificate: PathBuf,
    /// The server's private key.
    pub key: PathBuf,
    /// If set, clients must present a certificate signed by one of these CAs.
    pub client_ca: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            listen: SocketAddr::from(([127, 0, 0, 1], 50_051)),
            status_listen: None,
            directory: PathBuf::from("stratalog-data"),
            backend: None,
            allow_single_node: false,
            durability: Durability::Sync,
            log_format: LogFormat::Text,
            drain_ms: 1_000,
            allow_reset: false,
            token_file: None,
            trace_endpoint: None,
            limits: Limits::default(),
            retention: Retention::default(),
            tls: None,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            max_message_bytes: 40 << 20,
            max_concurrent_requests: 256,
            max_connections: 4_096,
            max_uncompacted_records: 1_000_000,
            compact_after_seconds: 100,
        }
    }
}

impl Default for Retention {
    fn default() -> Self {
        Retention { compacted_seconds: 3_600, deleted_seconds: 7 * 86_400 }
    }
}

impl Config {
    /// Loads the configuration. Environment variables override `file`, which overrides the defaults.
    ///
    /// # Errors
    /// Fails if the file cannot be read, a key is unknown, or a value is invalid.
    pub fn load(file: Option<&Path>) -> Result<Config, ConfigError> {
        let mut figment = Figment::from(Serialized::defaults(Config::default()));
        if let Some(file) = file {
            if !file.is_file() {
                let path =
                    if may_contain_password(&file.to_string_lossy()) { Path::new(REDACTED) } else { file };
                let problem = if file.exists() { "is not a regular file" } else { "does not exist" };
                return Err(ConfigError(format!("{} {problem}", path.display())));
            }
            check_syntax(file)?;
            figment = figment.merge(Toml::file_exact(file));
        }
        // Kubernetes injects variables with the same prefix if the cluster has a service named `stratalog`.
        let is_setting = |key: &UncasedStr| !key.starts_with("port") && !key.starts_with("service_");
        let figment = figment.merge(Env::prefixed(ENV_PREFIX).filter(is_setting).split("__"));
        let config: Config = figment.extract().map_err(|error| ConfigError(describe(error)))?;
        config.validate()?;
        Ok(config)
    }

    /// Rejects unusable limits, and PEM data given in place of a path, which would leak when printed.
    fn validate(&self) -> Result<(), ConfigError> {
        let mut files =
            self.tls.iter().flat_map(|tls| [&tls.certificate, &tls.key].into_iter().chain(&tls.client_ca));
        if files.any(|file| file.to_string_lossy().contains("-----BEGIN")) {
            return Err(ConfigError("tls: give the path of a PEM file, not its contents".to_owned()));
        }
        let limits = &self.limits;
        let ranges = [
            ("limits.max_message_bytes", limits.max_message_bytes, 1 << 16, i32::MAX as u64),
            ("limits.max_concurrent_requests", limits.max_concurrent_requests.into(), 1, 1 << 20),
            ("limits.max_connections", limits.max_connections as u64, 1, 1 << 20),
            ("limits.max_uncompacted_records", limits.max_uncompacted_records, 1, i64::MAX as u64),
            ("limits.compact_after_seconds", limits.compact_after_seconds, 0, 1 << 32),
            ("retention.compacted_seconds", self.retention.compacted_seconds, 0, 1 << 32),
            ("retention.deleted_seconds", self.retention.deleted_seconds, 0, 1 << 32),
            ("drain_ms", self.drain_ms, 0, 1 << 32),
        ];
        match ranges.into_iter().find(|(_, actual, min, max)| actual < min || actual > max) {
            Some((key, actual, min, max)) => {
                Err(ConfigError(format!("{key}: expected {min} to {max}, found {actual}")))
            }
            None => Ok(()),
        }
    }

    /// Serializes the configuration as TOML, with passwords redacted.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string_pretty(self).unwrap_or_default()
    }
}

/// Reports a syntax error by line number. The parser's message quotes the line, which may contain a password.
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
fn describe(mut error: figment::Error) -> String {
    use figment::error::{Actual, Kind};
    if let Kind::InvalidType(Actual::Str(value), _)
    | Kind::InvalidValue(Actual::Str(value), _)
    | Kind::UnknownVariant(value, _) = &mut error.kind
    {
        REDACTED.clone_into(value);
    }
    let mut text = error.to_string();
    if let Kind::UnknownField(actual, valid_keys) = &error.kind {
        let distance = |key: &&&str| strsim::damerau_levenshtein(actual, key);
        let nearest = valid_keys.iter().min_by_key(distance).map(|key| format!("; did you mean {key:?}?"));
        text.push_str(&nearest.unwrap_or_default());
    }
    if text.contains("socket address") {
        text = format!("{text}; {ADDRESS_HINT}");
    }
    text
}

/// An invalid setting, described by the contained message.
#[derive(Debug, Clone, thiserror::Error)]
#[error("invalid configuration: {0}")]
pub struct ConfigError(pub String);
