//! Bearer token authentication.

use std::path::Path;

use secrecy::{ExposeSecret as _, SecretString};
use subtle::ConstantTimeEq as _;
use tonic::{Request, Status};

use crate::config::ConfigError;

#[derive(Debug, Clone)]
pub(crate) struct Authenticator {
    /// The required `authorization` header, or `None` if authentication is disabled.
    header: Option<SecretString>,
}

impl Authenticator {
    pub(crate) fn load(token_file: Option<&Path>) -> Result<Self, ConfigError> {
        let Some(path) = token_file else { return Ok(Authenticator { header: None }) };
        // The error omits the path because it may be the token itself, given by mistake.
        let contents = std::fs::read_to_string(path)
            .map_err(|error| ConfigError(format!("failed to read token_file: {error}")))?;
        let invalid =
            |requirement| ConfigError(format!("token_file {} must contain {requirement}", path.display()));
        match contents.trim() {
            "" => Err(invalid("a token")),
            // Other characters cannot be sent in a gRPC header.
            token if !token.bytes().all(|byte| (b' '..=b'~').contains(&byte)) => {
                Err(invalid("one line of printable ASCII"))
            }
            token => Ok(Authenticator { header: Some(format!("Bearer {token}").into()) }),
        }
    }

    pub(crate) fn check(&self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(expected) = &self.header else { return Ok(request) };
        match request.metadata().get("authorization") {
            Some(header) if header.as_bytes().ct_eq(expected.expose_secret().as_bytes()).into() => {
                Ok(request)
            }
            Some(_) => Err(Status::unauthenticated("invalid bearer token")),
            None => Err(Status::unauthenticated("missing bearer token")),
        }
    }
}
