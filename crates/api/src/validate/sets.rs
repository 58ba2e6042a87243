//! Validates StatefulSets, DaemonSets and ControllerRevisions. Selectors and pod templates use the rules for
//! ReplicaSets.

use serde_json::{Value, json};

use super::values::{check_immutable, check_not_negative, check_one_of, items_with_paths};
use super::volume::check_claim_spec;
use super::workload::{check_replicas, share};
use crate::errors::Cause;
use crate::names;
use crate::object::Object;
use crate::typed::{
    ControllerRevision, DaemonSet, IntOrString, StatefulSet, StatefulSetSpec, StrategyType, Volume, Workload,
    WorkloadSpec,
};

const ROLLING_UPDATE: &str = "spec.updateStrategy.rollingUpdate";

pub fn stateful_set(object: &Object) -> Vec<Cause> {
    let spec = StatefulSet::of(object).spec();
    let mut causes = check_replicas(WorkloadSpec::new(&with_claim_volumes(spec)));

    // A negative limit keeps all revisions.
    causes.retain(|cause| cause.field != "spec.revisionHistoryLimit");
    check_not_negative("spec.ordinals", "start", spec.ordinals().start(), &mut causes);
    check_one_of(
        "spec",
        "podManagementPolicy",
        spec.pod_management_policy(),
        &["OrderedReady", "Parallel"],
        &mut causes,
    );

    let at = "spec.persistentVolumeClaimRetentionPolicy";
    let policy = spec.persistent_volume_claim_retention_policy();
    check_one_of(at, "whenDeleted", policy.when_deleted(), &["Retain", "Delete"], &mut causes);
    check_one_of(at, "whenScaled", policy.when_scaled(), &["Retain", "Delete"], &mut causes);

    let rolling = spec.update_strategy().rolling_update();
    check_strategy(spec.update_strategy().type_(), rolling.json(), &mut causes);
    check_share("maxUnavailable", rolling.max_unavailable(), &mut causes);
    check_not_negative(ROLLING_UPDATE, "partition", rolling.partition(), &mut causes);

    let max_unavailable = rolling.max_unavailable().json();
    if share(max_unavailable, 100, true) == Some(0) {
        causes.push(Cause::invalid(
            &format!("{ROLLING_UPDATE}.maxUnavailable"),
            max_unavailable,
            "cannot be 0",
        ));
    }

    let service = spec.service_name();
    if !service.is_empty()
        && let Some(why) = names::problem(names::NameForm::Label, service)
    {
        causes.push(Cause::invalid("spec.serviceName", &json!(service), why));
    }

    for (at, claim) in items_with_paths("spec", "volumeClaimTemplates", spec.volume_claim_templates()) {
        causes.extend(check_claim_spec(&format!("{at}.spec"), claim.spec()));
    }

    check_pod_names(object, &mut causes);
    causes
}

/// Pod names are also used as hostnames.
fn check_pod_names(object: &Object, causes: &mut Vec<Cause>) {
    let spec = StatefulSet::of(object).spec();
    let replicas = spec.replicas().unwrap_or(0).clamp(1, i64::from(i32::MAX));
    let last_pod_name = format!("{}-{}", object.name(), spec.ordinals().start() + replicas - 1);
    if !object.name().is_empty() && !names::is_label(&last_pod_name) {
        let why = format!(
            "the last pod would be named {last_pod_name}, which is not a DNS label of at most 63 characters"
        );
        causes.push(Cause::invalid("metadata.name", &json!(object.name()), &why));
    }
}

/// The spec as if its template had the volumes that come from `volumeClaimTemplates`: containers mount them by name.
fn with_claim_volumes(spec: StatefulSetSpec<'_>) -> Value {
    let mut full_spec = spec.json().clone();
    let names: Vec<&Value> =
        spec.volume_claim_templates().map(|claim| claim.metadata().name_json()).collect();
    if names.is_empty() {
        return full_spec;
    }

    let declared_volumes =
        spec.template().spec().volumes().filter(|volume| !names.contains(&volume.name_json()));
    let claims = names.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {}}));
    let volumes: Value = declared_volumes.map(Volume::into).chain(claims).collect();
    StatefulSetSpec::edit_json(&mut full_spec).template().spec().volumes().set_json(volumes);

    full_spec
}

pub fn stateful_set_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = StatefulSet::of(old).spec();
    let new = StatefulSet::of(new).spec();
    let causes = [
        check_immutable("spec.selector", old.selector().json(), new.selector().json()),
        check_immutable("spec.serviceName", old.service_name_json(), new.service_name_json()),
        check_immutable(
            "spec.podManagementPolicy",
            &old.pod_management_policy().into(),
            &new.pod_management_policy().into(),
        ),
        check_immutable(
            "spec.volumeClaimTemplates",
            old.volume_claim_templates().json(),
            new.volume_claim_templates().json(),
        ),
    ];

    causes.into_iter().flatten().collect()
}

pub fn daemon_set(object: &Object) -> Vec<Cause> {
    let mut causes = check_replicas(Workload::of(object).spec());

    // Unlike a StatefulSet, it may keep the settings of rolling updates, which are then ignored.
    let strategy = DaemonSet::of(object).spec().update_strategy();
    if strategy.type_() == StrategyType::OnDelete {
        return causes;
    }

    let rolling = strategy.rolling_update();
    check_strategy(strategy.type_(), rolling.json(), &mut causes);
    check_share("maxSurge", rolling.max_surge(), &mut causes);
    check_share("maxUnavailable", rolling.max_unavailable(), &mut causes);

    let is_positive = |value: IntOrString<'_>| share(value.json(), 100, true).is_some_and(|share| share > 0);
    match (is_positive(rolling.max_surge()), is_positive(rolling.max_unavailable())) {
        (true, true) => {
            let why = "may not be set when maxUnavailable is non-zero";
            causes.push(Cause::invalid(
                &format!("{ROLLING_UPDATE}.maxSurge"),
                rolling.max_surge().json(),
                why,
            ));
        }
        (false, false) if rolling.exists() => {
            let why = "cannot be 0 when maxSurge is 0";
            causes.push(Cause::required(&format!("{ROLLING_UPDATE}.maxUnavailable"), why));
        }
        _ => {}
    }

    causes
}

fn check_strategy(type_: StrategyType<'_>, rolling_update: &Value, causes: &mut Vec<Cause>) {
    check_one_of("spec.updateStrategy", "type", type_, &["RollingUpdate", "OnDelete"], causes);

    if type_ == StrategyType::OnDelete && !rolling_update.is_null() {
        let why = "only allowed for updateStrategy 'RollingUpdate'";
        causes.push(Cause::invalid(ROLLING_UPDATE, rolling_update, why));
    }
}

/// Validates a number or percentage in the settings of rolling updates.
fn check_share(field: &str, value: IntOrString<'_>, causes: &mut Vec<Cause>) {
    let is_percentage = value.as_str().is_some();
    if value.exists() && share(value.json(), 100, true).is_none_or(|share| is_percentage && share > 100) {
        let why = "must be a whole number or a percentage up to 100%";
        causes.push(Cause::invalid(&format!("{ROLLING_UPDATE}.{field}"), value.json(), why));
    }
}

pub fn controller_revision(object: &Object) -> Vec<Cause> {
    let revision = ControllerRevision::of(object);
    let mut causes = Vec::new();
    if !revision.data().exists() {
        causes.push(Cause::required("data", "data is mandatory"));
    }

    check_not_negative("", "revision", revision.revision(), &mut causes);
    causes
}

pub fn controller_revision_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = ControllerRevision::of(old);
    let new = ControllerRevision::of(new);
    Vec::from_iter(check_immutable("data", old.data().json(), new.data().json()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::Kind;
    use crate::validate;

    fn workload(kind: &str, name: &str, extra: &Value) -> Object {
        let container =
            json!({"name": "c", "image": "x:1", "volumeMounts": [{"name": "data", "mountPath": "/d"}]});
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container], "volumes": [{"name": "data", "emptyDir": {}}]}});
        let mut object = json!({
            "metadata": {"name": name}, "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template},
        });
        object["spec"].as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        crate::defaults::apply(Kind::by_name(kind).unwrap().type_name, &mut object);

        Object(object)
    }

    fn fields(kind: &str, name: &str, extra: Value) -> String {
        let causes = (Kind::by_name(kind).unwrap().validate)(&workload(kind, name, &extra));
        causes.into_iter().map(|cause| cause.field).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn invalid_stateful_set_fields_are_named() {
        let rolling = |rolling: Value| json!({"updateStrategy": {"rollingUpdate": rolling}});
        for (extra, expected) in [
            (json!({}), ""),
            (json!({"ordinals": {"start": -1}}), "spec.ordinals.start"),
            (json!({"podManagementPolicy": "Some"}), "spec.podManagementPolicy"),
            (json!({"serviceName": "a.b"}), "spec.serviceName"),
            (
                json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Keep"}}),
                "spec.persistentVolumeClaimRetentionPolicy.whenScaled",
            ),
            (rolling(json!({"partition": 2, "maxUnavailable": "50%"})), ""),
            (rolling(json!({"partition": -2})), "spec.updateStrategy.rollingUpdate.partition"),
            (rolling(json!({"maxUnavailable": 0})), "spec.updateStrategy.rollingUpdate.maxUnavailable"),
            (
                json!({"updateStrategy": {"type": "OnDelete", "rollingUpdate": {}}}),
                "spec.updateStrategy.rollingUpdate",
            ),
        ] {
            assert_eq!(fields("StatefulSet", "web", extra.clone()), expected, "{extra}");
        }

        assert_eq!(fields("StatefulSet", &"x".repeat(62), json!({})), "metadata.name");
        assert_eq!(fields("StatefulSet", "a.b", json!({})), "metadata.name");
    }

    #[test]
    fn containers_can_mount_volume_claim_templates() {
        let template = |name: &str| {
            let container =
                json!({"name": "c", "image": "x:1", "volumeMounts": [{"name": name, "mountPath": "/d"}]});
            json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container]}})
        };

        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        let claims = json!([{"metadata": {"name": "data"}, "spec": spec}]);
        let extra = |name: &str| json!({"template": template(name), "volumeClaimTemplates": claims});
        assert_eq!(fields("StatefulSet", "web", extra("data")), "");

        let unknown_volume_field = "spec.template.spec.containers[0].volumeMounts[0].name";
        assert_eq!(fields("StatefulSet", "web", extra("other")), unknown_volume_field);
    }

    #[test]
    fn a_daemon_set_needs_exactly_one_of_max_surge_and_max_unavailable() {
        let rolling = |surge: Value, unavailable: Value| json!({"updateStrategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}});
        let at = |field: &str| format!("spec.updateStrategy.rollingUpdate.{field}");
        assert_eq!(fields("DaemonSet", "a.b", json!({})), "");
        assert_eq!(fields("DaemonSet", "a", rolling(json!("10%"), json!(0))), "");
        assert_eq!(fields("DaemonSet", "a", rolling(json!(1), json!(1))), at("maxSurge"));
        assert_eq!(fields("DaemonSet", "a", rolling(json!(0), json!("0%"))), at("maxUnavailable"));
        assert_eq!(fields("DaemonSet", "a", rolling(json!(0), json!("200%"))), at("maxUnavailable"));
    }

    #[test]
    fn fields_that_determine_pod_names_and_claims_are_immutable() {
        let kind = Kind::by_name("StatefulSet").unwrap();
        let old = workload("StatefulSet", "web", &json!({}));
        let changes = |extra: Value| validate::update(kind, &old, &workload("StatefulSet", "web", &extra));
        assert_eq!(changes(json!({"replicas": 5, "minReadySeconds": 3, "ordinals": {"start": 1}})), Ok(()));

        let message = changes(json!({"serviceName": "other"})).unwrap_err().to_string();
        assert!(message.contains("spec.serviceName") && message.contains("field is immutable"), "{message}");
        assert!(changes(json!({"volumeClaimTemplates": [{"metadata": {"name": "x"}}]})).is_err());
    }

    #[test]
    fn controller_revisions_are_immutable() {
        let revision = |number: i64, data: Value| Object(json!({"revision": number, "data": data}));
        assert_eq!(controller_revision(&revision(-1, Value::Null)).len(), 2);
        let old = revision(1, json!({"a": 1}));
        assert!(controller_revision_update(&old, &revision(2, json!({"a": 1}))).is_empty());
        assert_eq!(controller_revision_update(&old, &revision(1, json!({}))).len(), 1);
    }
}
