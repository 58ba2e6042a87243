//! Who may do what, and how an API object is admitted and written.

pub mod access;
#[doc(hidden)]
pub mod fuzzing;
pub mod objects;
pub mod webhooks;
