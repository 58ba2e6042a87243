//! On the leader: keeps the default roles complete, and fills aggregated cluster roles.

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::{TransactError, TransactionBuilder, read_object};
use agent_cores::timing;
use api::kinds::Kind;
use api::selector::LabelSelector;
use api::typed::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use api::{Object, duration, keys};
use control::features;
use raft_store::View;
use serde_json::json;
use tracing::warn;

use super::default_roles::{self, AUTOUPDATE, is_default};
use super::rules::Rule;

/// Runs until the store stops.
pub async fn run(cluster: &Cluster) {
    let store = &cluster.store;
    let mut changes =
        store.subscribe().kinds(&[ClusterRole::KIND, ClusterRoleBinding::KIND, Role::KIND]).membership();
    loop {
        let view = changes.view();
        let mut is_done = true;
        if view.version() >= features::ACCESS_CONTROL {
            is_done = super::activation::record(cluster, &view).await;
            // One transaction for each, so that a role that is too large does not hold up the others.
            let writes = plan(&view).into_iter().map(|(key, object)| write(cluster, &view, key, object));
            is_done &= futures_util::future::join_all(writes).await.into_iter().all(|is_written| is_written);
        }

        drop(view);
        if !is_done {
            let _ = tokio::time::timeout(timing::REQUEST_DEADLINE.get(), changes.changed()).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn write(cluster: &Cluster, view: &View, key: String, mut object: Object) -> bool {
    if object.uid().is_empty() {
        object.edit_meta().uid().set(&clock::uuid());
        object.edit_meta().creation_timestamp().set(&duration::rfc3339(clock::agreed()));
    }

    let stored_object = view.get(key.as_bytes()).and_then(read_object);
    if let Some((old, kind)) = stored_object.zip(Kind::of(object.api_version(), object.kind())) {
        api::managed::system::record(kind, &old, &mut object, clock::agreed());
    }

    let plan =
        TransactionBuilder::new().expect_unchanged(&key, view.get(key.as_bytes())).put(&key, object.to_vec());
    let result = cluster.store.transact(plan.build(), None).await;
    if let Err(TransactError::Refused(why)) = &result {
        warn!(key, why, "cannot update a default or aggregated role");
    }

    result.is_ok()
}

/// The objects to write, by key.
fn plan(view: &View) -> BTreeMap<String, Object> {
    let stored_at = |key: &str| Some(read_object(view.get(key.as_bytes())?)?.without_resource_version());
    let key_of = |kind: &Kind, object: &Object| keys::object(kind, object.namespace(), object.name());
    let roles_prefix = keys::prefix(ClusterRole::KIND, None);

    let stored_roles = view.prefix(roles_prefix.as_bytes(), None).filter_map(read_object);
    let mut desired_objects: BTreeMap<String, Object> = stored_roles
        .map(|role| (key_of(ClusterRole::KIND, &role), role.without_resource_version()))
        .collect();
    for (kind, default) in default_roles::default_objects() {
        let role = keys::object(ClusterRole::KIND, "", RoleBinding::of(&default).role_ref().name());
        // A user's role of the same name must not be bound to everyone.
        if kind.id() == ClusterRoleBinding::ID && !desired_objects.get(&role).is_some_and(is_default) {
            continue;
        }

        let key = key_of(kind, &default);
        let object =
            stored_at(&key).map_or_else(|| default.clone(), |stored_at| merge_defaults(stored_at, &default));
        desired_objects.insert(key, object);
    }

    let cluster_roles: Vec<_> =
        desired_objects.iter().filter(|(key, _)| key.starts_with(&roles_prefix)).collect();
    for (key, rules) in aggregate(&cluster_roles) {
        if let Some(role) = desired_objects.get_mut(&key).filter(|role| Rule::all_of(role) != rules) {
            role.set(&["rules"], json!(rules));
        }
    }

    desired_objects.retain(|key, object| stored_at(key).as_ref() != Some(object));
    desired_objects
}

/// Adds what a default object lacks, and keeps what an administrator has added.
fn merge_defaults(mut object: Object, default: &Object) -> Object {
    if !is_default(&object) || object.annotation(AUTOUPDATE) == Some("false") {
        return object;
    }

    for path in [&["rules"][..], &["subjects"], &["aggregationRule", "clusterRoleSelectors"]] {
        let pointer = format!("/{}", path.join("/"));
        let present_items = object.list(&pointer).to_vec();
        let missing_items: Vec<_> =
            default.list(&pointer).iter().filter(|item| !present_items.contains(item)).cloned().collect();
        if !missing_items.is_empty() {
            object.set(path, json!([present_items, missing_items].concat()));
        }
    }

    for (label, value) in default.labels().into_iter().flatten() {
        object.set(&["metadata", "labels", label], value.clone());
    }

    object
}

/// The rules of each aggregated role: those of the plain roles that it selects, directly or through other aggregated
/// roles. Their own rules are ignored, so that a cycle cannot keep a revoked rule alive.
fn aggregate(roles: &[(&String, &Object)]) -> Vec<(String, Vec<Rule>)> {
    let selected_indexes = |role: &Object| -> Option<Vec<usize>> {
        let rule = Some(ClusterRole::of(role).aggregation_rule()).filter(|rule| rule.exists())?;
        let selectors = rule
            .cluster_role_selectors()
            .filter_map(|selector| LabelSelector::from_object(selector.json()).ok());
        let selectors: Vec<LabelSelector> = selectors.collect();
        let matches =
            |index: &usize| selectors.iter().any(|selector| selector.matches(roles[*index].1.labels()));
        Some((0..roles.len()).filter(matches).collect())
    };

    // For each role, the indexes of the roles that it selects. `None` for a plain role.
    let selections: Vec<Option<Vec<usize>>> = roles.iter().map(|(_, role)| selected_indexes(role)).collect();
    let aggregated_rules = (0..roles.len()).filter(|index| selections[*index].is_some()).map(|start| {
        let mut reached_roles = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(index) = pending.pop() {
            pending.extend(selections[index].iter().flatten().filter(|part| reached_roles.insert(**part)));
        }

        let plain_roles = reached_roles.into_iter().filter(|index| selections[*index].is_none());
        let mut seen_rules = BTreeSet::new();
        let rules = plain_roles
            .flat_map(|index| Rule::all_of(roles[index].1))
            .filter(|rule| seen_rules.insert(rule.clone()));

        (roles[start].0.clone(), rules.collect())
    });

    aggregated_rules.collect()
}

#[cfg(test)]
mod tests {
    use super::super::testing::{binding, policy, role, view};
    use super::super::{Attributes, User};
    use super::*;

    /// All objects after one pass. A second pass must change nothing.
    fn after_reconciling(mut objects: Vec<Object>) -> Vec<Object> {
        for new in plan(&view(&objects)).into_values() {
            objects.retain(|old| (old.kind(), old.name()) != (new.kind(), new.name()));
            objects.push(new);
        }

        assert_eq!(plan(&view(&objects)), BTreeMap::new());
        objects
    }

    fn allows(objects: &[Object], role: &str, verb: &str, group: &str, resource: &str) -> bool {
        let objects = [objects, &[binding("a", ("ClusterRole", role), ("User", "ann"))]].concat();
        policy(&objects)
            .allows(&User::remote("ann", false), &Attributes::resource(verb, group, resource).named("a", ""))
    }

    #[test]
    fn view_is_part_of_edit_which_is_part_of_admin() {
        let mut extension = role("", "widgets", &["get"], "a.example", "widgets");
        extension.set_label("rbac.authorization.k8s.io/aggregate-to-edit", "true");

        let objects = after_reconciling(vec![extension]);
        for (verb, group, resource, expected) in [
            ("list", "", "pods", [true, true, true]),
            ("get", "", "secrets", [false, true, true]),
            ("get", "a.example", "widgets", [false, true, true]),
            ("create", Role::ID.group, "rolebindings", [false, false, true]),
            ("update", "", "namespaces", [false; 3]),
            ("create", "", "endpoints", [false; 3]),
        ] {
            let decisions =
                ["view", "edit", "admin"].map(|role| allows(&objects, role, verb, group, resource));
            assert_eq!(decisions, expected, "{verb} {resource}");
        }

        for (kind, object) in default_roles::default_objects() {
            assert_eq!(api::validate::create(kind, &object), Ok(()));
        }
    }

    #[test]
    fn a_cycle_of_aggregated_roles_loses_a_revoked_rule() {
        let cyclic = ["a", "b"].map(|name| {
            let mut role = role("", name, &["get"], "", "secrets");
            role.set_label("ring", "1");
            role.0["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {"ring": "1"}}]});
            role
        });
        assert!(!allows(&after_reconciling(cyclic.into()), "a", "get", "", "secrets"));
    }

    #[test]
    fn defaults_are_restored_unless_opted_out_or_custom() {
        let custom = role("", "system:discovery", &["get"], "", "secrets");
        let emptied = ["cluster-admin", "system:aggregate-to-view"].map(|name| {
            let mut role = role("", name, &[], "", "none");
            role.set_label(default_roles::LABEL.0, default_roles::LABEL.1);
            role.set_annotation(AUTOUPDATE, if name == "cluster-admin" { "true" } else { "false" });
            role
        });

        let objects = after_reconciling([&emptied[..], std::slice::from_ref(&custom)].concat());
        assert!(
            allows(&objects, "cluster-admin", "get", "", "pods")
                && !allows(&objects, "view", "get", "", "pods")
        );
        assert_eq!(
            objects.iter().filter(|object| object.name() == custom.name()).collect::<Vec<_>>(),
            [&custom]
        );
    }
}
