//! Replaces the `tls` module in builds without that feature.

use std::io;
use std::time::SystemTime;

use tokio::net::TcpStream;

use crate::config::{ConfigError, Tls};
use crate::transport::Transport;

#[derive(Clone)]
pub(crate) enum Acceptor {}

impl Acceptor {
    pub(crate) fn load(_: &Tls) -> Result<Self, ConfigError> {
        Err(ConfigError("tls: stratalogd was built without the `tls` feature".to_owned()))
    }

    pub(crate) fn expiry(&self) -> Option<SystemTime> {
        match *self {}
    }

    pub(crate) async fn accept(&self, _: TcpStream) -> io::Result<Box<dyn Transport>> {
        match *self {}
    }
}
