//! A port on which the proxy listens.

use api::gateway::{HTTP_PORT, HTTPS_PORT};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub number: u16,
    pub has_tls: bool,
}

impl Port {
    pub const HTTP: Port = Port { number: HTTP_PORT, has_tls: false };
    pub const HTTPS: Port = Port { number: HTTPS_PORT, has_tls: true };
}
