//! Validates StatefulSets, DaemonSets and ControllerRevisions. Selectors and pod templates use the rules for
//! ReplicaSets.

use serde_json::{Value, json};

use super::pod::one_of;
use super::volume::check_claim_spec;
use super::workload::{check_replicas, immutable, not_negative, share};
use crate::errors::Cause;
use crate::names;
use crate::object::Object;

const STRATEGIES: &[&str] = &["RollingUpdate", "OnDelete"];

pub fn stateful_set(object: &Object) -> Vec<Cause> {
    let spec = &object.0["spec"];
    let mut causes = check_replicas(&with_claims(spec));

    // A negative limit keeps all revisions.
    causes.retain(|cause| cause.field != "spec.revisionHistoryLimit");
    not_negative("spec.ordinals.start", &spec["ordinals"]["start"], &mut causes);
    one_of("spec", spec, "podManagementPolicy", &["OrderedReady", "Parallel"], &mut causes);

    let policy = &spec["persistentVolumeClaimRetentionPolicy"];
    for field in ["whenDeleted", "whenScaled"] {
        let at = "spec.persistentVolumeClaimRetentionPolicy";
        one_of(at, policy, field, &["Retain", "Delete"], &mut causes);
    }

    strategy(spec, &["maxUnavailable"], &mut causes);
    let rolling = &spec["updateStrategy"]["rollingUpdate"];
    not_negative("spec.updateStrategy.rollingUpdate.partition", &rolling["partition"], &mut causes);

    if share(&rolling["maxUnavailable"], 100, true) == Some(0) {
        let at = "spec.updateStrategy.rollingUpdate.maxUnavailable";
        causes.push(Cause::invalid(at, &rolling["maxUnavailable"], "cannot be 0"));
    }

    let service = spec["serviceName"].as_str().filter(|name| !name.is_empty());
    if let Some(why) = service.and_then(|name| names::problem(names::NameForm::Label, name)) {
        causes.push(Cause::invalid("spec.serviceName", &spec["serviceName"], why));
    }

    for (index, claim) in spec["volumeClaimTemplates"].as_array().into_iter().flatten().enumerate() {
        let at = format!("spec.volumeClaimTemplates[{index}].spec");
        causes.extend(check_claim_spec(&at, &claim["spec"]));
    }

    named_pods(object, &mut causes);
    causes
}

/// Pod names are also used as hostnames.
fn named_pods(object: &Object, causes: &mut Vec<Cause>) {
    let replicas = object.int("/spec/replicas").clamp(1, i64::from(i32::MAX));
    let last = format!("{}-{}", object.name(), object.int("/spec/ordinals/start") + replicas - 1);
    if !object.name().is_empty() && !names::is_label(&last) {
        let why =
            format!("the last pod would be named {last}, which is not a DNS label of at most 63 characters");
        causes.push(Cause::invalid("metadata.name", &json!(object.name()), &why));
    }
}

/// The spec as if its template had the volumes that come from `volumeClaimTemplates`: containers mount them by name.
fn with_claims(spec: &Value) -> Value {
    let mut whole = spec.clone();
    let claims = spec["volumeClaimTemplates"].as_array().into_iter().flatten();
    let claims = claims.map(|claim| json!({"name": claim["metadata"]["name"], "persistentVolumeClaim": {}}));

    let claims: Vec<Value> = claims.collect();
    let own = spec["template"]["spec"]["volumes"].as_array().into_iter().flatten();
    let own = own.filter(|volume| !claims.iter().any(|claim| claim["name"] == volume["name"]));
    let volumes: Vec<Value> = own.chain(&claims).cloned().collect();
    if !claims.is_empty() {
        whole["template"]["spec"]["volumes"] = json!(volumes);
    }

    whole
}

pub fn stateful_set_update(old: &Object, new: &Object) -> Vec<Cause> {
    immutable(old, new, &["selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"])
}

pub fn daemon_set(object: &Object) -> Vec<Cause> {
    let spec = &object.0["spec"];
    let mut causes = check_replicas(spec);

    // Unlike a StatefulSet, it may keep the settings of rolling updates, which are then ignored.
    if spec["updateStrategy"]["type"] == "OnDelete" {
        return causes;
    }

    strategy(spec, &["maxSurge", "maxUnavailable"], &mut causes);
    let rolling = &spec["updateStrategy"]["rollingUpdate"];
    let is_set = |field: &str| share(&rolling[field], 100, true).is_some_and(|share| share > 0);
    let at = "spec.updateStrategy.rollingUpdate";
    match (is_set("maxSurge"), is_set("maxUnavailable")) {
        (true, true) => {
            let why = "may not be set when maxUnavailable is non-zero";
            causes.push(Cause::invalid(&format!("{at}.maxSurge"), &rolling["maxSurge"], why));
        }
        (false, false) if !rolling.is_null() => {
            causes.push(Cause::required(&format!("{at}.maxUnavailable"), "cannot be 0 when maxSurge is 0"));
        }
        _ => {}
    }

    causes
}

/// Validates the update strategy's type, and the number-or-percentage fields listed in `shares`.
fn strategy(spec: &Value, shares: &[&str], causes: &mut Vec<Cause>) {
    let strategy = &spec["updateStrategy"];
    one_of("spec.updateStrategy", strategy, "type", STRATEGIES, causes);

    let rolling = &strategy["rollingUpdate"];
    if strategy["type"] == "OnDelete" && !rolling.is_null() {
        let why = "only allowed for updateStrategy 'RollingUpdate'";
        causes.push(Cause::invalid("spec.updateStrategy.rollingUpdate", rolling, why));
    }

    for field in shares.iter().filter(|field| !rolling[**field].is_null()) {
        let is_percentage = rolling[*field].is_string();
        if share(&rolling[*field], 100, true).is_none_or(|share| is_percentage && share > 100) {
            let why = "must be a whole number or a percentage up to 100%";
            let at = format!("spec.updateStrategy.rollingUpdate.{field}");
            causes.push(Cause::invalid(&at, &rolling[*field], why));
        }
    }
}

pub fn controller_revision(object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    if object.0["data"].is_null() {
        causes.push(Cause::required("data", "data is mandatory"));
    }

    not_negative("revision", &object.0["revision"], &mut causes);
    causes
}

pub fn controller_revision_update(old: &Object, new: &Object) -> Vec<Cause> {
    super::immutable_fields(old, new, &["data"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::Kind;
    use crate::validate;

    fn made(kind: &str, name: &str, extra: &Value) -> Object {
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
        let causes = (Kind::by_name(kind).unwrap().validate)(&made(kind, name, &extra));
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

        let lost = "spec.template.spec.containers[0].volumeMounts[0].name";
        assert_eq!(fields("StatefulSet", "web", extra("other")), lost);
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
        let old = made("StatefulSet", "web", &json!({}));
        let changes = |extra: Value| validate::update(kind, &old, &made("StatefulSet", "web", &extra));
        assert_eq!(changes(json!({"replicas": 5, "minReadySeconds": 3, "ordinals": {"start": 1}})), Ok(()));

        let refused = changes(json!({"serviceName": "other"})).unwrap_err().to_string();
        assert!(refused.contains("spec.serviceName") && refused.contains("field is immutable"), "{refused}");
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
