//! Finds other programs' firewall chains that drop cluster traffic, and suggests a command that allows it. A
//! drop in any chain overrides skein's accept.
//!
//! Those chains are never modified. A chain is not reported if it allows the traffic with a rule for skein's
//! interfaces or with skein's name in the comment.

pub(crate) mod iptables;
pub(crate) mod tracking;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::action::Condition;
use crate::desired::Desired;
use crate::docker::{FilterTable, Iptables};
use crate::{drill, table};
use iptables::LEGACY;

/// A chain counts as allowing our traffic if a rule's comment contains this text.
const ALLOW_COMMENT: &str = "skein";

/// The netfilter hook at which a firewall sees a pod's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Packets to the node itself, such as to its DNS server.
    Input,
    /// Packets to other pods and to external hosts.
    Forward,
}

#[derive(Clone, Copy)]
struct ForeignChain<'a> {
    family: &'a str,
    table: &'a str,
    name: &'a str,
    hook: &'a str,
    policy: &'a str,
}

/// One condition that names every blocking chain, or none.
pub fn blocked_condition(items: &[Value], desired: &Desired) -> Option<Condition> {
    let tunnels = desired.encryption.tunnels.iter().map(|tunnel| tunnel.port);
    let ports: Vec<_> = [desired.vxlan_port].into_iter().chain(tunnels).map(|port| (port, "udp")).collect();
    describe_blocking(items, desired.networks.len(), &ports).map(Condition::NetworkBlocked)
}

/// Keeps a DROP policy that Docker has set from being reported: the agent lets its traffic pass that itself.
pub fn ignore_dockers_policy(items: &mut [Value], tables: &BTreeMap<Iptables, FilterTable>) {
    for chain in items.iter_mut().filter_map(|item| item.get_mut("chain")) {
        let variant = match chain["family"].as_str() {
            Some("ip") => Iptables::Nft,
            Some(LEGACY) => Iptables::Legacy,
            _ => continue,
        };

        let is_forward = chain["table"] == "filter" && chain["name"] == "FORWARD";
        if is_forward && tables.get(&variant).is_some_and(FilterTable::has_dockers_policy) {
            chain["policy"] = "accept".into();
        }
    }
}

/// Describes the blocking chains for a node with this number of networks. The suggested command also opens
/// `ports`.
///
/// The command is for the program that owns the rules, because rules added with nft are lost when that
/// program restarts.
pub fn describe_blocking(items: &[Value], network_count: usize, ports: &[(u16, &str)]) -> Option<String> {
    let chains = items.iter().filter_map(|item| foreign_chain(item.get("chain")?));
    let blocking: Vec<_> = chains.filter(|chain| blocks_our_traffic(chain, items, network_count)).collect();
    let verb = if blocking.len() == 1 { "drops" } else { "drop" };
    advice(&blocking, items, ports, verb)
}

/// Describes the chains at this hook that drop some packets, for when pod traffic fails without a certain cause.
pub fn describe_suspects(items: &[Value], hook: Hook) -> Option<String> {
    let hook = if hook == Hook::Input { "input" } else { "forward" };
    let chains = items.iter().filter_map(|item| foreign_chain(item.get("chain")?));
    let may_drop =
        |chain: &ForeignChain<'_>| chain.policy == "drop" || has_drop(chain, items, &mut BTreeSet::new());
    let suspects: Vec<_> = chains.filter(|chain| chain.hook == hook && may_drop(chain)).collect();
    advice(&suspects, items, &[], "may drop")
}

fn advice(
    blocking: &[ForeignChain<'_>],
    items: &[Value],
    ports: &[(u16, &str)],
    verb: &str,
) -> Option<String> {
    let singular = if verb == "drop" { "drops" } else { verb };
    let per_port = |before: &str| -> String {
        ports.iter().map(|(port, protocol)| format!("{before} {port}/{protocol}")).collect()
    };

    let is_ufws = |chain| rules_of(chain, items).filter_map(jump_target).any(|name| name.starts_with("ufw-"));
    if blocking.iter().any(is_ufws) {
        let links = "for on in skp+ skx+; do ufw allow in on $on; ufw route allow in on $on; ufw route allow out on $on; done";
        return Some(format!(
            "ufw {singular} the cluster's traffic; allow it, including NodePorts, with: {links}{}",
            per_port("; ufw allow")
        ));
    }

    // With its iptables backend, firewalld has no table of its own.
    let is_firewallds = |chain: &ForeignChain<'_>| {
        chain.table == "firewalld"
            || rules_of(chain, items).filter_map(jump_target).any(|name| name.ends_with("_ZONES"))
    };

    if blocking.iter().any(is_firewallds) {
        let ports = match ports {
            [] => String::new(),
            _ => format!("firewall-cmd --permanent{}; ", per_port(" --add-port")),
        };

        return Some(format!(
            "firewalld {singular} the cluster's traffic; allow it, including NodePorts, with: firewall-cmd --permanent --zone \
             trusted --add-interface skp+ --add-interface skx+; {ports}firewall-cmd --reload"
        ));
    }

    let names: Vec<_> = blocking.iter().map(|chain| format!("chain {}", qualified_name(chain))).collect();
    let mut commands = Vec::new();
    let mut rules = Vec::new();
    for chain in blocking {
        match iptables_program(chain, items) {
            Some(program) => commands.extend(iptables_allow_commands(program, chain, ports)),
            None => rules.extend(nft_allow_commands(chain, ports)),
        }
    }

    if !rules.is_empty() {
        commands.push(format!("nft '{}'", rules.join("; ")));
    }

    if names.is_empty() {
        return None;
    }

    Some(format!(
        "{} {verb} the cluster's traffic; allow it, both now and in the rules loaded at boot, with: {}",
        names.join(" and "),
        commands.join("; ")
    ))
}

/// The iptables variant that manages the chain. Rules added with nft can make its table unreadable for it.
fn iptables_program(chain: &ForeignChain<'_>, items: &[Value]) -> Option<&'static str> {
    if chain.family == LEGACY {
        return Some("iptables-legacy");
    }

    let rules = items.iter().filter_map(|item| item.get("rule"));
    let mut table_rules = rules.filter(|rule| rule["family"] == chain.family && rule["table"] == chain.table);
    table_rules
        .any(|rule| rule_expressions(rule).any(|part| part.get("xt").is_some()))
        .then_some("iptables-nft")
}

fn foreign_chain(chain: &Value) -> Option<ForeignChain<'_>> {
    let text = |field: &str| chain.get(field).and_then(Value::as_str);
    let foreign = ForeignChain {
        family: text("family")?,
        table: text("table")?,
        name: text("name")?,
        hook: text("hook")?,
        policy: text("policy").unwrap_or("accept"),
    };

    let is_relevant =
        matches!(foreign.family, "ip" | "inet" | LEGACY) && matches!(foreign.hook, "forward" | "input");

    (is_relevant && !is_our_table(foreign.family, foreign.table)).then_some(foreign)
}

/// Whether skein owns this nftables table.
pub fn is_our_table(family: &str, name: &str) -> bool {
    matches!(family, "inet" | "ip" | "arp") && [table::TABLE_NAME, drill::TABLE].contains(&name)
}

fn blocks_our_traffic(chain: &ForeignChain<'_>, items: &[Value], network_count: usize) -> bool {
    let rules: Vec<&Value> = rules_of(chain, items).collect();
    let mut visited = BTreeSet::new();
    let is_ours =
        |rule: &Value| rule["comment"].as_str().is_some_and(|comment| comment.contains(ALLOW_COMMENT));
    let mentions = |word: &str| rules.iter().any(|rule| is_ours(rule) && rule.to_string().contains(word));

    // Rules that match an address range allow only one network. Rules that match our interfaces allow all.
    let covers_all_networks = network_count == 1 || mentions("skp*") || !mentions("prefix");
    for rule in &rules {
        if (is_ours(rule) && covers_all_networks) || accepts_pods(rule, chain, items, &mut visited) {
            return false;
        }
        if let Some(verdict) = unconditional_verdict(rule, chain, items, &mut BTreeSet::new()) {
            return verdict == "drop" || (verdict == "return" && chain.policy == "drop");
        }
    }

    chain.policy == "drop"
}

/// Whether any rule of the chain, or of those that it jumps to, can drop a packet.
fn has_drop<'a>(chain: &ForeignChain<'_>, items: &'a [Value], visited: &mut BTreeSet<&'a str>) -> bool {
    // Before 1.0.6, nft lists no names of iptables targets.
    let drops = |part: &Value| verdict(part) == Some("drop") || part.get("xt").is_some_and(Value::is_null);
    rules_of(chain, items).any(|rule| {
        rule_expressions(rule).any(drops)
            || jump_target(rule).is_some_and(|name| {
                visited.insert(name) && has_drop(&ForeignChain { name, ..*chain }, items, visited)
            })
    })
}

/// Whether the rule, or one in the chains that it jumps to, accepts pods' interfaces. Each chain is visited once.
fn accepts_pods<'a>(
    rule: &'a Value,
    chain: &ForeignChain<'_>,
    items: &'a [Value],
    visited: &mut BTreeSet<&'a str>,
) -> bool {
    if rule_expressions(rule).any(|part| part["match"]["right"] == "skp*" && part["match"]["op"] == "==") {
        return rule_expressions(rule).any(|part| part.get("accept").is_some())
            || jump_target(rule).is_some_and(|zone| zone.ends_with("_trusted"));
    }

    jump_target(rule).filter(|name| visited.insert(name)).is_some_and(|name| {
        let next = ForeignChain { name, ..*chain };
        rules_of(&next, items).any(|rule| accepts_pods(rule, &next, items, visited))
    })
}

pub fn rule_expressions(rule: &Value) -> impl Iterator<Item = &Value> {
    rule["expr"].as_array().into_iter().flatten()
}

/// The chain that a rule jumps or goes to.
fn jump_target(rule: &Value) -> Option<&str> {
    rule_expressions(rule).find_map(|part| part.get("jump").or(part.get("goto"))?["target"].as_str())
}

fn rules_of<'a>(chain: &ForeignChain<'_>, items: &'a [Value]) -> impl Iterator<Item = &'a Value> {
    items.iter().filter_map(|item| item.get("rule")).filter(|rule| belongs_to_chain(rule, chain))
}

fn belongs_to_chain(rule: &Value, chain: &ForeignChain<'_>) -> bool {
    let field_equals = |field: &str, value: &str| rule.get(field).and_then(Value::as_str) == Some(value);
    field_equals("family", chain.family)
        && field_equals("table", chain.table)
        && field_equals("chain", chain.name)
}

/// `accept`, `return`, or `drop`, which includes rejecting.
fn verdict(part: &Value) -> Option<&'static str> {
    let has = |key: &str| part.get(key).is_some();
    let drops = has("drop") || has("reject") || part["xt"]["name"] == "REJECT";
    ["accept", "return"].into_iter().find(|key| has(key)).or(drops.then_some("drop"))
}

/// The verdict of a rule that matches every packet, which may be that of the chain that it jumps to.
fn unconditional_verdict<'a>(
    rule: &'a Value,
    chain: &ForeignChain<'_>,
    items: &'a [Value],
    visited: &mut BTreeSet<&'a str>,
) -> Option<&'static str> {
    let is_neutral =
        |part: &Value| part.get("counter").or(part.get("log")).is_some() || part["xt"]["name"] == "comment";
    let first = rule_expressions(rule).find(|part| !is_neutral(part))?;
    let Some(jump) = first.get("jump").or(first.get("goto")) else { return verdict(first) };

    let next = ForeignChain { name: jump["target"].as_str().filter(|name| visited.insert(name))?, ..*chain };

    // A rule before the verdict may let our traffic leave that chain, as in a rate limit or an allow list.
    let returns = |rule: &Value| rule_expressions(rule).any(|part| verdict(part) == Some("return"));
    rules_of(&next, items)
        .take_while(|rule| !returns(rule))
        .find_map(|rule| unconditional_verdict(rule, &next, items, visited))
}

fn qualified_name(chain: &ForeignChain<'_>) -> String {
    format!("{} {} {}", chain.family, chain.table, chain.name)
}

/// The nft commands that allow our traffic through a chain.
fn nft_allow_commands(chain: &ForeignChain<'_>, ports: &[(u16, &str)]) -> Vec<String> {
    let link_matches = |side: &str| ["skp*", "skx*"].map(|links| format!(r#"{side} "{links}""#)).to_vec();
    let hook_matches = match chain.hook {
        "forward" => link_matches("oifname"),
        _ => ports.iter().map(|(port, protocol)| format!("{protocol} dport {port}")).collect(),
    };
    let insert = |condition| {
        format!(r#"insert rule {} {condition} accept comment "{ALLOW_COMMENT}""#, qualified_name(chain))
    };

    link_matches("iifname").into_iter().chain(hook_matches).map(insert).collect()
}

/// The iptables commands that allow our traffic through a chain.
fn iptables_allow_commands(program: &str, chain: &ForeignChain<'_>, ports: &[(u16, &str)]) -> Vec<String> {
    let link_matches = |side: &str| ["skp+", "skx+"].map(|links| format!("{side} {links}")).to_vec();
    let hook_matches = match chain.hook {
        "forward" => link_matches("-o"),
        _ => ports.iter().map(|(port, protocol)| format!("-p {protocol} --dport {port}")).collect(),
    };
    let table = if chain.table == "filter" { String::new() } else { format!(" -t {}", chain.table) };
    let insert = |condition| format!("{program}{table} -I {} {condition} -j ACCEPT", chain.name);

    link_matches("-i").into_iter().chain(hook_matches).map(insert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::samples;

    fn ruleset(policy: &str, rule: &str) -> Vec<Value> {
        let text = format!(
            r#"{{"nftables": [
                {{"chain": {{"family": "ip", "table": "filter", "name": "FORWARD", "type": "filter",
                             "hook": "forward", "prio": 0, "policy": "{policy}"}}}},
                {{"rule": {{"family": "ip", "table": "filter", "chain": "FORWARD", {rule}}}}}]}}"#
        );

        table::read::items(&text).unwrap()
    }

    fn is_blocked(policy: &str, rule: &str) -> bool {
        blocked_condition(&ruleset(policy, rule), &samples::desired()).is_some()
    }

    #[test]
    fn drop_policy_is_reported_with_a_fix() {
        let condition = blocked_condition(&ruleset("drop", r#""expr": []"#), &samples::desired());
        let Some(Condition::NetworkBlocked(text)) = condition else { panic!("not found") };
        assert!(text.contains("chain ip filter FORWARD drops"), "{text}");
        assert!(text.contains("insert rule ip filter FORWARD iifname \"skp*\" accept"), "{text}");
    }

    #[test]
    fn chain_that_allows_our_traffic_is_not_reported() {
        assert!(!is_blocked("drop", r#""comment": "skein", "expr": [{"accept": null}]"#));
        assert!(!is_blocked("drop", r#""expr": [{"counter": {}}, {"accept": null}]"#));
        assert!(!is_blocked("accept", r#""expr": []"#));
    }

    #[test]
    fn ufw_gets_a_ufw_command() {
        let advice_for = |verdict: &str| {
            let mut items = ruleset("drop", r#""expr": [{"jump": {"target": "ufw-user-forward"}}]"#);
            items.push(serde_json::json!({"rule": {
                "family": "ip", "table": "filter", "chain": "ufw-user-forward",
                "expr": [{"match": {"op": "==", "left": {"meta": {"key": "iifname"}}, "right": "skp*"}}, {verdict: null}],
            }}));
            describe_blocking(&items, 2, &[(6443, "tcp"), (4789, "udp")])
        };

        assert!(advice_for("drop").unwrap().ends_with("done; ufw allow 6443/tcp; ufw allow 4789/udp"));
        assert_eq!(advice_for("accept"), None);
    }

    fn legacy(rules: &str) -> Vec<Value> {
        iptables::to_nft_items(&format!("*filter\n:INPUT ACCEPT [0:0]\n:OWN - [0:0]\n{rules}\nCOMMIT\n"))
    }

    #[test]
    fn only_unconditional_drops_are_certain() {
        for (rules, is_certain, is_suspected) in [
            (
                r#"-A INPUT -m comment --comment "no \" -j ACCEPT" -j REJECT --reject-with tcp-reset"#,
                true,
                true,
            ),
            ("-A INPUT -j OWN\n-A OWN -j LOG\n-A OWN -j DROP", true, true),
            ("-A INPUT ! -i skp+ -j ACCEPT\n-A INPUT -j DROP", true, true),
            ("-A INPUT -i skp+ -j ACCEPT\n-A INPUT -j DROP", false, true),
            ("-A INPUT -j OWN\n-A OWN -s 10.0.0.0/8 -j RETURN\n-A OWN -j DROP", false, true),
            ("-A INPUT -p udp -j DROP", false, true),
            ("-A INPUT -j OWN\n-A OWN -j OWN\n-A INPUT -j LOG", false, false),
        ] {
            let items = legacy(rules);
            let verdicts = (
                describe_blocking(&items, 1, &[]).is_some(),
                describe_suspects(&items, Hook::Input).is_some(),
            );
            assert_eq!(verdicts, (is_certain, is_suspected), "{rules}");
        }
    }

    #[test]
    fn ufw_and_firewalld_are_recognized_on_top_of_iptables() {
        for (chain, command) in [("ufw-before-input", "ufw allow"), ("INPUT_ZONES", "firewall-cmd")] {
            let items = legacy(&format!("-A INPUT -j {chain}\n-A INPUT -j REJECT"));
            assert!(describe_blocking(&items, 1, &[]).unwrap().contains(command), "{chain}");
        }
    }

    #[test]
    fn unnamed_iptables_target_is_only_suspected() {
        let items = ruleset("accept", r#""expr": [{"counter": {}}, {"xt": null}]"#);
        assert_eq!(describe_blocking(&items, 1, &[]), None);
        assert!(
            describe_suspects(&items, Hook::Forward).unwrap().contains("iptables-nft -I FORWARD -i skp+")
        );
    }

    #[test]
    fn final_reject_rule_blocks_like_a_policy() {
        assert!(is_blocked("accept", r#""expr": [{"reject": null}]"#));
        assert!(!is_blocked("accept", r#""expr": [{"match": {}}, {"drop": null}]"#));
    }
}
