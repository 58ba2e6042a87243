//! Keeps the cluster's copy of an image that was pulled with credentials from the pods of other tenants.
//!
//! The image's record lists the namespaces that the registry has served it to. A namespace that enforces no Pod
//! Security level is not checked, because its pods could read the image from the node's disk.

use std::path::Path;
use std::time::Duration;

use agent_objects::objects::guards::pod_security::policy;
use agent_objects::objects::image_records::{PULLED_BY, is_open_to};
use agent_objects::objects::{Target, WriteOptions};
use api::Object;
use api::pod_security::Level;
use api::reference::Reference;
use api::typed::Image;
use images::Digest;
use images::registry::{CONFIG_DIRECTORY, Credential, Registry, RegistryError};
use raft_store::View;
use tracing::debug;

use super::{Images, parse_name};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the namespace must first show that it could pull the image itself.
pub fn needs_proof(view: &View, image: &Object, namespace: &str) -> bool {
    !is_open_to(image, namespace) && policy(view, namespace).enforce.level >= Level::Baseline
}

#[derive(Debug, thiserror::Error)]
enum ProofError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("the registry did not respond")]
    Timeout,
}

async fn request_digest(image: &Reference, credentials: &[Credential]) -> Result<Digest, ProofError> {
    let registry = Registry::new(image, Path::new(CONFIG_DIRECTORY), credentials)?;
    Ok(tokio::time::timeout(TIMEOUT, registry.digest()).await.map_err(|_| ProofError::Timeout)??)
}

impl Images {
    /// Asks the image's registry for it with these credentials, and records the namespace if that succeeds.
    pub async fn prove_access(
        &self,
        image: &Object,
        namespace: &str,
        credentials: &[Credential],
    ) -> Result<(), String> {
        self.prove(image, namespace, credentials, &[]).await
    }

    /// The same for a pod, which may also use this node's logins.
    pub async fn prove_pod_access(
        &self,
        image: &Object,
        namespace: &str,
        credentials: &[Credential],
    ) -> Result<(), String> {
        self.prove(image, namespace, credentials, &[namespace]).await
    }

    /// The digest that a name has in its registry. It also tries this node's logins for these namespaces.
    pub async fn ask_registry(
        &self,
        name: &Reference,
        credentials: &[Credential],
        login_namespaces: &[&str],
    ) -> Result<Digest, String> {
        let mut logins = self.logins.select(name, login_namespaces).await;

        let mut result = request_digest(name, &logins.after(credentials)).await;
        if let Err(ProofError::Registry(error)) = &result
            && logins.renew(error).await
        {
            result = request_digest(name, &logins.after(credentials)).await;
        }

        result.map_err(|error| logins.explain(error.to_string(), self.cluster.name()))
    }

    async fn prove(
        &self,
        image: &Object,
        namespace: &str,
        credentials: &[Credential],
        login_namespaces: &[&str],
    ) -> Result<(), String> {
        let spec = Image::of(image).spec();
        let name = parse_name(spec.reference()).map_err(|error| error.to_string())?;

        let digest = if spec.index().is_empty() { spec.digest() } else { spec.index() };
        let digest_reference = parse_name(&format!("{}/{}@{digest}", name.registry(), name.path()));
        let digest_reference = digest_reference.map_err(|error| error.to_string())?;

        self.ask_registry(&digest_reference, credentials, login_namespaces).await?;

        let add_namespace = |current: &Object| {
            let mut current = current.clone();
            let is_same = Image::of(&current).spec().digest() == spec.digest();
            if is_same
                && !is_open_to(&current, namespace)
                && let Some(names) = current.annotation(PULLED_BY)
            {
                let names = format!("{names},{namespace}");
                current.set_annotation(PULLED_BY, &names);
            }

            Ok(current)
        };

        // If this fails, the namespace's next pod asks the registry again.
        let target = Target { kind: Image::KIND, namespace: "", name: image.name() };
        if let Err(error) = self.objects.change(target, WriteOptions::default(), add_namespace).await {
            debug!(image = image.name(), %error, "cannot record access to a private image");
        }

        Ok(())
    }
}
