//! The check of `iptables-save` output in the agent's fuzz target `system-output`.

use crate::docker::{FilterTable, Forwarding};
use crate::firewall::tracking::Ruleset;

/// A valid input.
pub const FILTER_TABLE: &str = r#"*filter
:INPUT ACCEPT [0:0]
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:SKEIN-FORWARD - [0:0]
-A INPUT -p udp -m udp ! --dport 1:53 -m state --state NEW -g DOCKER
-A FORWARD -o docker0 -m comment --comment "a \" b" -j DOCKER
-A FORWARD -j SKEIN-FORWARD
-A DOCKER ! -o shop -j ACCEPT
-A SKEIN-FORWARD -i skp+ -j ACCEPT
COMMIT
"#;

/// Any table must need at most one update. Returns whether the table concerns skein.
pub fn check_filter_table(saved: &str) -> Result<bool, String> {
    let mut ruleset = Ruleset::from_nft(&[], 4789);
    ruleset.add_iptables("ip", saved);
    if ruleset.dependent_chain().is_some() && !saved.contains("-A ") {
        return Err("a table without rules needs connection tracking".into());
    }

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
