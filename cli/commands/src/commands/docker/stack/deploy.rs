//! `skein stack deploy`: applies a project's objects in the order of `depends_on`, and deletes those that left it.

mod directories;
mod objects;
mod plan;
mod protected;
mod review;
mod source;
mod tenant;

use std::path::Path;
use std::time::Duration;

use api::Object;
use api::replication;
use api::skein_v1::{ClusterStatus, Endpoint};
use api::typed::{ConfigMap, Network, PersistentVolume, PersistentVolumeClaim, Secret, StorageClass};
use clap::{ArgGroup, Args};
use docker_compat::driver::{self, Driver};
use docker_compat::size;
use docker_compat::stack::availability::{self, Availability, Switch};
use docker_compat::stack::{self, Context, Source, Stack, Versions, find};
use serde_json::{Value, json};

use super::images::{Images, Provider, Resolve};
use super::project::{Project, Variables};
use super::upload::Upload;
use super::waiting::Revisions;
use super::{DeployedStack, NAMESPACE_LABEL, Named, WORKLOAD_KINDS, kind_of, list, nodes, shipping};
use crate::client::Client;
use crate::commands::docker::images::Logins;
use crate::commands::docker::run;
use crate::commands::{CommandError, durations, if_allowed};
use crate::output;
use directories::{Directories, MountOptions};
use plan::{Plan, Removals};
pub use source::ConsoleInput;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("mount_size").multiple(true)))]
pub struct Deploy {
    #[command(flatten)]
    named: Named,
    #[command(flatten)]
    project: Project,
    /// Show what would be deleted, created and restarted, without building, pulling or changing anything.
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run, print the objects as manifests, including the content of secrets.
    #[arg(short, long, requires = "dry_run", value_parser = ["yaml", "json"])]
    output: Option<String>,
    /// Use the existing images of services that have 'build'.
    #[arg(long)]
    no_build: bool,
    /// Ask the registry whether the tag of an image that the cluster has names a newer one: for all services, for
    /// those whose 'image' has changed, or for none [default: as in each 'pull_policy'].
    #[arg(long, value_name = "WHEN", value_enum)]
    resolve_image: Option<Resolve>,
    /// Let the stack survive the loss of a node: stands for --replicate-volumes SIZE, --replicate-mounts SIZE, --ship-files
    /// and --hold 60s. Later deploys keep it, until you give 'off'.
    #[arg(long, value_name = "SIZE", group = "mount_size", value_parser = availability::parse_size)]
    highly_available: Option<Switch<u64>>,
    /// Let new connections wait this long for the replacement of a service's last pod, such as 30s. Later deploys keep
    /// it, until you give 'off'.
    #[arg(long, value_name = "DURATION", value_parser = availability::parse_hold)]
    hold: Option<Switch<Duration>>,
    /// Keep a copy of each named local volume on a second node. New volumes get this size, such as 10G.
    #[arg(long, value_name = "SIZE", value_parser = size::volume_bytes)]
    replicate_volumes: Option<u64>,
    #[command(flatten)]
    mounts: MountOptions,
    /// Send the project's files that services mount read-only with the stack, so that these can run on any node.
    #[arg(long)]
    ship_files: bool,
    /// Give services the GPUs and other devices that they reserve, through CDI (experimental).
    #[arg(long)]
    reserve_devices: bool,
    /// Stop the stack and back its volumes up first. If the new revision fails, restore them and start the previous
    /// one. Waits for the end, unless you add --detach (experimental).
    #[arg(long, conflicts_with = "output")]
    protected: bool,
    /// Wait until all services are ready, and fail unless each runs the new revision.
    #[arg(long)]
    wait: bool,
    /// '--detach=false' is the same as --wait.
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    detach: Option<bool>,
    /// How long to wait for each service, such as 90s or 10m.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = durations::seconds)]
    wait_timeout: u64,
    /// Accepted for Docker compatibility: what left the file is always deleted, and pulls always use your logins.
    #[arg(long, alias = "with-registry-auth", hide = true, action = clap::ArgAction::Count)]
    prune: u8,
}

/// What a deploy may read besides the project and the cluster.
struct Inputs<'a> {
    /// Empty if the project has none.
    folder: &'a Path,
    read: &'a dyn Fn(Source<'_>) -> Result<Vec<u8>, String>,
    /// `None` if the project has no folder.
    read_shipment: Option<stack::shipping::ReadShipment<'a>>,
    variables: &'a Variables,
    may_build: bool,
    logins: Logins,
    console: Option<ConsoleInput<'a>>,
}

/// A deploy that has its images and its plan, and has changed nothing else yet.
struct Prepared<'a> {
    deployed: DeployedStack<'a>,
    stack: Stack,
    existing_objects: Vec<Object>,
    directories: Directories<'a>,
    plan: Plan,
}

impl Deploy {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let project = self.project.load(&self.named.stack)?;
        let variables = self.project.file_variables(&self.named.stack, &project)?;

        let folder = self.project.folder()?;
        let read_shipment = |source: &Path| shipping::read(&folder, source);
        let inputs = Inputs {
            folder: &folder,
            read: &|source| variables.read(source),
            read_shipment: Some(&read_shipment),
            variables: &variables,
            may_build: !self.no_build,
            logins: Logins::Local,
            console: None,
        };

        self.deploy(client, project, inputs).await.map(drop)
    }

    /// Deploys a file from the web console, without this machine's files, variables and logins. Returns the services that
    /// the file no longer has.
    pub async fn run_upload(
        self,
        client: &Client,
        input: ConsoleInput<'_>,
    ) -> Result<Vec<String>, CommandError> {
        let upload = Upload::new(input.text, input.variables)?;
        let project = upload.load(&self.named.stack).await?;
        let inputs = Inputs {
            folder: Path::new(""),
            read: &|source| upload.read(source),
            read_shipment: None,
            variables: &Variables::default(),
            may_build: false,
            logins: Logins::None,
            console: Some(input),
        };

        self.deploy(client, project, inputs).await
    }

    async fn deploy(
        &self,
        client: &Client,
        project: Value,
        inputs: Inputs<'_>,
    ) -> Result<Vec<String>, CommandError> {
        let mut prepared = self.prepare(client, project, &inputs).await?;
        let deployed = prepared.deployed;

        if self.protected {
            self.check_protection(&prepared).await.or_else(|refusal| self.refuse(refusal))?;
        }

        if self.dry_run {
            self.print(&prepared);
        } else {
            if let Some(input) = inputs.console {
                input.check_deletions(&prepared.plan.removals.services)?;
            }

            check_replication(client, &prepared.stack, &prepared.existing_objects).await?;
            deployed.store_source(inputs.console).await?;

            if self.protected {
                self.apply_protected(&mut prepared).await?;
            } else {
                self.apply(&mut prepared).await?;
            }
        }

        nodes::print_survival(client, deployed.namespace, &mut prepared.stack).await;
        Ok(prepared.plan.removals.services)
    }

    async fn prepare<'a>(
        &'a self,
        client: &'a Client,
        mut project: Value,
        inputs: &Inputs<'_>,
    ) -> Result<Prepared<'a>, CommandError> {
        let deployed = self.named.in_cluster(client);
        let node = run::select_node(client, None).await?;

        let flags = Availability { size: self.highly_available, hold: self.hold };
        let availability = flags.or_remembered(&deployed.list_owned(&WORKLOAD_KINDS).await?);
        let volume_bytes = availability.volume_bytes();

        let mount_request = self.mounts.request(volume_bytes)?;
        let mount_request = if inputs.console.is_none() { mount_request } else { None };
        let directories =
            Directories::plan(deployed, mount_request, &mut project, inputs.folder, node.as_deref()).await?;
        if !directories.refusals.is_empty() {
            self.refuse(CommandError::Failed(directories.refusals.join("\n")))?;
        }

        let mut existing_objects = deployed.resources(&project).await?;

        tenant::name_images(deployed, &mut project, inputs.may_build).await?;
        tenant::choose_network(deployed, &mut project, &mut existing_objects).await?;

        let expected_objects = directories.expected_objects(&existing_objects)?;
        let ships_files = self.ship_files || volume_bytes.is_some();
        let translate = |images: &Images| {
            let context = Context {
                name: deployed.name,
                node: node.as_deref(),
                image: &|name| images.get(name),
                read: inputs.read,
                existing: &expected_objects,
                replicated_size: self.replicate_volumes.or(volume_bytes),
                read_shipment: if ships_files { inputs.read_shipment } else { None },
                reserves_devices: self.reserve_devices,
                replicates_mounts: directories.is_active() || volume_bytes.is_some(),
                availability,
            };

            stack::translate(project.clone(), &context).map_err(CommandError::Failed)
        };

        // This finds mistakes before the builds. Only then are the images' health checks and volumes known.
        let draft = translate(&Images::default())?;
        let port_refusal = deployed.port_refusal(&draft).await.map(CommandError::from);
        let reported_refusal = port_refusal.as_ref().map(ToString::to_string);
        if let Some(refusal) = port_refusal {
            self.refuse(refusal)?;
        }

        // The older flags allow volumes that stay pending until two nodes can hold them.
        if volume_bytes.is_some()
            && let Some(refusal) = nodes::copy_refusal(client, &draft, &existing_objects).await?
        {
            self.refuse(refusal)?;
        }

        let services: Vec<_> = draft.services.into_iter().chain(draft.joined).collect();
        let provider = Provider {
            stack: deployed,
            services: &services,
            stored: &existing_objects,
            may_build: inputs.may_build,
            resolve: self.resolve_image,
            logins: inputs.logins,
            variables: inputs.variables,
        };
        let images = self.provide_images(&provider).await?;

        let mut stack = translate(&images)?;
        stack.shared.extend(directories.new_claims().cloned());
        tenant::omit_reserved_names(deployed, &mut stack, &existing_objects).await?;
        deployed.keep_identities(&mut stack, &existing_objects).await?;
        for warning in stack.warnings.iter() {
            output::warn(warning);
        }

        // Manifests do not depend on what is deployed.
        let mut plan = Plan::default();
        if self.output.is_none() {
            plan = deployed.review(&mut stack, &existing_objects).await?;
        }
        for refusal in std::mem::take(&mut plan.refusals) {
            if reported_refusal != Some(refusal.to_string()) {
                self.refuse(refusal)?;
            }
        }
        for warning in &plan.warnings {
            output::warn(warning);
        }

        let open_services = services.iter().filter(|service| provider.may_replace(service, &images));
        plan.note_open_images(
            &stack,
            &open_services.map(|service| service.name.as_str()).collect::<Vec<_>>(),
        );

        Ok(Prepared { deployed, stack, existing_objects, directories, plan })
    }

    /// A dry run continues, because its result may be meant for a user with more permissions.
    fn refuse(&self, refusal: CommandError) -> Result<(), CommandError> {
        if !self.dry_run {
            return Err(refusal);
        }

        for line in refusal.to_string().lines() {
            output::warn(&format!("a deploy would fail: {line}"));
        }
        Ok(())
    }

    /// A dry run takes the images as they are.
    async fn provide_images(&self, provider: &Provider<'_>) -> Result<Images, CommandError> {
        let present = provider.inspect().await?;
        provider.report_unchecked(&present);
        if self.dry_run {
            return provider.with_updates(present).await;
        }

        provider.provide(&present).await?;

        let images = provider.inspect().await?;
        for service in provider.services.iter().filter(|service| images.get(&service.image).is_none()) {
            output::warn(&format!(
                "service {}: you may not pull {}, so its node does that: the image's HEALTHCHECK and VOLUME take effect with the next deploy, and only then does the service keep its image",
                service.name, service.image
            ));
        }

        provider.with_updates(images).await
    }

    fn print(&self, prepared: &Prepared<'_>) {
        let objects = prepared.stack.objects().map(|object| &object.0);
        match self.output.as_deref() {
            Some("yaml") => output::print(&objects.map(output::yaml).collect::<Vec<_>>().join("---\n")),
            Some(_) => output::print(&output::json(
                &json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(objects)}),
            )),
            None => {
                for line in prepared.plan.lines() {
                    println!("{line}");
                }
            }
        }
    }

    async fn apply(&self, prepared: &mut Prepared<'_>) -> Result<(), CommandError> {
        let deployed = prepared.deployed;
        let timeout = Duration::from_secs(self.wait_timeout);

        prepared.create_shared().await?;
        prepared.directories.fill_unused(timeout).await?;
        deployed.update_history(&prepared.stack).await?;
        prepared.apply_files().await?;

        let Prepared { stack, directories, plan, .. } = prepared;
        let Removals { first, stopped, last, networks, .. } = &plan.removals;
        for object in first {
            deployed.delete(object).await?;
        }
        for (workload, _) in stopped {
            deployed.stop(workload, timeout).await?;
        }

        self.start(deployed, stack, directories).await?;

        for object in last {
            deployed.delete(object).await?;
        }
        deployed.delete_networks(networks).await
    }

    async fn start(
        &self,
        deployed: DeployedStack<'_>,
        stack: &Stack,
        directories: &Directories<'_>,
    ) -> Result<(), CommandError> {
        let timeout = Duration::from_secs(self.wait_timeout);
        let mut revisions = Revisions::new(deployed, timeout);

        for (index, service) in stack.services.iter().enumerate() {
            for dependency in &service.dependencies {
                match revisions.wait_for(&dependency.service, dependency.condition).await {
                    Ok(()) => {}
                    Err(error) if !dependency.is_required => output::warn(&error.to_string()),
                    Err(error) => {
                        let skipped: Vec<&str> =
                            stack.services[index..].iter().map(|service| service.name.as_str()).collect();
                        return Err(CommandError::Failed(format!(
                            "{error}\nNot deployed: {}",
                            skipped.join(", ")
                        )));
                    }
                }
            }

            if let Some(published) = &service.published {
                deployed.apply(published).await?;
            }
            revisions.add(&service.name, Object(deployed.apply(&service.workload).await?.after));
        }

        directories.fill_used(stack, &revisions, timeout).await?;

        if self.wait || self.detach == Some(false) {
            revisions.wait_until_stable().await?;
        }

        Ok(())
    }
}

impl Prepared<'_> {
    async fn create_shared(&self) -> Result<(), CommandError> {
        for object in &self.stack.shared {
            if find(&self.existing_objects, object.kind(), object.name()).is_some() {
                continue;
            }

            let mut object = object.clone();
            if kind_of(&object)? == Network::KIND {
                object.set_label(NAMESPACE_LABEL, self.deployed.namespace);
            }
            self.deployed.apply(&object).await?;
        }

        Ok(())
    }

    async fn apply_files(&mut self) -> Result<(), CommandError> {
        let mut changed_files = Vec::new();
        for object in &self.stack.files {
            let applied = self.deployed.apply(object).await?;
            if review::changes_content(&applied) {
                changed_files.push(Object(applied.after));
            }
        }

        self.stack.record_versions(&Versions { before: &self.plan.stored, changed: &changed_files });
        Ok(())
    }
}

/// Refuses new replicated volumes that would stay pending, as far as the user may read the cluster's state.
async fn check_replication(client: &Client, stack: &Stack, existing: &[Object]) -> Result<(), CommandError> {
    let mut new_objects =
        stack.shared.iter().filter(|object| find(existing, object.kind(), object.name()).is_none());
    if !new_objects.any(|object| Driver::of(&object.0, &Value::Null) == Driver::Replicated) {
        return Ok(());
    }

    check_replicated_class(client).await
}

async fn check_replicated_class(client: &Client) -> Result<(), CommandError> {
    let status: Option<ClusterStatus<Value>> =
        if_allowed(client.fetch(&Endpoint::ClusterStatus.path()).await)?;
    let classes = if_allowed(list(client, &[StorageClass::KIND], "", None).await)?;
    let Some((status, classes)) = status.zip(classes) else { return Ok(()) };

    let class = classes.iter().find(|class| class.name() == replication::CLASS);
    driver::check_cluster(status.voters.len(), class).map_err(CommandError::Failed)
}

impl DeployedStack<'_> {
    /// The stack's workloads, and the existing objects of the other kinds that the project has.
    async fn resources(self, project: &Value) -> Result<Vec<Object>, CommandError> {
        let kinds = [
            ("networks", Network::KIND),
            ("volumes", PersistentVolumeClaim::KIND),
            ("volumes", PersistentVolume::KIND),
            ("secrets", Secret::KIND),
            ("configs", ConfigMap::KIND),
        ];

        let mut objects = self.list_owned(&WORKLOAD_KINDS).await?;
        for (_, kind) in kinds.into_iter().filter(|(key, _)| project.get(key).is_some()) {
            objects.extend(
                if_allowed(list(self.client, &[kind], self.namespace, None).await)?.unwrap_or_default(),
            );
        }

        Ok(objects)
    }
}
