//! Which requests may pass.

use std::path::Path;

use secrecy::{ExposeSecret as _, SecretString};
use tonic::{Request, Status};

use crate::config::ConfigError;

/// Lets requests pass that bear the token, or all if there is none.
#[derive(Debug, Clone)]
pub(crate) struct Access {
    /// `Bearer` and the token.
    expected: Option<SecretString>,
}

impl Access {
    pub(crate) fn load(token_file: Option<&Path>) -> Result<Self, ConfigError> {
        let Some(file) = token_file else { return Ok(Access { expected: None }) };
        let read = std::fs::read_to_string(file);
        // The path is not quoted because it may be the token itself, given by mistake.
        let text = read.map_err(|error| ConfigError(format!("failed to read token_file: {error}")))?;
        match text.trim() {
            "" => Err(ConfigError(format!("token_file {}: expected a token, found none", file.display()))),
            // No other can be in a request's header.
            token if !token.bytes().all(|byte| (b' '..=b'~').contains(&byte)) => Err(ConfigError(format!(
                "token_file {}: expected one line of visible ASCII characters, found others",
                file.display()
            ))),
            token => Ok(Access { expected: Some(format!("Bearer {token}").into()) }),
        }
    }

    pub(crate) fn check(&self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(expected) = &self.expected else { return Ok(request) };
        match request.metadata().get("authorization") {
            Some(found) if same(found.as_bytes(), expected.expose_secret().as_bytes()) => Ok(request),
            Some(_) => {
                Err(Status::unauthenticated("authorization: expected the server's token, found another"))
            }
            None => Err(Status::unauthenticated("authorization: expected a bearer token, found none")),
        }
    }
}

/// Takes as long for a token that is nearly right as for any other of its length.
fn same(found: &[u8], expected: &[u8]) -> bool {
    let differ = found.iter().zip(expected).fold(0, |differ, (a, b)| differ | (a ^ b));
    found.len() == expected.len() && std::hint::black_box(differ) == 0
}
