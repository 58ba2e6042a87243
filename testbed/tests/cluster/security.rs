//! Credentials, access control, secrets, and the limits that confine tenants.

pub mod exhaustion;
pub mod expiry;
pub mod keyring;
pub mod rbac;
pub mod remote_builds;
pub mod rotation;
pub mod secrets;
pub mod service_accounts;
pub mod tenants;
pub mod users;
