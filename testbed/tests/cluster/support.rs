//! The cluster fixture, the case runner, and the helpers that several areas share.

pub mod api_client;
pub mod cases;
pub mod leaks;
pub mod registry_client;
pub mod world;
