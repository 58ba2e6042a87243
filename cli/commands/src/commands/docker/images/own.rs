//! Images and repositories as far as a user may see them. Who lacks the permission for all gets their own.

use api::skein_v1::{Endpoint, OwnRepositories, Sharing};
use serde_json::{Value, json};

use crate::client::{Client, escape};
use crate::commands::CommandError;
use crate::commands::docker::operations::call_endpoint;

/// Whether the user has a permission for a resource of the group `skein.dev`, in the whole cluster. Asking first keeps
/// denials out of the audit log.
pub async fn is_allowed(client: &Client, verb: &str, resource: &str) -> Result<bool, CommandError> {
    is_allowed_for(client, verb, resource, "").await
}

/// Like [`is_allowed`], for the object with this name.
pub async fn is_allowed_for(
    client: &Client,
    verb: &str,
    resource: &str,
    name: &str,
) -> Result<bool, CommandError> {
    if !client.is_remote() {
        return Ok(true);
    }

    let review = json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {"verb": verb, "group": "skein.dev", "resource": resource, "name": name}},
    });
    let review: Value =
        client.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review).await?;
    Ok(review["status"]["allowed"] == true)
}

/// The list of all images, or of those in the built-in registry that the user may pull.
pub async fn visible_images(client: &Client) -> Result<Value, CommandError> {
    if is_allowed(client, "list", "images").await? {
        Ok(client.get(&api::typed::Image::KIND.path(None)).await?)
    } else {
        call_endpoint(client, Endpoint::ListOwnImages, "", None).await
    }
}

/// Where the user can read the details of an image that is to run in a namespace.
pub async fn details_path(client: &Client, namespace: &str, name: &str) -> Result<String, CommandError> {
    let may_read_all = is_allowed(client, "get", "images").await?;
    let endpoint =
        if may_read_all { Endpoint::InspectImage } else { Endpoint::InspectUsableImage(namespace) };
    Ok(endpoint.with_query(&format!("name={}", escape(name))))
}

pub async fn repositories(client: &Client) -> Result<OwnRepositories, CommandError> {
    call_endpoint(client, Endpoint::ListOwnRepositories, "", None).await
}

/// Returns the repository's new settings.
pub async fn share(client: &Client, repository: &str, change: &Sharing) -> Result<Sharing, CommandError> {
    let endpoint = if is_allowed(client, "update", "repositories").await? {
        Endpoint::ShareRepository(repository)
    } else {
        Endpoint::ShareOwnRepository(repository)
    };

    call_endpoint(client, endpoint, "", Some(json!(change))).await
}
