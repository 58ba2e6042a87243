//! Chooses the image that a container starts from, and the images of its volumes.
//!
//! A container created by `skein run` keeps its image, and so does a stack's revision. For other pods, the pull policy determines whether to
//! contact the registry, and failed pulls are retried with a back-off.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cores::pods::fields::first_container;
use agent_disks::disks::pinned::digest_reference;
use agent_disks::images::copies::is_lost;
use agent_disks::images::pulls::PullRequest;
use agent_disks::images::{ImageError, find, has_digest, is_built_locally, parse_name, platforms, private};
use agent_objects::objects::holds;
use agent_objects::objects::image_records::credentials_of_secret;
use api::typed::{Container, Image, Pod, PodTemplateSpec, PullPolicy, Volume};
use api::{Object, containers};
use control::{features, revision_images};
use images::Digest;
use images::registry::Credential;
use runtime::ids::PodUid;
use tokio::task::{JoinError, JoinHandle};

use super::ActionError;
use super::lookups::Lookups;
use crate::pods::PodHost;
use crate::pods::dependencies::pull_secrets;
use crate::pods::status::{self, Reason};

/// The back-off after the first failed pull. It doubles with each further failure.
const INITIAL_BACK_OFF_MS: u64 = 10_000;
const MAX_BACK_OFF_MS: u64 = 300_000;

/// How long a start waits for a pull before it checks whether the pod or the cluster's images have changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One container's pulls, by the image's name.
#[derive(Default)]
struct PullState {
    in_flight: BTreeMap<String, Pull>,
    failed: BTreeMap<String, Failure>,
    /// Failed proofs of access to the cluster's copy, by the name in its record.
    access_failures: BTreeMap<String, Failure>,
}

struct Pull {
    request: PullRequest,
    started_ms: u64,
    /// The digest that the name resolved to before the pull.
    previous_digest: Option<String>,
    /// It outlives the pod, because other pods may need the image.
    task: JoinHandle<Result<Object, ImageError>>,
}

struct Failure {
    request: PullRequest,
    message: String,
    back_off_ms: u64,
    until_ms: u64,
}

impl PullState {
    /// The last error, during the back-off. A request with other credentials is not delayed.
    fn back_off_error(&self, request: &PullRequest, now: u64) -> Option<ImageError> {
        let failure = self
            .failed
            .get(&request.reference)
            .filter(|failure| failure.request == *request && now < failure.until_ms)?;
        Some(ImageError::NotPulled { reference: request.reference.clone(), why: failure.message.clone() })
    }

    fn failed(&mut self, request: PullRequest, why: &str, now: u64) {
        record_back_off(&mut self.failed, request, why, now);
    }
}

fn record_back_off(failures: &mut BTreeMap<String, Failure>, request: PullRequest, why: &str, now: u64) {
    let previous_failure = failures.get(&request.reference).filter(|failure| failure.request == request);
    let back_off_ms = previous_failure
        .map_or(INITIAL_BACK_OFF_MS, |failure| (failure.back_off_ms * 2).min(MAX_BACK_OFF_MS));
    let failure = Failure { message: why.into(), back_off_ms, until_ms: now + back_off_ms, request };
    failures.insert(failure.request.reference.clone(), failure);
}

/// Gets the images of one container.
pub(super) struct Puller {
    cluster: Arc<Cluster>,
    host: Arc<PodHost>,
    uid: PodUid,
    lookups: Lookups,
    pull_state: PullState,
    /// By the volume's name. They are not resolved again while the start waits for another image.
    resolved_volumes: BTreeMap<String, Digest>,
}

impl Puller {
    pub(super) fn new(host: Arc<PodHost>, uid: PodUid, lookups: Lookups) -> Puller {
        Puller {
            cluster: host.cluster.clone(),
            host,
            uid,
            lookups,
            pull_state: PullState::default(),
            resolved_volumes: BTreeMap::new(),
        }
    }

    /// The images of the volumes that a container mounts, by the volume's name.
    pub(super) async fn volume_images(
        &mut self,
        pod: &Object,
        container: Container<'_>,
        last_reason: Option<Reason>,
    ) -> Result<BTreeMap<String, Digest>, ActionError> {
        let is_mounted =
            |volume: &Volume<'_>| container.volume_mounts().any(|mount| mount.name() == volume.name());
        let volumes = Pod::of(pod).spec().volumes().filter(|volume| volume.image().exists());
        let volumes: Vec<Volume<'_>> = volumes.filter(is_mounted).collect();

        // An older node would admit the pod without checking its access to the image.
        if !volumes.is_empty() && self.cluster.store.view().version() < features::IMAGE_VOLUMES {
            return Err(ActionError::Container {
                name: container.name().into(),
                reason: Reason::CreateContainerConfigError,
                message: "image volumes need skein 0.3.0 or later on every node: run 'skein upgrade'".into(),
            });
        }

        for volume in volumes {
            let result = self.volume_image(pod, volume).await;
            let digest = result.map_err(|error| {
                start_error(container.name(), volume.image().reference(), last_reason, error)
            })?;
            self.resolved_volumes.insert(volume.name().into(), digest);
        }

        Ok(self.resolved_volumes.clone())
    }

    /// A volume keeps its image for the life of the pod, so all its containers see the same files.
    async fn volume_image(&mut self, pod: &Object, volume: Volume<'_>) -> Result<Digest, ImageError> {
        let mounted =
            self.host.runtime.pod(&self.uid).await.map(|state| state.spec.volume_images).unwrap_or_default();
        let mounted =
            mounted.into_iter().find(|(name, _)| name.as_str() == volume.name()).map(|(_, digest)| digest);

        if let Some(digest) = mounted.or(self.resolved_volumes.get(volume.name()).copied())
            && self.is_local(digest).await
        {
            return Ok(digest);
        }

        // No container has an empty name, so none of their images stands in for this one.
        let policy = volume.image().pull_policy().or(PullPolicy::IfNotPresent);
        self.choose_by_policy(pod, "", volume.image().reference(), policy).await
    }

    /// `last_reason` is why the container's previous start failed.
    pub(super) async fn image(
        &mut self,
        pod: &Object,
        container: Container<'_>,
        last_reason: Option<Reason>,
    ) -> Result<Digest, ActionError> {
        let name = container.name();
        let reference = container.image();
        let policy = container.image_pull_policy().or(PullPolicy::IfNotPresent);

        let result = match self.pinned_digest(pod, name, reference).await {
            Some(digest) => match self.get_pinned(pod, digest, reference, policy).await {
                // The container has files here, and its image is gone from this disk and from every reachable node.
                // An image that is loaded under the same name is the only way to start it with those files.
                Err(ImageError::NoHolder { .. }) if self.last_image(pod, name, reference).await.is_some() => {
                    let result = self.choose_by_policy(pod, name, reference, policy).await;
                    if let Some(replacement) =
                        result.as_ref().ok().filter(|replacement| **replacement != digest)
                    {
                        let message = format!(
                            "No reachable node has the container's image {digest}: starting it from {replacement}, the current {reference}"
                        );
                        Report::warning(Pod::KIND, pod, "ImageReplaced", &message)
                            .send_in_background(&self.cluster);
                    }

                    result
                }
                pinned => pinned,
            },
            None => self.get_for_revision(pod, name, reference, policy).await,
        };

        result.map_err(|error| start_error(name, reference, last_reason, error))
    }

    /// Gets the image that the pod's revision is pinned to. Without a pin, the name decides.
    async fn get_for_revision(
        &mut self,
        pod: &Object,
        name: &str,
        reference: &str,
        policy: PullPolicy<'_>,
    ) -> Result<Digest, ImageError> {
        let view = self.cluster.store.view();
        let Some(digest) =
            revision_images::pinned_digest(&view, pod.namespace(), PodTemplateSpec::of(pod), reference)
        else {
            return self.choose_by_policy(pod, name, reference, policy).await;
        };

        match holds::record(&view, digest) {
            Some(image) if !is_lost(&image) || is_built_locally(&image) => {
                self.unpack(pod, &image, policy).await
            }
            // Its registry may still have it.
            _ => self.choose_by_policy(pod, name, &digest_reference(reference, digest), policy).await,
        }
    }

    /// The image that a container of `skein run` is pinned to. The runtime's record is newer than the pod's status.
    async fn pinned_digest(&self, pod: &Object, name: &str, reference: &str) -> Option<Digest> {
        if !pod.annotation_is_true(containers::CONTAINER) || first_container(pod).name() != name {
            return None;
        }
        self.last_image(pod, name, reference).await.or_else(|| containers::image(pod)?.parse().ok())
    }

    /// Gets exactly this image: from the cluster, from this node's disk, or else from its registry.
    async fn get_pinned(
        &mut self,
        pod: &Object,
        digest: Digest,
        reference: &str,
        policy: PullPolicy<'_>,
    ) -> Result<Digest, ImageError> {
        let by_digest = digest_reference(reference, &digest.to_string());
        let image = match holds::record(&self.cluster.store.view(), &digest.to_string()) {
            Some(image) => image,
            None if self.is_local(digest).await => return Ok(digest),
            None if policy == PullPolicy::Never => return Err(ImageError::Never { reference: by_digest }),
            None => self.pull(pod, &by_digest, None).await?,
        };

        self.unpack(pod, &image, policy).await
    }

    async fn choose_by_policy(
        &mut self,
        pod: &Object,
        name: &str,
        reference: &str,
        policy: PullPolicy<'_>,
    ) -> Result<Digest, ImageError> {
        let cluster_image = find(&self.cluster.store.view(), reference);
        // An image that the cluster has lost is pulled again.
        let is_present = |cluster_image: &Object| {
            policy == PullPolicy::Never || (policy != PullPolicy::Always && !is_lost(cluster_image))
        };
        if let Some(cluster_image) = cluster_image
            .as_ref()
            .filter(|cluster_image| is_present(cluster_image) || is_built_locally(cluster_image))
        {
            // The state may show the image before its pull has ended.
            if !platforms::is_pending(cluster_image, api::ARCHITECTURE) {
                for name in [reference, Image::of(cluster_image).spec().reference()] {
                    if let Some(pull) = self.pull_state.in_flight.remove(name) {
                        self.report_pulled(pod, &pull, cluster_image);
                    }
                }
            }

            return self.unpack(pod, cluster_image, policy).await;
        }

        // A container restarts from this node's copy if its image was removed from the cluster.
        let local_digest =
            if cluster_image.is_none() { self.last_local_image(pod, name, reference).await } else { None };
        match (policy, local_digest) {
            (PullPolicy::IfNotPresent | PullPolicy::Never, Some(local_digest)) => return Ok(local_digest),
            (PullPolicy::Never, None) => return Err(ImageError::Never { reference: reference.into() }),
            _ => {}
        }

        let image = match (self.pull(pod, reference, cluster_image.as_ref()).await, local_digest) {
            (Err(error @ ImageError::Pulling { .. }), _) => return Err(error),
            (Err(_), Some(local_digest)) => return Ok(local_digest),
            (Err(error), None) => {
                let Some(cluster_image) = cluster_image else { return Err(error) };
                if let ImageError::NotPulled { why, .. } = error {
                    let message = format!(
                        "Using the cluster's copy of image \"{reference}\", which may be outdated: {why}"
                    );
                    Report::normal(Pod::KIND, pod, "Pulled", &message).send_in_background(&self.cluster);
                }

                cluster_image
            }
            (Ok(image), _) => image,
        };

        self.unpack(pod, &image, policy).await
    }

    /// Unpacks an image. Pulls this node's architecture first if the cluster had no such node when it got the image.
    async fn unpack(
        &mut self,
        pod: &Object,
        image: &Object,
        policy: PullPolicy<'_>,
    ) -> Result<Digest, ImageError> {
        self.check_access(pod, image).await?;
        let spec = Image::of(image).spec();
        let mut completed_image = None;
        if policy != PullPolicy::Never && platforms::is_pending(image, api::ARCHITECTURE) {
            completed_image = match (self.pull(pod, spec.reference(), None).await, platforms::mismatch(image))
            {
                (Err(ImageError::NotPulled { why, .. }), Some(mismatch)) => {
                    return Err(ImageError::PlatformNotPulled { mismatch: mismatch.into(), why });
                }
                // A container's image may have lost its name to another one.
                (pulled_image, _) => Some(pulled_image?)
                    .filter(|pulled_image| Image::of(pulled_image).spec().index() == spec.index()),
            };
        }

        let image = completed_image.as_ref().unwrap_or(image);
        let digest = self.host.images.ensure_unpacked(image).await?;

        if let Some(mismatch) = platforms::mismatch(image) {
            Report::warning(Pod::KIND, pod, "ImagePlatformMismatch", &mismatch.to_string())
                .send_in_background(&self.cluster);
        }

        Ok(digest)
    }

    /// Fails if the image is another tenant's. A pod that has already run it may restart.
    async fn check_access(&mut self, pod: &Object, image: &Object) -> Result<(), ImageError> {
        if !private::needs_proof(&self.cluster.store.view(), image, pod.namespace()) {
            return Ok(());
        }

        let state = self.host.runtime.pod(&self.uid).await;
        if state
            .iter()
            .flat_map(|state| &state.containers)
            .any(|container| has_digest(image, &container.image.to_string()))
        {
            return Ok(());
        }

        let reference = Image::of(image).spec().reference();
        let name = parse_name(reference)?;
        let private_error = |why| ImageError::Private { reference: reference.into(), why };
        let request = PullRequest {
            reference: reference.into(),
            keys: self.pull_credentials(pod).await.0,
            node_logins: self.host.images.logins.has_any(&name, pod.namespace()).await,
            ..Default::default()
        };

        let last_failure = self.pull_state.access_failures.get(reference);
        if let Some(last_failure) = last_failure
            .filter(|last_failure| last_failure.request == request && clock::millis() < last_failure.until_ms)
        {
            return Err(private_error(last_failure.message.clone()));
        }

        let proof = self.host.images.prove_pod_access(image, pod.namespace(), &request.keys).await;
        proof
            .map_err(|why| why + self.login_hint().as_str())
            .inspect_err(|why| {
                record_back_off(&mut self.pull_state.access_failures, request, why, clock::millis())
            })
            .map_err(private_error)
    }

    /// Pulls the image, unless it is in back-off. Must be called again while the pull is in flight.
    async fn pull(
        &mut self,
        pod: &Object,
        reference: &str,
        cluster_image: Option<&Object>,
    ) -> Result<Object, ImageError> {
        let mut pull = match self.pull_state.in_flight.remove(reference) {
            Some(pull) => pull,
            None => self.begin_pull(pod, reference, cluster_image).await?,
        };
        let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut pull.task).await else {
            self.pull_state.in_flight.insert(reference.into(), pull);
            return Err(ImageError::Pulling { reference: reference.into() });
        };

        let join_error =
            |error: JoinError| ImageError::NotPulled { reference: reference.into(), why: error.to_string() };
        let mut result = result.map_err(join_error).flatten();
        match &mut result {
            Ok(image) => self.report_pulled(pod, &pull, image),
            Err(ImageError::NotPulled { why, .. }) => {
                why.push_str(&self.login_hint());
                self.pull_state.failed(pull.request, why, clock::millis())
            }
            _ => {}
        }
        result
    }

    fn login_hint(&self) -> String {
        self.host.images.logins.invalid_file_hint(self.cluster.name())
    }

    fn report_pulled(&self, pod: &Object, pull: &Pull, image: &Object) {
        if pull.previous_digest.as_deref() != Some(Image::of(image).spec().digest()) {
            let took = Duration::from_millis(clock::millis().saturating_sub(pull.started_ms));
            let message = format!("Successfully pulled image \"{}\" in {took:.1?}", pull.request.reference);
            Report::normal(Pod::KIND, pod, "Pulled", &message).send_in_background(&self.cluster);
        }
    }

    async fn begin_pull(
        &mut self,
        pod: &Object,
        reference: &str,
        cluster_image: Option<&Object>,
    ) -> Result<Pull, ImageError> {
        let refresh = cluster_image.is_some();
        let before = cluster_image.map(|cluster_image| Image::of(cluster_image).spec().digest().to_string());
        let name = parse_name(reference)?;

        let (keys, warnings) = self.pull_credentials(pod).await;
        let node_logins = self.host.images.logins.has_any(&name, pod.namespace()).await;
        let namespace = (node_logins || !keys.is_empty()).then(|| pod.namespace().into());
        let request =
            PullRequest { reference: reference.into(), keys, refresh, typed: false, namespace, node_logins };
        if let Some(error) = self.pull_state.back_off_error(&request, clock::millis()) {
            return Err(error);
        }

        for message in warnings {
            Report::warning(Pod::KIND, pod, "FailedToRetrieveImagePullSecret", &message)
                .send_in_background(&self.cluster);
        }

        if !refresh {
            let message = format!("Pulling image \"{reference}\"");
            Report::normal(Pod::KIND, pod, "Pulling", &message).send_in_background(&self.cluster);
        }

        let images = self.host.images.clone();
        let task_request = request.clone();
        let task = clock::spawn_in_span(async move { images.pull(&task_request).await });

        Ok(Pull { request, started_ms: clock::millis(), previous_digest: before, task })
    }

    /// The credentials in the pod's pull secrets, and a warning for each unusable secret.
    async fn pull_credentials(&mut self, pod: &Object) -> (Vec<Credential>, Vec<String>) {
        let mut keys = Vec::new();
        let mut warnings = Vec::new();
        let secrets = pull_secrets(pod, &self.cluster.store.view());
        if secrets.is_empty() {
            return (keys, warnings);
        }

        let load_result = self.lookups.load_data_keys(pod).await;
        for name in &secrets {
            let secret = self.lookups.with_context(pod, |context| (context.secret)(name));
            if let Some(credentials) = secret.as_ref().and_then(credentials_of_secret) {
                keys.extend(credentials);
                continue;
            }

            let cause = match (&load_result, secret) {
                (Err(error), _) => error.to_string(),
                (_, None) => "it does not exist in the pod's namespace".into(),
                (_, Some(_)) => "it has no valid .dockerconfigjson or .dockercfg".into(),
            };

            warnings.push(format!("Cannot use the image pull secret {name}: {cause}"));
        }

        (keys, warnings)
    }

    /// The image of the container's last attempt, if it had this name and this node still has it.
    async fn last_local_image(&self, pod: &Object, name: &str, reference: &str) -> Option<Digest> {
        let image = self.last_image(pod, name, reference).await?;
        self.is_local(image).await.then_some(image)
    }

    /// The image of the container's last attempt, if it had this name.
    async fn last_image(&self, pod: &Object, name: &str, reference: &str) -> Option<Digest> {
        let state = self.host.runtime.pod(&self.uid).await?;
        let last_attempt = state.containers.iter().find(|state| state.name.as_str() == name)?;
        status::running_image_name(pod, last_attempt)
            .is_none_or(|image| image == reference)
            .then_some(last_attempt.image)
    }

    async fn is_local(&self, image: Digest) -> bool {
        let store = self.host.images.store.clone();
        clock::blocking(move || store.unpacked(&image).is_ok()).await.unwrap_or(false)
    }
}

/// Why a container cannot start without this image.
fn start_error(
    container: &str,
    reference: &str,
    last_reason: Option<Reason>,
    error: ImageError,
) -> ActionError {
    let is_retry = matches!(last_reason, Some(Reason::ErrImagePull | Reason::ImagePullBackOff));
    let (reason, message) = match error {
        ImageError::Pulling { .. } => return ActionError::ImagePending,
        ImageError::Never { .. } => (Reason::ErrImageNeverPull, error.to_string()),
        error if is_retry => {
            (Reason::ImagePullBackOff, format!("Back-off pulling image \"{reference}\": {error}"))
        }
        error => (Reason::ErrImagePull, error.to_string()),
    };

    ActionError::Container { name: container.into(), reason, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_pulls_back_off_unless_the_credentials_change() {
        let request = |refresh| PullRequest { reference: "a:1".into(), refresh, ..Default::default() };
        let mut pulls = PullState::default();
        assert!(pulls.back_off_error(&request(false), 0).is_none());

        pulls.failed(request(false), "gone", 0);
        assert!(
            pulls
                .back_off_error(&request(false), 9_999)
                .unwrap()
                .to_string()
                .starts_with("gone; image a:1 is not")
        );

        assert!(pulls.back_off_error(&request(true), 0).is_none(), "another request");
        assert!(pulls.back_off_error(&request(false), 10_000).is_none());

        pulls.failed(request(false), "gone", 10_000);
        assert!(pulls.back_off_error(&request(false), 29_999).is_some());

        for _ in 0..10 {
            pulls.failed(request(false), "gone", 0);
        }

        assert!(pulls.back_off_error(&request(false), MAX_BACK_OFF_MS).is_none());
    }
}
