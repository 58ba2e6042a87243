//! Custom resources: the schemas and validation rules of their definitions.
//!
//! The crate does no I/O.

pub mod columns;
pub mod conditions;
pub mod conversion;
pub mod definition;
mod rules;
pub mod schema;
