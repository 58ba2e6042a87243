//! Renders a transaction as one line for `nft -i`, with its commands in a valid order.

use std::collections::BTreeMap;
use std::time::Instant;

use super::{Chain, Element, RuleId, TABLE_NAME, VERSION, layout};
use crate::action::Transaction;
use crate::desired::Holds;

/// The kernel may round a shorter timeout down to 0, which means that an element never expires.
const MIN_TIMEOUT_MS: u128 = 10;

/// The commands that carry out `transaction`, separated by semicolons; nft applies all of them or none.
pub fn render(transaction: &Transaction) -> String {
    let mut commands = Vec::new();
    if transaction.recreate {
        commands.extend(recreate_commands());
    }

    let (regular_chains, base_chains): (Vec<_>, Vec<_>) =
        transaction.put_chains.iter().partition(|chain| chain.hook.is_none());
    if !base_chains.is_empty() {
        commands.extend(layout::ADDED_SETS.iter().copied().map(declare_set));
        commands.extend(layout::holds::declarations().map(|declaration| declare_set(&declaration)));
    }

    if base_chains.iter().any(|chain| chain.name == layout::private_ports::INPUT_CHAIN) {
        commands.extend(layout::private_ports::SETS.iter().copied().map(declare_set));
    }

    // All chains exist before any rule is written, so that rules may jump to any of them.
    commands.extend(regular_chains.iter().chain(&base_chains).map(|chain| declare_chain(chain)));
    commands.extend(regular_chains.iter().chain(&base_chains).flat_map(|chain| fill_chain(chain)));
    commands.extend(element_commands("delete", &transaction.remove, false));
    commands.extend(element_commands("add", &transaction.add, true));

    for name in &transaction.delete_chains {
        commands.push(format!("flush chain inet {TABLE_NAME} {name}"));
    }

    for name in &transaction.delete_chains {
        commands.push(format!("delete chain inet {TABLE_NAME} {name}"));
    }

    for name in &transaction.delete_maps {
        commands.push(format!("delete map inet {TABLE_NAME} {name}"));
    }

    commands.join("; ")
}

/// The commands that replace all holds. Deleting single elements would fail for one that has just expired.
pub fn render_holds(holds: &Holds, now: Instant) -> String {
    let mut elements_by_set: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (hold, end) in holds {
        let remaining_ms = end.saturating_duration_since(now).as_millis();

        if remaining_ms >= MIN_TIMEOUT_MS {
            let (set, key) = layout::holds::element(*hold);
            elements_by_set.entry(set).or_default().push(format!("{key} timeout {remaining_ms}ms"));
        }
    }

    let mut commands =
        Vec::from(layout::holds::SETS.map(|(set, _)| format!("flush set inet {TABLE_NAME} {set}")));
    for (set, elements) in elements_by_set {
        commands.push(format!("add element inet {TABLE_NAME} {set} {{ {} }}", elements.join(", ")));
    }

    commands.join("; ")
}

/// `add` before `delete` makes the deletion succeed even if the table does not exist.
fn recreate_commands() -> impl Iterator<Item = String> {
    let table_commands = [
        format!("add table inet {TABLE_NAME}"),
        format!("delete table inet {TABLE_NAME}"),
        format!("add table inet {TABLE_NAME}"),
        format!("add chain inet {TABLE_NAME} {VERSION}"),
    ];

    table_commands.into_iter().chain(layout::SETS.iter().copied().map(declare_set))
}

fn declare_set(declaration: &str) -> String {
    let (kind, rest) = declaration.split_once(' ').unwrap_or((declaration, ""));
    format!("add {kind} inet {TABLE_NAME} {rest}")
}

fn declare_chain(chain: &Chain) -> String {
    match chain.hook {
        Some(hook) => format!("add chain inet {TABLE_NAME} {} {{ {hook} }}", chain.name),
        None => format!("add chain inet {TABLE_NAME} {}", chain.name),
    }
}

fn fill_chain(chain: &Chain) -> Vec<String> {
    let flush = format!("flush chain inet {TABLE_NAME} {}", chain.name);
    let rule = |text: &String| {
        format!(r#"add rule inet {TABLE_NAME} {} {text} comment "{}""#, chain.name, RuleId::from_text(text).0)
    };
    std::iter::once(flush).chain(chain.rules.iter().map(rule)).collect()
}

/// One command per set: nft is far quicker with many elements in one command than with many commands.
fn element_commands(verb: &str, elements: &[Element], with_values: bool) -> Vec<String> {
    let mut by_set: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for element in elements {
        let text = match element.value() {
            Some(value) if with_values => format!("{} : {value}", element.key()),
            _ => element.key(),
        };
        by_set.entry(element.set_name()).or_default().push(text);
    }

    by_set
        .into_iter()
        .map(|(set, texts)| format!("{verb} element inet {TABLE_NAME} {set} {{ {} }}", texts.join(", ")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::{Endpoint, Protocol};
    use crate::observed::Frontend;

    #[test]
    fn elements_of_a_set_share_one_command() {
        let frontend = Frontend::Vip { address: [10, 43, 0, 1].into(), protocol: Protocol::Tcp, port: 80 };
        let endpoint = Endpoint { address: [10, 42, 1, 2].into(), port: 8080 };
        let transaction = Transaction {
            remove: vec![Element::Empty(frontend)],
            add: vec![Element::Slot(frontend, 0, endpoint), Element::Slot(frontend, 1, endpoint)],
            ..Transaction::default()
        };

        assert_eq!(
            render(&transaction),
            "delete element inet skein vip_empty { 10.43.0.1 . tcp . 80 }; add element inet skein vip_endpoints { \
             0x00000000 . 10.43.0.1 . tcp . 80 : 10.42.1.2 . 8080, \
             0x00010000 . 10.43.0.1 . tcp . 80 : 10.42.1.2 . 8080 }"
        );
    }
}
