//! Consistency checkers for recorded histories, shared by the simulator and the chaos tests. They are
//! independent of the code under test and are not used in production.

pub mod linear;
pub mod watch;
