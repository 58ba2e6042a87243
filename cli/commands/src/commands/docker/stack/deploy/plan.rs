//! What a deploy will do to each object, and what it must remove or stop. Does no I/O.

use api::Object;
use api::containers::sandbox;
use api::stacks::task;
use api::typed::{PersistentVolumeClaim, PodSpec, Workload};
use api::written::{self, Data};
use docker_compat::stack::{Stack, find, history};
use serde_json::{Value, json};

use super::source;
use crate::commands::CommandError;
use crate::commands::docker::stack::kind_of;
use crate::commands::kubernetes::apply::Applied;
use crate::commands::kubernetes::resources;

/// Ordered as a plan lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    Created,
    Restarts,
    RunsAgain,
    Changed,
    /// The cluster has refused the dry run.
    Unknown,
    Unchanged,
}

impl Change {
    pub fn of(applied: &Applied) -> Change {
        let Some(before) = &applied.before else { return Change::Created };
        let has_pods = before["spec"]["replicas"] != 0;

        if has_pods && before["spec"]["template"] != applied.after["spec"]["template"] {
            Change::Restarts
        } else if applied.is_unchanged() {
            Change::Unchanged
        } else {
            Change::Changed
        }
    }
}

struct Entry {
    title: String,
    change: Change,
    /// A build or pull, which a dry run omits, may replace its image.
    has_open_image: bool,
}

#[derive(Default)]
pub struct Plan {
    pub removals: Removals,
    /// The stack's objects from before the deploy, and the others that it uses.
    pub stored: Vec<Object>,
    /// Why the deploy cannot succeed.
    pub refusals: Vec<CommandError>,
    pub warnings: Vec<String>,
    pub(super) entries: Entries,
}

#[derive(Default)]
pub(super) struct Entries(Vec<Entry>);

impl Plan {
    pub fn add(&mut self, object: &Object, change: Change) {
        let is_same = |other: &Object| other.kind() == object.kind() && other.name() == object.name();
        let change = if self.removals.first.iter().any(is_same) { Change::Created } else { change };

        self.entries.0.push(Entry { title: title(object), change, has_open_image: false });
    }

    /// Notes the services whose images a real deploy would build or pull.
    pub fn note_open_images(&mut self, stack: &Stack, services: &[&str]) {
        for workload in stack.services.iter().map(|service| &service.workload) {
            let is_open = task::services(workload).iter().any(|name| services.contains(&name.as_str()));
            let title = title(workload);

            for entry in self.entries.0.iter_mut().filter(|entry| entry.title == title) {
                entry.has_open_image = is_open;
            }
        }
    }

    /// Deletions come first.
    pub fn lines(&self) -> Vec<String> {
        let Removals { services, first, stopped, last, networks } = &self.removals;

        let mut lines = Vec::new();
        for object in first.iter().chain(last).chain(networks) {
            lines.push(format!("{} deleted (dry run)", title(object)));
        }
        for service in services.iter().filter(|name| !first.iter().any(|object| runs(object, name))) {
            lines.push(format!("the container of service {service} deleted (dry run)"));
        }
        for (workload, reason) in stopped {
            lines.push(format!("{} stopped first (dry run): {reason}", title(workload)));
        }

        let mut entries: Vec<&Entry> = self.entries.0.iter().collect();
        entries.sort_by_key(|entry| entry.change);
        lines.extend(entries.into_iter().map(Entry::line));

        lines
    }
}

impl Entry {
    fn line(&self) -> String {
        let word = match self.change {
            Change::Created => "created",
            Change::Restarts | Change::RunsAgain | Change::Changed => "changed",
            Change::Unknown => "not compared",
            Change::Unchanged => "unchanged",
        };
        let effect = match self.change {
            Change::Restarts => ": its pods restart",
            Change::RunsAgain => ": it runs again",
            Change::Changed | Change::Unchanged if self.has_open_image => {
                ": its pods restart if the build or pull gives another image"
            }
            _ => "",
        };

        format!("{} {word} (dry run){effect}", self.title)
    }
}

fn title(object: &Object) -> String {
    kind_of(object).map_or_else(|_| object.name().into(), |kind| resources::title(kind, object.name()))
}

fn runs(object: &Object, service: &str) -> bool {
    is_workload(object) && task::services(object).iter().any(|name| name == service)
}

fn is_workload(object: &Object) -> bool {
    object.0["spec"]["template"].is_object()
}

/// What a deploy takes away from a stack.
#[derive(Default)]
pub struct Removals {
    /// The services that the file no longer has.
    pub services: Vec<String>,
    /// Workloads and Services. They go before the others are applied, which may need their ports or volumes.
    pub first: Vec<Object>,
    /// Deployments whose volume goes to another service, with that reason.
    pub stopped: Vec<(Object, String)>,
    /// Secrets and ConfigMaps.
    pub last: Vec<Object>,
    pub networks: Vec<Object>,
}

impl Removals {
    /// `owned` are the stack's stored objects.
    pub fn of(stack: &Stack, owned: &[Object]) -> Removals {
        let mut removals = Removals::default();
        for object in owned {
            let is_orphaned = find_declared(stack, object).is_none();

            match object.kind() {
                "Secret" | "ConfigMap" | "Network" if !is_orphaned || is_used(stack, object) => {}
                "Secret" | "ConfigMap" if history::is_copy(object) || source::is_source(object) => {}
                "Secret" | "ConfigMap" => removals.last.push(object.clone()),
                "Network" => removals.networks.push(object.clone()),
                _ if is_orphaned || loses_a_port(stack, object) => removals.first.push(object.clone()),
                kind => match handed_over(stack, owned, object) {
                    Some(reason) if kind == "Deployment" => removals.stopped.push((object.clone(), reason)),
                    Some(_) => removals.first.push(object.clone()),
                    None => {}
                },
            }
        }

        let is_declared = |name: &String| stack.services.iter().any(|service| runs(&service.workload, name));
        let stored_services = owned.iter().filter(|object| is_workload(object)).flat_map(task::services);
        removals.services = stored_services.filter(|name| !is_declared(name)).collect();

        removals
    }
}

fn find_declared<'a>(stack: &'a Stack, stored: &Object) -> Option<&'a Object> {
    stack.objects().find(|declared| declared.kind() == stored.kind() && declared.name() == stored.name())
}

fn pod_spec(workload: &Object) -> PodSpec<'_> {
    Workload::of(workload).spec().template().spec()
}

/// Says which volume a stored workload gives up, and another one begins to write to. Until the first is updated, which
/// may be later, the cluster would take that for sharing.
fn handed_over(stack: &Stack, owned: &[Object], stored: &Object) -> Option<String> {
    let declared = find_declared(stack, stored)?;
    let begins_to_write = |workload: &Object, data: Data<'_>| {
        let before = find(owned, workload.kind(), workload.name());
        written::includes(pod_spec(workload), data)
            && !before.is_some_and(|before| written::includes(pod_spec(before), data))
    };

    let mut given_up =
        written::by(pod_spec(stored)).filter(|data| !written::includes(pod_spec(declared), *data));
    given_up.find_map(|data| {
        let service = stack.services.iter().find(|service| begins_to_write(&service.workload, data))?;
        let data = data.describe(|name| find(&stack.shared, PersistentVolumeClaim::KIND.kind, name).cloned());
        Some(format!("service {} takes over its {data}", service.name))
    })
}

/// Whether a pod still refers to an object, which the file may now call external.
fn is_used(stack: &Stack, object: &Object) -> bool {
    stack.services.iter().any(|service| {
        let pod = Object(service.workload.0["spec"]["template"].clone());
        let mounts = |volume: &Value| {
            [&volume["secret"]["secretName"], &volume["configMap"]["name"]].contains(&&json!(object.name()))
        };

        pod.list("/spec/volumes").iter().any(mounts)
            || sandbox::attached(&pod).iter().any(|attachment| attachment.endpoint.network == object.name())
    })
}

/// Whether a stored Service has a port that now belongs to another.
pub fn loses_a_port(stack: &Stack, stored: &Object) -> bool {
    let other_services = stack
        .services
        .iter()
        .flat_map(|service| &service.published)
        .filter(|other| other.name() != stored.name());

    let mut wanted_ports =
        other_services.flat_map(|other| other.list("/spec/ports")).filter_map(|port| port.get("nodePort"));
    wanted_ports.any(|number| stored.list("/spec/ports").iter().any(|port| port["nodePort"] == *number))
}

#[cfg(test)]
mod tests;
