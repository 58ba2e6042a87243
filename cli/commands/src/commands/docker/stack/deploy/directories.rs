//! Carries out `--replicate-mounts`. `docker_compat::stack::directories` decides which bind mounts become volumes.
//!
//! Each step leaves the services on either the directory or the complete volume, so a deploy can be interrupted and repeated.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::bind::origin::{self, Origin};
use api::kinds::Kind;
use api::skein_v1::{ConversionRequest, DirectoryContent, DirectorySurvey, DirectorySurveyRequest, Endpoint};
use api::typed::{self, ControllerRevision, Node, PersistentVolumeClaim, Pod, ReplicaSet};
use api::{Object, pod_security, replication};
use clap::Args;
use docker_compat::stack::directories::{self, Plan, Request, Setting, Volume};
use docker_compat::stack::{Condition, Stack, find, survival};
use docker_compat::{inspect, size};
use serde_json::Value;

use crate::commands::docker::stack::waiting::Revisions;
use crate::commands::docker::stack::{DeployedStack, WORKLOAD_KINDS, list};
use crate::commands::docker::volume::moves;
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, if_allowed};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(super) struct MountOptions {
    /// Copy each writable bind mount in the project's folder, once, into a replicated volume of this size, such as 10G.
    #[arg(long, value_name = "SIZE", group = "mount_size", value_parser = size::volume_bytes)]
    replicate_mounts: Option<u64>,
    /// With --replicate-mounts or --highly-available, also copy the bind mounts under this absolute path (repeatable).
    #[arg(long, value_name = "PATH", requires = "mount_size", value_parser = absolute_path)]
    replicate_path: Vec<PathBuf>,
    /// The StorageClass of those volumes, for tests on machines without DRBD.
    #[arg(long, hide = true, requires = "mount_size")]
    mount_class: Option<String>,
}

fn absolute_path(text: &str) -> Result<PathBuf, String> {
    if !text.starts_with('/') {
        return Err("use an absolute path".into());
    }
    Ok(directories::normalize(Path::new(text)))
}

impl MountOptions {
    /// `stack_size` is that of a highly available stack.
    pub fn request(&self, stack_size: Option<u64>) -> Result<Option<Request<'_>>, CommandError> {
        let size = self.replicate_mounts.or(stack_size);
        if size.is_none() && !self.replicate_path.is_empty() {
            return Err(CommandError::Failed(
                "--replicate-path needs a size: add --replicate-mounts SIZE".into(),
            ));
        }

        Ok(size.map(|size| Request {
            size: replication::rounded_size(size),
            class: self.mount_class.as_deref().unwrap_or(replication::CLASS),
            paths: &self.replicate_path,
        }))
    }
}

/// The volumes that replace a project's bind mounts.
pub(super) struct Directories<'a> {
    deployed: DeployedStack<'a>,
    request: Option<Request<'a>>,
    volumes: Vec<Volume>,
    /// Why they cannot be filled now.
    pub refusals: Vec<String>,
}

impl<'a> Directories<'a> {
    /// Rewrites the project, and changes nothing in the cluster. `node` has the project's `folder`.
    pub async fn plan(
        deployed: DeployedStack<'a>,
        request: Option<Request<'a>>,
        project: &mut Value,
        folder: &Path,
        node: Option<&str>,
    ) -> Result<Directories<'a>, CommandError> {
        let workloads = deployed.list_owned(&WORKLOAD_KINDS).await?;
        let claims =
            if_allowed(deployed.list_owned(&[PersistentVolumeClaim::KIND]).await)?.unwrap_or_default();
        let folder = folder_as_mounted(folder, project);

        let setting =
            Setting { stack: deployed.name, folder: &folder, node, workloads: &workloads, claims: &claims };
        let mut plan = Plan::new(project, setting).map_err(CommandError::Failed)?;
        let mut result = Directories { deployed, request, volumes: Vec::new(), refusals: Vec::new() };

        for volume in &plan.volumes {
            result.review(volume, node).await?;
        }
        if let Some(request) = request {
            result.add_volumes(&mut plan, request, &folder).await?;
            plan.warn_about_unused_paths(request);
        }

        for warning in &plan.warnings {
            output::warn(warning);
        }

        plan.rewrite(project);
        result.volumes = plan.volumes;
        result.check_cluster().await?;
        result.check_restarts().await?;
        Ok(result)
    }

    /// Whether this deploy has the flag, or an earlier one has left volumes.
    pub fn is_active(&self) -> bool {
        self.request.is_some() || !self.volumes.is_empty()
    }

    pub fn new_claims(&self) -> impl Iterator<Item = &Object> {
        self.volumes.iter().filter(|volume| volume.is_new).map(|volume| &volume.claim)
    }

    /// The `existing` objects, with the volumes as they will be.
    pub fn expected_objects(&self, existing: &[Object]) -> Result<Vec<Object>, CommandError> {
        if let Some(claim) =
            self.new_claims().find(|claim| find(existing, claim.kind(), claim.name()).is_some())
        {
            return Err(CommandError::Failed(format!(
                "volume {} exists, and was not filled for this stack: choose another name for the stack",
                claim.name()
            )));
        }

        Ok([&directories::expected_objects(&self.volumes, self.request)[..], existing].concat())
    }

    async fn survey(
        &self,
        node: &str,
        path: &str,
        other_paths: Vec<String>,
    ) -> Result<DirectorySurvey, CommandError> {
        let DeployedStack { client, namespace, name } = self.deployed;
        let request = DirectorySurveyRequest {
            node: node.into(),
            path: path.into(),
            other_paths,
            namespace: namespace.into(),
            stack: name.into(),
        };

        client.post(&Endpoint::SurveyDirectory.path(), &request).await.map_err(|error| {
            let why = match error.code() {
                Some(403) => {
                    "that takes the permission to create PersistentVolumes; ask an administrator".into()
                }
                _ => error.to_string(),
            };
            CommandError::Failed(format!("cannot read {path} on node {node}: {why}"))
        })
    }

    /// Says what has become of the directory of an existing volume.
    async fn review(&mut self, volume: &Volume, local_node: Option<&str>) -> Result<(), CommandError> {
        let Origin { node, path, .. } = &volume.origin;
        let name = volume.claim.name();

        if volume.is_filled() {
            eprintln!("Volume {name} replaces {path}.");
            if let Err(error) = self.warn_if_changed(volume, local_node).await {
                output::warn(&format!("volume {name} is not compared with its directory: {error}"));
            }
        } else if let Some(request) = self.request {
            let survey = self.survey(node, path, Vec::new()).await?;
            self.announce(volume, request, &survey);
        } else {
            output::warn(&format!(
                "volume {name} is still the directory {path} of node {node}: to finish the copy, deploy with --replicate-mounts SIZE"
            ));
        }

        Ok(())
    }

    async fn warn_if_changed(&self, volume: &Volume, local_node: Option<&str>) -> Result<(), CommandError> {
        let origin = &volume.origin;
        let original = (!origin.node.is_empty()).then_some((origin.node.as_str(), origin.path.as_str()));
        // If the original is gone, the project may have been moved here.
        let local = local_node.zip(volume.roots.first().and_then(|root| root.to_str()));

        for (node, path) in original.into_iter().chain(local) {
            let survey = self.survey(node, path, Vec::new()).await?;
            let DirectoryContent::Present { digest, files, .. } = survey.content else { continue };

            if origin.digest.as_ref().map_or(files > 0, |copied| *copied != digest) {
                output::warn(&format!(
                    "{path} on node {node} has changed since volume {} replaced it: the services do not see that. To give them a file, use 'skein cp'",
                    volume.claim.name()
                ));
            }
            break;
        }

        Ok(())
    }

    async fn add_volumes(
        &mut self,
        plan: &mut Plan<'_>,
        request: Request<'_>,
        folder: &Path,
    ) -> Result<(), CommandError> {
        for candidate in plan.candidates(request).map_err(CommandError::Failed)? {
            let (path, other_paths) = plan.paths_to_survey(&candidate, request);
            let survey = match &candidate.node {
                Some(node) => self.survey(node, &path, other_paths).await?,
                None if Path::new(&path).starts_with(folder) && is_empty(&path) => DirectorySurvey::default(),
                None => {
                    return Err(CommandError::Failed(format!(
                        "{path} cannot be copied, because this machine is not a node: deploy once on a node that has it"
                    )));
                }
            };

            if let Some(volume) = plan.add(candidate, request, &survey).map_err(CommandError::Failed)? {
                self.announce(volume, request, &survey);
            }
        }

        Ok(())
    }

    /// Says what a volume will be filled with, and notes what prevents that.
    fn announce(&mut self, volume: &Volume, request: Request<'_>, survey: &DirectorySurvey) {
        let Origin { node, path, .. } = &volume.origin;
        let name = volume.claim.name();

        match survey.content {
            DirectoryContent::Present { allocated_bytes, files, .. } => {
                eprintln!("Volume {name} will be filled from {path} on node {node}.");
                self.refusals.extend(survey.writer.clone());

                let required_size = directories::required_size(allocated_bytes, files);
                if required_size > request.size {
                    self.refusals.push(format!(
                        "{path} does not fit in a volume of {}: use --replicate-mounts {}M or more",
                        size::quantity(request.size),
                        required_size.div_ceil(1 << 20)
                    ));
                }
            }
            _ if volume.is_filled() => {
                let machine = if node.is_empty() { "this machine" } else { node };
                eprintln!("Volume {name} will start empty: {machine} has nothing in {path}.");
            }
            _ => self.refusals.push(format!(
                "{path} on node {node} can no longer be copied: restore it, or remove the stack and volume {name}"
            )),
        }
    }

    /// Notes if the new volumes could not have two copies.
    async fn check_cluster(&mut self) -> Result<(), CommandError> {
        let client = self.deployed.client;
        let Some(request) = self.request.filter(|request| request.class == replication::CLASS) else {
            return Ok(());
        };

        let new_volumes: Vec<&Volume> = self.volumes.iter().filter(|volume| volume.is_new).collect();
        if new_volumes.is_empty() {
            return Ok(());
        }

        if let Err(error) = super::check_replicated_class(client).await {
            self.refusals.push(error.to_string());
            return Ok(());
        }

        let Some(nodes) = if_allowed(list(client, &[Node::KIND], "", None).await)? else { return Ok(()) };
        if let Some(why) = survival::replication_obstacle(&Vec::from_iter(&nodes), request.size) {
            self.refusals.push(why);
            return Ok(());
        }

        for node in &nodes {
            let is_filled_here = |volume: &&&Volume| !volume.is_filled() && volume.origin.node == node.name();
            let bytes = request.size.saturating_mul(new_volumes.iter().filter(is_filled_here).count() as u64);

            if bytes > 0
                && let Some(why) = survival::copy_obstacle(node, bytes)
            {
                self.refusals
                    .push(format!("node {} has the data, but cannot hold its volumes: {why}", node.name()));
            }
        }

        Ok(())
    }

    /// Notes if a copy would stop services on a node that accepts no new pods.
    async fn check_restarts(&mut self) -> Result<(), CommandError> {
        if self.request.is_none() {
            return Ok(());
        }

        let nodes = if_allowed(list(self.deployed.client, &[Node::KIND], "", None).await)?;
        for node in nodes.unwrap_or_default() {
            let name = node.name();
            let has_restarts =
                self.unfilled_volumes().any(|volume| volume.is_in_use && volume.origin.node == name);

            if has_restarts && let Some(why) = survival::restart_obstacle(&node) {
                self.refusals.push(format!("the copy must restart the services on node {name}, but {why}"));
            }
        }

        Ok(())
    }

    fn unfilled_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| !volume.is_filled())
    }

    /// Runs before the workloads are applied, so that new services never see the directories.
    pub async fn fill_unused(&self, timeout: Duration) -> Result<(), CommandError> {
        for volume in self.unfilled_volumes() {
            // Otherwise its first pod would choose the node.
            let is_bound = || async {
                let claim = self.stored_claim(volume).await?;
                Ok(!PersistentVolumeClaim::of(&claim).spec().volume_name().is_empty())
            };
            wait_until(&format!("volume {} is bound", volume.claim.name()), timeout, is_bound).await?;

            if !volume.is_in_use
                && let Some(request) = self.request
            {
                self.fill(volume, request, timeout).await?;
            }
        }

        Ok(())
    }

    /// Runs once the workloads reach the directories through the claims, which lets a conversion stop and restart them.
    pub async fn fill_used(
        &self,
        stack: &Stack,
        revisions: &Revisions<'_>,
        timeout: Duration,
    ) -> Result<(), CommandError> {
        let Some(request) = self.request else { return Ok(()) };

        for volume in self.unfilled_volumes().filter(|volume| volume.is_in_use) {
            // Until then, an update may still be rolled back.
            for service in &stack.services {
                if inspect::claims(&service.workload.0).any(|claim| claim == volume.claim.name()) {
                    revisions.wait_for(&service.name, Condition::Healthy).await?;
                }
            }

            self.fill(volume, request, timeout).await?;
        }

        Ok(())
    }

    async fn stored_claim(&self, volume: &Volume) -> Result<Object, CommandError> {
        let path = resources::path(PersistentVolumeClaim::KIND, self.deployed.namespace, volume.claim.name());
        Ok(Object(self.deployed.client.get(&path).await?))
    }

    /// The stack's objects that mount the directory itself.
    async fn direct_users(&self, kind: &Kind, origin: &Origin) -> Result<Vec<Object>, CommandError> {
        let mut objects = self.deployed.list_owned(&[kind]).await?;
        objects.retain(|object| {
            let mut volumes =
                pod_security::template(kind, object).into_iter().flat_map(|pod| pod.spec().volumes());
            volumes.any(|volume| origin.contains(Path::new(volume.host_path().path())))
        });

        Ok(objects)
    }

    /// Makes sure that nothing of the stack mounts the directory itself, or could be rolled back to doing so.
    async fn retire_bind_mounts(&self, volume: &Volume, timeout: Duration) -> Result<(), CommandError> {
        let origin = &volume.origin;
        for kind in WORKLOAD_KINDS {
            if let Some(workload) = self.direct_users(kind, origin).await?.first() {
                return Err(CommandError::Failed(format!(
                    "{} was rolled back, and keeps using {}: deploy again",
                    resources::title(kind, workload.name()),
                    origin.path
                )));
            }
        }

        let have_stopped = || async {
            let pods = self.direct_users(Pod::KIND, origin).await?;
            Ok(pods.iter().all(|pod| Pod::of(pod).has_ended()))
        };
        wait_until(&format!("the old pods have left {}", origin.path), timeout, have_stopped).await?;

        for kind in [ReplicaSet::KIND, ControllerRevision::KIND] {
            for revision in self.direct_users(kind, origin).await? {
                self.deployed.delete(&revision).await?;
            }
        }

        // A deploy from another folder has left revisions with that folder's directory in the volume's place.
        let workloads = self.deployed.list_owned(&WORKLOAD_KINDS).await?;
        for revision in self.deployed.list_owned(&[ReplicaSet::KIND, ControllerRevision::KIND]).await? {
            let owner = workloads.iter().find(|workload| revision.controller_uid() == Some(workload.uid()));
            if owner.is_some_and(|owner| has_directory_in_place_of(volume.claim.name(), owner, &revision)) {
                self.deployed.delete(&revision).await?;
            }
        }

        Ok(())
    }

    async fn fill(
        &self,
        volume: &Volume,
        request: Request<'_>,
        timeout: Duration,
    ) -> Result<(), CommandError> {
        let DeployedStack { client, namespace, .. } = self.deployed;
        let name = volume.claim.name();
        self.retire_bind_mounts(volume, timeout).await?;

        let failed = |error: CommandError| {
            CommandError::Failed(format!(
                "cannot fill volume {name}: {error}. To continue, repeat the deploy"
            ))
        };
        let record = match moves::find_running_move(client, namespace, name).await? {
            Some(record) => record,
            None if origin::is_filled(&self.stored_claim(volume).await?) => return Ok(()),
            None => {
                let conversion = ConversionRequest {
                    namespace: namespace.into(),
                    claim: name.into(),
                    class: request.class.into(),
                    size: Some(request.size),
                };
                let response = client.post(&Endpoint::ConvertVolume.path(), &conversion).await;
                response.map_err(|error| failed(error.into()))?
            }
        };

        eprintln!("Filling volume {name} from {}", volume.origin.path);
        eprintln!(
            "This continues if the command is interrupted. To cancel: skein volume convert --cancel -n {namespace} {name}"
        );
        moves::follow(client, &record).await.map_err(failed)
    }
}

/// Whether a revision has a bind mount at a path where its workload now mounts the claim.
fn has_directory_in_place_of(claim: &str, workload: &Object, revision: &Object) -> bool {
    let claim_targets =
        mount_targets(workload, |volume| volume.persistent_volume_claim().claim_name() == claim);
    let directory_targets = mount_targets(revision, |volume| volume.host_path().exists());

    !claim_targets.is_disjoint(&directory_targets)
}

/// Each with the name of its container.
fn mount_targets(object: &Object, is_wanted: impl Fn(&typed::Volume<'_>) -> bool) -> BTreeSet<(&str, &str)> {
    let mut targets = BTreeSet::new();
    let template = Kind::by_name(object.kind()).and_then(|kind| pod_security::template(kind, object));
    let Some(spec) = template.map(|template| template.spec()) else { return targets };

    let names: BTreeSet<&str> = spec.volumes().filter(is_wanted).map(|volume| volume.name()).collect();
    for container in spec.containers() {
        let mounts = container.volume_mounts().filter(|mount| names.contains(mount.name()));
        targets.extend(mounts.map(|mount| (container.name(), mount.mount_path())));
    }

    targets
}

async fn wait_until<F>(goal: &str, timeout: Duration, is_reached: impl Fn() -> F) -> Result<(), CommandError>
where
    F: Future<Output = Result<bool, CommandError>>,
{
    let waiting = async {
        while !is_reached().await? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };

    let message = format!("timed out waiting until {goal}: see 'skein why', and repeat the deploy");
    tokio::time::timeout(timeout, waiting).await.unwrap_or(Err(CommandError::Timeout(message)))
}

/// Compose may have reached the folder through a link.
fn folder_as_mounted(folder: &Path, project: &Value) -> PathBuf {
    let Ok(real_folder) = fs::canonicalize(folder) else { return directories::normalize(folder) };
    let is_folder = |path: &&Path| fs::canonicalize(path).is_ok_and(|real_path| real_path == real_folder);

    let sources = directories::sources(project);
    let found = sources.iter().find_map(|source| source.ancestors().filter(is_folder).last());
    found.unwrap_or(&real_folder).into()
}

fn is_empty(directory: &str) -> bool {
    match fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}
