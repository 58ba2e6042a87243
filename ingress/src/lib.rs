//! The way in: a proxy for HTTP that follows Ingresses, and its certificates by ACME.
//!
//! [`Routes`] is made of Ingresses and Secrets, and decides where a request goes; [`Proxy`] carries it there. The crate must not know
//! the store or the members: the agent hands in objects and endpoints.

pub mod acme;
mod body;
mod certificates;
mod clock;
mod forward;
mod framing;
mod headers;
mod listen;
mod log;
mod passwords;
mod proxy;
mod routes;
mod settings;
mod target;
#[cfg(test)]
mod tests;
mod upstream;

pub use listen::{bind, serve};
pub use proxy::{Challenges, Proxy};
pub use routes::{Backend, Routes};
pub use settings::Protocol;
pub use upstream::{Address, Dialer, Endpoints};
