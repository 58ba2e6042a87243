//! Evaluates the output of `iptables-save` for a VXLAN packet.

use std::collections::BTreeMap;

use super::{Action, Chain, HOOKS, Match, Table};
use crate::firewall::iptables::split_words;

/// Modules that read the conntrack entry, whatever their options.
const STATEFUL_MODULES: [&str; 6] = ["cluster", "connbytes", "connlabel", "connlimit", "connmark", "helper"];
/// Modules that match every packet unless they have options.
const NEUTRAL_MODULES: [&str; 5] = ["comment", "conntrack", "multiport", "state", "udp"];

pub(super) fn tables(family: &str, saved: &str, port: u16) -> BTreeMap<String, Table> {
    let mut tables = BTreeMap::new();
    let mut table_name = "";
    let mut table = Table::new();

    for line in saved.lines() {
        match split_words(line).as_slice() {
            ["COMMIT"] => {
                tables.insert(format!("{family} {table_name}"), std::mem::take(&mut table));
            }
            [name] if name.starts_with('*') => table_name = name.trim_start_matches('*'),
            ["-A", chain, words @ ..] => {
                table.entry((*chain).into()).or_default().rules.extend(rule(words, port))
            }
            [name, policy, ..] if name.starts_with(':') => {
                let name = name.trim_start_matches(':');
                let is_base = *policy != "-" && HOOKS.contains(&name.to_lowercase().as_str());
                table.insert(
                    name.into(),
                    Chain { is_base, drops_by_default: *policy == "DROP", rules: Vec::new() },
                );
            }
            _ => {}
        }
    }

    tables
}

/// `None` for a rule that only logs.
fn rule<'a>(mut words: &'a [&'a str], port: u16) -> Option<(Match, Action)> {
    let mut matches = Match::Always;
    loop {
        let (condition, rest) = match words {
            // Modules such as `recent` have effects without a target.
            [] => return Some((matches, Action::Modify)),
            ["-j", target, ..] => return Some((matches, action(target)?)),
            ["-g", target, ..] => return Some((matches, Action::Goto((*target).into()))),
            ["!", option, rest @ ..] => {
                let (condition, rest) = condition(option, rest, port);
                (condition.negated(), rest)
            }
            [option, rest @ ..] => condition(option, rest, port),
        };

        matches = matches.min(condition);
        words = rest;
    }
}

/// Evaluates an option, and returns the words that remain. The values of an unknown option count as unknown options.
fn condition<'a>(option: &str, words: &'a [&'a str], port: u16) -> (Match, &'a [&'a str]) {
    let Some((&value, rest)) = words.split_first() else { return (Match::Maybe, words) };

    let condition = match option {
        "-p" => Match::certain(matches!(value, "udp" | "17")),
        "-m" if STATEFUL_MODULES.contains(&value) => Match::DependsOnTracking,
        "-m" if NEUTRAL_MODULES.contains(&value) => Match::Always,
        "--comment" => Match::Always,
        "--dport" | "--dports" => {
            value.split(',').map(|range| in_range(range, port)).fold(Match::Never, Match::max)
        }
        "--state" | "--ctstate" => Match::of_states(&Vec::from_iter(value.split(','))),
        _ if option.starts_with("--ct") => Match::DependsOnTracking,
        _ => return (Match::Maybe, words),
    };

    (condition, rest)
}

fn in_range(range: &str, port: u16) -> Match {
    let (first, last) = range.split_once(':').unwrap_or((range, range));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) => Match::certain((first..=last).contains(&port)),
        _ => Match::Maybe,
    }
}

fn action(target: &str) -> Option<Action> {
    Some(match target {
        "LOG" | "NFLOG" | "TRACE" => return None,
        "ACCEPT" | "MASQUERADE" => Action::Accept,
        "DROP" | "REJECT" => Action::Drop,
        "RETURN" => Action::Return,
        "CHECKSUM" | "CLASSIFY" | "CT" | "DSCP" | "MARK" | "NOTRACK" | "SET" | "TOS" | "TTL" => {
            Action::Modify
        }
        // A target that is not a chain, such as DNAT, ends the search.
        _ => Action::Jump(target.into()),
    })
}
