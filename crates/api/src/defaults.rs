//! Fills in absent fields, with constants from the schema and a few defaults that depend on other fields.
//! Existing values are never changed. See also [`crate::canonical`].

use serde_json::{Map, Value, json};

use crate::object::Object;
use crate::reference::{Reference, ReferenceError};
use crate::schema::{Schema, Shape};

/// Fills in the defaults of the named type.
pub fn apply(type_name: &str, value: &mut Value) {
    fill(type_name, value, Context::default());
}

/// Fills in the defaults as skein 0.1 did, which gave templates the defaults of the pods and Jobs made from them. Its
/// controllers treat a template without these defaults as a different template.
pub fn apply_legacy(type_name: &str, value: &mut Value) {
    fill(type_name, value, Context { is_legacy: true, in_template: false });
}

#[derive(Clone, Copy, Default)]
struct Context {
    is_legacy: bool,
    in_template: bool,
}

/// By default, a Job selects its pods by its own UID.
pub fn default_job_selector(job: &mut Object) {
    if job.0.pointer("/spec/manualSelector") == Some(&json!(true))
        || job.0.pointer("/spec/selector").is_some_and(|selector| *selector != json!({}))
    {
        return;
    }

    let uid = job.uid().to_string();
    let name = job.name().to_string();
    job.set(&["spec", "selector", "matchLabels", "batch.kubernetes.io/controller-uid"], json!(uid));

    for (key, value) in [
        ("batch.kubernetes.io/controller-uid", &uid),
        ("batch.kubernetes.io/job-name", &name),
        ("controller-uid", &uid),
        ("job-name", &name),
    ] {
        job.set(&["spec", "template", "metadata", "labels", key], json!(value));
    }
}

/// The metric of an autoscaler that names none.
pub fn autoscaler_metric() -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}})
}

fn fill(type_name: &str, value: &mut Value, mut context: Context) {
    let (Some(kind), Value::Object(map)) = (Schema::get().lookup(type_name), value) else { return };
    context.in_template |= !context.is_legacy && type_name.ends_with("TemplateSpec");

    // A Job's spec gets its defaults when the Job is created, not in a template.
    if !(context.in_template && type_name == "batch.v1.JobSpec") {
        let had_type = map.contains_key("type");
        if type_name == "batch.v1.JobSpec" {
            default_job(map);
        }

        let fields =
            kind.fields.values().filter(|field| !(context.in_template && field.name == "enableServiceLinks"));
        for field in fields {
            if let (Some(default), false) = (&field.default, map.contains_key(&field.name)) {
                map.insert(field.name.clone(), default.clone());
            }
        }

        // A StatefulSet that names its strategy gets a partition only if it has the strategy's settings.
        let is_bare = had_type && !context.is_legacy && !map.contains_key("rollingUpdate");
        if !(is_bare && type_name == "apps.v1.StatefulSetUpdateStrategy") {
            fill_computed(type_name, map);
        }
    }

    for field in kind.fields.values() {
        if let Some(item) = map.get_mut(&field.name) {
            descend(&field.shape, item, context);
        }
    }
}

fn descend(shape: &Shape, value: &mut Value, context: Context) {
    match (shape, value) {
        (Shape::Type(name), value) => fill(name, value, context),
        (Shape::List(item), Value::Array(items)) => {
            for element in items.iter_mut() {
                descend(item, element, context);
            }
        }
        (Shape::Map(item), Value::Object(map)) => {
            map.values_mut().for_each(|element| descend(item, element, context))
        }
        _ => {}
    }
}

/// Defaults that depend on other fields of the same type.
fn fill_computed(type_name: &str, map: &mut Map<String, Value>) {
    match type_name {
        "apiextensions.v1.CustomResourceDefinitionSpec" => crate::definitions::default_names(map),
        "core.v1.Container" => default_pull_policy(map),
        // `emptyDir:` without a value is null, which leaves the volume without a source.
        "core.v1.Volume" if map.iter().all(|(field, value)| field == "name" || value.is_null()) => {
            map.retain(|_, value| !value.is_null());
            map.insert("emptyDir".into(), json!({}));
        }
        "core.v1.ServicePort" => {
            // Some clients send zero or an empty name for an unset target port.
            let is_set = map.get("targetPort").is_some_and(|target| *target != 0 && *target != "");
            if let (Some(port), false) = (map.get("port").cloned(), is_set) {
                map.insert("targetPort".into(), port);
            }
        }
        "networking.v1.NetworkPolicySpec"
            if map.get("policyTypes").is_none_or(|types| types[0].is_null()) =>
        {
            let has_egress = map.get("egress").is_some_and(|rules| !rules[0].is_null());
            map.insert(
                "policyTypes".into(),
                if has_egress { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) },
            );
        }
        "core.v1.ServiceSpec" => default_service(map),
        "core.v1.LimitRangeItem" => crate::limit_range::complete(map),
        "core.v1.ReplicationController" => labels_from_template(map),
        "autoscaling.v2.HorizontalPodAutoscalerSpec"
            if map.get("metrics").is_none_or(|metrics| metrics[0].is_null()) =>
        {
            map.insert("metrics".into(), json!([autoscaler_metric()]));
        }
        "rbac.v1.Subject" | "rbac.v1.RoleRef"
            if map.get("kind").is_some_and(|kind| kind != "ServiceAccount")
                && map.get("apiGroup").is_none_or(|group| group == "") =>
        {
            map.insert("apiGroup".into(), json!("rbac.authorization.k8s.io"));
        }
        "apps.v1.DeploymentStrategy" if map.get("type") == Some(&json!("RollingUpdate")) => {
            let rolling = map.entry("rollingUpdate").or_insert_with(|| json!({}));
            if let Value::Object(rolling) = rolling {
                rolling.entry("maxSurge").or_insert(json!("25%"));
                rolling.entry("maxUnavailable").or_insert(json!("25%"));
            }
        }
        "apps.v1.StatefulSetUpdateStrategy" if map.get("type") == Some(&json!("RollingUpdate")) => {
            default_rolling_update(map, &[("partition", 0)]);
        }
        "apps.v1.DaemonSetUpdateStrategy" if map.get("type") == Some(&json!("RollingUpdate")) => {
            default_rolling_update(map, &[("maxSurge", 0), ("maxUnavailable", 1)]);
        }
        "batch.v1.JobSpec" => {
            if !map.contains_key("completions") && !map.contains_key("parallelism") {
                map.insert("completions".into(), json!(1));
            }
            map.entry("parallelism").or_insert(json!(1));
        }
        "batch.v1.PodFailurePolicyOnPodConditionsPattern" => {
            map.entry("status").or_insert(json!("True"));
        }
        // Only for a pod: a template is left as written, so that its limits can be lowered later.
        "core.v1.Pod" => {
            let spec = map.get_mut("spec").and_then(Value::as_object_mut);
            let lists = spec.into_iter().flat_map(|spec| spec.iter_mut());
            let lists = lists.filter(|(name, _)| matches!(name.as_str(), "containers" | "initContainers"));
            let containers = lists.filter_map(|(_, list)| list.as_array_mut()).flatten();
            let resources = containers.filter_map(|element| element.get_mut("resources")?.as_object_mut());
            resources.for_each(requests_from_limits);
        }
        _ => {}
    }
}

/// A ReplicationController's selector and its own labels default to its template's labels.
fn labels_from_template(map: &mut Map<String, Value>) {
    let labels = map.get("spec").and_then(|spec| spec.pointer("/template/metadata/labels"));
    let Some(labels) = labels.filter(|labels| **labels != json!({})).cloned() else { return };

    for (part, field) in [("spec", "selector"), ("metadata", "labels")] {
        if let Some(part) = crate::decode::ensure_map(map, part)
            && part.get(field).and_then(Value::as_object).is_none_or(Map::is_empty)
        {
            part.insert(field.into(), labels.clone());
        }
    }
}

fn default_rolling_update(strategy: &mut Map<String, Value>, numbers: &[(&str, i64)]) {
    let rolling = strategy.entry("rollingUpdate").or_insert_with(|| json!({}));
    if let Value::Object(rolling) = rolling {
        for (name, number) in numbers {
            rolling.entry(*name).or_insert(json!(number));
        }
    }
}

/// Job defaults that depend on other fields. With a per-index backoff limit, the overall limit defaults to
/// unlimited.
fn default_job(map: &mut Map<String, Value>) {
    if map.contains_key("backoffLimitPerIndex") {
        map.entry("backoffLimit").or_insert(json!(i32::MAX));
    }
    if map.contains_key("podFailurePolicy") {
        map.entry("podReplacementPolicy").or_insert(json!("Failed"));
    }
}

pub(crate) fn default_pull_policy(map: &mut Map<String, Value>) {
    let policy = pull_policy_of(map.get("image").and_then(Value::as_str).unwrap_or(""));
    map.entry("imagePullPolicy").or_insert(json!(policy));
}

pub(crate) fn pull_policy_of(image: &str) -> &'static str {
    let name = image.rsplit('/').next().unwrap_or("");
    let tag = name.split_once('@').map(|_| "digest").or_else(|| name.split_once(':').map(|(_, tag)| tag));

    // As in Kubernetes, an invalid name has no tag, not even the implied one.
    let is_name = matches!(Reference::parse(image), Ok(_) | Err(ReferenceError::Id));
    if is_name && matches!(tag, None | Some("latest")) { "Always" } else { "IfNotPresent" }
}

fn default_service(map: &mut Map<String, Value>) {
    if map.get("type") != Some(&json!("ExternalName")) {
        map.entry("internalTrafficPolicy").or_insert(json!("Cluster"));
        map.entry("ipFamilies").or_insert(json!(["IPv4"]));
        map.entry("ipFamilyPolicy").or_insert(json!("SingleStack"));
    }

    if matches!(map.get("type").and_then(Value::as_str), Some("NodePort" | "LoadBalancer")) {
        map.entry("externalTrafficPolicy").or_insert(json!("Cluster"));
    }
}

fn requests_from_limits(map: &mut Map<String, Value>) {
    let Some(limits) = map.get("limits").and_then(Value::as_object).cloned() else { return };
    let requests = map.entry("requests").or_insert_with(|| json!({}));
    if let Value::Object(requests) = requests {
        for (name, amount) in limits {
            requests.entry(name).or_insert(amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_gets_the_kubernetes_defaults() {
        let mut pod = json!({"spec": {"containers": [{"name": "a", "image": "nginx:1", "ports": [{"containerPort": 80}]}]}});
        apply("core.v1.Pod", &mut pod);
        assert_eq!(pod["spec"]["restartPolicy"], "Always");
        assert_eq!(pod["spec"]["terminationGracePeriodSeconds"], 30);
        assert_eq!(pod["spec"]["containers"][0]["imagePullPolicy"], "IfNotPresent");
        assert_eq!(pod["spec"]["containers"][0]["ports"][0]["protocol"], "TCP");
    }

    #[test]
    fn requests_default_to_limits_in_pods_but_not_in_templates() {
        let spec =
            json!({"containers": [{"name": "a", "image": "x:1", "resources": {"limits": {"cpu": "1"}}}]});
        let mut pod = json!({"spec": spec});
        apply("core.v1.Pod", &mut pod);
        assert_eq!(pod["spec"]["containers"][0]["resources"]["requests"], json!({"cpu": "1"}));

        let mut set = json!({"spec": {"selector": {}, "template": {"spec": spec}}});
        apply("apps.v1.ReplicaSet", &mut set);
        assert_eq!(
            set.pointer("/spec/template/spec/containers/0/resources"),
            Some(&json!({"limits": {"cpu": "1"}}))
        );
    }

    #[test]
    fn a_volume_without_a_source_is_an_empty_dir() {
        let host = json!({"name": "c", "hostPath": {"path": "/srv"}});
        let mut spec = json!({"volumes": [{"name": "a"}, {"name": "b", "emptyDir": null}, host]});
        apply("core.v1.PodSpec", &mut spec);
        let empty = spec["volumes"].as_array().unwrap().iter().map(|volume| volume["emptyDir"] == json!({}));
        assert_eq!(Vec::from_iter(empty), [true, true, false]);
    }

    #[test]
    fn an_untagged_image_is_always_pulled() {
        let mut container = json!({"image": "registry:5000/team/app"});
        apply("core.v1.Container", &mut container);
        assert_eq!(container["imagePullPolicy"], "Always");
    }

    #[test]
    fn defaulting_is_idempotent() {
        let mut deployment = json!({"spec": {"selector": {}, "template": {"spec": {"containers": [{"name": "a", "image": "x:1"}]}}}});
        apply("apps.v1.Deployment", &mut deployment);
        let once = deployment.clone();
        apply("apps.v1.Deployment", &mut deployment);
        assert_eq!(deployment, once);
        assert_eq!(once["spec"]["strategy"]["rollingUpdate"]["maxSurge"], "25%");
    }

    #[test]
    fn only_rolling_strategies_get_rolling_update_defaults() {
        let strategy = |kind: &str, mut strategy: Value| {
            apply(&format!("apps.v1.{kind}UpdateStrategy"), &mut strategy);
            strategy["rollingUpdate"].clone()
        };
        assert_eq!(strategy("StatefulSet", json!({})), json!({"partition": 0}));

        let surging = json!({"rollingUpdate": {"maxSurge": 2, "maxUnavailable": 0}});
        assert_eq!(strategy("DaemonSet", surging.clone()), surging["rollingUpdate"]);
        assert_eq!(strategy("DaemonSet", json!({"type": "OnDelete"})), Value::Null);
    }

    #[test]
    fn target_port_defaults_to_the_service_port() {
        for (target, expected) in [(Value::Null, 80), (json!(0), 80), (json!(""), 80), (json!(8080), 8080)] {
            let mut port = json!({"port": 80, "targetPort": target});
            port.as_object_mut().unwrap().retain(|_, value| !value.is_null());
            apply("core.v1.ServicePort", &mut port);
            assert_eq!(port["targetPort"], expected, "{target}");
        }
    }

    #[test]
    fn existing_values_are_kept() {
        let mut spec = json!({"replicas": 0, "selector": {}});
        apply("apps.v1.ReplicaSetSpec", &mut spec);
        assert_eq!(spec["replicas"], 0);
    }
}
