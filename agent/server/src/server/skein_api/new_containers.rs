//! Creates, inspects and renames Docker-style containers. [`docker_compat`] translates; this supplies what it needs
//! to know of the cluster, as far as the caller may see it, and stores the result.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{get_shared, list_mentioning};
use agent_disks::volumes::jobs::Resolve;
use agent_disks::volumes::run_query_job;
use agent_members::members::witness;
use agent_objects::access::{Attributes, Caller};
use agent_objects::objects::guards::list_shared;
use agent_objects::objects::unused_claims::Deletion;
use agent_objects::objects::{
    Freshness, Target, WriteOptions, Written, container_claims, holds, state_conflict,
};
use api::containers::{self, ATTACHED, NAME, lifecycle, names};
use api::errors::ApiError;
use api::patch::PatchFormat;
use api::typed::{Namespace, Network, Node, PersistentVolumeClaim, Pod};
use api::{Object, network};
use control::features;
use docker_compat::create::{self, Translation};
use docker_compat::{inspect, lookup};
use raft_store::View;
use serde_json::{Value, json};

use crate::docker::images::details;
use crate::docker::{Context, Scope, volumes};
use crate::server::ApiServer;
use crate::server::docker_api::socket::DOCKER_SOCKET_PATHS;
use crate::server::path::Query;

const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";
/// How long an inspect response waits for the image's configuration, which another node may hold.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings of a new container that are not in Docker's request.
#[derive(Debug, Default)]
pub struct Options<'a> {
    pub name: Option<&'a str>,
    /// Any node if `None`.
    pub node: Option<&'a str>,
    pub platform: Option<&'a str>,
    /// `always`, `missing` or `never`.
    pub pull: Option<&'a str>,
    /// The image is left to the container's node, because the caller may not pull it.
    pub node_pulls: bool,
    pub start: bool,
    /// The caller will attach to the output of the first run.
    pub attach: bool,
    pub reschedule: bool,
    /// The request came through the Engine API's socket.
    pub is_from_socket: bool,
}

impl Options<'_> {
    pub fn from_query(query: &Query) -> Options<'_> {
        let text = |name| query.get(name).filter(|text| !text.is_empty());
        Options {
            name: text("name"),
            node: text("node"),
            platform: text("platform"),
            pull: text("pull"),
            node_pulls: query.is_true("nodePulls"),
            start: query.is_true("start"),
            attach: query.is_true("attach"),
            reschedule: query.is_true("reschedule"),
            is_from_socket: false,
        }
    }
}

/// A caller's requests about containers in one namespace.
pub struct ContainerApi<'a> {
    pub server: &'a ApiServer,
    pub caller: &'a Arc<Caller>,
    pub namespace: &'a str,
}

impl ContainerApi<'_> {
    fn context(&self) -> Context<'_> {
        Context {
            objects: &self.server.objects,
            caller: self.caller,
            namespace: self.namespace,
            scope: Scope::Cluster,
        }
    }

    fn may_see_images(&self) -> bool {
        self.caller.may(&Attributes::resource("get", "skein.dev", "images"))
    }

    /// Creates the container's volumes, then its pod.
    pub async fn create(&self, request: Value, options: &Options<'_>) -> Result<Written, ApiError> {
        let view = self.server.objects.view(Freshness::Linearizable).await?;
        if let Some(node) = options.node
            && witness::is_marked(&view, node)
        {
            return Err(ApiError::BadRequest(format!(
                "{node} is a witness, which runs no containers: use another node, or 'skein run --node any'"
            )));
        }

        let reference = request["Image"].as_str().unwrap_or("").to_string();
        let can_inspect = !options.node_pulls && !reference.is_empty() && self.may_see_images();
        if !can_inspect && request["HostConfig"]["PublishAllPorts"] == true {
            let why = "--publish-all needs the permission to inspect images: specify the ports with -p";
            return Err(ApiError::BadRequest(why.into()));
        }

        let image =
            if can_inspect { Some(details(&self.server.images, &view, &reference).await?) } else { None };
        let config = image.as_ref().map_or(&Value::Null, |image| &image.config["config"]);
        let mut translation =
            self.translate(&view, request, config, options).await.map_err(ApiError::BadRequest)?;
        if let Some(digest) = image.as_ref().and_then(|image| image.image["spec"]["digest"].as_str()) {
            containers::pin(&mut translation.pod, digest);
        }

        // Before any volume is created.
        container_claims::claim_name(&view, self.namespace, &translation.pod)?;

        let written = self.store_volumes_and_pod(&view, &translation).await;
        if written.as_ref().is_err_and(|error| !matches!(error, ApiError::OutcomeUnknown(_))) {
            self.discard_anonymous_volumes(&translation.pod).await;
        }

        let Written { object, warnings } = written?;
        Ok(Written { object, warnings: [translation.warnings, warnings].concat() })
    }

    /// A host path may be on a stalled disk. A first pass therefore only collects the paths that must exist, and a
    /// helper process looks them up.
    async fn translate(
        &self,
        view: &View,
        request: Value,
        image: &Value,
        options: &Options<'_>,
    ) -> Result<Translation, String> {
        let required_paths = RefCell::new(Vec::new());
        let translation = self.translate_with(view, request.clone(), image, options, &|path| {
            required_paths.borrow_mut().push(path.to_string());
            false
        })?;

        for path in required_paths.into_inner() {
            let lookup_result = run_query_job(Resolve(path.clone().into())).await;
            if lookup_result
                .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
            {
                return self
                    .translate_with(view, request, image, options, &|checked_path| checked_path == path);
            }
        }
        Ok(translation)
    }

    fn translate_with(
        &self,
        view: &View,
        request: Value,
        image: &Value,
        options: &Options<'_>,
        is_missing: &dyn Fn(&str) -> bool,
    ) -> Result<Translation, String> {
        let generated_name =
            create::generated_name(request["Image"].as_str().unwrap_or(""), clock::random_u64());
        let is_local = self.caller.user.is_local && options.node == Some(self.server.cluster.name());

        let context = create::Context {
            name: options.name.map_or(generated_name.as_str(), |name| name.strip_prefix('/').unwrap_or(name)),
            node: options.node,
            image,
            reschedule: options.reschedule,
            find_container: &|name_or_id| self.find_container(view, name_or_id),
            resolve_network: &|name_or_id| self.network_name(view, name_or_id),
            is_missing: &|path| is_local && !DOCKER_SOCKET_PATHS.contains(&path) && is_missing(path),
            is_shared_volume: &|name| self.volume(view, name)["Options"].is_object(),
            new_volume_name: &|| containers::anonymous_name(clock::random_u64),
        };
        let mut translation = create::translate(request, &context)?;

        // A container that mounts Docker's socket gets skein's, unless a `skein` command finds another daemon there.
        let has_daemon =
            || Path::new(DOCKER_SOCKET_PATHS[0]).metadata().is_ok_and(|file| file.file_type().is_socket());
        let volumes = translation.pod.0["spec"]["volumes"].as_array_mut().into_iter().flatten();
        for path in volumes.filter_map(|volume| volume.pointer_mut("/hostPath/path")) {
            if DOCKER_SOCKET_PATHS.iter().any(|socket_path| path == socket_path)
                && is_local
                && (options.is_from_socket || !has_daemon())
            {
                *path = json!(self.server.cluster.config.docker_socket());
            }
        }

        if (translation.needs_new_nodes || !options.start) && view.version() < features::CONTAINERS {
            return Err("these options need every node to run this release: finish the upgrade ('skein cluster status')".into());
        }

        if view.version() >= features::REQUEST_FORMS {
            translation.form.store(&mut translation.pod);
        }

        translation.pod.0["spec"]["containers"][0]["imagePullPolicy"] =
            json!(match options.pull.unwrap_or("missing") {
                "always" => "Always",
                "missing" => "IfNotPresent",
                "never" => "Never",
                unknown_policy =>
                    return Err(format!("invalid --pull {unknown_policy:?}: use always, missing or never")),
            });

        if let Some(platform) = options.platform {
            require_platform(view, &mut translation.pod, platform)?;
        }

        if !options.start {
            lifecycle::leave_unstarted(&mut translation.pod);
        } else if options.attach {
            translation.pod.set_annotation(ATTACHED, "true");
        }

        Ok(translation)
    }

    fn find_container(&self, view: &View, name_or_id: &str) -> Result<Object, String> {
        let pods = list_mentioning(view, Pod::KIND, Some(self.namespace), lookup::stored_text(name_or_id));
        let matching_pod =
            lookup::find(pods.iter().map(|pod| &pod.0), name_or_id)?.map(|pod| Object(pod.clone()));
        let matching_pod = matching_pod.filter(|pod| self.context().may("get", Pod::KIND, pod.name()));
        matching_pod.ok_or_else(|| format!("no such container: {name_or_id}; 'skein ps -a' lists containers"))
    }

    /// The name of the network with this name or ID. A caller who may not list networks learns of none.
    fn network_name(&self, view: &View, name_or_id: &str) -> Result<String, String> {
        if name_or_id.is_empty() {
            let namespace = get_shared(view, Namespace::KIND, "", self.namespace);
            return Ok(namespace.as_deref().and_then(network::named_by).unwrap_or(network::DEFAULT).into());
        }

        if name_or_id == network::DEFAULT || !self.context().may("list", Network::KIND, "") {
            return Ok(name_or_id.into());
        }

        let networks: Vec<Object> = list_shared(view, Network::KIND, None)
            .iter()
            .map(|network_object| (**network_object).clone())
            .collect();
        docker_compat::network::find(&networks, name_or_id)
            .map(|matching_network| matching_network.name().into())
    }

    async fn store_volumes_and_pod(
        &self,
        view: &View,
        translation: &Translation,
    ) -> Result<Written, ApiError> {
        let scope = match Pod::of(&translation.pod).spec().node_name() {
            "" => Scope::Cluster,
            node => Scope::Node(node),
        };
        for volume in &translation.volumes {
            volumes::ensure(Context { scope, ..self.context() }, view, volume).await?;
        }

        if !translation.volumes.is_empty() {
            // The check below reads this node's state, which must include the new claims.
            self.context().linearizable_view().await?;
        }

        let translation_view = view;
        let complete_pod = |pod: &mut Object, view: &View| {
            if let Some(dependency) = self.removed_dependency(translation, translation_view, view) {
                return Err(state_conflict(format!(
                    "{dependency} was removed while the container was being created: try again"
                )));
            }
            container_claims::claim_name_and_ports(
                view,
                self.namespace,
                pod,
                &translation.open_ports,
                clock::random_u64(),
            )
        };

        let objects = self.context().writer(Pod::KIND);
        let pod = translation.pod.0.clone().into();
        match objects.create_with(Pod::KIND, self.namespace, pod, WriteOptions::default(), complete_pod).await
        {
            Err(ApiError::AlreadyExists { .. }) => {
                Err(container_claims::name_in_use(names::display_name(&translation.pod.0)))
            }
            written => written,
        }
    }

    /// Names a volume, network or image of a new container that has been removed between two views.
    fn removed_dependency(
        &self,
        translation: &Translation,
        old_view: &View,
        new_view: &View,
    ) -> Option<String> {
        for volume in &translation.volumes {
            if !volumes::find(self.context(), new_view, &volume.name).is_ok_and(|claim| !claim.is_deleting())
            {
                return Some(format!("volume {}", volume.name));
            }
        }

        for name in api::needs::networks(Pod::KIND, &translation.pod) {
            if get_shared(old_view, Network::KIND, "", &name).is_some()
                && get_shared(new_view, Network::KIND, "", &name).is_none()
            {
                return Some(format!("network {name}"));
            }
        }

        let digest = containers::image(&translation.pod)?;
        holds::record(new_view, digest).is_none().then(|| format!("image {digest}"))
    }

    /// Deletes the volumes that this request has created for a container that was refused.
    async fn discard_anonymous_volumes(&self, pod: &Object) {
        let objects = self.context().writer(PersistentVolumeClaim::KIND);
        for name in containers::anonymous_claims(pod) {
            let target = Target { kind: PersistentVolumeClaim::KIND, namespace: self.namespace, name };
            if let Ok(claim) = objects.get(target, Freshness::Linearizable).await {
                // The first error matters more than a failed cleanup.
                let _ = objects.delete_unused_claim(&claim, Deletion::InBulk { leaving_pod_uid: None }).await;
            }
        }
    }

    /// A volume in Docker's form, or null.
    fn volume(&self, view: &View, name: &str) -> Value {
        volumes::inspect(self.context(), view, name).unwrap_or_default()
    }

    /// Docker's description of the pod with this name.
    pub async fn inspect(&self, name: &str) -> Result<Value, ApiError> {
        let target = Target { kind: Pod::KIND, namespace: self.namespace, name };
        let view = self.server.objects.view(Freshness::Linearizable).await?;
        let pod = get_shared(&view, Pod::KIND, self.namespace, name).ok_or_else(|| target.not_found())?;
        Ok(self.describe(&view, &pod).await)
    }

    pub async fn describe(&self, view: &View, pod: &Object) -> Value {
        let lookup =
            details(&self.server.images, view, inspect::image_key(pod, &pod.0["spec"]["containers"][0]));
        let image = if self.may_see_images() {
            tokio::time::timeout(IMAGE_TIMEOUT, lookup).await.ok().and_then(Result::ok)
        } else {
            None
        };

        let context = inspect::Context {
            image: image.as_ref().map_or(&Value::Null, |image| &image.config["config"]),
            volume: &|claim| self.volume(view, claim),
            network_id: &|name| crate::docker::networks::id(view, name).unwrap_or_default(),
            find_container: &|name_or_id| self.find_container(view, name_or_id).ok(),
            now: clock::wall(),
        };

        let mut description = inspect::container(pod, &context);
        crate::docker::networks::restore_names(view, &mut description);
        description
    }

    /// Changes the name by which commands and DNS find a container. Its pod keeps its name.
    pub async fn rename(&self, name: &str, new_name: &str) -> Result<Written, ApiError> {
        let objects = self.context().writer(Pod::KIND);
        let target = Target { kind: Pod::KIND, namespace: self.namespace, name };
        let pod = objects.get(target, Freshness::Linearizable).await?;
        let new_name = new_name.trim_start_matches('/');
        let refusal = match names::of_object(new_name) {
            Err(why) => why,
            _ if !pod.annotation_is_true(containers::CONTAINER) => {
                format!("{name} was not created by 'skein run', and a pod cannot be renamed")
            }
            _ if names::display_name(&pod.0) == new_name => {
                format!("the container already has the name {new_name}")
            }
            _ if objects.store.view().version() < features::CONTAINERS => {
                "renaming needs every node to run this release: finish the upgrade ('skein cluster status')"
                    .into()
            }
            Ok(_) => {
                let patch = json!({"metadata": {"uid": pod.uid(), "annotations": {NAME: new_name}}});
                return objects
                    .patch(target, PatchFormat::Merge, &patch.into(), WriteOptions::default())
                    .await;
            }
        };

        Err(ApiError::BadRequest(refusal))
    }
}

/// Nothing is emulated, so a platform selects the node.
fn require_platform(view: &View, pod: &mut Object, platform: &str) -> Result<(), String> {
    let architecture = match platform.to_lowercase().trim_start_matches("linux/") {
        "linux" => return Ok(()),
        "amd64" | "x86_64" | "amd64/v1" => "amd64",
        "arm64" | "aarch64" | "arm64/v8" => "arm64",
        _ => return Err(format!("--platform {platform} is not supported: use linux/amd64 or linux/arm64")),
    };

    let node = get_shared(view, Node::KIND, "", Pod::of(pod).spec().node_name());
    match node.as_ref().and_then(|node| node.label(ARCHITECTURE_LABEL)) {
        Some(node_architecture) if node_architecture != architecture => Err(format!(
            "--platform {platform}: the node is linux/{node_architecture}, and skein does not emulate; choose another with '--node any'"
        )),
        _ => {
            pod.set(&["spec", "nodeSelector", ARCHITECTURE_LABEL], json!(architecture));
            Ok(())
        }
    }
}
