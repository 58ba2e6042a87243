//! Steps that change the set: a Deployment, and a ConfigMap that gets a new name with each change.

use rand::RngExt;
use serde_json::json;

use super::User;
use crate::random_user::model::{SITE, Site, SiteRevision};
use crate::random_user::script::Action;

const APPLY: &str = "skein apply --prune --applyset user -f set.yaml";

pub fn config_map(config: u32) -> String {
    format!("config-{config}")
}

fn write_manifests(user: &mut User, SiteRevision { tag, config, .. }: &SiteRevision, value: &str) {
    let name = config_map(*config);
    let labels = json!({"app": SITE});
    let container = json!({
        "name": "app", "image": tag, "envFrom": [{"configMapRef": {"name": name}}],
        "startupProbe": {"exec": {"command": ["test", "-e", "/ready"]}, "periodSeconds": 1, "failureThreshold": 600},
    });

    let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"CONFIG": value}});
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": SITE},
        "spec": {
            "replicas": 2, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        },
    });

    user.script.write("set.yaml", &format!("{config_map}\n---\n{deployment}"));
}

pub fn apply(user: &mut User) -> Option<()> {
    let previous = user.model.site.take().map(|site| site.current);
    let tag = match &previous {
        Some(previous) if user.rng.random_bool(0.5) => previous.tag.clone(),
        _ => user.new_tag(),
    };
    user.build_if_missing(&tag);

    let current = SiteRevision { tag, config: user.model.next_number(), has_config: true };
    write_manifests(user, &current, &current.config.to_string());
    user.change(format!("{APPLY} && skein rollout status deployment/{SITE} --timeout 5m"));

    user.model.site = Some(Site { current, previous });
    user.script.push(Action::Reached(Vec::from_iter(user.model.site_expectation())));
    Some(())
}

/// Its new pods crash, so the user undoes it.
pub fn apply_broken(user: &mut User) -> Option<()> {
    let current = user.model.site.clone()?.current;
    if !user.model.can_start(&current) {
        return None;
    }

    let broken = SiteRevision { config: user.model.next_number(), ..current.clone() };
    write_manifests(user, &broken, "broken");
    user.change(APPLY.into());

    // Otherwise the history may not have the new revision yet.
    let generation = format!("$(skein get deployment/{SITE} -o 'jsonpath={{.metadata.generation}}')");
    user.script.run(format!("skein wait --timeout 5m deployment/{SITE} --for 'jsonpath={{.status.observedGeneration}}'={generation}"));
    super::undo(user, SITE);

    user.model.site = Some(Site { current, previous: None });
    Some(())
}

pub fn undo(user: &mut User) -> Option<()> {
    let Site { current, previous } = user.model.site.clone()?;
    let previous = previous.filter(|previous| user.model.can_start(previous))?;
    user.model.site = Some(Site { current: previous, previous: Some(current) });

    super::undo(user, SITE);
    user.script.push(Action::Reached(Vec::from_iter(user.model.site_expectation())));
    Some(())
}
