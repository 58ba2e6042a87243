//! Builds a container's environment from its spec, ConfigMaps, pod fields and the Services in its namespace.
//!
//! Defines their precedence. An error names the source that is missing.

use std::collections::BTreeMap;

use agent_cores::pods::fields::non_empty;
use api::data_references::{self, DataKind, Reference};
use api::quantity::Quantity;
use api::typed::{
    Container, EnvVarSource, Map, ObjectFieldSelector, Pod, Protocol, ResourceFieldSelector, Service,
};
use api::{Object, containers};

use super::allowance::Allowance;
use super::spec::{PodContext, SpecError};
use super::volumes::{empty_if_optional, secret_data, text_data};

/// All variables; a later source wins over an earlier one.
pub fn environment(
    pod: &Object,
    container: Container<'_>,
    context: &PodContext<'_>,
) -> Result<Vec<(String, String)>, SpecError> {
    let mut env: Vec<(String, String)> = Vec::new();
    let mut services = Vec::new();
    if Pod::of(pod).spec().enable_service_links() != Some(false) {
        services = (context.services)(pod.namespace());
    }

    // Programs take the variables of the cluster's API to mean that they run in Kubernetes and have a token.
    let is_docker_style =
        pod.annotation_is_true(containers::CONTAINER) || pod.label(docker_compat::stack::STACK).is_some();
    if !is_docker_style && !services.iter().any(|service| service.name() == "kubernetes") {
        let api_service =
            (context.services)("default").into_iter().find(|service| service.name() == "kubernetes");
        services.extend(api_service);
    }
    env.extend(services.iter().flat_map(service_variables));

    let mut allowance = Allowance::for_variables();
    let set_variable = |env: &mut Vec<(String, String)>, name: String, value: String| {
        env.retain(|(existing_name, _)| *existing_name != name);
        env.push((name, value));
    };

    for source in container.env_from() {
        let Some(reference) = data_references::of_env_from(source) else {
            let what = "envFrom with a source other than configMapRef or secretRef".into();
            return Err(SpecError::Unsupported { what });
        };

        for (key, value) in referenced_entries(reference, context)? {
            if let Ok(value) = String::from_utf8(value) {
                let name = format!("{}{key}", source.prefix());
                allowance.take(name.len() + value.len())?;
                set_variable(&mut env, name, value);
            }
        }
    }

    for variable in container.env() {
        let source = variable.value_from();
        if !source.exists() {
            let value = expand_variables(variable.value().unwrap_or(""), &env, &mut allowance)?;
            set_variable(&mut env, variable.name().into(), value);
        } else if let Some(value) = value_from(pod, container, source, context)? {
            allowance.take(value.len())?;
            set_variable(&mut env, variable.name().into(), value);
        }
    }

    Ok(env)
}

/// The variables of a Service, named as in Kubernetes and Docker's links.
fn service_variables(service: &Object) -> Vec<(String, String)> {
    let spec = Service::of(service).spec();
    let address = spec.cluster_ip();
    if matches!(address, "" | "None") {
        return Vec::new();
    }
    let Some(first_port) = spec.ports().next() else { return Vec::new() };

    let to_variable_name = |text: &str| text.to_uppercase().replace('-', "_");
    let name = to_variable_name(service.name());
    let mut variables = vec![
        (format!("{name}_SERVICE_HOST"), address.to_string()),
        (format!("{name}_SERVICE_PORT"), first_port.port().to_string()),
    ];

    for (index, port) in spec.ports().enumerate() {
        let number = port.port().to_string();
        let protocol = port.protocol().or(Protocol::TCP).as_str();

        if let Some(port_name) = non_empty(port.name()) {
            variables.push((format!("{name}_SERVICE_PORT_{}", to_variable_name(port_name)), number.clone()));
        }

        let url = format!("{}://{address}:{number}", protocol.to_lowercase());
        if index == 0 {
            variables.push((format!("{name}_PORT"), url.clone()));
        }

        let link_prefix = format!("{name}_PORT_{number}_{protocol}");
        variables.extend([
            (format!("{link_prefix}_PROTO"), protocol.to_lowercase()),
            (format!("{link_prefix}_PORT"), number),
            (format!("{link_prefix}_ADDR"), address.to_string()),
            (link_prefix, url),
        ]);
    }

    variables
}

/// The entries of a ConfigMap or Secret that can be variables. A missing optional object has none.
fn referenced_entries(
    reference: Reference<'_>,
    context: &PodContext<'_>,
) -> Result<BTreeMap<String, Vec<u8>>, SpecError> {
    let source = match reference.kind {
        DataKind::Secret => (context.secret)(reference.name).map(|source| secret_data(&source)),
        DataKind::ConfigMap => (context.config_map)(reference.name).map(|source| text_data(&source)),
    };
    empty_if_optional(source, reference)
}

fn value_from(
    pod: &Object,
    container: Container<'_>,
    source: EnvVarSource<'_>,
    context: &PodContext<'_>,
) -> Result<Option<String>, SpecError> {
    if let Some((reference, key)) = data_references::of_variable(source) {
        let kind = reference.kind.as_str();
        let name = reference.name;
        return match referenced_entries(reference, context)?.remove(key).map(String::from_utf8) {
            Some(Ok(value)) => Ok(Some(value)),
            Some(Err(_)) => Err(SpecError::Invalid(format!(
                "key {key} of {kind} {name} is not text: mount it as a file instead of using it as an environment variable"
            ))),
            None if reference.is_optional => Ok(None),
            None => Err(SpecError::NoKey { kind, name: name.into(), key: key.into() }),
        };
    }

    if let Some(value) =
        downward_api_value(pod, Some(container), source.field_ref(), source.resource_field_ref(), context)?
    {
        return Ok(Some(value));
    }

    let kinds: Vec<&str> =
        source.json().as_object().into_iter().flatten().map(|(key, _)| key.as_str()).collect();
    Err(SpecError::Unsupported { what: format!("env valueFrom {}", kinds.join(", ")) })
}

/// The value of a `fieldRef` or `resourceFieldRef`; `None` if both are absent. A volume's files have no `container`.
pub fn downward_api_value(
    pod: &Object,
    container: Option<Container<'_>>,
    field_ref: ObjectFieldSelector<'_>,
    resource_ref: ResourceFieldSelector<'_>,
    context: &PodContext<'_>,
) -> Result<Option<String>, SpecError> {
    if field_ref.exists() {
        let path = field_ref.field_path();
        let value = pod_field_value(pod, path, context);
        return value.map(Some).ok_or_else(|| SpecError::Unsupported { what: format!("fieldRef {path}") });
    }

    if !resource_ref.exists() {
        return Ok(None);
    }

    let spec = Pod::of(pod).spec();
    let container_name = non_empty(resource_ref.container_name());
    let named_container = spec
        .containers()
        .chain(spec.init_containers())
        .find(|candidate| Some(candidate.name()) == container_name);
    let resource = resource_ref.resource();
    let amount =
        named_container.or(container).and_then(|container| resource_amount(container, resource, context));
    let amount =
        amount.ok_or_else(|| SpecError::Unsupported { what: format!("resourceFieldRef {resource}") })?;

    let divisor = resource_ref
        .divisor()
        .quantity()
        .map(Quantity::millis)
        .filter(|divisor| *divisor > 0)
        .unwrap_or(1_000);

    // Rounded up, as in Kubernetes.
    Ok(Some((amount.saturating_add(divisor - 1) / divisor).to_string()))
}

/// In thousandths. An absent limit is the node's capacity.
fn resource_amount(container: Container<'_>, resource: &str, context: &PodContext<'_>) -> Option<i64> {
    let (section, name) = resource.split_once('.')?;
    let amounts = match section {
        "limits" => container.resources().limits(),
        "requests" => container.resources().requests(),
        _ => return None,
    };

    match (amounts.quantity(name), section, name) {
        (Some(amount), ..) => Some(amount.millis()),
        (None, "limits", "cpu") => Some(context.cpus.saturating_mul(1_000)),
        (None, "limits", "memory") => Some(context.memory_bytes.saturating_mul(1_000)),
        (None, "requests", "cpu" | "memory") => Some(0),
        _ => None,
    }
}

fn pod_field_value(pod: &Object, path: &str, context: &PodContext<'_>) -> Option<String> {
    let key_after = |prefix: &str| path.strip_prefix(prefix).and_then(|rest| rest.strip_suffix("']"));
    if let Some(key) = key_after("metadata.labels['") {
        return Some(pod.label(key).unwrap_or("").into());
    }
    if let Some(key) = key_after("metadata.annotations['") {
        return Some(pod.annotation(key).unwrap_or("").into());
    }

    match path {
        "metadata.name" => Some(pod.name().into()),
        "metadata.namespace" => Some(pod.namespace().into()),
        "metadata.uid" => Some(pod.uid().into()),
        // The API accepts these two only in volumes.
        "metadata.labels" => Some(format_map(pod.meta().labels())),
        "metadata.annotations" => Some(format_map(pod.meta().annotations())),
        "spec.nodeName" | "spec.host" => Some(context.node.into()),
        "status.podIP" | "status.podIPs" => Some(context.pod_ip.into()),
        "status.hostIP" | "status.hostIPs" => Some(context.host_ip.into()),
        "spec.serviceAccountName" => Some(api::service_accounts::name_of(pod).into()),
        _ => None,
    }
}

/// One `key="value"` per line, sorted, with JSON escapes.
fn format_map(map: Map<'_, &str>) -> String {
    let pairs = map.as_object().into_iter().flatten();
    let lines: Vec<String> = pairs.map(|(key, value)| format!("{key}={value}")).collect();
    lines.join("\n")
}

/// `$(NAME)` becomes the variable's value, `$$(NAME)` stays as `$(NAME)`, unknown names stay as they are.
pub fn expand_variables(
    text: &str,
    env: &[(String, String)],
    allowance: &mut Allowance,
) -> Result<String, SpecError> {
    let mut expansion = String::new();
    let mut rest = text;
    while let Some(dollar_index) = rest.find('$') {
        expansion.push_str(&rest[..dollar_index]);
        rest = &rest[dollar_index..];

        if let Some(tail) = rest.strip_prefix("$$") {
            expansion.push('$');
            rest = tail;
        } else if let Some((name, tail)) = rest.strip_prefix("$(").and_then(|inner| inner.split_once(')')) {
            match env.iter().find(|(existing_name, _)| existing_name == name) {
                Some((_, value)) => {
                    allowance.take(value.len())?;
                    expansion.push_str(value);
                }
                // The name with its `$(` and `)`.
                None => expansion.push_str(&rest[..name.len() + 3]),
            }
            rest = tail;
        } else {
            expansion.push('$');
            rest = &rest[1..];
        }
    }

    expansion.push_str(rest);
    Ok(expansion)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn service() -> Object {
        Object(
            json!({"metadata": {"name": "my-db"}, "spec": {"clusterIP": "10.43.1.2", "ports": [{"port": 5432, "name": "sql"}]}}),
        )
    }

    fn context<'a>(config_map: &'a (dyn Fn(&str) -> Option<Object> + Sync)) -> PodContext<'a> {
        PodContext {
            config_map,
            secret: &|name| {
                (name == "s").then(|| Object(json!({"data": {"p": "aHVudGVyMg==", "b": "/w=="}})))
            },
            token: &|_| Ok(None),
            services: &|_| vec![service()],
            volume_image: &|_| None,
            pod_ip: "10.42.0.2",
            host_ip: "10.0.0.1",
            node: "host1",
            memory_bytes: 1 << 30,
            cpus: 4,
        }
    }

    fn env_of(container: Value) -> Result<Vec<(String, String)>, SpecError> {
        let pod = Object(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": {}}));
        let config = |name: &str| (name == "c").then(|| Object(json!({"data": {"k": "v"}})));
        environment(&pod, Container::new(&container), &context(&config))
    }

    #[test]
    fn environment_is_looked_up_and_expanded() {
        let env = env_of(json!({
            "envFrom": [{"prefix": "C_", "configMapRef": {"name": "c"}}],
            "env": [
                {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
                {"name": "URL", "value": "http://$(IP)/$(C_k)/$$(IP)/$(NONE)"},
            ],
        }));

        let url = env.unwrap().into_iter().find(|(name, _)| name == "URL").unwrap().1;
        assert_eq!(url, "http://10.42.0.2/v/$(IP)/$(NONE)");
    }

    #[test]
    fn variables_that_double_each_other_are_limited() {
        let doubled = |count: usize| {
            let further = vec![json!({"name": "V", "value": "$(V)$(V)"}); count];
            let variables = [vec![json!({"name": "V", "value": "x"})], further].concat();
            env_of(json!({"env": variables}))
        };

        assert!(doubled(17).unwrap().contains(&("V".into(), "x".repeat(1 << 17))));
        assert!(doubled(60).unwrap_err().to_string().contains("environment variables exceed 16 MiB"));
    }

    #[test]
    fn repeated_references_to_a_config_map_are_limited() {
        let pod = Object(json!({"spec": {}}));
        let large = |_: &str| Some(Object(json!({"data": {"k": "x".repeat(1 << 20)}})));
        let whole = json!({"configMapRef": {"name": "c"}});
        let entry = json!({"name": "A", "valueFrom": {"configMapKeyRef": {"name": "c", "key": "k"}}});

        for container in [json!({"envFrom": vec![whole; 17]}), json!({"env": vec![entry; 17]})] {
            let result = environment(&pod, Container::new(&container), &context(&large));
            assert!(matches!(result, Err(SpecError::TooLarge { .. })));
        }
    }

    #[test]
    fn missing_reference_is_named_in_the_error() {
        let missing = env_of(
            json!({"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "x", "key": "k"}}}]}),
        );
        assert_eq!(missing, Err(SpecError::Missing { kind: "configmap", name: "x".into() }));

        let secret =
            env_of(json!({"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "x", "key": "k"}}}]}));
        assert_eq!(secret.unwrap_err().to_string(), "secret \"x\" not found");
    }

    #[test]
    fn only_text_entries_of_a_secret_become_variables() {
        let container_with_key = |key: &str| json!({"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "s", "key": key}}}]});
        assert!(env_of(container_with_key("p")).unwrap().contains(&("A".into(), "hunter2".into())));
        assert!(env_of(container_with_key("b")).unwrap_err().to_string().contains("mount it as a file"));
        assert_eq!(env_of(container_with_key("x")).unwrap_err().to_string(), "secret \"s\" has no key \"x\"");
    }

    #[test]
    fn missing_optional_secret_is_skipped() {
        let reference = json!({"name": "x", "key": "k", "optional": true});
        let env = env_of(json!({
            "envFrom": [{"secretRef": {"name": "x", "optional": true}}],
            "env": [{"name": "A", "valueFrom": {"secretKeyRef": reference}}, {"name": "B", "value": "b"}],
        }));
        let env = env.unwrap();
        assert!(env.contains(&("B".into(), "b".into())) && env.iter().all(|(name, _)| name != "A"));
    }

    #[test]
    fn services_are_named_as_kubernetes_names_them() {
        let env = env_of(json!({"env": [{"name": "URL", "value": "$(MY_DB_PORT)"}]})).unwrap();
        let value = |name: &str| {
            env.iter().find(|(existing_name, _)| existing_name == name).map(|(_, value)| value.as_str())
        };
        assert_eq!(value("MY_DB_SERVICE_HOST"), Some("10.43.1.2"));
        assert_eq!(value("MY_DB_SERVICE_PORT"), Some("5432"));
        assert_eq!(value("MY_DB_SERVICE_PORT_SQL"), Some("5432"));
        assert_eq!(value("MY_DB_PORT_5432_TCP_ADDR"), Some("10.43.1.2"));
        assert_eq!(value("URL"), Some("tcp://10.43.1.2:5432"));

        let pod = Object(json!({"metadata": {"namespace": "n"}, "spec": {"enableServiceLinks": false}}));
        let services = |namespace: &str| {
            let named = |name: &str| {
                let mut service = service();
                service.set(&["metadata", "name"], json!(name));
                service
            };
            if namespace == "default" { vec![named("db"), named("kubernetes")] } else { vec![named("own")] }
        };

        let context = PodContext { services: &services, ..context(&|_| None) };
        let variables = environment(&pod, Container::new(&json!({})), &context).unwrap();
        assert!(variables.contains(&("KUBERNETES_SERVICE_HOST".into(), "10.43.1.2".into())));
        assert!(variables.iter().all(|(name, _)| name.starts_with("KUBERNETES_")), "{variables:?}");

        let mut docker_style = pod.clone();
        docker_style.set_annotation(containers::CONTAINER, "true");
        assert_eq!(environment(&docker_style, Container::new(&json!({})), &context).unwrap(), []);

        let headless =
            Object(json!({"metadata": {"name": "a"}, "spec": {"clusterIP": "None", "ports": [{"port": 1}]}}));
        assert_eq!(service_variables(&headless), []);
    }

    #[test]
    fn resources_are_divided_and_rounded_up() {
        let resource_value = |resource: &str, divisor: Option<&str>| {
            let mut reference = json!({"resource": resource});
            if let Some(divisor) = divisor {
                reference["divisor"] = json!(divisor);
            }

            let env = env_of(json!({
                "resources": {"limits": {"cpu": "1500m", "memory": "100Mi"}},
                "env": [{"name": "A", "valueFrom": {"resourceFieldRef": reference}}],
            }));

            env.unwrap().into_iter().find(|(name, _)| name == "A").unwrap().1
        };

        assert_eq!(resource_value("limits.cpu", None), "2");
        assert_eq!(resource_value("limits.cpu", Some("1m")), "1500");
        assert_eq!(resource_value("limits.memory", Some("1Mi")), "100");
        assert_eq!(resource_value("requests.memory", None), "0");
    }
}
