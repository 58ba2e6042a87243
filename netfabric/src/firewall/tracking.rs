//! Decides whether other programs' rules need connection tracking for the overlay's outer packets.
//!
//! Each direction of each connection between pods has a VXLAN source port of its own, so tracking them triples a node's
//! conntrack entries. They never get a reply, and are always in the state `new`. Untracked, they would not pass a firewall that
//! accepts only that state, and would not be translated.
//!
//! Such a packet is therefore followed through every chain that it can reach. Only its protocol, its destination port and its
//! state are known. Whatever is not understood counts as needing tracking.

mod iptables;
mod nft;

use std::collections::BTreeMap;

/// The hooks that a packet from or to this node passes.
const HOOKS: [&str; 4] = ["prerouting", "input", "output", "postrouting"];
/// The limits of the search from one base chain.
const MAX_DEPTH: usize = 32;
const MAX_VISITED_RULES: usize = 100_000;

/// Whether a condition holds for a VXLAN packet. Several conditions combine to their minimum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    Never,
    DependsOnTracking,
    Maybe,
    Always,
}

impl Match {
    fn certain(holds: bool) -> Self {
        if holds { Self::Always } else { Self::Never }
    }

    /// For a condition that holds in any of these conntrack states.
    fn of_states(states: &[&str]) -> Self {
        let has = |name: &str| states.iter().any(|state| state.eq_ignore_ascii_case(name));
        if has("new") == has("untracked") { Self::certain(has("new")) } else { Self::DependsOnTracking }
    }

    fn negated(self) -> Self {
        match self {
            Self::Never => Self::Always,
            Self::Always => Self::Never,
            uncertain => uncertain,
        }
    }
}

#[derive(Debug)]
enum Action {
    /// Includes masquerading: peers accept only the source address that the packet already has.
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// Changes the packet or a set, and continues.
    Modify,
    /// Uses the conntrack entry, or is unknown.
    NeedsTracking,
}

#[derive(Default)]
struct Chain {
    /// Whether it is attached to one of [`HOOKS`].
    is_base: bool,
    drops_by_default: bool,
    rules: Vec<(Match, Action)>,
}

/// Chains by name.
type Table = BTreeMap<String, Chain>;

/// Other programs' rules, as they apply to packets for one UDP port.
pub struct Ruleset {
    port: u16,
    /// By family and name, such as `ip filter`.
    tables: BTreeMap<String, Table>,
}

impl Ruleset {
    /// `items` is nft's listing of the ruleset.
    pub fn from_nft(items: &[serde_json::Value], port: u16) -> Self {
        Self { port, tables: nft::tables(items, port) }
    }

    /// Adds the output of `iptables-save`. It replaces nft's listing of the same tables, which omits the options of matches.
    pub fn add_iptables(&mut self, family: &str, saved: &str) {
        self.tables.extend(iptables::tables(family, saved, self.port));
    }

    /// The qualified name of a chain that may treat an untracked packet differently.
    pub fn dependent_chain(&self) -> Option<String> {
        self.tables.iter().find_map(|(table_name, table)| {
            let mut base_chains = table.iter().filter(|(_, chain)| chain.is_base);
            let name = base_chains.find_map(|(name, chain)| Search::run(table, name, chain).err())?;
            Some(format!("{table_name} {name}"))
        })
    }
}

/// The search from one base chain. Its error is the name of the chain that needs tracking.
struct Search<'a> {
    table: &'a Table,
    /// The first chain in which a tracked and an untracked packet may take different paths. That is harmless if both are accepted.
    fork: Option<&'a str>,
    visited_rules: usize,
}

impl<'a> Search<'a> {
    fn run(table: &'a Table, name: &'a str, chain: &'a Chain) -> Result<(), &'a str> {
        let mut search = Self { table, fork: None, visited_rules: 0 };
        let reaches_policy = search.visit(name, chain, 0)?;

        if reaches_policy && chain.drops_by_default { search.require_same_path() } else { Ok(()) }
    }

    fn require_same_path(&self) -> Result<(), &'a str> {
        self.fork.map_or(Ok(()), Err)
    }

    /// Returns whether the packet may return from the chain.
    fn visit(&mut self, name: &'a str, chain: &'a Chain, depth: usize) -> Result<bool, &'a str> {
        self.visited_rules += chain.rules.len();
        if depth > MAX_DEPTH || self.visited_rules > MAX_VISITED_RULES {
            return Err(name);
        }

        let mut may_return = false;
        for (matches, action) in chain.rules.iter().filter(|(matches, _)| *matches != Match::Never) {
            if *matches == Match::DependsOnTracking {
                self.fork.get_or_insert(name);
            }

            let mut may_continue = *matches != Match::Always;
            match action {
                Action::Accept => {}
                Action::Drop => self.require_same_path()?,
                Action::Return => may_return = true,
                Action::Jump(target) => {
                    may_continue |= self.visit(target, self.table.get(target).ok_or(name)?, depth + 1)?;
                }
                Action::Goto(target) => {
                    may_return |= self.visit(target, self.table.get(target).ok_or(name)?, depth + 1)?;
                }
                Action::Modify => {
                    self.require_same_path()?;
                    may_continue = true;
                }
                Action::NeedsTracking => return Err(name),
            }

            if !may_continue {
                return Ok(may_return);
            }
        }

        Ok(true)
    }
}
