//! Reports the role bindings, Pod Security labels, autoscalers, quotas and LimitRanges that an upgrade puts into effect.
//! Before cluster version 5 they were only stored.

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::{self, TransactionBuilder, read_json};
use api::Object;
use api::skein_v1::AccessStatus;
use api::typed::{ClusterRole, ClusterRoleBinding, LimitRange, Namespace, ResourceQuota, RoleBinding};
use control::features;
use jiff::Timestamp;
use raft_store::View;

use super::default_roles::{self, is_default};

/// The store key of the [`AccessStatus`] at the time of the upgrade, in JSON.
const STATUS_KEY: &str = "access/activated";
/// How long `cluster status` shows it.
const NOTICE_DURATION_S: i64 = 7 * 86_400;
/// The number of names in each list.
const MAX_NAMES: usize = 20;

fn survey(view: &View) -> AccessStatus {
    let bindings =
        [store::list(view, ClusterRoleBinding::KIND, None), store::list(view, RoleBinding::KIND, None)]
            .concat();
    let bindings = bindings.iter().filter(|binding| !is_default(binding));

    let is_labelled = |namespace: &&Object| {
        namespace
            .labels()
            .into_iter()
            .flatten()
            .any(|(key, _)| key.starts_with("pod-security.kubernetes.io/"))
    };

    let namespaces = store::list(view, Namespace::KIND, None);
    let roles = store::list(view, ClusterRole::KIND, None);
    let defaults = default_roles::default_objects();
    let shadows_default = |role: &&Object| {
        !is_default(role) && defaults.iter().any(|(_, default_role)| default_role.name() == role.name())
    };

    AccessStatus {
        since: None,
        bindings: names(bindings),
        namespaces: names(namespaces.iter().filter(is_labelled)),
        autoscalers: names(store::list(view, api::typed::HorizontalPodAutoscaler::KIND, None).iter()),
        quotas: names(store::list(view, ResourceQuota::KIND, None).iter()),
        limit_ranges: names(store::list(view, LimitRange::KIND, None).iter()),
        kept_roles: names(roles.iter().filter(shadows_default)),
    }
}

fn names<'a>(objects: impl Iterator<Item = &'a Object>) -> Vec<String> {
    let name =
        |object: &Object| format!("{}/{}", object.namespace(), object.name()).trim_start_matches('/').into();
    let mut names: Vec<String> = objects.map(name).collect();
    if names.len() > MAX_NAMES {
        let overflow_note = format!("and {} more", names.len() - MAX_NAMES);
        names.splice(MAX_NAMES.., [overflow_note]);
    }

    names
}

/// What will take effect when the upgrade completes, or did so recently.
pub fn status(view: &View, now: Timestamp) -> Option<AccessStatus> {
    let status = match view.get(STATUS_KEY.as_bytes()) {
        Some(entry) => read_json(entry)?,
        None if view.version() < features::ACCESS_CONTROL => survey(view),
        None => return None,
    };

    let is_recent = status.since.is_none_or(|since| now.as_second() - since.as_second() < NOTICE_DURATION_S);
    (is_recent && !status.notes().is_empty()).then_some(status)
}

/// On the leader: records the upgrade once, with an event for each note. Returns whether it is recorded.
pub async fn record(cluster: &Cluster, view: &View) -> bool {
    if view.get(STATUS_KEY.as_bytes()).is_some() {
        return true;
    }

    let status =
        AccessStatus { since: Timestamp::from_second(clock::agreed().as_second()).ok(), ..survey(view) };

    let plan = TransactionBuilder::new()
        .expect_absent(STATUS_KEY)
        .put(STATUS_KEY, serde_json::json!(status).to_string());
    if cluster.store.transact(plan.build(), None).await.is_err() {
        return false;
    }

    let namespaces = store::list(view, Namespace::KIND, None);
    if let Some(system) = namespaces.iter().find(|namespace| namespace.name() == "kube-system") {
        for note in status.notes() {
            Report::warning(Namespace::KIND, system, "AccessControlEnabled", &note)
                .send_in_background(cluster);
        }
    }

    true
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::testing::{binding, object, role, view};
    use super::*;

    #[test]
    fn the_survey_names_what_users_have_stored() {
        let labels = json!({"metadata": {"labels": {"pod-security.kubernetes.io/warn": "baseline"}}});
        let mut objects: Vec<Object> =
            default_roles::default_objects().into_iter().map(|(_, object)| object).collect();
        objects.retain(|object| object.name() != "view");

        objects.extend([
            object(Namespace::KIND, "", "a", labels),
            object(Namespace::KIND, "", "b", json!({})),
            object(ResourceQuota::KIND, "a", "q", json!({})),
            object(LimitRange::KIND, "b", "l", json!({})),
            role("", "view", &["get"], "", "pods"),
            binding("a", ("ClusterRole", "view"), ("User", "ann")),
        ]);

        let status = survey(&view(&objects));
        assert_eq!([status.quotas, status.limit_ranges], [["a/q"], ["b/l"]]);
        assert_eq!(
            [status.bindings, status.namespaces, status.kept_roles],
            [["a/view-ann"], ["a"], ["view"]]
        );
    }
}
