//! The Ingress controller's HTTP proxy and ACME client.
//!
//! [`Routes`] is the routing table, built from Ingresses and Secrets, and [`Proxy`] forwards requests by it.
//! The crate has no access to the store: the agent passes in objects and endpoints.

pub mod acme;
mod body;
mod certificates;
pub mod clients;
mod clock;
mod forward;
mod framing;
#[doc(hidden)]
pub mod fuzzing;
mod headers;
mod listen;
mod log;
mod origin;
mod passwords;
mod proxy;
mod proxy_protocol;
mod rewrite;
mod routes;
mod settings;
pub mod signing;
mod table;
mod target;
#[cfg(test)]
mod tests;
mod totals;
mod upstream;

pub use listen::{bind, serve};
pub use proxy::{Challenges, Proxy};
pub use routes::{Backend, Routes};
pub use settings::Protocol;
pub use totals::{Totals, totals};
pub use upstream::{Address, Dialer, Endpoints};
