//! Decides which iptables rules skein needs beside Docker: those that let the cluster's traffic pass the DROP policy
//! that Docker gives the FORWARD chain, and those that keep Docker's networks closed without that policy.
//!
//! The rules are in a chain of our own. The jump to it is the last rule of FORWARD, so it overrides only the
//! policy, and no rule of Docker or the administrator.
//!
//! - No accept in skein's own table can override that policy, which nobody chose. `DOCKER-USER` comes first,
//!   so an accept there would open Docker's networks.
//! - `iptables-restore` writes the rules, because one that iptables cannot decode makes the table unusable
//!   for Docker.
//! - With ufw, firewalld or a DROP policy on INPUT, the administrator wants to deny by default, and skein
//!   only reports the obstacle.
//! - All DNAT connections are accepted: a NodePort can lead to a `hostNetwork` pod without touching skein's
//!   interfaces, and skein sets no packet marks.
//! - If skein turned forwarding on first, which a sysctl records, Docker sets no policy. Setting it would
//!   break other programs, and ordering the units would miss a Docker that is installed later.

use std::collections::BTreeSet;

use crate::firewall::iptables::split_words;

/// Our chain in iptables' `filter` table.
pub const CHAIN: &str = "SKEIN-FORWARD";

/// The two implementations of iptables, which have separate rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Iptables {
    Nft,
    Legacy,
}

impl Iptables {
    pub const fn program(self) -> &'static str {
        match self {
            Self::Nft => "iptables-nft",
            Self::Legacy => "iptables-legacy",
        }
    }
}

/// The node's IP forwarding, from skein's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// The node has no networks.
    Unused,
    /// It was off until skein turned it on.
    EnabledBySkein,
    EnabledByOthers,
}

/// What planning needs to know about the `filter` table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterTable {
    has_docker: bool,
    /// Docker 28 and newer drop packets to unpublished ports themselves, instead of leaving them to the policy.
    docker_drops_unpublished: bool,
    docker_bridges: BTreeSet<String>,
    forward_policy_drops: bool,
    /// Whether there are signs of a firewall that would have set the policy without Docker.
    has_firewall: bool,
    /// The rules of our chain, if it exists.
    own_rules: Option<Vec<String>>,
    /// The number of jumps from FORWARD to our chain.
    jump_count: usize,
    ends_with_jump: bool,
}

/// Replaces or removes our chain and the jump to it, in one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainUpdate {
    /// `None` removes the chain.
    pub rules: Option<Vec<String>>,
    old_jump_count: usize,
}

impl FilterTable {
    /// Parses the output of `iptables-save -t filter`.
    pub fn parse(saved: &str) -> Self {
        let mut table = Self::default();
        for line in saved.lines() {
            match split_words(line).as_slice() {
                ["-A", chain, rule @ ..] => table.read_rule(chain, rule),
                [first, policy, ..] => {
                    if let Some(chain) = first.strip_prefix(':') {
                        table.read_chain(chain, policy);
                    }
                }
                _ => {}
            }
        }

        table
    }

    fn read_chain(&mut self, name: &str, policy: &str) {
        match name {
            "FORWARD" => self.forward_policy_drops = policy == "DROP",
            // Docker never changes this policy.
            "INPUT" => self.has_firewall |= policy == "DROP",
            "DOCKER" => self.has_docker = true,
            "DOCKER-FORWARD" => self.docker_drops_unpublished = true,
            CHAIN => self.own_rules = Some(Vec::new()),
            _ => {}
        }
    }

    fn read_rule(&mut self, chain: &str, rule: &[&str]) {
        let target = option_value("-j", rule).unwrap_or_default();

        if chain == CHAIN {
            self.own_rules.get_or_insert_default().push(rule.join(" "));
        }

        if chain == "FORWARD" {
            self.ends_with_jump = rule == ["-j", CHAIN];
            self.jump_count += usize::from(self.ends_with_jump);
            self.has_firewall |= target.starts_with("ufw-") || target.ends_with("_ZONES");
        }

        // DOCKER-USER holds the administrator's rules, which may name any interface.
        let is_dockers = |name: &str| name.starts_with("DOCKER") && name != "DOCKER-USER";
        if is_dockers(chain) || is_dockers(target) {
            self.docker_bridges.extend(option_value("-o", rule).map(String::from));
        }
    }

    /// Whether the table concerns skein at all.
    pub fn is_relevant(&self) -> bool {
        self.has_docker || self.own_rules.is_some()
    }

    /// Whether FORWARD drops by default, and only because of Docker.
    pub fn has_dockers_policy(&self) -> bool {
        self.has_docker && self.forward_policy_drops && !self.has_firewall
    }

    /// The change that the table needs, if any.
    pub fn needed_update(&self, forwarding: Forwarding) -> Option<ChainUpdate> {
        let rules = self.wanted_rules(forwarding);
        let has_right_jump = rules.is_none() || (self.jump_count == 1 && self.ends_with_jump);

        if rules == self.own_rules && has_right_jump {
            return None;
        }
        Some(ChainUpdate { rules, old_jump_count: self.jump_count })
    }

    /// The rules of our chain as `iptables-save` prints them, or `None` if the chain is not needed.
    fn wanted_rules(&self, forwarding: Forwarding) -> Option<Vec<String>> {
        if forwarding == Forwarding::Unused {
            return None;
        }

        // Docker's rules have already accepted whatever may enter its networks.
        let mut rules: Vec<String> =
            self.docker_bridges.iter().map(|bridge| format!("-o {bridge} -j DROP")).collect();

        if self.has_dockers_policy() {
            // The last match is for Services with endpoints outside the overlay, such as `hostNetwork` pods.
            let matches = ["-i skp+", "-i skx+", "-o skp+", "-o skx+", "-m conntrack --ctstate DNAT"];
            rules.extend(matches.map(|condition| format!("{condition} -j ACCEPT")));
            return Some(rules);
        }

        // Docker sets its policy only if it finds forwarding off.
        let lost_its_policy = forwarding == Forwarding::EnabledBySkein && !self.forward_policy_drops;
        let relies_on_policy = self.has_docker && !self.docker_drops_unpublished;
        (lost_its_policy && relies_on_policy).then_some(rules)
    }

    /// Applies the effect of a successful update.
    pub fn absorb(&mut self, update: ChainUpdate) {
        self.ends_with_jump = update.rules.is_some();
        self.jump_count = usize::from(self.ends_with_jump);
        self.own_rules = update.rules;
    }
}

impl ChainUpdate {
    /// The input of `iptables-restore --noflush`.
    pub fn script(&self) -> String {
        // Declaring the chain creates or empties it.
        let mut lines = vec!["*filter".to_owned(), format!(":{CHAIN} - [0:0]")];
        lines.extend(std::iter::repeat_n(format!("-D FORWARD -j {CHAIN}"), self.old_jump_count));

        match &self.rules {
            Some(rules) => {
                lines.extend(rules.iter().map(|rule| format!("-A {CHAIN} {rule}")));
                lines.push(format!("-A FORWARD -j {CHAIN}"));
            }
            None => lines.push(format!("-X {CHAIN}")),
        }

        lines.push("COMMIT\n".to_owned());
        lines.join("\n")
    }
}

/// The value of an option, unless the option is negated.
fn option_value<'a>(option: &str, rule: &[&'a str]) -> Option<&'a str> {
    let position = rule.iter().position(|word| *word == option)?;
    if rule[..position].ends_with(&["!"]) {
        return None;
    }
    rule.get(position + 1).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCKER: &str = ":FORWARD DROP [0:0]\n:DOCKER - [0:0]\n-A FORWARD -o docker0 -j DOCKER\n";

    #[test]
    fn chain_is_added_only_for_dockers_drop_policy() {
        for (saved, is_needed) in [
            (DOCKER.to_owned(), true),
            (format!("{DOCKER}-A FORWARD -j ts-forward"), true),
            (format!("{DOCKER}-A FORWARD -j ufw-before-forward"), false),
            (format!("{DOCKER}-A FORWARD -j FORWARD_ZONES"), false),
            (format!(":INPUT DROP [0:0]\n{DOCKER}"), false),
            (DOCKER.replace("DROP", "ACCEPT"), false),
            (":FORWARD DROP [0:0]".to_owned(), false),
        ] {
            assert_eq!(
                FilterTable::parse(&saved).needed_update(Forwarding::EnabledByOthers).is_some(),
                is_needed,
                "{saved}"
            );
        }
    }

    #[test]
    fn bridges_come_only_from_dockers_own_rules() {
        let more_rules = "-A DOCKER-BRIDGE -o shop -j DOCKER\n\
                    -A DOCKER-FORWARD -i shop ! -o other -j ACCEPT\n\
                    -A DOCKER-USER -o eth0 -j DROP\n\
                    -A FORWARD -o eth1 -m comment --comment \"not -j DOCKER\" -j ACCEPT\n";

        let table = FilterTable::parse(&format!("{DOCKER}{more_rules}"));
        assert_eq!(Vec::from_iter(table.docker_bridges), ["docker0", "shop"]);
    }

    #[test]
    fn dockers_networks_are_closed_if_it_lost_its_policy() {
        let rules = |saved: &str, forwarding| FilterTable::parse(saved).wanted_rules(forwarding);
        let accepting_table = DOCKER.replace("DROP", "ACCEPT");

        assert_eq!(rules(&accepting_table, Forwarding::EnabledBySkein).unwrap(), ["-o docker0 -j DROP"]);
        assert_eq!(rules(&accepting_table, Forwarding::EnabledByOthers), None);
        assert_eq!(
            rules(&format!("{accepting_table}:DOCKER-FORWARD - [0:0]"), Forwarding::EnabledBySkein),
            None
        );
    }

    #[test]
    fn second_update_is_empty() {
        let mut table = FilterTable::parse(DOCKER);
        for forwarding in [Forwarding::EnabledByOthers, Forwarding::Unused] {
            let update = table.needed_update(forwarding).unwrap();
            table.absorb(update);
            assert_eq!(table.needed_update(forwarding), None);
        }
    }

    #[test]
    fn truncated_output_is_read_as_far_as_it_goes() {
        let with_bridge = (0..DOCKER.len()).filter(|length| {
            let table = FilterTable::parse(&DOCKER[..*length]);
            !table.docker_bridges.is_empty()
        });
        assert_eq!(Vec::from_iter(with_bridge), [DOCKER.len() - 1]);
    }
}
