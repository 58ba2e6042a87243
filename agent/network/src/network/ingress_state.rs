//! Whether this node's Ingress proxy listens, for the network driver and the Node's conditions.

use tokio::sync::watch;

/// The state of the proxy's ports, once it is known.
pub type IngressState = watch::Sender<Option<Listening>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listening {
    Unwanted,
    /// With the Gateways' other ports that are open.
    Open(Vec<u16>),
    PortTaken(String),
}
