//! Translates a Compose project, as `compose config --format json` prints it, into the objects of a stack.
//!
//! Each step takes the keys that it honours out of the project, and whatever remains is named in a warning. A service
//! becomes Docker's create request first, so its pod means the same as a container of `skein run`.

pub mod availability;
mod build;
pub mod directories;
mod file_versions;
mod files;
mod groups;
mod health;
pub mod history;
mod identity;
mod joining;
mod keys;
mod placement;
mod ports;
mod request;
mod resources;
pub mod shipping;
pub mod survival;
mod templates;
#[cfg(test)]
mod tests;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::Object;
use api::containers::sandbox::Sandbox;
use api::network::DEFAULT;
use api::stacks::TASKS_PREFIX;
use api::stacks::updates::{self, Milestone};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

pub use api::stacks::{SERVICE, STACK};
use availability::Availability;
pub use build::{Build, build_order};
pub use file_versions::Versions;
pub use files::Source;
use keys::Keys;
pub use placement::required_node;
use survival::Tie;

/// The digests of the templates of the services that a pod is restarted with, so that their changes replace it.
const DEPENDENCY_VERSIONS: &str = "skein.dev/stack-dependencies";

/// What the translation needs to know besides the project.
pub struct Context<'a> {
    pub name: &'a str,
    /// The node that has the project's files; `None` if they are not on a node.
    pub node: Option<&'a str>,
    /// The digest and the `Config` of an image that the cluster has.
    pub image: &'a dyn Fn(&str) -> Option<(String, Value)>,
    pub read: &'a dyn Fn(Source<'_>) -> Result<Vec<u8>, String>,
    /// The networks, volumes, Secrets and ConfigMaps that exist, and the stack's workloads.
    pub existing: &'a [Object],
    /// If set, the named volumes that would be local are replicated, with this size in bytes.
    pub replicated_size: Option<u64>,
    /// If set, read-only bind mounts of the project's files become Secrets.
    pub read_shipment: Option<shipping::ReadShipment<'a>>,
    /// Reservations of devices are honoured. Earlier releases ignored them, and such stacks run without devices.
    pub reserves_devices: bool,
    /// Time zone files and loopback ports, which every node has, pin no service.
    pub replicates_mounts: bool,
    pub availability: Availability,
}

#[derive(Debug, Default)]
pub struct Stack {
    /// Networks and claims. Others may use them too, so they are only created, and only if they are missing.
    pub shared: Vec<Object>,
    /// Secrets and ConfigMaps.
    pub files: Vec<Object>,
    /// Each comes after those that it depends on.
    pub services: Vec<Service>,
    /// The services that run in the pods of another. Their workloads are not deployed.
    pub joined: Vec<Service>,
    pub warnings: Vec<String>,
    /// The names of the claims that are meant to have a copy on a second node.
    replicated_claims: BTreeSet<String>,
}

#[derive(Debug)]
pub struct Service {
    pub name: String,
    pub image: String,
    pub build: Option<Build>,
    pub pull: PullPolicy,
    pub dependencies: Vec<Dependency>,
    /// A Deployment, DaemonSet or Job.
    pub workload: Object,
    /// The Service that publishes its ports on all nodes.
    pub published: Option<Object>,
    /// How long its clients wait for a replacement.
    pub hold: Option<Duration>,
    ties: Vec<Tie>,
    /// It requires one node for a reason of its own, and not only because it shares a volume.
    names_its_node: bool,
    /// The mount points of its anonymous volumes.
    temporary_paths: Vec<String>,
}

/// A service's `pull_policy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PullPolicy {
    Always,
    Missing,
    Never,
}

impl PullPolicy {
    pub fn as_str(self) -> &'static str {
        match self {
            PullPolicy::Always => "always",
            PullPolicy::Missing => "missing",
            PullPolicy::Never => "never",
        }
    }
}

#[derive(Debug)]
pub struct Dependency {
    pub service: String,
    pub condition: Condition,
    pub is_required: bool,
    /// An update of the dependency replaces this service's pods too.
    pub restarts: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Started,
    /// Started, and no pod from before an update is left.
    Replaced,
    Healthy,
    Completed,
}

/// A service's translation in progress.
struct Draft<'a> {
    context: &'a Context<'a>,
    resources: &'a resources::Resources,
    files: &'a files::Files,
    shipped: &'a shipping::Shipped,
    name: &'a str,
    keys: Keys,
    deploy: Keys,
    ties: Vec<Tie>,
    temporary_paths: Vec<String>,
}

impl Stack {
    /// All objects, in the order of their creation.
    pub fn objects(&self) -> impl Iterator<Item = &Object> {
        let services =
            self.services.iter().flat_map(|service| service.published.iter().chain([&service.workload]));
        self.shared.iter().chain(&self.files).chain(services)
    }

    /// Makes the pod templates depend on what else must replace their pods: the versions of the Secrets and
    /// ConfigMaps that they mount, and the services that they are restarted with.
    pub fn record_versions(&mut self, versions: &Versions<'_>) {
        // Dependencies come first, so their templates are final when they are read.
        let mut templates: BTreeMap<String, String> = BTreeMap::new();
        for service in &mut self.services {
            versions.record(&mut service.workload);

            let dependencies = service.dependencies.iter().filter(|dependency| dependency.restarts);
            let versions: Vec<&str> = dependencies
                .filter_map(|dependency| templates.get(&dependency.service))
                .map(String::as_str)
                .collect();

            let template = &mut service.workload.0["spec"]["template"];
            if !versions.is_empty() {
                template["metadata"]["annotations"][DEPENDENCY_VERSIONS] = json!(versions.join(","));
            }
            templates.insert(service.name.clone(), digest(&template.to_string()));
        }
    }

    /// Removes the names `tasks.SERVICE` in the default network, where a name with a dot needs a permission.
    pub fn omit_task_names(&mut self) {
        for service in &mut self.services {
            let mut pod = Object(service.workload.0["spec"]["template"].clone());
            let sandbox = Sandbox::of(&pod).unwrap_or_default();
            let mut endpoints = sandbox.endpoints(&pod, "");
            if endpoints.iter().all(|endpoint| endpoint.network != DEFAULT) {
                continue;
            }

            for endpoint in endpoints.iter_mut().filter(|endpoint| endpoint.network == DEFAULT) {
                endpoint.aliases.retain(|alias| !alias.starts_with(TASKS_PREFIX));
            }

            sandbox.store_with(&mut pod, Some(endpoints));
            service.workload.0["spec"]["template"] = pod.0;
        }
    }
}

impl Service {
    /// An update that has no file starts the services in this order.
    fn record_dependencies(&mut self) {
        let milestone = |dependency: &Dependency| match dependency.condition {
            Condition::Started | Condition::Replaced => Milestone::Started,
            Condition::Healthy => Milestone::Healthy,
            Condition::Completed => Milestone::Completed,
        };
        let entries =
            self.dependencies.iter().map(|dependency| (dependency.service.clone(), milestone(dependency)));

        updates::set_dependencies(&mut self.workload, &entries.collect());
    }
}

/// The first of `objects` with this kind and name.
pub fn find<'a>(objects: &'a [Object], kind: &str, name: &str) -> Option<&'a Object> {
    objects.iter().find(|object| object.kind() == kind && object.name() == name)
}

pub fn check_name(name: &str) -> Result<String, String> {
    let is_valid = name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.len() <= 40
        && api::names::is_label(&name.replace('_', "-"));
    is_valid.then(|| name.into()).ok_or_else(|| {
        "use at most 40 lower-case letters, digits, '-' and '_', starting with a letter and ending with a letter or digit".into()
    })
}

/// An error is a message for the user.
pub fn translate(mut project: Value, context: &Context<'_>) -> Result<Stack, String> {
    let joins = joining::prepare(&mut project)?;
    templates::expand_volumes(&mut project, context)?;

    let mut project = Keys::of_project(project);
    project.take("name");

    let mut stack = Stack::default();
    let resources = resources::translate(&mut project, context, &mut stack.shared)?;
    let files = files::translate(&mut project, context, &mut stack.files)?;
    let shipped = shipping::translate(&project, context, &mut stack.files)?;

    let mut entries = project.take_entries("services");
    if entries.is_empty() {
        return Err("the file has no services: if they all have profiles, add --profile".into());
    }

    let dependencies: Vec<_> = entries.iter_mut().map(|(_, keys)| take_dependencies(keys)).collect();
    let awaited_services =
        dependencies.iter().flatten().filter(|dependency| dependency.condition == Condition::Completed);
    let awaited_services: BTreeSet<String> =
        awaited_services.map(|dependency| dependency.service.clone()).collect();
    let mut services: Vec<Service> = Vec::new();
    for ((name, mut keys), dependencies) in entries.into_iter().zip(dependencies) {
        let deploy = keys.take_section("deploy");
        let draft = Draft {
            context,
            resources: &resources,
            files: &files,
            shipped: &shipped,
            name: &name,
            keys,
            deploy,
            ties: Vec::new(),
            temporary_paths: Vec::new(),
        };
        let service = draft.finish(awaited_services.contains(&name), dependencies);
        let service = service.map_err(|why| format!("service {name}: {why}"))?;
        if let Some(other) = services.iter().find(|other| other.workload.name() == service.workload.name()) {
            return Err(format!(
                "the names of the services {} and {name} are too similar: rename one",
                other.name
            ));
        }

        services.push(service);
    }

    build::resolve_contexts(&mut services)?;
    stack.joined = joining::merge(&joins, &mut services, &project)?;
    ports::check_unique(&services)?;
    ports::warn_about_sources(&services, &project);
    groups::align(&mut services, &resources, context)?;
    groups::prefer_one_node(&services, &resources, context, &mut stack.shared);
    stack.services = sort_by_dependencies(services)?;
    for service in &mut stack.services {
        service.record_dependencies();
    }
    stack.replicated_claims = resources.replicated_claims;
    stack.warnings = project.finish();
    context.availability.apply(&mut stack)?;

    Ok(stack)
}

impl Draft<'_> {
    fn finish(mut self, is_awaited: bool, dependencies: Vec<Dependency>) -> Result<Service, String> {
        // Compose has applied these already.
        for key in ["profiles", "env_file", "label_file", "extends"] {
            self.keys.take(key);
        }

        let image = self
            .keys
            .take_text("image")
            .unwrap_or_else(|| format!("{}-{}", self.context.name, object_name(self.name)));
        let build = build::translate(&mut self, &image);
        let pull = match self.keys.peek("pull_policy").as_str() {
            Some("always") => PullPolicy::Always,
            Some("never") => PullPolicy::Never,
            _ => PullPolicy::Missing,
        };

        self.keys.take_if_one_of("pull_policy", &["always", "never", "missing", "if_not_present", "build"]);
        let ports = ports::translate(&mut self)?;
        let mut pod = request::pod(&mut self, &image, ports.on_host)?;
        health::translate(&mut pod);
        files::mount(&mut self, &mut pod)?;

        if self.context.replicates_mounts {
            self.ties.retain(|tie| !tie.is_on_every_node());
        }

        let workload = workload::translate(&mut self, pod, is_awaited)?;
        let published = ports::service(&self, ports.on_all_nodes, &workload);
        let names_its_node = required_node(&workload).is_some();

        Ok(Service {
            name: self.name.into(),
            image,
            build,
            pull,
            dependencies,
            workload,
            published,
            hold: None,
            ties: self.ties,
            names_its_node,
            temporary_paths: self.temporary_paths,
        })
    }

    /// Why it must run on the node that has the project.
    fn pin_reason(&self) -> Option<&'static str> {
        self.ties.iter().find_map(Tie::pin_reason)
    }

    /// The labels that select its pods.
    fn labels(&self) -> Value {
        json!({STACK: self.context.name, SERVICE: self.name})
    }

    fn warn(&self, text: &str) {
        self.keys.warn(format!("service {}: {text}", self.name));
    }
}

/// A name without the characters that Compose allows and Kubernetes does not.
fn object_name(name: &str) -> String {
    name.to_lowercase().replace(['_', '.'], "-")
}

/// A short hash that is valid in names.
fn digest(text: &str) -> String {
    Sha256::digest(text.as_bytes())[..6].iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

fn take_dependencies(service: &mut Keys) -> Vec<Dependency> {
    let links = service.peek("links").as_array().cloned().unwrap_or_default();
    let dependencies = service.take_entries("depends_on").into_iter().map(|(name, mut keys)| {
        // Compose adds `restart` for each link, but a link leads to the service's stable address.
        let is_linked =
            links.iter().any(|link| link.as_str().and_then(|link| link.split(':').next()) == Some(&name));
        let restarts = keys.take("restart") == true && !is_linked;

        let condition = match keys.take_text("condition").as_deref() {
            Some("service_healthy") => Condition::Healthy,
            Some("service_completed_successfully") => Condition::Completed,
            _ if restarts => Condition::Replaced,
            _ => Condition::Started,
        };

        Dependency { service: name, condition, is_required: keys.take("required") != false, restarts }
    });

    dependencies.collect()
}

fn sort_by_dependencies(mut remaining: Vec<Service>) -> Result<Vec<Service>, String> {
    let mut ordered = Vec::new();
    while !remaining.is_empty() {
        let remaining_names: BTreeSet<String> =
            remaining.iter().map(|service| service.name.clone()).collect();
        let is_ready = |service: &mut Service| {
            service.dependencies.iter().all(|dependency| !remaining_names.contains(&dependency.service))
        };
        ordered.extend(remaining.extract_if(.., is_ready));

        if remaining.len() == remaining_names.len() {
            return Err(format!(
                "depends_on has a cycle among {}",
                Vec::from_iter(remaining_names).join(", ")
            ));
        }
    }

    Ok(ordered)
}
