//! The cluster's setting for memory protection, and what it leaves to this node's pods.

use agent_cores::pods::memory::Budget;
use control::features;
use raft_store::View;

use crate::config::Config;
use crate::hardware;

/// `true` or `false`. If it is absent, as in an upgraded cluster, the protection is off.
pub const PROTECTION_KEY: &str = "s/memory-protection";

/// `None` if the cluster's version does not have the setting yet.
pub fn setting(view: &View) -> Option<bool> {
    let is_on = view.get(PROTECTION_KEY.as_bytes()).is_some_and(|entry| entry.value() == b"true");
    (view.version() >= features::MEMORY_PROTECTION).then_some(is_on)
}

pub fn is_protected(view: &View) -> bool {
    setting(view) == Some(true)
}

/// `None` while the protection is off.
pub fn budget(view: &View, config: &Config) -> Option<Budget> {
    is_protected(view).then(|| Budget::of(hardware::memory_bytes().unsigned_abs(), config.reserved_memory))
}

/// The memory that this node's pods may request.
pub fn allocatable_bytes(view: &View, config: &Config) -> i64 {
    budget(view, config).map_or_else(hardware::memory_bytes, |budget| budget.allocatable.cast_signed())
}
