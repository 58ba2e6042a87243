//! Custom resources: the schemas and validation rules of their definitions.
//!
//! The crate does no I/O.

mod rules;
pub mod schema;
