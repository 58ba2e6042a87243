//! The check of `iptables-save` output in the agent's fuzz target `system-output`.

use crate::docker::{FilterTable, Forwarding};

/// A valid input.
pub const FILTER_TABLE: &str = r#"*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:SKEIN-FORWARD - [0:0]
-A FORWARD -o docker0 -m comment --comment "a \" b" -j DOCKER
-A FORWARD -j SKEIN-FORWARD
-A DOCKER ! -o shop -j ACCEPT
-A SKEIN-FORWARD -i skp+ -j ACCEPT
COMMIT
"#;

/// Any table must need at most one update. Returns whether the table concerns skein.
pub fn check_filter_table(saved: &str) -> Result<bool, String> {
    let original = FilterTable::parse(saved);

    for forwarding in [Forwarding::Unused, Forwarding::EnabledBySkein, Forwarding::EnabledByOthers] {
        let Some(update) = original.needed_update(forwarding) else { continue };

        let mut table = original.clone();
        table.absorb(update);
        if let Some(second) = table.needed_update(forwarding) {
            return Err(format!("the table needs a second update: {second:?}"));
        }
    }

    Ok(original.is_relevant())
}
