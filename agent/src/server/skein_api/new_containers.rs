//! Creates, inspects and renames Docker-style containers. The crate `container` translates; this supplies what it needs
//! to know of the cluster, as far as the caller may see it, and stores the result.

use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::containers::{self, ANONYMOUS, ATTACHED, NAME, NAMED, lifecycle, names};
use api::errors::ApiError;
use api::kinds::Kind;
use api::patch::PatchFormat;
use api::typed::{Namespace, Network, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use api::{Object, keys, network};
use container::create::{self, Translation, VolumeRequest};
use container::{inspect, labels, lookup};
use raft_store::{View, version};
use serde_json::{Value, json};

use super::images::details;
use crate::access::{Attributes, Caller};
use crate::clock;
use crate::objects::delete::DeleteOptions;
use crate::objects::guards::all;
use crate::objects::{Freshness, Target, WriteOptions, Written, container_claims};
use crate::server::ApiServer;
use crate::server::docker_api::socket::DOCKERS;
use crate::server::path::Query;
use crate::store::shared_object;

/// The field manager of the objects that are written here.
const MANAGER: &str = "skein";
const ARCHITECTURE: &str = "kubernetes.io/arch";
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
    pub fn of(query: &Query) -> Options<'_> {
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

/// A caller's requests in one namespace.
pub struct Scope<'a> {
    pub server: &'a ApiServer,
    pub caller: &'a Arc<Caller>,
    pub namespace: &'a str,
}

fn stored(view: &View, kind: &Kind, namespace: &str, name: &str) -> Option<Arc<Object>> {
    shared_object(view.get(keys::object(kind, namespace, name).as_bytes())?)
}

impl Scope<'_> {
    fn may(&self, verb: &str, kind: &Kind, name: &str) -> bool {
        self.caller
            .may(&Attributes::kind(verb, kind).named(if kind.namespaced { self.namespace } else { "" }, name))
    }

    fn may_see_images(&self) -> bool {
        self.caller.may(&Attributes::resource("get", "skein.dev", "images"))
    }

    pub fn objects(&self, kind: &'static Kind) -> crate::objects::Objects {
        self.server.objects.on_behalf_of(self.caller).managed_by(MANAGER, kind)
    }

    /// Creates the container's volumes, then its pod.
    pub async fn create(&self, request: Value, options: &Options<'_>) -> Result<Written, ApiError> {
        let view = self.server.objects.view(Freshness::Linearizable).await?;
        let reference = request["Image"].as_str().unwrap_or("").to_string();
        let image = match options.node_pulls || reference.is_empty() || !self.may_see_images() {
            true if request["HostConfig"]["PublishAllPorts"] == true => {
                let why = "--publish-all needs the permission to inspect images: specify the ports with -p";
                return Err(ApiError::BadRequest(why.into()));
            }
            true => None,
            false => Some(details(&self.server.images, &view, &reference).await?),
        };
        let config = image.as_ref().map_or(&Value::Null, |image| &image.config["config"]);
        let mut new = self.translate(&view, request, config, options).map_err(ApiError::BadRequest)?;
        if let Some(digest) = image.as_ref().and_then(|image| image.image["spec"]["digest"].as_str()) {
            containers::pin(&mut new.pod, digest);
        }
        // Before any volume is created.
        container_claims::claim_name(&view, self.namespace, &new.pod)?;
        let written = self.store(&view, &new).await;
        if written.as_ref().is_err_and(|error| !matches!(error, ApiError::OutcomeUnknown(_))) {
            let kind = PersistentVolumeClaim::KIND;
            for name in containers::anonymous_claims(&new.pod) {
                // The first error matters more than a failed cleanup.
                let target = Target { kind, namespace: self.namespace, name };
                let _ = self.objects(kind).delete(target, &DeleteOptions::default()).await;
            }
        }
        let Written { object, warnings } = written?;
        Ok(Written { object, warnings: [new.warnings, warnings].concat() })
    }

    fn translate(
        &self,
        view: &View,
        request: Value,
        image: &Value,
        options: &Options<'_>,
    ) -> Result<Translation, String> {
        let generated = create::generated_name(request["Image"].as_str().unwrap_or(""), clock::random_u64());
        let is_here = self.caller.user.local && options.node == Some(self.server.cluster.name());
        let context = create::Context {
            name: options.name.map_or(generated.as_str(), |name| name.strip_prefix('/').unwrap_or(name)),
            node: options.node,
            image,
            reschedule: options.reschedule,
            container: &|word| self.container(view, word),
            network: &|word| self.network(view, word),
            is_missing: &|path| is_here && !DOCKERS.contains(&path) && !Path::new(path).exists(),
            is_shared_volume: &|name| {
                names::of_object(name).is_ok_and(|claim| self.volume(view, &claim)["Options"].is_object())
            },
            new_volume_name: &|| containers::anonymous_name(clock::random_u64),
        };
        let mut new = create::translate(request, &context)?;
        // A container that mounts Docker's socket gets skein's, unless a `skein` command finds another daemon there.
        let has_daemon = || Path::new(DOCKERS[0]).metadata().is_ok_and(|file| file.file_type().is_socket());
        let volumes = new.pod.0["spec"]["volumes"].as_array_mut().into_iter().flatten();
        for path in volumes.filter_map(|volume| volume.pointer_mut("/hostPath/path")) {
            if DOCKERS.iter().any(|docker| path == docker)
                && is_here
                && (options.is_from_socket || !has_daemon())
            {
                *path = json!(self.server.cluster.config.docker_socket());
            }
        }
        if (new.needs_new_nodes || !options.start) && view.version() < version::CONTAINERS {
            return Err("these options need every node to run this release: finish the upgrade ('skein cluster status')".into());
        }
        new.pod.0["spec"]["containers"][0]["imagePullPolicy"] =
            json!(match options.pull.unwrap_or("missing") {
                "always" => "Always",
                "missing" => "IfNotPresent",
                "never" => "Never",
                other => return Err(format!("invalid --pull {other:?}: use always, missing or never")),
            });
        if let Some(platform) = options.platform {
            require_platform(view, &mut new.pod, platform)?;
        }
        if !options.start {
            lifecycle::leave_unstarted(&mut new.pod);
        } else if options.attach {
            new.pod.set_annotation(ATTACHED, "true");
        }
        Ok(new)
    }

    fn container(&self, view: &View, word: &str) -> Result<Object, String> {
        let pods = all(view, Pod::KIND, Some(self.namespace));
        let found = lookup::find(pods.iter().map(|pod| &pod.0), word)?.map(|pod| Object(pod.clone()));
        let found = found.filter(|pod| self.may("get", Pod::KIND, pod.name()));
        found.ok_or_else(|| format!("no such container: {word}; 'skein ps -a' lists containers"))
    }

    /// The name of the network with this name or ID. A caller who may not list networks learns of none.
    fn network(&self, view: &View, word: &str) -> Result<String, String> {
        if word.is_empty() {
            let namespace = stored(view, Namespace::KIND, "", self.namespace);
            return Ok(namespace.as_deref().and_then(network::named_by).unwrap_or(network::DEFAULT).into());
        }
        if word == network::DEFAULT || !self.may("list", Network::KIND, "") {
            return Ok(word.into());
        }
        let networks: Vec<Object> =
            all(view, Network::KIND, None).iter().map(|one| (**one).clone()).collect();
        container::network::find(&networks, word).map(|found| found.name().into())
    }

    async fn store(&self, view: &View, new: &Translation) -> Result<Written, ApiError> {
        for volume in &new.volumes {
            self.provide(view, volume, Pod::of(&new.pod).spec().node_name()).await?;
        }
        let complete = |pod: &mut Object, view: &View| {
            container_claims::claim(view, self.namespace, pod, &new.open_ports, clock::random_u64())
        };
        let (objects, pod) = (self.objects(Pod::KIND), new.pod.0.clone().into());
        match objects.create_with(Pod::KIND, self.namespace, pod, WriteOptions::default(), complete).await {
            Err(ApiError::AlreadyExists { .. }) => {
                Err(container_claims::name_in_use(names::shown(&new.pod.0)))
            }
            written => written,
        }
    }

    /// Creates a volume unless it exists. An existing one must not be on another node than the container.
    pub async fn provide(&self, view: &View, volume: &VolumeRequest, node: &str) -> Result<(), ApiError> {
        let (kind, name) = (PersistentVolumeClaim::KIND, &volume.name);
        let claim = names::of_object(name).map_err(ApiError::BadRequest)?;
        if let Some(existing) = stored(view, kind, self.namespace, &claim) {
            api::nfs::check_existing(name, &existing.0, &volume.options).map_err(ApiError::BadRequest)?;
            return match self.volume(view, &claim)["Node"].as_str().unwrap_or("") {
                own if own.is_empty() || node.is_empty() || own == node => Ok(()),
                own => Err(ApiError::BadRequest(format!(
                    "volume {name} is on node {own}: use '--node {own}' to run the container there, or run Compose on that node"
                ))),
            };
        }
        if !self.may("create", kind, "") {
            let why = format!(
                "User {:?} cannot create the container's volume in this namespace",
                self.caller.user.name
            );
            return Err(ApiError::Denied { resource: kind.resource(), name: claim, why });
        }
        let mut claim = containers::claim(&claim, if volume.is_anonymous { ANONYMOUS } else { NAMED });
        labels::store(&mut claim, labels::parse(&volume.labels));
        claim.set_annotation(NAME, name);
        api::nfs::request(&mut claim, &volume.options).map_err(ApiError::BadRequest)?;
        match self.objects(kind).create(kind, self.namespace, claim.0.into(), WriteOptions::default()).await {
            Ok(_) | Err(ApiError::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// A claim in Docker's form, or null.
    pub fn volume(&self, view: &View, name: &str) -> Value {
        let visible = |kind, namespace, name: &str| {
            stored(view, kind, namespace, name).filter(|_| self.may("get", kind, name))
        };
        let Some(claim) = visible(PersistentVolumeClaim::KIND, self.namespace, name) else {
            return Value::Null;
        };
        let bound = visible(PersistentVolume::KIND, "", claim.text("/spec/volumeName"));
        inspect::volume(&claim.0, bound.as_ref().map_or(&Value::Null, |bound| &bound.0))
    }

    /// Docker's description of the pod with this name.
    pub async fn inspect(&self, name: &str) -> Result<Value, ApiError> {
        let target = Target { kind: Pod::KIND, namespace: self.namespace, name };
        let view = self.server.objects.view(Freshness::Linearizable).await?;
        let pod = stored(&view, Pod::KIND, self.namespace, name).ok_or_else(|| target.not_found())?;
        Ok(self.describe(&view, &pod).await)
    }

    pub async fn describe(&self, view: &View, pod: &Object) -> Value {
        let lookup =
            details(&self.server.images, view, inspect::image_key(pod, &pod.0["spec"]["containers"][0]));
        let image = match self.may_see_images() {
            true => tokio::time::timeout(IMAGE_TIMEOUT, lookup).await.ok().and_then(Result::ok),
            false => None,
        };
        let context = inspect::Context {
            image: image.as_ref().map_or(&Value::Null, |image| &image.config["config"]),
            volume: &|claim| self.volume(view, claim),
            network_id: &|name| {
                stored(view, Network::KIND, "", name).map_or(String::new(), |one| containers::id(&one.0))
            },
            now: clock::wall(),
        };
        inspect::container(pod, &context)
    }

    /// Changes the name by which commands and DNS find a container. Its pod keeps its name.
    pub async fn rename(&self, name: &str, new_name: &str) -> Result<Written, ApiError> {
        let (objects, target) =
            (self.objects(Pod::KIND), Target { kind: Pod::KIND, namespace: self.namespace, name });
        let (pod, new_name) =
            (objects.get(target, Freshness::Linearizable).await?, new_name.trim_start_matches('/'));
        let refusal = match names::of_object(new_name) {
            Err(why) => why,
            _ if !containers::is(&pod, containers::CONTAINER) => {
                format!("{name} was not created by 'skein run', and a pod cannot be renamed")
            }
            _ if names::shown(&pod.0) == new_name => format!("the container already has the name {new_name}"),
            _ if objects.store.view().version() < version::CONTAINERS => {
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
    let wanted = match platform.to_lowercase().trim_start_matches("linux/") {
        "linux" => return Ok(()),
        "amd64" | "x86_64" | "amd64/v1" => "amd64",
        "arm64" | "aarch64" | "arm64/v8" => "arm64",
        _ => return Err(format!("--platform {platform} is not supported: use linux/amd64 or linux/arm64")),
    };
    let node = stored(view, Node::KIND, "", Pod::of(pod).spec().node_name());
    match node.as_ref().and_then(|node| node.label(ARCHITECTURE)) {
        Some(own) if own != wanted => Err(format!(
            "--platform {platform}: the node is linux/{own}, and skein does not emulate; choose another with '--node any'"
        )),
        _ => {
            pod.set(&["spec", "nodeSelector", ARCHITECTURE], json!(wanted));
            Ok(())
        }
    }
}
