//! Bearer tokens, their roles, and the reloading of tokens and certificates.

use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use axum::http::HeaderValue;
use secrecy::{ExposeSecret as _, SecretString};
use stratalog::internal::report_background_error;
use subtle::ConstantTimeEq as _;
use tokio::sync::watch;
use tokio::time::{self, Instant};
use tonic::Status;
use tracing::{error, info, warn};

use crate::config::{Config, ConfigError, Tls};
use crate::tls::Acceptor;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_hours(24);
/// A warning is logged daily once a certificate expires within this time.
const EXPIRY_NOTICE: Duration = Duration::from_hours(14 * 24);

/// The prefix of the attributes that hold the service's own state. Only admins may change them.
pub(crate) const RESERVED_PREFIX: &str = "stratalog.";

/// A role determines what a token allows. Each role includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Read,
    Write,
    Admin,
}

impl Role {
    /// Returns the role that a method requires, or `None` if it needs no token. The default is `Admin`.
    pub(crate) fn required_by(service: &str, method: &str) -> Option<Role> {
        Some(match service {
            "grpc.health.v1.Health" => return None,
            "grpc.reflection.v1.ServerReflection" => Role::Read,
            "stratalog.v1.Ingest" => match method {
                "Read" | "ReadMany" | "Subscribe" | "Watch" | "GetStatus" | "GetCollection" | "Locate"
                | "ListBacklogs" | "ListCollections" | "GetSizes" | "GetAges" | "GetProducer"
                | "GetCursor" | "GetAttributes" => Role::Read,
                "Submit" | "SubmitAll" | "AdvanceCursor" | "SaveCursors" | "RollbackCursor"
                | "DropCursor" | "Fork" | "NameCollection" | "SetAttribute" => Role::Write,
                _ => Role::Admin,
            },
            "chroma.LogService" => match method {
                "ScoutLogs"
                | "ScoutLogFragments"
                | "PullLogs"
                | "GetAllCollectionInfoToCompact"
                | "InspectDirtyLog"
                | "InspectLogState" => Role::Read,
                "PushLogs" | "ForkLogs" => Role::Write,
                _ => Role::Admin,
            },
            _ => Role::Admin,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Role::Read => "read",
            Role::Write => "write",
            Role::Admin => "admin",
        }
    }
}

struct Token {
    /// The `authorization` header that presents the token.
    header: SecretString,
    role: Role,
}

impl Token {
    fn read_all(path: &Path) -> Result<Vec<Token>, ConfigError> {
        // The error omits the path because it may be the token itself, given by mistake.
        let contents = std::fs::File::open(path)
            .and_then(|file| std::io::read_to_string(encoding_rs_io::DecodeReaderBytes::new(file)))
            .map_err(|error| ConfigError(format!("failed to read token_file: {error}")))?;
        let mut tokens = Vec::<Token>::new();
        let path = path.display();
        let lines = contents.lines().map(str::trim).zip(1..);
        for (line, number) in lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')) {
            let invalid =
                |what| ConfigError(format!("token_file {path}, line {number}, must contain {what}"));
            let token = Token::parse(line).map_err(invalid)?;
            if tokens.iter().any(|other| other.role != token.role && other.matches(token.as_bytes())) {
                return Err(invalid("a token that does not already have another role"));
            }
            tokens.push(token);
        }
        if tokens.is_empty() {
            return Err(ConfigError(format!("token_file {path} must contain a token")));
        }
        Ok(tokens)
    }

    /// Parses a line, or returns what it should contain. A misspelled role never becomes an admin token.
    fn parse(line: &str) -> Result<Token, &'static str> {
        let words: Vec<_> = line.split_whitespace().collect();
        let is_first = |role: &Role| words.first().is_some_and(|word| word.eq_ignore_ascii_case(role.name()));
        let (role, token) = match ([Role::Read, Role::Write, Role::Admin].into_iter().find(is_first), &*words)
        {
            (Some(role), [_, token]) => (role, token),
            (None, [token]) => (Role::Admin, token),
            _ => return Err("`read`, `write` or `admin`, followed by one token without spaces"),
        };
        // Other characters cannot be sent in a gRPC header.
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("only printable ASCII");
        }
        Ok(Token { header: format!("Bearer {token}").into(), role })
    }

    fn as_bytes(&self) -> &[u8] {
        self.header.expose_secret().as_bytes()
    }

    fn matches(&self, header: &[u8]) -> bool {
        self.as_bytes().ct_eq(header).into()
    }
}

/// The contents of the credential files. A field is `None` if that feature is disabled.
#[derive(Default)]
struct Loaded {
    tokens: Option<Vec<Token>>,
    tls: Option<Acceptor>,
    /// The [fingerprint](Credentials::fingerprint) of the files from which these were read.
    fingerprint: u64,
}

/// A handle to the tokens and certificates of a [`Server`](crate::Server).
#[derive(Clone)]
pub struct Credentials {
    token_file: Option<PathBuf>,
    tls_files: Option<Tls>,
    loaded: watch::Sender<Loaded>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Returns the credentials of a listener that requires neither tokens nor TLS.
    pub(crate) fn none() -> Self {
        Credentials { token_file: None, tls_files: None, loaded: watch::Sender::default() }
    }

    pub(crate) fn load(config: &Config) -> Result<Self, ConfigError> {
        let token_file = config.token_file.clone();
        let tls_files = config.tls.clone();
        let credentials = Credentials { token_file, tls_files, ..Credentials::none() };
        credentials.reload()?;
        Ok(credentials)
    }

    /// Reads the token file and the TLS files again. A running server also does so when they change.
    ///
    /// The tokens apply at once, and streams that were opened with a revoked token end. The certificates
    /// apply to new connections.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. All previous tokens and certificates then stay in effect.
    pub fn reload(&self) -> Result<(), ConfigError> {
        let fingerprint = self.fingerprint();
        let tokens = self.token_file.as_deref().map(Token::read_all).transpose()?;
        let tls = self.tls_files.as_ref().map(Acceptor::load).transpose()?;
        self.loaded.send_replace(Loaded { tokens, tls, fingerprint });
        Ok(())
    }

    /// Returns a hash of the contents of all files.
    fn fingerprint(&self) -> u64 {
        let tls = self
            .tls_files
            .iter()
            .flat_map(|tls| [&tls.certificate, &tls.key].into_iter().chain(&tls.client_ca));
        let mut hasher = DefaultHasher::new();
        // Reading a pipe again would block.
        for path in self.token_file.iter().chain(tls).filter(|path| path.is_file()) {
            std::fs::read(path).ok().hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Reloads the files whenever they change, and warns before a certificate expires.
    ///
    /// Tools that renew credentials, such as Kubernetes, usually send no signal.
    pub(crate) async fn watch_files(&self) {
        if self.token_file.is_none() && self.tls_files.is_none() {
            return;
        }
        let mut previous = None;
        let mut next_warning = Instant::now();
        loop {
            if Instant::now() >= next_warning && self.warn_of_expiry() {
                next_warning = Instant::now() + DAY;
            }
            time::sleep(POLL_INTERVAL).await;
            let credentials = self.clone();
            previous = tokio::task::spawn_blocking(move || credentials.poll(previous)).await.ok();
        }
    }

    /// Reloads changed files, unless they differ from the `previous` poll and so may be half written.
    fn poll(&self, previous: Option<u64>) -> u64 {
        let current = self.fingerprint();
        if previous == Some(current) && current != self.loaded.borrow().fingerprint {
            match self.reload() {
                Ok(()) => info!("reloaded the tokens and certificates, because their files changed"),
                Err(error) => report_background_error("reloading tokens and certificates", &error),
            }
        }
        current
    }

    /// Returns whether there was anything to warn of.
    fn warn_of_expiry(&self) -> bool {
        match self.expiry().map(|expiry| expiry.duration_since(SystemTime::now())) {
            Some(Err(_)) => error!("a TLS certificate has expired; replace its file"),
            Some(Ok(left)) if left < EXPIRY_NOTICE => {
                warn!("a TLS certificate expires in {} hours; replace its file", left.as_secs() / 3_600);
            }
            _ => return false,
        }
        true
    }

    /// Returns the time at which the first certificate expires.
    pub(crate) fn expiry(&self) -> Option<SystemTime> {
        self.loaded.borrow().tls.as_ref()?.expiry()
    }

    pub(crate) fn tls(&self) -> Option<Acceptor> {
        self.loaded.borrow().tls.clone()
    }

    /// Checks that an `authorization` header grants the `required` role, and returns the token's role.
    pub(crate) fn check(&self, header: Option<&HeaderValue>, required: Role) -> Result<Role, Status> {
        let Some(tokens) = &self.loaded.borrow().tokens else { return Ok(Role::Admin) };
        let header = header.ok_or_else(|| Status::unauthenticated("missing bearer token"))?;
        match tokens.iter().find(|token| token.matches(header.as_bytes())) {
            None => Err(Status::unauthenticated("invalid bearer token")),
            Some(token) if token.role >= required => Ok(token.role),
            Some(token) => Err(Status::permission_denied(format!(
                "this request requires {} rights, but the token has {} rights",
                required.name(),
                token.role.name()
            ))),
        }
    }

    /// Completes when `header` no longer grants the `required` role.
    pub(crate) async fn revoked(&self, header: Option<&HeaderValue>, required: Role) -> Status {
        let mut reloads = self.loaded.subscribe();
        loop {
            if let Err(status) = self.check(header, required) {
                return status;
            }
            // This cannot fail, because `self` holds a sender.
            let _ = reloads.changed().await;
        }
    }
}
