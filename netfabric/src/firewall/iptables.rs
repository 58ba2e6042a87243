//! Translates the output of `iptables-legacy-save` into the items of nft's JSON, as far as the analysis reads
//! them. nft cannot see these rules.

use serde_json::{Value, json};

/// The family of the translated chains and rules.
pub const LEGACY: &str = "iptables-legacy";

pub fn to_nft_items(saved: &str) -> Vec<Value> {
    let mut table = "";
    let mut items = Vec::new();
    for line in saved.lines() {
        if let Some(name) = line.strip_prefix('*') {
            table = name;
            continue;
        }

        match split_words(line).as_slice() {
            [":INPUT" | ":FORWARD", policy, ..] => {
                // The chain's name follows the colon.
                let name = line[1..].split(' ').next().unwrap_or_default();
                let hook = name.to_lowercase();
                let policy = policy.to_lowercase();
                let chain =
                    json!({"family": LEGACY, "table": table, "name": name, "hook": hook, "policy": policy});
                items.push(json!({"chain": chain}));
            }
            ["-A", chain, rest @ ..] => {
                let rule =
                    json!({"family": LEGACY, "table": table, "chain": chain, "expr": rule_expressions(rest)});
                items.push(json!({"rule": rule}));
            }
            _ => {}
        }
    }

    items
}

/// Splits at spaces outside double quotes.
pub fn split_words(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let is_separator = |c: char| {
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        c == ' ' && !is_quoted
    };

    line.split(is_separator).collect()
}

fn rule_expressions(mut words: &[&str]) -> Vec<Value> {
    let mut parts = Vec::new();
    loop {
        let word_count = match words {
            [] => return parts,
            ["-m", "comment", "--comment", _, ..] => 4,
            ["-i" | "-o", link, ..] => {
                parts.push(json!({"match": {"op": "==", "right": link.replace('+', "*")}}));
                2
            }
            // The target's options follow.
            ["-j" | "-g", target, ..] => {
                parts.push(match *target {
                    "ACCEPT" | "DROP" | "REJECT" | "RETURN" => json!({target.to_lowercase(): null}),
                    _ => json!({"jump": {"target": target}}),
                });
                words.len()
            }
            [first, ..] => {
                parts.push(json!({"match": {}}));
                if *first == "!" { words.len().min(2) } else { 1 }
            }
        };
        words = &words[word_count..];
    }
}
