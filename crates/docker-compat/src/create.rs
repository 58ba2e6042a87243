//! Translates Docker's create request into a pod.
//!
//! Each step takes the fields that it honours out of the request, and `leftovers` reports whatever remains. Settings
//! that have no pod field are stored in skein's annotations.

pub(crate) mod leftovers;
mod lifecycle;
mod process;
pub(crate) mod sandbox;
pub mod update;
pub(crate) mod volumes;

use api::Object;
use api::containers::{CONTAINER, NAME, RESCHEDULE, names};
use bollard_stubs::models::{ContainerCreateBody, HostConfig};
use serde_json::{Value, json};

use crate::labels;
use crate::ports::OpenPorts;
use crate::request_form::RequestForm;
pub use leftovers::is_set;
pub use volumes::VolumeRequest;

/// What the translation needs to know besides the request.
pub struct Context<'a> {
    pub name: &'a str,
    /// The node to run on; any node if `None`.
    pub node: Option<&'a str>,
    /// The `Config` of the image, or null if it is unknown.
    pub image: &'a Value,
    /// The container is recreated on another node if its node fails.
    pub reschedule: bool,
    /// Finds another container of the namespace by name or ID.
    pub find_container: &'a dyn Fn(&str) -> Result<Object, String>,
    /// The name of a network, given its name or ID. The empty string stands for the namespace's network.
    pub resolve_network: &'a dyn Fn(&str) -> Result<String, String>,
    /// Whether a path is known to be missing on the container's node.
    pub is_missing: &'a dyn Fn(&str) -> bool,
    /// Whether a volume exists and every node can mount it.
    pub is_shared_volume: &'a dyn Fn(&str) -> bool,
    pub new_volume_name: &'a dyn Fn() -> String,
}

/// A pod, and what must happen before it is stored.
#[derive(Debug)]
pub struct Translation {
    pub pod: Object,
    pub volumes: Vec<VolumeRequest>,
    pub open_ports: OpenPorts,
    /// To be stored in the pod of a container.
    pub form: RequestForm,
    pub warnings: Vec<String>,
    /// The request has options that nodes before 0.2.0 would ignore.
    pub needs_new_nodes: bool,
}

/// A translation in progress.
struct Draft<'a> {
    context: &'a Context<'a>,
    config: ContainerCreateBody,
    host: HostConfig,
    result: Translation,
}

/// Translates a request as a client sent it. An error is a message for the user.
pub fn translate(request: Value, context: &Context<'_>) -> Result<Translation, String> {
    let (body, warnings) = leftovers::parse(request)?;
    let mut translation = translate_body(body, context)?;
    translation.warnings.splice(..0, warnings);
    Ok(translation)
}

pub(crate) fn translate_body(
    mut config: ContainerCreateBody,
    context: &Context<'_>,
) -> Result<Translation, String> {
    let name = names::of_object(context.name)?;
    let image = take_if_set(&mut config.image).ok_or("the request names no image")?;

    // The name of a pod's container must be a DNS label.
    let container_name =
        name.chars().take(63).collect::<String>().trim_end_matches(['-', '.']).replace('.', "-");
    let mut pod = Object(json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"containers": [{"name": container_name, "image": image}], "automountServiceAccountToken": false, "enableServiceLinks": false},
    }));
    labels::store(&mut pod, config.labels.take().unwrap_or_default());

    pod.set_annotation(CONTAINER, "true");
    if name != context.name {
        pod.set_annotation(NAME, context.name);
    }
    if let Some(node) = context.node {
        pod.set(&["spec", "nodeName"], json!(node));
    }

    let result = Translation {
        pod,
        volumes: Vec::new(),
        open_ports: OpenPorts::default(),
        form: RequestForm::default(),
        warnings: Vec::new(),
        needs_new_nodes: false,
    };

    let mut draft = Draft { context, host: config.host_config.take().unwrap_or_default(), config, result };
    lifecycle::translate(&mut draft)?;
    sandbox::translate(&mut draft)?;
    volumes::translate(&mut draft)?;
    process::translate(&mut draft)?;
    leftovers::report(&mut draft)?;

    Ok(draft.result)
}

/// A name for a container that was given none: the image's base name and a suffix.
pub fn generated_name(image: &str, random: u64) -> String {
    let image_name = image.rsplit('/').next().unwrap_or(image).split([':', '@']).next().unwrap_or(image);
    let sanitized_name = image_name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let base = format!("{sanitized_name:.40}");
    let base = Some(base.trim_matches('-')).filter(|base| !base.is_empty()).unwrap_or("container");
    format!("{base}-{}", api::names::suffix(random, 5))
}

impl Draft<'_> {
    fn spec(&mut self) -> &mut Value {
        &mut self.result.pod.0["spec"]
    }

    fn container(&mut self) -> &mut Value {
        &mut self.spec()["containers"][0]
    }

    fn annotate(&mut self, name: &str, value: impl ToString) {
        self.result.pod.set_annotation(name, &value.to_string());
    }

    fn warn(&mut self, warning: impl Into<String>) {
        self.result.warnings.push(warning.into());
    }

    fn is_rescheduled(&self) -> bool {
        self.result.pod.annotation_is_true(RESCHEDULE)
    }

    /// Finds a container with which the new one shares something, and pins the new one to its node.
    fn colocate_with(&mut self, flag: &str, reference: &str) -> Result<Object, String> {
        let container = (self.context.find_container)(reference).map_err(|why| format!("{flag}: {why}"))?;
        if self.is_rescheduled() {
            return Err(format!("{flag} ties the container to the node of {reference}: omit --reschedule"));
        }

        match (container.text("/spec/nodeName"), self.result.pod.text("/spec/nodeName")) {
            ("", _) => return Err(format!("{flag}: container {reference} has no node yet: start it first")),
            (node, "") => self.spec()["nodeName"] = json!(node),
            (node, requested_node) if node != requested_node => {
                return Err(format!("{flag}: container {reference} is on node {node}: add '--node {node}'"));
            }
            _ => {}
        }

        Ok(container)
    }
}

/// Takes a field. Docker's clients send empty and zero values for the fields that they do not set.
fn take_if_set<T: Default + PartialEq>(field: &mut Option<T>) -> Option<T> {
    field.take().filter(|value| *value != T::default())
}

fn take_flag(field: &mut Option<bool>) -> bool {
    take_if_set(field).is_some()
}

fn take_list<T>(field: &mut Option<Vec<T>>) -> Vec<T> {
    field.take().unwrap_or_default()
}

/// Takes a number: zero counts as not set, and a negative one is an error.
fn take_positive(field: &mut Option<i64>, flag: &str) -> Result<Option<u64>, String> {
    take_if_set(field)
        .map(|value| u64::try_from(value).map_err(|_| format!("{flag} must not be negative")))
        .transpose()
}
