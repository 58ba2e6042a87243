//! Custom resources: the schemas and validation rules of their definitions. Admission policies share the rules' language.
//!
//! The crate does no I/O.

pub mod columns;
pub mod conditions;
pub mod conversion;
pub mod definition;
pub mod policies;
mod rules;
pub mod schema;
