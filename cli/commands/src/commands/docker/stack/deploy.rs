//! `skein stack deploy`: applies a project's objects in the order of `depends_on`, and deletes those that left it.

mod directories;
mod tenant;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use api::Object;
use api::replication;
use api::skein_v1::{ClusterStatus, Endpoint};
use api::stacks::FIELD_MANAGER;
use api::typed::{
    ConfigMap, Network, PersistentVolume, PersistentVolumeClaim, Secret, Service, StorageClass,
};
use clap::Args;
use docker_compat::driver::{self, Driver};
use docker_compat::size;
use docker_compat::stack::{self, Context, STACK, Source, Stack, find};
use hyper::Method;
use serde_json::{Value, json};

use super::project::{self, Project};
use super::upload::Upload;
use super::{
    DeployedStack, FILE_KINDS, NAMESPACE_LABEL, Named, WORKLOAD_KINDS, kind_of, list, nodes, shipping,
    waiting,
};
use crate::client::{Client, ClientError};
use crate::commands::docker::images::Logins;
use crate::commands::docker::run;
use crate::commands::kubernetes::apply::Applied;
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, durations, if_allowed};
use crate::output;
use directories::{Directories, MountOptions};

#[derive(Debug, Args)]
pub struct Deploy {
    #[command(flatten)]
    named: Named,
    #[command(flatten)]
    project: Project,
    /// List the objects without building, pulling or changing anything.
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run, print the objects as manifests, including the content of secrets.
    #[arg(short, long, requires = "dry_run", value_parser = ["yaml", "json"])]
    output: Option<String>,
    /// Use the existing images of services that have 'build'.
    #[arg(long)]
    no_build: bool,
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
    /// Wait until all services are ready.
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
    read_shipment: Option<stack::shipping::ReadShipment<'a>>,
    may_build: bool,
    logins: Logins,
}

impl Deploy {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let project = self.project.load(&self.named.stack)?;

        let folder = self.project.folder()?;
        let read_shipment = |source: &Path| shipping::read(&folder, source);
        let inputs = Inputs {
            folder: &folder,
            read: &project::read,
            read_shipment: if self.ship_files { Some(&read_shipment) } else { None },
            may_build: !self.no_build,
            logins: Logins::Local,
        };

        self.deploy(client, project, inputs).await
    }

    /// Deploys a file from the web console, without this machine's files, variables and logins.
    pub async fn run_upload(self, client: &Client, upload: &Upload) -> Result<(), CommandError> {
        let project = upload.load(&self.named.stack).await?;
        let inputs = Inputs {
            folder: Path::new(""),
            read: &|source| upload.read(source),
            read_shipment: None,
            may_build: false,
            logins: Logins::None,
        };

        self.deploy(client, project, inputs).await
    }

    async fn deploy(
        &self,
        client: &Client,
        mut project: Value,
        inputs: Inputs<'_>,
    ) -> Result<(), CommandError> {
        let deployed = self.named.in_cluster(client);
        let node = run::select_node(client, None).await?;

        let directories =
            Directories::plan(deployed, self.mounts.request(), &mut project, inputs.folder, node.as_deref())
                .await?;
        if !self.dry_run && !directories.refusals.is_empty() {
            return Err(CommandError::Failed(directories.refusals.join("\n")));
        }
        for refusal in &directories.refusals {
            output::warn(&format!("a deploy would fail: {refusal}"));
        }

        let mut existing_objects = deployed.resources(&project).await?;

        tenant::name_images(deployed, &mut project, inputs.may_build).await?;
        tenant::choose_network(deployed, &mut project, &mut existing_objects).await?;

        let expected_objects = directories.expected_objects(&existing_objects)?;
        let translate = |images: &BTreeMap<String, (String, Value)>| {
            let image = &|name: &str| images.get(name).cloned();
            let context = Context {
                name: deployed.name,
                node: node.as_deref(),
                image,
                read: inputs.read,
                existing: &expected_objects,
                replicated_size: self.replicate_volumes,
                read_shipment: inputs.read_shipment,
                reserves_devices: self.reserve_devices,
                replicates_mounts: directories.is_active(),
            };

            stack::translate(project.clone(), &context).map_err(CommandError::Failed)
        };

        // This finds mistakes before the builds. Only then are the images' health checks and volumes known.
        let draft = translate(&BTreeMap::new())?;
        match deployed.port_refusal(&draft).await {
            // The manifests may be meant for a user with more permissions.
            Some(refusal) if self.dry_run => output::warn(&format!("a deploy would fail: {refusal}")),
            Some(refusal) => return Err(refusal.into()),
            None => {}
        }

        let services: Vec<_> = draft.services.into_iter().chain(draft.joined).collect();
        if !self.dry_run {
            project::provide_images(client, deployed.namespace, &services, inputs.may_build, inputs.logins)
                .await?;
        }

        let images = project::inspect_images(client, deployed.namespace, &services).await?;
        for service in &services {
            if !self.dry_run && !images.contains_key(&service.image) {
                output::warn(&format!(
                    "service {}: you may not pull {}, so its node does that: the image's HEALTHCHECK and VOLUME take effect with the next deploy",
                    service.name, service.image
                ));
            }
        }

        let mut stack = translate(&images)?;
        stack.shared.extend(directories.new_claims().cloned());
        deployed.keep_identities(&mut stack, &existing_objects).await?;
        for warning in stack.warnings.iter() {
            output::warn(warning);
        }

        if self.dry_run {
            self.print(&stack)?;
        } else {
            check_replication(client, &stack, &existing_objects).await?;
            deployed.check(&stack, &existing_objects).await?;
            self.apply(deployed, &mut stack, &existing_objects, &directories).await?;
        }

        nodes::print_survival(client, deployed.namespace, &mut stack).await;
        Ok(())
    }

    fn print(&self, stack: &Stack) -> Result<(), CommandError> {
        let objects = stack.objects().map(|object| &object.0);
        match self.output.as_deref() {
            Some("yaml") => output::print(&objects.map(output::yaml).collect::<Vec<_>>().join("---\n")),
            Some(_) => output::print(&output::json(
                &json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(objects)}),
            )),
            None => {
                for object in stack.objects() {
                    println!("{} (dry run)", resources::title(kind_of(object)?, object.name()));
                }
            }
        }

        Ok(())
    }

    async fn apply(
        &self,
        deployed: DeployedStack<'_>,
        stack: &mut Stack,
        existing_objects: &[Object],
        directories: &Directories<'_>,
    ) -> Result<(), CommandError> {
        let mut stored_objects = Vec::new();
        for object in stack
            .shared
            .iter()
            .filter(|object| find(existing_objects, object.kind(), object.name()).is_none())
        {
            let mut object = object.clone();
            if kind_of(&object)? == Network::KIND {
                object.set_label(NAMESPACE_LABEL, deployed.namespace);
            }
            deployed.apply(&object).await?;
        }

        directories.fill_unused(Duration::from_secs(self.wait_timeout)).await?;

        deployed.update_history(stack).await?;
        for object in &stack.files {
            stored_objects.push(deployed.apply(object).await?);
        }

        stored_objects.extend_from_slice(existing_objects);
        stack.record_versions(&stored_objects);

        // These go first, because their ports may be needed.
        for object in deployed.list_owned(&[&[Service::KIND], &WORKLOAD_KINDS[..]].concat()).await? {
            if is_orphaned(stack, &object) || loses_a_port(stack, &object) {
                deployed.delete(&object).await?;
            }
        }

        self.start(deployed, stack, directories).await?;

        for object in deployed
            .list_owned(&FILE_KINDS)
            .await?
            .iter()
            .filter(|object| is_orphaned(stack, object) && !is_used(stack, object))
            .filter(|object| !stack::history::is_copy(object))
        {
            deployed.delete(object).await?;
        }

        let mut networks = deployed.networks().await?;
        networks.retain(|network| is_orphaned(stack, network) && !is_used(stack, network));
        deployed.delete_networks(&networks).await
    }

    async fn start(
        &self,
        deployed: DeployedStack<'_>,
        stack: &Stack,
        directories: &Directories<'_>,
    ) -> Result<(), CommandError> {
        let timeout = Duration::from_secs(self.wait_timeout);
        for service in &stack.services {
            for dependency in &service.dependencies {
                let Some(required_service) = stack
                    .services
                    .iter()
                    .find(|required_service| required_service.name == dependency.service)
                else {
                    continue;
                };

                match deployed.wait_for(required_service, dependency.condition, timeout).await {
                    Err(error) if !dependency.is_required => output::warn(&error.to_string()),
                    outcome => outcome?,
                }
            }

            for object in service.published.iter().chain([&service.workload]) {
                deployed.apply(object).await?;
            }
        }

        directories.fill_used(stack, timeout).await?;

        if self.wait || self.detach == Some(false) {
            deployed.wait_until_stable(&stack.services, timeout).await?;
        }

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

fn is_orphaned(stack: &Stack, object: &Object) -> bool {
    !stack.objects().any(|declared| declared.kind() == object.kind() && declared.name() == object.name())
}

/// Whether a pod still refers to an object, which the file may now call external.
fn is_used(stack: &Stack, object: &Object) -> bool {
    stack.services.iter().any(|service| {
        let pod = Object(service.workload.0["spec"]["template"].clone());
        let mounts = |volume: &Value| {
            [&volume["secret"]["secretName"], &volume["configMap"]["name"]].contains(&&json!(object.name()))
        };

        pod.list("/spec/volumes").iter().any(mounts)
            || api::containers::sandbox::attached(&pod)
                .iter()
                .any(|attachment| attachment.endpoint.network == object.name())
    })
}

/// Whether a stored Service has a port that now belongs to another.
fn loses_a_port(stack: &Stack, stored: &Object) -> bool {
    let other_services = stack
        .services
        .iter()
        .flat_map(|service| &service.published)
        .filter(|other| other.name() != stored.name());

    let mut wanted_ports =
        other_services.flat_map(|other| other.list("/spec/ports")).filter_map(|port| port.get("nodePort"));
    wanted_ports.any(|number| stored.list("/spec/ports").iter().any(|port| port["nodePort"] == *number))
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

    async fn get_stored(self, object: &Object) -> Result<Option<Object>, CommandError> {
        match self.client.get(&resources::path(kind_of(object)?, self.namespace, object.name())).await {
            Err(ClientError::Api { code: 404, .. }) => Ok(None),
            response => Ok(Some(Object(response?))),
        }
    }

    async fn send(self, object: &Object, query: &str) -> Result<Value, CommandError> {
        let path = resources::path(kind_of(object)?, self.namespace, object.name());
        let path = format!("{path}?fieldManager={FIELD_MANAGER}&force=true&fieldValidation=Strict{query}");
        let response =
            self.client.request_json(Method::PATCH, &path, api::managed::MEDIA_TYPE, object.to_vec()).await?;
        for warning in response.warnings.iter().filter(|_| query.is_empty()) {
            output::warn(warning);
        }

        Ok(response.value)
    }

    /// Why the stack may not publish its ports. Services do not depend on images, so this part of [`Self::check`] can
    /// precede the builds. All other errors are left to that check.
    async fn port_refusal(self, stack: &Stack) -> Option<ClientError> {
        let stack_services = self.list_owned(&[Service::KIND]).await.ok()?;
        if stack_services.iter().any(|stored| loses_a_port(stack, stored)) {
            return None;
        }

        for service in &stack.services {
            if let Some(published) = &service.published
                && let Err(CommandError::Client(error)) = self.send(published, "&dryRun=All").await
                && error.code() == Some(403)
            {
                return Some(error);
            }
        }

        None
    }

    /// Refuses objects that are invalid or that are not the stack's, before anything is changed.
    async fn check(self, stack: &Stack, existing: &[Object]) -> Result<(), CommandError> {
        for object in &stack.shared {
            if find(existing, object.kind(), object.name()).is_none() {
                self.send(object, "&dryRun=All").await?;
            }
        }

        let stack_services = self.list_owned(&[Service::KIND]).await?;
        let ports_move = stack_services.iter().any(|stored| loses_a_port(stack, stored));
        for object in stack.objects().skip(stack.shared.len()) {
            let stored = self.get_stored(object).await?;
            if let Some(stored) = stored.as_ref().filter(|stored| stored.label(STACK) != Some(self.name)) {
                return Err(CommandError::Failed(format!(
                    "{} exists and is not part of stack {}: delete it, or choose another name",
                    resources::title(kind_of(stored)?, stored.name()),
                    self.name
                )));
            }

            match object.kind() {
                "Service" if ports_move => {}
                "Job" if stored.is_some() => {}
                _ => {
                    self.send(object, "&dryRun=All").await?;
                }
            }
        }

        Ok(())
    }

    /// A Job is replaced if it has failed or its pod differs, and so runs again.
    async fn apply(self, object: &Object) -> Result<Object, CommandError> {
        let mut before = self.get_stored(object).await?;
        if let Some(job) = before.as_ref().filter(|_| object.kind() == "Job") {
            let is_immutable = |error: CommandError| matches!(error, CommandError::Client(error) if error.code() == Some(422));
            if waiting::has_condition(job, "Failed")
                || self.send(object, "&dryRun=All").await.is_err_and(is_immutable)
            {
                self.delete(job).await?;
                before = None;
            }
        }

        let applied = Applied { before: before.map(|before| before.0), after: self.send(object, "").await? };
        println!("{} {}", resources::title(kind_of(object)?, object.name()), applied.outcome());
        Ok(Object(applied.after))
    }
}
