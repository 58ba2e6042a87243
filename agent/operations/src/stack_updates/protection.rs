//! Finds the volumes that a stack writes to, and refuses an update whose writes could not be undone.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::store::list_shared;
use agent_objects::objects::network::user_title;
use agent_objects::objects::users::{Graph, User};
use agent_storage::backups::for_updates::{self, Coverage};
use api::containers::names::display_name;
use api::errors::ApiError;
use api::needs::{self, Strength, Thing};
use api::stacks::{PER_NODE_CLAIMS, SERVICE, STACK};
use api::typed::PersistentVolumeClaim;
use api::written::{self, Data};
use api::{Kind, Object, pod_security};
use control::stack_updates::revision::{is_job, template_of};
use raft_store::View;

use super::StackId;

#[derive(Debug, Default)]
pub struct Protection {
    /// The claims that have data, and that the stack writes to.
    pub claims: BTreeSet<String>,
    pub warnings: Vec<String>,
    refusals: BTreeSet<String>,
}

/// `workloads` are those of all revisions that may run during the update.
pub async fn examine(
    view: &View,
    stack: StackId<'_>,
    workloads: Vec<Object>,
) -> Result<Protection, ApiError> {
    let view = view.clone();
    let namespace = stack.namespace.to_owned();
    let name = stack.name.to_owned();

    let work = move || Protection::of(&view, StackId { namespace: &namespace, name: &name }, &workloads);
    let protection = clock::blocking(work).await.map_err(|error| ApiError::Internal(error.to_string()))?;
    if protection.refusals.is_empty() {
        return Ok(protection);
    }

    let reasons = Vec::from_iter(protection.refusals).join("\n  ");
    Err(ApiError::BadRequest(format!("an update of stack {} could not be undone:\n  {reasons}", stack.name)))
}

impl Protection {
    fn of(view: &View, stack: StackId<'_>, workloads: &[Object]) -> Protection {
        let mut protection = Protection::default();
        for workload in workloads {
            protection.check_mounts(workload);
        }

        let mut claims = list_shared(view, PersistentVolumeClaim::KIND, Some(stack.namespace));
        claims.retain(|claim| workloads.iter().any(|workload| writes_to(workload, claim)));
        if !claims.is_empty() {
            protection.add_claims(view, stack, &claims, workloads);
        }

        if !protection.claims.is_empty() {
            for workload in workloads {
                protection.check_seclusion(workload);
            }

            let repository_error = for_updates::check_repository(view).err();
            protection.refusals.extend(repository_error.map(|error| error.to_string()));
        }

        protection
    }

    fn refuse(&mut self, workload: &Object, reason: &str) {
        self.refusals
            .insert(format!("service {} {reason}", workload.label(SERVICE).unwrap_or(workload.name())));
    }

    fn check_mounts(&mut self, workload: &Object) {
        let spec = template_of(workload).spec();

        for data in written::by(spec) {
            if let Data::Directory(path) = data {
                let remedy = "mount it read-only, or copy it into a volume with 'skein stack deploy --replicate-mounts'";
                self.refuse(workload, &format!("writes to the directory {path} of its node: {remedy}"));
            }
        }

        if written::writable_volumes(spec).any(|volume| volume.nfs().exists()) {
            self.refuse(workload, "writes to an NFS export, which no backup reads");
        }
    }

    fn add_claims(&mut self, view: &View, stack: StackId<'_>, claims: &[Arc<Object>], workloads: &[Object]) {
        let coverage = Coverage::of(view);
        let graph = Graph::of_namespace(view, stack.namespace);

        for claim in claims {
            let name = display_name(&claim.0);
            match coverage.has_data(claim) {
                Ok(true) => _ = self.claims.insert(claim.name().into()),
                Ok(false) if api::tmpfs::options_of(&claim.0).is_some() || is_pattern(claim, workloads) => {
                    continue;
                }
                Ok(false) => self
                    .warnings
                    .push(format!("volume {name} has no data yet, so a rollback does not empty it")),
                Err(reason) => {
                    _ = self.refusals.insert(format!("volume {name} cannot be backed up: {reason}"))
                }
            }

            let users = graph.users(PersistentVolumeClaim::KIND, claim);
            if let Some(user) = users.into_iter().find(|user| is_other_writer(user, stack, claim)) {
                self.refusals.insert(format!(
                    "{} also writes to volume {name}, and a restore would discard its writes: remove it, or mount the volume read-only",
                    user_title(&user.object)
                ));
            }
        }
    }

    fn check_seclusion(&mut self, workload: &Object) {
        let spec = template_of(workload).spec();
        if spec.host_network() {
            self.refuse(
                workload,
                "uses the host's network, where its clients cannot be kept out: publish its ports instead",
            );
        }

        let mut probes = spec.containers().flat_map(|container| {
            [container.startup_probe(), container.readiness_probe(), container.liveness_probe()]
        });
        if probes.any(|probe| probe.exists() && !probe.exec().exists()) {
            self.refuse(
                workload,
                "has a probe that connects to it, which is blocked like any client: use a command",
            );
        }
    }
}

fn writes_to(object: &Object, claim: &Object) -> bool {
    let kind = Kind::of(object.api_version(), object.kind());
    let Some(template) = kind.and_then(|kind| pod_security::template(kind, object)) else { return false };

    // The volumes of slots and nodes count even if they are mounted read-only.
    let is_in_family =
        |need: &needs::Need| matches!(&need.thing, Thing::Claims(family) if family.contains(claim));
    written::includes(template.spec(), Data::Claim(claim.name()))
        || needs::of(object).iter().any(is_in_family)
}

fn is_other_writer(user: &User, stack: StackId<'_>, claim: &Object) -> bool {
    user.strength >= Strength::Parked
        && user.object.label(STACK) != Some(stack.name)
        && writes_to(&user.object, claim)
}

/// Whether a claim only stands for those of a global service's nodes.
fn is_pattern(claim: &Object, workloads: &[Object]) -> bool {
    let lists = workloads
        .iter()
        .filter_map(|workload| template_of(workload).metadata().annotations().get(PER_NODE_CLAIMS));
    lists.flat_map(|list| list.split(',')).any(|name| name == claim.name())
}

/// Names the services whose failure an update may not notice.
pub fn health_check_warning(workloads: &[Object]) -> Option<String> {
    let lacks_check = |workload: &&Object| {
        let mut containers = template_of(workload).spec().containers();
        !is_job(workload)
            && containers
                .any(|container| !container.startup_probe().exists() && !container.readiness_probe().exists())
    };
    let services: Vec<&str> =
        workloads.iter().filter(lacks_check).filter_map(|workload| workload.label(SERVICE)).collect();

    (!services.is_empty()).then(|| {
        format!(
            "without a health check, only a crash in the first seconds is noticed: {}",
            services.join(", ")
        )
    })
}

#[cfg(test)]
mod tests;
