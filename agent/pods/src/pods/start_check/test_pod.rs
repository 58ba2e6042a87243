//! Starts and removes a pod that needs nothing from a user: it stores an image, creates a sandbox, attaches that to the
//! network, and starts a container.
//!
//! The pod has no API object, so a restarted agent removes it like any other unknown pod.

use std::io;
use std::sync::Arc;

use agent_cluster::clock;
use agent_network::network::{self, BUILD_STEP_PREFIX, networks};
use api::Object;
use images::{ImageStore, TestImage};
use runtime::ids::{ContainerName, PodUid};
use runtime::spec::{ContainerSpec, PodSpec};
use serde_json::json;
use tracing::{debug, info};

use crate::pods::addresses::AddressError;
use crate::pods::{PodHost, limits};

const NAME: &str = "skein-test-pod";
const NAMESPACE: &str = "kube-system";
/// The longest error that is reported, in characters.
const MAX_ERROR_LENGTH: usize = 500;

pub struct TestPod {
    host: Arc<PodHost>,
    /// The same for all tests, so that those that cannot be removed do not pile up.
    uid: String,
}

impl TestPod {
    pub fn new(host: Arc<PodHost>) -> TestPod {
        // Like a build step, it is exempt from NetworkPolicies.
        TestPod { host, uid: format!("{BUILD_STEP_PREFIX}test-{}", clock::uuid()) }
    }

    pub async fn run(&self) -> Result<(), String> {
        let uid = PodUid::new(self.uid.as_str()).map_err(|error| error.to_string())?;
        let image = Arc::new(TestImage::new().map_err(|error| error.to_string())?);

        let result = self.start(&uid, &image).await;
        if let Err(error) = self.remove(&uid, &image).await {
            debug!(%error, "cannot remove the test pod");
        }

        if result.is_ok() {
            info!("a test pod has started");
        }
        result.map_err(|error| {
            let text = error.to_string().replace(&format!("pod {uid}: "), "");
            text.chars().take(MAX_ERROR_LENGTH).collect()
        })
    }

    async fn start(&self, uid: &PodUid, image: &Arc<TestImage>) -> io::Result<()> {
        let PodHost { cluster, runtime, .. } = &*self.host;
        self.change_store(image, TestImage::add_to).await?;

        let pod = Object(json!({"metadata": {"name": NAME, "namespace": NAMESPACE}}));
        let mut spec = PodSpec::new(uid.clone(), NAMESPACE, NAME);
        spec.pids_limit = limits::pids_limit(&pod, cluster.config.pod_max_pids).map_err(io::Error::other)?;
        spec.shares_memory_limit = agent_cluster::memory::is_protected(&cluster.store.view());
        self.create_sandbox(&pod, spec).await?;

        let name = ContainerName::new(NAME).map_err(io::Error::other)?;
        let container = ContainerSpec::new(name, image.manifest);
        runtime.start_container(uid, container).await.map(drop).map_err(io::Error::other)
    }

    async fn create_sandbox(&self, pod: &Object, spec: PodSpec) -> io::Result<()> {
        let PodHost { cluster, runtime, fabric, addresses, .. } = &*self.host;
        let sandbox = runtime.create_pod(spec.clone()).await.map_err(io::Error::other)?;
        let Some(netns) = sandbox.network_namespace else { return Ok(()) };

        // A network that is missing or full says nothing about the node.
        let Ok(block) = networks::block_for(&cluster.store.view(), pod, cluster.identity.member.block) else {
            return Ok(());
        };
        let address = match addresses.allocate(&self.uid, block) {
            Ok(address) => address,
            Err(AddressError::Exhausted(_)) => return Ok(()),
            Err(error) => return Err(io::Error::other(error)),
        };

        fabric.attach(network::local_pod(&spec, address, netns)).await.map_err(io::Error::other)
    }

    async fn remove(&self, uid: &PodUid, image: &Arc<TestImage>) -> io::Result<()> {
        let PodHost { runtime, fabric, addresses, .. } = &*self.host;
        fabric.detach(&self.uid).await;
        addresses.release(&self.uid);

        runtime.remove_pod(uid).await.map_err(io::Error::other)?;
        self.change_store(image, TestImage::remove_from).await
    }

    async fn change_store(
        &self,
        image: &Arc<TestImage>,
        change: fn(&TestImage, &ImageStore) -> io::Result<()>,
    ) -> io::Result<()> {
        let store = self.host.runtime.images().clone();
        let image = image.clone();

        clock::blocking(move || change(&image, &store)).await?
    }
}
