//! Explains why a node cannot assemble a container's configuration.
//!
//! What is said about a Secret comes only from the pod's status, where the node names the first missing input.

use api::skein_v1::ChainLink;
use api::typed::{ConfigMap, Container, Pod, Secret, ServiceAccount};
use api::{Kind, Object, keys};

use crate::finding::{Cause, listed, missing_link, named_link, suggestion};
use crate::reader::Reader;

/// An input that the node has reported as missing.
struct MissingInput<'a> {
    kind: &'static Kind,
    name: &'a str,
    /// `None` if the whole object is missing.
    key: Option<&'a str>,
}

impl MissingInput<'_> {
    /// Parses `secret "NAME" not found` and `secret "NAME" has no key "KEY"`, and the same for a ConfigMap.
    fn parse(message: &str) -> Option<MissingInput<'_>> {
        let (kind, rest) = message.split_once(" \"")?;
        let kind =
            [Secret::KIND, ConfigMap::KIND].into_iter().find(|candidate| candidate.singular == kind)?;
        let (name, rest) = rest.split_once("\" ")?;

        let key = match rest {
            "not found" => None,
            _ => Some(rest.strip_prefix("has no key \"")?.strip_suffix('"')?),
        };
        Some(MissingInput { kind, name, key })
    }
}

/// `container` is the container's title, and `detail` the message in its status.
pub fn cause(reader: &Reader<'_>, pod: &Object, container: &str, detail: &str) -> Cause {
    let namespace = pod.namespace();
    if let Some(input) = MissingInput::parse(detail) {
        return missing_input(reader, namespace, container, &input);
    }

    let message = format!("{container} cannot start: {detail}");
    if detail.contains("runAsNonRoot") {
        Cause::failing("RunsAsRoot", &message)
            .remedy("Set securityContext.runAsUser to a number other than 0")
    } else if detail.contains("waiting for its data to be restored") {
        Cause::failing("InvalidContainerConfig", &message)
            .remedy("Wait for the restore. If it fails, 'skein describe pvc' shows why")
    } else {
        Cause::failing("InvalidContainerConfig", &message)
            .remedy("Correct the pod's spec, or create what it refers to")
    }
}

/// A pod starts without its service account, but gets no token.
pub fn is_account_missing(reader: &Reader<'_>, namespace: &str, account: &str) -> bool {
    let is_missing = || reader.is_missing(ServiceAccount::KIND, namespace, account);

    !matches!(account, "" | "default")
        && *reader.memo(keys::object(ServiceAccount::KIND, namespace, account), is_missing)
}

pub fn account_cause(reader: &Reader<'_>, pod: &Object) -> Option<Cause> {
    let namespace = pod.namespace();
    let account = Pod::of(pod).spec().service_account_name();
    if !is_account_missing(reader, namespace, account) {
        return None;
    }

    let message = format!("The pod's service account {account} does not exist, so it has no token");
    let cause = Cause::degraded("MissingServiceAccount", &message)
        .remedy(&format!("Create it with 'skein create serviceaccount {account} -n {namespace}'"));
    Some(cause.via(missing_link(ServiceAccount::KIND, namespace, account)))
}

/// The cause if a container mounts a key that its ConfigMap lacks. It gets an empty directory instead of an error.
pub fn sub_path_cause(reader: &Reader<'_>, pod: &Object, container: Container<'_>) -> Option<Cause> {
    let namespace = pod.namespace();

    container.volume_mounts().find_map(|mount| {
        let volume = Pod::of(pod).spec().volumes().find(|volume| volume.name() == mount.name())?;
        let source = volume.config_map();
        let key = mount.sub_path();
        if key.is_empty() || !source.exists() || !source.items().is_empty() {
            return None;
        }

        let name = source.name();
        let config_map = reader.get(ConfigMap::KIND, namespace, name).ok()?;
        if ["data", "binaryData"].iter().any(|field| !config_map.0[field][key].is_null()) {
            return None;
        }

        let message = format!(
            "ConfigMap {name} has no key \"{key}\", which container {} mounts at {}",
            container.name(),
            mount.mount_path()
        );
        let remedy = format!("Correct the subPath. {}", key_hint(reader, namespace, name, key)?);
        let link = named_link(ConfigMap::KIND, namespace, name, &format!("has no key {key}"));

        Some(Cause::failing("MissingConfigMapKey", &message).remedy(&remedy).via(link))
    })
}

fn missing_input(reader: &Reader<'_>, namespace: &str, container: &str, input: &MissingInput<'_>) -> Cause {
    let MissingInput { kind, name, key } = *input;
    let title = format!("{} {name}", kind.kind);

    let Some(key) = key else {
        return Cause::failing(
            format!("Missing{}", kind.kind),
            &format!("{title} does not exist, and {container} needs it"),
        )
        .remedy(&format!(
            "Create it in namespace {namespace}, or correct the name. The pod then starts by itself"
        ))
        .via(missing_link(kind, namespace, name));
    };

    let hint = if kind == ConfigMap::KIND { key_hint(reader, namespace, name, key) } else { None };
    let hint = hint.unwrap_or_else(|| {
        format!("'skein describe {} {name} -n {namespace}' lists its keys.", kind.singular)
    });
    let link = named_link(kind, namespace, name, &format!("has no key {key}"));

    Cause::failing(
        format!("Missing{}Key", kind.kind),
        &format!("{title} has no key \"{key}\", which {container} needs"),
    )
    .remedy(&format!("Add the key, or correct its name in the pod's spec. {hint}"))
    .via(ChainLink { readable: reader.may_get(kind, namespace, name), ..link })
}

fn key_hint(reader: &Reader<'_>, namespace: &str, name: &str, wanted: &str) -> Option<String> {
    let config_map = reader.get(ConfigMap::KIND, namespace, name).ok()?;
    let keys: Vec<&str> = ConfigMap::of(&config_map).data().iter().map(|(key, _)| key).collect();

    Some(format!("Its keys are: {}.{}", listed(&keys), suggestion(wanted, keys.iter().copied())))
}
