//! Keeps a user from running or mounting an image of the built-in registry that they could not pull.
//!
//! Nodes read that registry without credentials, and find an image by its digest under any name. Images from other
//! registries are checked by the node (`node/images/private.rs`).

use std::collections::BTreeSet;

use api::errors::{ApiError, Reason};
use api::pod_security::{annotated_pin, pins};
use api::reference::{OWN_REGISTRY, Reference};
use api::typed::{Image, Pod, PodTemplateSpec, Repository, Secret, ServiceAccount};
use api::{Object, keys, stacks};
use control::features;
use control::revision_images::pinned_digest;
use futures_util::future::BoxFuture;
use images::registry::Credential;
use raft_store::View;

use super::{WriteAttempt, list_shared, may_use};
use crate::access::{Caller, User};
use crate::objects::image_records::{
    UNTAGGED_PREFIX, credentials_of_secret, has_digest, is_open_to, record_by_name,
};
use crate::objects::{Objects, holds, image_pins};

/// The number of passwords that one request may have verified, because each takes tens of milliseconds.
const MAX_PASSWORDS: usize = 8;

/// The users and permissions of the built-in registry.
pub trait Repositories: Send + Sync {
    fn is_readable(&self, view: &View, user: &User, repository: &str) -> bool;
    /// The user that these credentials belong to, if they are valid.
    fn user<'a>(&'a self, view: &'a View, key: &'a Credential) -> BoxFuture<'a, Option<User>>;
}

/// An image that a write adds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ImageUse<'a> {
    Name(&'a str),
    Pin(&'a str),
}

impl Objects {
    pub(super) async fn check_images(
        &self,
        caller: &Caller,
        write: WriteAttempt<'_>,
    ) -> Result<(), ApiError> {
        let Some((old, new)) = write.templates() else { return Ok(()) };
        // Only the images that this write adds are checked.
        let mut new_images = image_uses(new);
        let mut old_images = old.map(image_uses).unwrap_or_default();
        if write.kind == Pod::KIND {
            new_images.extend(pins(write.new).map(ImageUse::Pin));
            old_images.extend(write.old.into_iter().flat_map(pins).map(ImageUse::Pin));
        }

        new_images.extend(added_stack_digests(write, old, new).map(ImageUse::Pin));

        let unauthorized_images = new_images
            .difference(&old_images)
            .filter_map(|image| Some((*image, repositories(write.view, write.new.namespace(), *image)?)));
        let mut unauthorized_images: Vec<(ImageUse<'_>, Vec<String>)> = unauthorized_images.collect();
        if unauthorized_images.is_empty() || may_use(caller, Repository::KIND, "") {
            return Ok(());
        }

        // The user's own permissions come first, then those of the pull secrets.
        let is_readable = |user: &User, path: &str| self.repositories.is_readable(write.view, user, path);
        let is_granted =
            |path: &String| is_readable(&caller.user, path) || may_use(caller, Repository::KIND, path);
        unauthorized_images.retain(|(_, paths)| !paths.iter().any(is_granted));

        let credentials =
            if unauthorized_images.is_empty() { Vec::new() } else { self.pull_keys(write, new).await? };
        let mut password_checks = 0;
        for credential in &credentials {
            let applies_to = |path: &String| credential.applies_to(OWN_REGISTRY, path);
            if password_checks == MAX_PASSWORDS
                || !unauthorized_images.iter().any(|(_, paths)| paths.iter().any(applies_to))
            {
                continue;
            }

            password_checks += 1;
            if let Some(user) = self.repositories.user(write.view, credential).await {
                unauthorized_images.retain(|(_, paths)| {
                    !paths.iter().any(|path| applies_to(path) && is_readable(&user, path))
                });
            }
        }

        let Some((ImageUse::Name(image) | ImageUse::Pin(image), _)) = unauthorized_images.first() else {
            return Ok(());
        };
        Err(write.denied_for(Reason::MissingPermission, format!(
            "User {:?} cannot run image {image:?}: ask an administrator to share it ('skein repository share'), or \
             add an imagePullSecret for {OWN_REGISTRY} that can read it",
            caller.user.name
        )))
    }

    /// The credentials in the pod's pull secrets, or in its ServiceAccount's if it has none.
    async fn pull_keys(
        &self,
        write: WriteAttempt<'_>,
        pod: PodTemplateSpec<'_>,
    ) -> Result<Vec<Credential>, ApiError> {
        let spec = pod.spec();
        let name = Some(spec.service_account_name()).filter(|name| !name.is_empty()).unwrap_or("default");
        let account =
            write.sibling(ServiceAccount::KIND, name).filter(|_| spec.image_pull_secrets().is_empty());
        let secrets = match &account {
            Some(account) => ServiceAccount::of(account).image_pull_secrets(),
            None => spec.image_pull_secrets(),
        };

        let names: BTreeSet<String> =
            secrets.map(|secret| keys::object(Secret::KIND, write.new.namespace(), secret.name())).collect();
        if names.is_empty() {
            return Ok(Vec::new());
        }

        let cipher = self.cipher(Secret::KIND).await?;
        let secrets = names.iter().filter_map(|key| cipher.read(write.view.get(key.as_bytes())?).ok());
        Ok(secrets.filter_map(|secret| credentials_of_secret(&secret)).flatten().collect())
    }
}

fn image_uses(pod: PodTemplateSpec<'_>) -> BTreeSet<ImageUse<'_>> {
    let names = api::pod_spec::images(pod.spec()).map(ImageUse::Name);
    names.chain(annotated_pin(pod).map(ImageUse::Pin)).collect()
}

/// The digests of the cluster's images that a write adds to a stack's template. Like a workload's next pod, an update may
/// use what its names resolve to, and what they are pinned to in an earlier revision.
fn added_stack_digests<'a>(
    write: WriteAttempt<'a>,
    old: Option<PodTemplateSpec<'a>>,
    new: PodTemplateSpec<'a>,
) -> impl Iterator<Item = &'a str> {
    let view = write.view;
    let mut known: Vec<&str> = old.into_iter().flat_map(stacks::image_digests).collect();
    for image in old.into_iter().flat_map(image_pins::images) {
        known.extend(image_pins::listed_digest(view, write.new.namespace(), new, image));
        known.extend(pinned_digest(view, write.new.namespace(), new, image));
    }

    let is_checked = view.version() >= features::REVISION_IMAGES;
    stacks::image_digests(new)
        .filter(move |digest| is_checked && !known.contains(digest) && holds::record(view, digest).is_some())
}

/// The repositories that hold an image, of which the user must be able to read one. `None` if anyone may run it.
fn repositories(view: &View, namespace: &str, image: ImageUse<'_>) -> Option<Vec<String>> {
    let names_with_digest = |digest: &str| {
        let records =
            list_shared(view, Image::KIND, None).into_iter().filter(|record| has_digest(record, digest));
        // The node may use any of the records, so another tenant's copy must not stand in for a private one.
        let (open_records, private_records): (Vec<_>, Vec<_>) =
            records.partition(|record| is_open_to(record, namespace));
        let records = if open_records.is_empty() { private_records } else { open_records };
        records.iter().map(|record| reference_of(record).to_string()).collect::<Vec<_>>()
    };

    let names = match image {
        // A digest without a record could name an image that is still on a node's disk.
        ImageUse::Pin(digest) => names_with_digest(digest),
        ImageUse::Name(name) => {
            let reference = Reference::parse(name).ok();
            let record_names =
                match (record_by_name(view, name), reference.as_ref().and_then(Reference::digest)) {
                    (_, Some(digest)) if name.starts_with(UNTAGGED_PREFIX) => names_with_digest(digest),
                    (Some(record), _) => vec![reference_of(&record).into()],
                    (None, Some(digest)) => names_with_digest(digest),
                    (None, None) => Vec::new(),
                };

            // The image may be pushed later.
            if record_names.is_empty() { vec![name.into()] } else { record_names }
        }
    };

    // An image that was deleted from the registry, and is kept for a container, is in no repository.
    let repository = |name: &String| {
        Reference::parse(name)
            .ok()
            .filter(|name| name.registry() == OWN_REGISTRY)
            .map(|name| name.path().into())
    };

    names.iter().filter(|name| !name.starts_with(UNTAGGED_PREFIX)).map(repository).collect()
}

fn reference_of(record: &Object) -> &str {
    Image::of(record).spec().reference()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::image_records::object_names;

    #[test]
    fn an_image_is_private_unless_it_also_has_a_name_outside_the_registry() {
        let digest = |digit: &str| format!("sha256:{}", digit.repeat(64));
        let record = |name: String, digit| {
            let key = keys::object(Image::KIND, "", &object_names(&name)[0]);
            (key, json!({"spec": {"reference": name, "digest": digest(digit)}}).to_string().into_bytes())
        };
        let view = agent_cluster::testing::view(&[
            record(format!("{OWN_REGISTRY}/jane/app:1"), "1"),
            record(format!("{OWN_REGISTRY}/jane/nginx:1"), "2"),
            record("docker.io/library/nginx:1".into(), "2"),
            record(format!("{UNTAGGED_PREFIX}{}", digest("3")), "3"),
        ]);

        let paths = |image: ImageUse<'_>| repositories(&view, "n", image).map(|paths| paths.join(" "));
        for (name, expected) in [
            (format!("{OWN_REGISTRY}/jane/app:1"), Some("jane/app")),
            (format!("{OWN_REGISTRY}/jane/app:future"), Some("jane/app")),
            (format!("{OWN_REGISTRY}/eve/app@{}", digest("1")), Some("jane/app")),
            (format!("nginx@{}", digest("1")), Some("jane/app")),
            (format!("nginx@{}", digest("2")), None),
            (format!("nginx@{}", digest("3")), Some("")),
            (format!("{UNTAGGED_PREFIX}{}", digest("3")), Some("")),
            (format!("nginx@{}", digest("4")), None),
            ("nginx:1".into(), None),
        ] {
            assert_eq!(paths(ImageUse::Name(&name)).as_deref(), expected, "{name}");
        }

        for (digit, expected) in [("1", Some("jane/app")), ("2", None), ("3", Some("")), ("4", Some(""))] {
            assert_eq!(paths(ImageUse::Pin(&digest(digit))).as_deref(), expected, "{digit}");
        }
    }
}
