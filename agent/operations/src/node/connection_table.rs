//! Enlarges the kernel's table of tracked connections, and warns when it fills.

use std::io;

use agent_cluster::{clock, hardware};
use netfabric::connection_table::{self, Usage};
use tracing::{info, warn};

const WARNING_PERCENT: u64 = 90;
/// A warning lasts until the use is below this, so that it does not flap.
const RECOVERY_PERCENT: u64 = 80;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Level {
    #[default]
    Normal,
    NearlyFull,
    Dropping,
}

#[derive(Default)]
pub struct TableCheck {
    is_sized: bool,
    level: Level,
    previous_drops: Option<u64>,
}

impl TableCheck {
    pub async fn problem(&mut self) -> Option<String> {
        if !self.is_sized {
            self.is_sized = clock::blocking(enlarge).await.unwrap_or(false);
        }

        let usage = clock::blocking(connection_table::usage).await.ok()?.ok()?;
        let limit = usage.limit;

        match self.observe(usage) {
            Level::Normal => None,
            Level::NearlyFull => Some(format!("the kernel's table of {limit} connections is nearly full")),
            Level::Dropping => Some(format!(
                "the kernel's table of {limit} connections is full, and connections are dropped"
            )),
        }
    }

    fn observe(&mut self, Usage { entries, limit, drops }: Usage) -> Level {
        let percent = (entries * 100).checked_div(limit).unwrap_or(0);
        let has_dropped = self.previous_drops.replace(drops).is_some_and(|previous| drops > previous);

        // The kernel also counts a few drops that are unrelated to the table's size.
        if percent < RECOVERY_PERCENT {
            self.level = Level::Normal;
        } else if has_dropped {
            self.level = Level::Dropping;
        } else if percent >= WARNING_PERCENT && self.level == Level::Normal {
            self.level = Level::NearlyFull;
        }

        self.level
    }
}

/// Returns false if the kernel has not loaded connection tracking yet.
fn enlarge() -> bool {
    match connection_table::enlarge(hardware::memory_bytes().unsigned_abs()) {
        Ok(Some(limit)) => info!(limit, "raised net.netfilter.nf_conntrack_max"),
        Ok(None) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return false,
        Err(error) => warn!(%error, "cannot raise net.netfilter.nf_conntrack_max"),
    }

    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_begins_before_the_drops_and_ends_well_below_the_limit() {
        let mut check = TableCheck::default();

        for (entries, drops, level) in [
            (850, 7, Level::Normal),
            (100, 8, Level::Normal),
            (900, 8, Level::NearlyFull),
            (850, 8, Level::NearlyFull),
            (1_000, 50, Level::Dropping),
            (950, 50, Level::Dropping),
            (790, 50, Level::Normal),
        ] {
            assert_eq!(check.observe(Usage { entries, limit: 1_000, drops }), level, "{entries} entries");
        }

        assert_eq!(check.observe(Usage { entries: 5, limit: 0, drops: 60 }), Level::Normal);
    }
}
