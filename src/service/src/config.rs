//! The service's configuration, loaded from a TOML file and environment variables.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use figment::Figment;
use figment::providers::{Format, Serialized, Toml};
use serde::{Deserialize, Serialize};
use tonic::transport::Endpoint;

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
    /// An additional gRPC address that serves only `chroma.LogService` and health checks, without tokens or
    /// TLS, which Chroma's clients do not support. It is disabled by default.
    pub chroma_listen: Option<SocketAddr>,
    /// The gRPC address of Chroma's system database, such as `sysdb:50051`. The service asks it how far collections
    /// have been compacted, so that either side can be restored. Chroma's API is served only if this is set.
    pub chroma_sysdb: Option<String>,
    /// The HTTP address of the status page and metrics, which are unauthenticated. It is disabled by default.
    pub status_listen: Option<SocketAddr>,
    /// The log directory. Defaults to `stratalog-data`.
    pub directory: PathBuf,
    /// Stores the log in PostgreSQL instead of a directory: `postgres://USER@HOST,HOST,HOST/DATABASE`.
    pub backend: Option<SecretUrl>,
    /// Creates the log if it is missing. It is disabled by default, so that a missing volume or an empty database
    /// stops the daemon instead of restarting all offsets at 1.
    pub create_log: bool,
    /// Allows a PostgreSQL primary without standbys. Losing that server then loses acknowledged writes.
    pub allow_single_node: bool,
    /// The durability of acknowledged writes to a log directory. Defaults to `sync`.
    pub durability: Durability,
    /// The approximate number of bytes between the checkpoints of a log directory. Buffered writes wait for
    /// the disk once twice this amount is unsynced. Defaults to 32 MiB.
    pub checkpoint_bytes: u64,
    /// The limit on the total size of a log directory's files, at least 16 MiB. The service treats the directory as a
    /// volume of this size. Defaults to 0, which means no limit.
    pub max_disk_bytes: u64,
    /// Lets a durable log directory reuse the files of purged segments, which makes syncs faster. It is enabled by
    /// default. A PostgreSQL log has no such files, so it satisfies either value.
    pub recycle: bool,
    /// Determines how the files of a log directory are accessed. Defaults to `positioned`.
    pub read_mode: ReadMode,
    /// Also logs segment rolls, checkpoints, compactions and purges. It is disabled by default.
    pub verbose: bool,
    /// The format of the daemon's log messages. Defaults to `text`.
    pub log_format: LogFormat,
    /// The time to keep serving after SIGTERM, so that clients notice the health change. Defaults to 1,000.
    pub drain_ms: u64,
    /// Enables `stratalog.v1.Ingest/Reset`, which deletes all collections. It is disabled by default.
    pub allow_reset: bool,
    /// A file of bearer tokens with one `ROLE TOKEN` pair per line. The role is `read`, `write` or `admin`,
    /// and defaults to `admin` if omitted. No token is required by default.
    pub token_file: Option<PathBuf>,
    /// Lets the daemon serve gRPC beyond loopback to clients that have neither a token nor a certificate. It is disabled by
    /// default.
    pub allow_anonymous: bool,
    /// The OTLP/gRPC endpoint to which request spans are exported. It requires the `otlp` feature, and is
    /// unset by default.
    pub trace_endpoint: Option<SecretUrl>,
    /// Resource limits and backpressure thresholds.
    pub limits: Limits,
    /// Determines how long records are kept.
    pub retention: Retention,
    /// Settings of the PostgreSQL backend.
    pub postgres: Postgres,
    /// Enables TLS. Connections use plaintext by default.
    pub tls: Option<Tls>,
}

/// The format of the daemon's log messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Writes human-readable lines.
    Text,
    /// Writes one JSON object per line, with the keys `unix_seconds`, `level` and `message`.
    Json,
}

/// The durability of an acknowledged write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Durability {
    /// The write survives power loss.
    Sync,
    /// The write survives a process crash, but not power loss. Readers still receive only durable records.
    Buffered,
}

/// Determines how the files of a log directory are accessed. See [`stratalog::ReadMode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ReadMode {
    /// Uses memory maps. A failing disk terminates the process with `SIGBUS`.
    Mapped,
    /// Uses `pread` and `pwrite`. A failing disk fails only the requests that it affects.
    Positioned,
}

/// Resource limits and backpressure thresholds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Limits {
    /// The memory for requests and responses across all connections. It must be at least six times
    /// `max_message_bytes`. Defaults to 1 GiB.
    ///
    /// Responses get 7/32 of it, requests 13/32, and waiting calls and open streams the rest. A call fails with
    /// `UNAVAILABLE`, without being executed, if too many are waiting or it has waited for 90% of its deadline.
    /// A request whose decoding needs more than 3/8 fails with `RESOURCE_EXHAUSTED`.
    ///
    /// The write queue, the allocator and the connections' buffers are not counted. With glibc, a program that
    /// embeds the server should set `MALLOC_ARENA_MAX` to 4, as the daemon does.
    pub max_memory_bytes: u64,
    /// The maximum gRPC message size. Defaults to 40 MiB; Chroma's clients use up to 32,000,000 bytes.
    pub max_message_bytes: u64,
    /// The maximum number of in-flight requests per connection. Defaults to 256.
    pub max_concurrent_requests: u32,
    /// The maximum number of authorized connections to each gRPC listener. Defaults to 4,096.
    pub max_connections: usize,
    /// The maximum number of concurrent snapshot downloads, each of which uses disk space. Defaults to 2.
    pub max_snapshots: u64,
    /// The time that a client has to make its first request, and to send or read each MiB of a message. It is
    /// reduced to a sixth while memory is short. Defaults to 30.
    pub client_timeout_seconds: u64,
    /// The per-collection compaction backlog at which pushes are rejected. Defaults to 1,000,000.
    pub max_uncompacted_records: u64,
    /// The age at which a backlog is reported to the compactor regardless of its size. Defaults to 100.
    pub compact_after_seconds: u64,
}

/// Determines how long records are kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Retention {
    /// The time to keep compacted records, which query nodes or a restored system database may need. They are
    /// purged sooner only if the volume runs low. Defaults to one hour.
    pub compacted_seconds: u64,
    /// The time to keep collections that Chroma has deleted, or 0 for forever. Defaults to seven days.
    pub deleted_seconds: u64,
    /// Limits that purge a record only once all cursors of its collection, if any, have passed it. They do not apply
    /// to Chroma's collections.
    pub up_to_cursors: RetentionLimits,
    /// Limits that ignore cursors, so slow consumers lose records. Chroma's collections are not purged: its pushes
    /// are rejected while its uncompacted records exceed a size limit.
    pub past_cursors: RetentionLimits,
}

/// Limits beyond which the oldest records are purged. Each defaults to 0, which means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RetentionLimits {
    /// The maximum age of a record.
    pub max_age_seconds: u64,
    /// The maximum size of each collection.
    pub max_collection_bytes: u64,
    /// The maximum total size of all collections.
    pub max_log_bytes: u64,
}

impl From<RetentionLimits> for stratalog::Retention {
    fn from(limits: RetentionLimits) -> Self {
        let limit = |value| (value > 0).then_some(value);
        stratalog::Retention::new()
            .max_age(limit(limits.max_age_seconds).map(std::time::Duration::from_secs))
            .max_stream_bytes(limit(limits.max_collection_bytes))
            .max_log_bytes(limit(limits.max_log_bytes))
            // Chroma can never again read a collection that has lost records after its position.
            .protected_cursor(stratalog::internal::CHROMA_RETENTION_CURSOR)
    }
}

/// Settings of the PostgreSQL backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Postgres {
    /// The time limit of a request, including retries. It should outlast a failover. Defaults to 30.
    pub timeout_seconds: u64,
    /// The maximum number of connections to the database. Defaults to 32.
    pub pool_size: usize,
}

impl Default for Postgres {
    fn default() -> Self {
        Postgres { timeout_seconds: 30, pool_size: 32 }
    }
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
            chroma_listen: None,
            chroma_sysdb: None,
            status_listen: None,
            directory: PathBuf::from("stratalog-data"),
            backend: None,
            create_log: false,
            allow_single_node: false,
            durability: Durability::Sync,
            checkpoint_bytes: 32 << 20,
            max_disk_bytes: 0,
            recycle: true,
            read_mode: ReadMode::Positioned,
            verbose: false,
            log_format: LogFormat::Text,
            drain_ms: 1_000,
            allow_reset: false,
            token_file: None,
            allow_anonymous: false,
            trace_endpoint: None,
            limits: Limits::default(),
            retention: Retention::default(),
            postgres: Postgres::default(),
            tls: None,
        }
    }
}

impl Limits {
    pub(crate) fn client_timeout(&self) -> Duration {
        Duration::from_secs(self.client_timeout_seconds)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            max_memory_bytes: 1 << 30,
            max_message_bytes: 40 << 20,
            max_concurrent_requests: 256,
            max_connections: 4_096,
            max_snapshots: 2,
            client_timeout_seconds: 30,
            max_uncompacted_records: 1_000_000,
            compact_after_seconds: 100,
        }
    }
}

impl Retention {
    pub(crate) fn compacted(&self) -> Duration {
        Duration::from_secs(self.compacted_seconds)
    }
}

impl Default for Retention {
    fn default() -> Self {
        Retention {
            compacted_seconds: 3_600,
            deleted_seconds: 7 * 86_400,
            up_to_cursors: RetentionLimits::default(),
            past_cursors: RetentionLimits::default(),
        }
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
            figment = figment.merge(Toml::file(file).search(false).required(true));
        }
        let variables = variables()?;
        for Variable { key, value, .. } in &variables {
            figment = figment.merge(Serialized::default(key, value));
        }
        // Variables are strings. A lossy extraction parses them only where a number or a boolean is expected.
        let config: Config = figment.extract_lossy().map_err(|error| describe(&error, file, &variables))?;
        config.validate()?;
        Ok(config)
    }

    /// Parses `chroma_sysdb`, which is `HOST:PORT`, optionally preceded by `http://`.
    pub(crate) fn sysdb_endpoint(&self) -> Result<Option<Endpoint>, ConfigError> {
        let Some(address) = &self.chroma_sysdb else { return Ok(None) };
        let authority = address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/');
        match Endpoint::from_shared(format!("http://{authority}")) {
            Ok(endpoint) if endpoint.uri().port().is_some() && !authority.contains(['/', '@']) => {
                Ok(Some(endpoint))
            }
            _ => Err(ConfigError(
                "chroma_sysdb: expected the host and port of a gRPC service, such as sysdb:50051".to_owned(),
            )),
        }
    }

    /// Rejects unusable limits, and PEM data given in place of a path, which would leak when printed.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let mut files =
            self.tls.iter().flat_map(|tls| [&tls.certificate, &tls.key].into_iter().chain(&tls.client_ca));
        if files.any(|file| file.to_string_lossy().contains("-----BEGIN")) {
            return Err(ConfigError("tls: give the path of a PEM file, not its contents".to_owned()));
        }
        self.sysdb_endpoint()?;
        let limits = &self.limits;
        let ranges = [
            ("checkpoint_bytes", self.checkpoint_bytes, 1 << 16, 1 << 48),
            ("limits.max_message_bytes", limits.max_message_bytes, 1 << 16, i32::MAX as u64),
            ("limits.max_memory_bytes", limits.max_memory_bytes, 16 << 20, 1 << 48),
            ("limits.max_snapshots", limits.max_snapshots, 1, 1 << 10),
            ("limits.client_timeout_seconds", limits.client_timeout_seconds, 1, 86_400),
            ("limits.max_concurrent_requests", limits.max_concurrent_requests.into(), 1, 1 << 20),
            ("limits.max_connections", limits.max_connections as u64, 1, 1 << 20),
            ("limits.max_uncompacted_records", limits.max_uncompacted_records, 1, i64::MAX as u64),
            ("limits.compact_after_seconds", limits.compact_after_seconds, 0, 1 << 32),
            ("retention.compacted_seconds", self.retention.compacted_seconds, 0, 1 << 32),
            ("retention.deleted_seconds", self.retention.deleted_seconds, 0, 1 << 32),
            (
                "retention.up_to_cursors.max_age_seconds",
                self.retention.up_to_cursors.max_age_seconds,
                0,
                1 << 32,
            ),
            (
                "retention.past_cursors.max_age_seconds",
                self.retention.past_cursors.max_age_seconds,
                0,
                1 << 32,
            ),
            ("postgres.timeout_seconds", self.postgres.timeout_seconds, 1, 86_400),
            ("postgres.pool_size", self.postgres.pool_size as u64, 2, 10_000),
            ("drain_ms", self.drain_ms, 0, 1 << 32),
        ];
        match ranges.into_iter().find(|(_, actual, min, max)| actual < min || actual > max) {
            Some((key, actual, min, max)) => {
                Err(ConfigError(format!("{key}: expected {min} to {max}, found {actual}")))
            }
            // The shares of the budget for requests and for responses must each hold a full message.
            None if limits.max_memory_bytes < 6 * limits.max_message_bytes => Err(ConfigError(format!(
                "limits.max_memory_bytes must be at least six times limits.max_message_bytes, which is {}",
                limits.max_message_bytes
            ))),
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
        let problem = match error.message() {
            // This message quotes the digits.
            message if message.starts_with("invalid type: integer") => "the integer is too large".to_owned(),
            message => message.replace('\n', "; "),
        };
        ConfigError(format!("{}, line {line}: invalid TOML: {problem}", file.display()))
    })
}

/// An environment variable that sets a key.
struct Variable {
    name: String,
    key: String,
    value: String,
}

fn variables() -> Result<Vec<Variable>, ConfigError> {
    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        let Some(suffix) = name.strip_prefix(ENV_PREFIX) else { continue };
        let value = value.into_string().map_err(|_| ConfigError(format!("{name} is not valid UTF-8")))?;
        // `STRATALOG_TOKEN` belongs to the CLI, which may share the daemon's environment.
        if suffix != "TOKEN" && !is_service_link(&name, &value) {
            variables.push(Variable { key: suffix.to_lowercase().replace("__", "."), name, value });
        }
    }
    Ok(variables)
}

/// Returns whether Kubernetes injected a variable for a service whose name starts with `stratalog`.
///
/// See <https://kubernetes.io/docs/concepts/services-networking/service/#environment-variables>.
fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<_> = name.split('_').collect();
    match words.as_slice() {
        _ if words.windows(2).any(|pair| pair == ["SERVICE", "PORT"]) => true,
        [.., "SERVICE", "HOST"]
        | [.., "PORT", _, "TCP" | "UDP" | "SCTP"]
        | [.., "PORT", _, "TCP" | "UDP" | "SCTP", "PROTO" | "PORT" | "ADDR"] => true,
        [.., "PORT"] => value.contains("://"),
        _ => false,
    }
}

/// Names the setting and its problem without quoting the value, which may be a misplaced secret.
fn describe(error: &figment::Error, file: Option<&Path>, variables: &[Variable]) -> ConfigError {
    use figment::error::Kind;
    let key = error.path.join(".");
    let variable =
        variables.iter().find(|variable| format!("{}.", variable.key).starts_with(&format!("{key}.")));
    let setting = match (variable, file) {
        (Some(variable), _) => format!("{key} (set by {})", variable.name),
        (None, Some(file)) => format!("{key} (set in {})", file.display()),
        (None, None) => key,
    };
    let problem = match &error.kind {
        Kind::UnknownField(actual, keys) => {
            let nearest = keys.iter().map(|key| (strsim::damerau_levenshtein(actual, key), key)).min();
            match nearest.filter(|(distance, key)| *distance <= key.len() / 2) {
                Some((_, key)) => format!("unknown key; did you mean {key:?}?"),
                None => format!("unknown key; expected one of {}", keys.join(", ")),
            }
        }
        Kind::UnknownVariant(_, values) => format!("expected {}", values.join(" or ")),
        Kind::MissingField(field) => format!("`{field}` is also required"),
        kind if kind.to_string().contains("socket address") => ADDRESS_HINT.to_owned(),
        Kind::InvalidType(_, expected) | Kind::InvalidValue(_, expected) => match expected.as_str() {
            "u32" => format!("expected an integer from 0 to {}", u32::MAX),
            "u64" | "usize" => "expected a non-negative integer".to_owned(),
            "a boolean" => "expected true or false".to_owned(),
            "path string" => "expected a path in quotes".to_owned(),
            name if name.starts_with("struct ") => "expected a table of settings".to_owned(),
            name if name.starts_with("enum ") => "expected a string".to_owned(),
            other => format!("expected {other}"),
        },
        kind => kind.to_string(),
    };
    ConfigError(format!("{setting}: {problem}"))
}

/// An invalid setting, described by the contained message.
#[derive(Debug, Clone, thiserror::Error)]
#[error("invalid configuration: {0}")]
pub struct ConfigError(pub String);
