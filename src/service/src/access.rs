//! Refuses a configuration that would serve the log to anyone by mistake.

use std::net::SocketAddr;

use stratalog_service::Config;
use stratalog_service::config::ConfigError;

/// Fails unless only loopback is served without authentication, or the operator has allowed more.
///
/// `has_client_token` says whether `STRATALOG_TOKEN` is set. Whoever sets it for the daemon expects it to be required.
pub(crate) fn check_access(config: &Config, has_client_token: bool) -> Result<(), ConfigError> {
    let is_public = |address: &SocketAddr| !address.ip().to_canonical().is_loopback();
    let authenticates = config.token_file.is_some() || config.tls.iter().any(|tls| tls.client_ca.is_some());
    let problem = if config.allow_anonymous {
        return Ok(());
    } else if has_client_token && !authenticates {
        "STRATALOG_TOKEN applies only to clients, so the service would require no token; put the token in a file and set \
         token_file (STRATALOG_TOKEN_FILE), or unset the variable"
            .to_owned()
    } else if is_public(&config.listen) && !authenticates {
        format!(
            "anyone who can reach {} could read and delete every collection; set token_file (STRATALOG_TOKEN_FILE) or \
             tls.client_ca. If something else restricts access, set allow_anonymous (--allow-anonymous)",
            config.listen
        )
    } else if let Some(address) = config.chroma_listen.filter(is_public) {
        format!(
            "chroma_listen has no authentication, so anyone who can reach {address} could read every collection; restrict \
             that port to Chroma, and set allow_anonymous (--allow-anonymous)"
        )
    } else {
        return Ok(());
    };
    Err(ConfigError(problem))
}
