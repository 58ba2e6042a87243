//! `skein taint`: applies `KEY=VALUE:EFFECT`, `KEY:EFFECT-` and `KEY-` to the taints of a node.

use api::names;
use clap::Args;
use serde_json::{Value, json};

use super::{change, lookup, resources};
use crate::client::Client;
use crate::commands::CommandError;

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
const USAGE: &str =
    "KEY=VALUE:EFFECT sets a taint and KEY- removes it; EFFECT is NoSchedule, PreferNoSchedule or NoExecute";
/// Update attempts. The node's agent and the leader also set taints, which can cause conflicts.
const MAX_ATTEMPTS: usize = 5;

#[derive(Debug, Args)]
pub struct Taint {
    /// The node (nodes NAME, node/NAME or NAME), followed by KEY=VALUE:EFFECT to set, or KEY:EFFECT- or KEY- to remove.
    #[arg(value_name = "RESOURCE", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    selection: lookup::Selection,
    /// Overwrite existing values.
    #[arg(long)]
    overwrite: bool,
}

impl Taint {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let (specs, node_words): (Vec<&str>, Vec<&str>) = self
            .words
            .iter()
            .map(String::as_str)
            .partition(|word| word.contains([':', '=']) || word.ends_with('-'));

        if specs.is_empty() {
            return Err(CommandError::Failed(USAGE.into()));
        }

        let is_kind = |word: &str| resources::kind(word).is_ok_and(|kind| kind.kind == "Node");
        let names = node_words.iter().skip(usize::from(node_words.first().is_some_and(|word| is_kind(word))));
        let names = names.map(|word| {
            word.split_once('/').filter(|(kind, _)| is_kind(kind)).map_or(*word, |(_, name)| name)
        });
        let arguments: Vec<String> = std::iter::once("nodes").chain(names).map(String::from).collect();
        let mut refusals = Vec::new();

        for (_, node) in self.selection.objects(client, "", &arguments).await? {
            let name = node["metadata"]["name"].as_str().unwrap_or("");
            match self.write(client, name, &specs).await {
                Ok(false) => println!("node/{name} unchanged"),
                Ok(true) if specs.iter().all(|spec| spec.ends_with('-')) => {
                    println!("node/{name} untainted")
                }
                Ok(true) => println!("node/{name} tainted"),
                Err(error) => refusals.push(format!("node/{name}: {error}")),
            }
        }

        if refusals.is_empty() { Ok(()) } else { Err(CommandError::Failed(refusals.join("\n  "))) }
    }

    /// Updates the taints. Returns whether the node changed.
    async fn write(&self, client: &Client, name: &str, specs: &[&str]) -> Result<bool, CommandError> {
        let kind = resources::kind("nodes")?;
        for _ in 0..MAX_ATTEMPTS {
            let node = client.get(&resources::path(kind, "", name)).await?;
            let mut taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
            for spec in specs {
                apply_spec(&mut taints, spec, self.overwrite)?;
            }

            let version = &node["metadata"]["resourceVersion"];
            let taints = (!taints.is_empty()).then_some(taints);
            let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}});
            match change::send_patch(client, (kind, &node), "merge-patch", &patch).await {
                Err(CommandError::Client(error)) if error.code() == Some(409) => {}
                result => return result,
            }
        }

        Err(CommandError::Failed("the node was modified concurrently: try again".into()))
    }
}

fn apply_spec(taints: &mut Vec<Value>, spec: &str, overwrite: bool) -> Result<(), CommandError> {
    let (text, removes) = spec.strip_suffix('-').map_or((spec, false), |text| (text, true));
    let (pair, effect) = text.split_once(':').unwrap_or((text, ""));
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));

    if !(EFFECTS.contains(&effect) || removes && effect.is_empty()) {
        return Err(CommandError::Failed(format!("invalid taint \"{spec}\": {USAGE}")));
    }

    if !(removes || names::is_label_key(key) && names::is_label_value(value)) {
        return Err(CommandError::Failed(format!(
            "invalid taint \"{spec}\": the key and value can have up to 63 letters, digits, '-', '_' and '.', as in labels"
        )));
    }

    let is_match = |taint: &Value| taint["key"] == key && (effect.is_empty() || taint["effect"] == effect);
    match taints.iter().find(|taint| is_match(taint)).map(|taint| taint["value"].as_str().unwrap_or("")) {
        None if removes => return Err(CommandError::NotFound(format!("taint {text} not found"))),
        Some(old) if !removes && old == value => return Ok(()),
        Some(old) if !removes && !overwrite => {
            return Err(CommandError::Failed(format!(
                "taint {key}={old}:{effect} already exists: use --overwrite to change it"
            )));
        }
        _ => taints.retain(|taint| !is_match(taint)),
    }

    match value {
        _ if removes => {}
        "" => taints.push(json!({"key": key, "effect": effect})),
        _ => taints.push(json!({"key": key, "value": value, "effect": effect})),
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taint_is_identified_by_key_and_effect() {
        let mut taints = Vec::new();
        for spec in ["a=1:NoSchedule", "a=1:NoSchedule", "a:NoExecute", "x.y/b:NoSchedule", "x.y/b:NoExecute"]
        {
            apply_spec(&mut taints, spec, false).unwrap();
        }

        for invalid in [
            "a=2:NoSchedule",
            "c-",
            "a:PreferNoSchedule-",
            "c=1",
            "c:Never",
            ":NoSchedule",
            "c=d e:NoExecute",
        ] {
            assert!(apply_spec(&mut taints, invalid, false).is_err(), "{invalid}");
        }

        assert_eq!(taints.len(), 4);
        for spec in ["a=2:NoSchedule", "a:NoExecute-", "x.y/b-"] {
            apply_spec(&mut taints, spec, true).unwrap();
        }

        assert_eq!(taints, [json!({"key": "a", "value": "2", "effect": "NoSchedule"})]);
    }
}
