//! CEL, the language of validation rules, with the libraries of Kubernetes.
//!
//! The `cel` crate parses. It has no type checker, and its interpreter cannot be stopped at a cost limit, so both are here.

pub mod checker;
pub mod eval;
mod function;
mod library;
mod operators;
pub mod syntax;
#[cfg(test)]
mod tests;
pub mod types;
pub mod value;
