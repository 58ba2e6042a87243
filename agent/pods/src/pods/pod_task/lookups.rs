//! Looks up the cluster objects that a pod's containers use, when a container starts and when ConfigMaps
//! change.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use agent_cluster::keyring::trust::Trust;
use agent_cluster::store::{self, read_object};
use agent_cluster::{clock, hardware};
use agent_cores::pods::fields;
use agent_network::network::fixed;
use agent_objects::objects::sealed::Cipher;
use api::data_references::{self, DataKind};
use api::errors::ApiError;
use api::kinds::Kind;
use api::stacks::history::mounted_files;
use api::typed::{ConfigMap, Image, Pod, PodTemplateSpec, Secret, Service};
use api::{Object, keys, service_accounts};
use control::features;
use runtime::state::{ContainerStatus, PodState};
use serde_json::json;
use tokio::sync::watch;
use tracing::warn;

use super::PodTask;
use crate::pods::dependencies::Obstacles;
use crate::pods::spec::{self, PodContext};
use crate::pods::tokens::TokenReader;
use crate::pods::{PodHost, dependencies, volumes};

/// Shared by a pod's task and the tasks that start its containers.
#[derive(Clone)]
pub(super) struct Lookups {
    host: Arc<PodHost>,
    /// Reads the Secrets that the pod names.
    cipher: watch::Sender<Cipher>,
    pub(super) tokens: TokenReader,
}

impl Lookups {
    pub(super) fn new(host: Arc<PodHost>, tokens: TokenReader) -> Lookups {
        Lookups { host, cipher: watch::Sender::new(Cipher::default()), tokens }
    }

    /// Calls `read` with the pod's context, from the newest local state.
    pub(super) fn with_context<T>(&self, pod: &Object, read: impl FnOnce(&PodContext<'_>) -> T) -> T {
        let view = self.host.cluster.store.view();
        let stored = |kind: &Kind, name: &str| view.get(keys::object(kind, pod.namespace(), name).as_bytes());
        let stack_files = mounted_files(PodTemplateSpec::of(pod));
        let entry = |kind: &Kind, name: &str| {
            let file = stack_files.iter().find(|file| file.kind == kind && file.name == name);
            file.and_then(|file| stored(kind, &file.copy_name)).or_else(|| stored(kind, name))
        };

        let config_map = |name: &str| match entry(ConfigMap::KIND, name) {
            // A pod can be a moment ahead of the controller that creates it.
            None if name == service_accounts::ROOT_CA => {
                Some(Object(json!({"data": {"ca.crt": Trust::current(&self.host.cluster, &view).roots()}})))
            }
            stored_entry => read_object(stored_entry?),
        };

        let secret = |name: &str| self.cipher.borrow().read(entry(Secret::KIND, name)?).ok();
        let services = |namespace: &str| store::list(&view, Service::KIND, Some(namespace));
        let host_ip = self.host.cluster.host_ip();
        let pod_address = self.host.addresses.get(pod.uid()).map(|address| address.to_string());
        let is_host_network = Pod::of(pod).spec().host_network();

        read(&PodContext {
            config_map: &config_map,
            secret: &secret,
            token: &|projection| self.tokens.get(projection).map(Some),
            services: &services,
            volume_image: &|_| None,
            pod_ip: &if is_host_network { host_ip.clone() } else { pod_address.unwrap_or_default() },
            host_ip: &host_ip,
            node: self.host.cluster.name(),
            memory_bytes: hardware::memory_bytes(),
            cpus: hardware::cpus(),
        })
    }

    /// Loads the data keys if the pod refers to Secrets.
    pub(super) async fn load_data_keys(&self, pod: &Object) -> Result<(), ApiError> {
        let view = self.host.cluster.store.view();
        let cipher = self.cipher.borrow().clone();
        if view.version() >= features::SECRETS
            && (cipher.is_empty() || cipher.is_outdated(&view))
            && (data_references::of_pod(pod).any(|reference| reference.kind == DataKind::Secret)
                || !dependencies::pull_secrets(pod, &view).is_empty())
        {
            self.cipher.send_replace(self.host.objects.cipher(Secret::KIND).await?);
        }

        Ok(())
    }
}

impl PodTask {
    /// Subscribes to the objects that the pod now depends on. A new one counts as changed, so no write is missed.
    pub(super) fn subscribe(&mut self) {
        let obstacles = Obstacles { is_held: self.is_held, has_failed: !self.waiting.is_empty() };
        let pod = self.pod.borrow().clone();
        let store = &self.cluster.store;
        let pod_dependencies =
            pod.map(|pod| dependencies::of(&pod, &store.view(), obstacles)).unwrap_or_default();
        if std::mem::replace(&mut self.follows_all_images, pod_dependencies.all_images)
            != pod_dependencies.all_images
        {
            self.changes =
                store.subscribe().kinds(pod_dependencies.all_images.then_some(Image::KIND).as_slice());
        }

        // Another pod may claim one of its addresses before that has been reported.
        let leases = self.host.addresses.leases(self.uid.as_str()).into_iter().map(|lease| lease.address);
        let address_claim_keys =
            leases.filter(|address| !self.cluster.network().pod_cidr.contains(*address)).map(fixed::key);
        let keys = pod_dependencies.keys.into_iter().chain(self.awaited_key.clone());
        self.changes.set_keys(keys.chain(address_claim_keys));
    }

    /// Sets the CPU weight of a pod that the first release created with the highest weight, which would
    /// starve newer pods.
    pub(super) async fn set_cpu_weight(&self) {
        let Some(pod) = self.pod.borrow().clone() else { return };
        let containers = spec::cpu_shares_by_container(&pod);
        let total = containers.iter().map(|(_, shares)| shares).sum();
        if let Err(error) = self.host.runtime.set_cpu_weights(&self.uid, total, containers).await {
            warn!(pod = pod.name(), %error, "cannot update the pod's CPU weight");
        }
    }

    /// Updates the files that running containers mount from ConfigMaps, Secrets, tokens and pod fields.
    pub(super) async fn update_generated_files(&mut self, pod: &Object, state: Option<&PodState>) {
        let containers = state.map(|state| state.containers.as_slice()).unwrap_or(&[]);
        if containers.is_empty() {
            return;
        }
        self.tokens.save();
        if self.lookups.load_data_keys(pod).await.is_err() {
            self.needs_retry = !Pod::of(pod).has_ended();
            return;
        }

        // The update in flight wakes this task when it ends.
        let Ok(mut hashes) = self.file_hashes.clone().try_lock_owned() else { return };

        let mut updates = Vec::new();
        for container in
            containers.iter().filter(|container| matches!(container.status, ContainerStatus::Running(_)))
        {
            let spec = fields::container(pod, container.name.as_str());
            let contents =
                self.lookups.with_context(pod, |context| volumes::generated_files(pod, spec, context));

            let mut hasher = DefaultHasher::new();
            contents.hash(&mut hasher);
            if hashes.insert(container.name.clone(), hasher.finish()) != Some(hasher.finish()) {
                updates.extend(
                    contents.into_iter().map(|(volume, files)| (container.name.clone(), volume, files)),
                );
            }
        }
        if updates.is_empty() {
            return;
        }

        let runtime = self.host.runtime.clone();
        let uid = self.uid.clone();
        let wake = self.wake.clone();
        let pod_name = self.display_name();
        let group = spec::volume_group(pod);

        // The runtime delays an update while it starts another container, which a stalled volume can block.
        clock::spawn_in_span(async move {
            let mut has_failed = false;
            for (container, volume, files) in updates {
                if let Err(error) = runtime.replace_files(&uid, &container, &volume, files, group).await {
                    warn!(pod = %pod_name, %error, "cannot update the files of a volume; retrying");
                    hashes.remove(&container);
                    has_failed = true;
                }
            }

            if has_failed {
                tokio::time::sleep(super::MAX_RETRY_DELAY).await;
            }
            drop(hashes);
            wake.notify_one();
        });
    }
}
