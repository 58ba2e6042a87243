//! The commands that follow kubectl's: they read and change objects of any kind.

pub(crate) mod api_resources;
pub(crate) mod apply;
pub(crate) mod auth;
pub(crate) mod change;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod describe;
pub(crate) mod diff;
pub(crate) mod discovery;
pub(crate) mod explain;
pub(crate) mod expose;
pub(crate) mod files;
pub(crate) mod get;
pub(crate) mod jsonpath;
pub(crate) mod lookup;
pub(crate) mod port_forward;
mod preview;
pub(crate) mod replace;
pub(crate) mod resources;
pub(crate) mod rollout;
pub(crate) mod set;
pub(crate) mod taint;
