//! Custom resources: the schemas and validation rules of their definitions.
//!
//! The crate does no I/O.
