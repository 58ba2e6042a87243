//! API handlers for users who may not read all images: what the built-in registry would show them, and the images that
//! they may use in a namespace.

use std::collections::BTreeMap;

use agent_cluster::store::list_shared;
use agent_disks::images::{Images, has_digest};
use agent_objects::access::{Attributes, Caller};
use agent_objects::objects::image_records::{UNTAGGED_PREFIX, is_open_to, record_by_name};
use agent_objects::objects::{Freshness, Objects};
use api::Object;
use api::errors::ApiError;
use api::reference::{OWN_REGISTRY, Reference};
use api::skein_v1::{ImageDetails, OwnRepositories, OwnRepository, Sharing};
use api::typed::{Image, Repository};
use raft_store::View;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::docker;
use crate::server::http::{self, Reply};
use crate::server::passwords::{self, Permission};

/// Whether a user may read an image's content, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    Denied,
    /// Another namespace has pulled it with credentials, so its registry decides.
    NeedsProof,
    Granted,
}

pub fn is_administrator(caller: &Caller) -> bool {
    caller.may(&Attributes::everything())
}

/// The registry's own rules.
pub fn may_access(view: &View, caller: &Caller, repository: &str, permission: Permission) -> bool {
    let user = passwords::with_registry_role(view, caller.user.clone());
    passwords::allows(view, Some(&user), repository, permission)
}

/// The repository of an image in the built-in registry.
fn repository_of(image: &Object) -> Option<String> {
    let reference = Reference::parse(Image::of(image).spec().reference()).ok()?;
    (reference.registry() == OWN_REGISTRY).then(|| reference.path().into())
}

/// Like a pod, a user may have any image outside the built-in registry that is open to the namespace.
pub fn access(view: &View, caller: &Caller, namespace: &str, image: &Object) -> Access {
    if is_administrator(caller) {
        return Access::Granted;
    }

    match repository_of(image) {
        Some(repository) if may_access(view, caller, &repository, Permission::Read) => Access::Granted,
        Some(_) => Access::Denied,
        // It may have been in any repository.
        None if Image::of(image).spec().reference().starts_with(UNTAGGED_PREFIX) => Access::Denied,
        None if is_open_to(image, namespace) => Access::Granted,
        None => Access::NeedsProof,
    }
}

/// The record with this name, or else the most accessible one with the name's digest.
pub fn find(view: &View, caller: &Caller, namespace: &str, name: &str) -> Option<Object> {
    if let Some(image) = record_by_name(view, name) {
        return Some(image);
    }

    let reference = Reference::parse(name).ok()?;
    let digest = reference.digest()?;
    let records = list_shared(view, Image::KIND, None).into_iter().filter(|image| has_digest(image, digest));
    records.max_by_key(|image| access(view, caller, namespace, image)).map(|image| Object::clone(&image))
}

/// A record without the names of nodes and namespaces.
fn redacted(image: &Object) -> Value {
    let metadata =
        json!({"name": image.name(), "creationTimestamp": image.0["metadata"]["creationTimestamp"]});
    json!({"apiVersion": Image::KIND.api_version(), "kind": Image::KIND.kind, "metadata": metadata, "spec": image.0["spec"]})
}

/// The images of the built-in registry that the caller may pull.
pub async fn list(objects: &Objects, caller: &Caller) -> Reply {
    let view = objects.view(Freshness::Linearizable).await?;
    let is_readable = |repository: String| may_access(&view, caller, &repository, Permission::Read);

    let records = list_shared(&view, Image::KIND, None);
    let readable_records = records.iter().filter(|image| repository_of(image).is_some_and(is_readable));
    let items: Vec<Value> = readable_records.map(|image| redacted(image)).collect();

    Ok(http::json(
        200,
        &json!({"apiVersion": Image::KIND.api_version(), "kind": "ImageList", "items": items}),
    ))
}

/// The details of an image that the caller may run in the namespace. Any other is not found.
pub async fn inspect(images: &Images, caller: &Caller, namespace: &str, name: &str) -> Reply {
    let view = images.objects.view(Freshness::Linearizable).await?;
    let may_use =
        |repository: String| caller.may(&Attributes::kind("use", Repository::KIND).named("", &repository));
    let may_run = |image: &Object| {
        access(&view, caller, namespace, image) == Access::Granted
            || repository_of(image).is_some_and(may_use)
    };

    let Some(image) = find(&view, caller, namespace, name).filter(may_run) else {
        return Err(ApiError::NotFound { resource: Image::KIND.resource(), name: name.into() });
    };

    // Its other names may be in the repositories of others.
    let details = docker::images::details(images, &view, Image::of(&image).spec().reference()).await?;
    http::reply(200, &ImageDetails { image: redacted(&image), names: vec![redacted(&image)], ..details })
}

/// The caller's repositories that have images or are shared.
pub async fn repositories(objects: &Objects, caller: &Caller) -> Reply {
    let view = objects.view(Freshness::Linearizable).await?;
    let user = passwords::with_registry_role(&view, caller.user.clone());

    let mut repositories = BTreeMap::new();
    for image in list_shared(&view, Image::KIND, None) {
        repositories.extend(repository_of(&image).map(|name| (name, Sharing::default())));
    }
    for record in list_shared(&view, Repository::KIND, None) {
        let sharing = Sharing::deserialize(&record.0["spec"]).unwrap_or_default();
        repositories.insert(record.name().replace(':', "/"), sharing);
    }

    repositories.retain(|name, _| passwords::owns_repository(&user, name));
    let items = repositories.into_iter().map(|(name, sharing)| OwnRepository { name, sharing }).collect();
    http::reply(200, &OwnRepositories { prefix: own_prefix(caller), items })
}

/// See [`OwnRepositories::prefix`].
pub fn own_prefix(caller: &Caller) -> Option<String> {
    let name = &caller.user.name;
    let prefix = format!("{OWN_REGISTRY}/{name}/");
    let is_valid = !name.contains('/') && Reference::parse(&format!("{prefix}a")).is_ok();

    (is_valid && !is_administrator(caller)).then_some(prefix)
}

/// Shares one of the caller's repositories.
pub async fn share(
    objects: &Objects,
    caller: &Caller,
    repository: &str,
    request: hyper::Request<hyper::body::Incoming>,
) -> Reply {
    let user = passwords::with_registry_role(&objects.store.view(), caller.user.clone());
    super::users::share(objects, Some(&user), repository, request).await
}
