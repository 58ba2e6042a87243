//! Asks registries which digests the tags of a stack's images name, and records the answers for a stack with a policy.

use std::collections::BTreeMap;

use agent_cluster::clock;
use agent_cluster::store::TransactionBuilder;
use agent_disks::images::origin::Pulled;
use agent_disks::images::{find, has_digest};
use agent_objects::objects::image_records::credentials_of_secret;
use agent_objects::objects::{Freshness, Target, holds};
use agent_pods::pods::dependencies::pull_secrets;
use api::Object;
use api::errors::ApiError;
use api::reference::{OWN_REGISTRY, Reference};
use api::skein_v1::{ImageCheck, NewerImage};
use api::stacks::task;
use api::typed::{Image, Secret};
use control::revision_images::{pinned_digest, short_id};
use control::stack_updates::revision::{images, template_of};
use control::stack_updates::schedule::{Answers, StackState};
use docker_compat::image::registry_digest;
use futures_util::{StreamExt, stream};
use images::registry::Credential;
use raft_store::View;

use super::{StackId, Updater, records};
use crate::notifications::alert::AlertName;

const CONCURRENT_REQUESTS: usize = 4;

/// An image whose tag a stack follows.
struct Followed {
    name: Reference,
    /// One of the workloads that run it.
    workload: Object,
    /// Each service with the digest that it runs, and that image's record.
    users: Vec<(String, String, Object)>,
}

impl Followed {
    /// `None` if all services run this digest.
    fn newer(&self, image: &str, digest: &str) -> Option<NewerImage> {
        let outdated: Vec<_> =
            self.users.iter().filter(|(_, _, record)| !has_digest(record, digest)).collect();

        Some(NewerImage {
            image: image.into(),
            running: outdated.first()?.1.clone(),
            newest: digest.into(),
            services: outdated.iter().map(|(service, ..)| service.clone()).collect(),
            ..NewerImage::default()
        })
    }
}

/// The images that follow a tag, by their names in the templates, and why the others do not.
fn followed_images(view: &View, stack: StackId<'_>) -> (BTreeMap<String, Followed>, Vec<String>) {
    let mut followed = BTreeMap::new();
    let mut skipped = BTreeMap::new();

    for workload in stack.workloads(view) {
        for (service, image) in task::services(&workload).into_iter().zip(images(&workload)) {
            let digest = pinned_digest(view, stack.namespace, template_of(&workload), image);
            let running = digest.and_then(|digest| Some((digest, holds::record(view, digest)?)));

            let reason = match (Reference::parse(image), running) {
                (Ok(name), _) if name.digest().is_some() => "it is named by its digest",
                (Ok(name), Some((digest, record))) if has_registry(view, &name, &record) => {
                    let new_entry = || Followed { name, workload: workload.clone(), users: Vec::new() };
                    followed.entry(image.into()).or_insert_with(new_entry).users.push((
                        service,
                        digest.into(),
                        record,
                    ));
                    continue;
                }
                (Ok(_), Some(_)) => "it was built or loaded, and not pulled",
                _ => "its service is not pinned to a digest: deploy the stack again",
            };
            skipped.insert(image.to_owned(), format!("{image}: {reason}"));
        }
    }

    (followed, skipped.into_values().collect())
}

/// A public registry's image with the name of a built or loaded one is somebody else's.
fn has_registry(view: &View, name: &Reference, running: &Object) -> bool {
    let tagged = find(view, &name.to_string());
    let record = tagged.as_ref().unwrap_or(running);
    let is_implied = ["docker.io", "localhost"].contains(&name.registry());

    name.registry() == OWN_REGISTRY
        || (!Image::of(record).spec().built() && (Pulled::of(record).is_some() || !is_implied))
}

/// The credentials of a workload's pull secrets.
pub async fn pull_credentials(updater: &Updater, view: &View, workload: &Object) -> Vec<Credential> {
    let namespace = workload.namespace();
    let mut pod = Object(template_of(workload).json().clone());
    pod.edit_meta().namespace().set(namespace);

    let mut credentials = Vec::new();
    for name in pull_secrets(&pod, view) {
        let secret = updater
            .objects()
            .get(Target { kind: Secret::KIND, namespace, name: &name }, Freshness::Any)
            .await;
        credentials.extend(secret.ok().as_ref().and_then(credentials_of_secret).unwrap_or_default());
    }

    credentials
}

async fn newest_digest(
    updater: &Updater,
    view: &View,
    image: &Followed,
    logins: &[Credential],
) -> Result<String, String> {
    if image.name.registry() == OWN_REGISTRY {
        let record = find(view, &image.name.to_string()).ok_or("its tag is not in the cluster's registry")?;
        return Ok(registry_digest(&record.0).into());
    }

    let credentials = [logins, &pull_credentials(updater, view, &image.workload).await].concat();
    let digest =
        updater.images.ask_registry(&image.name, &credentials, &[image.workload.namespace()]).await?;
    Ok(digest.to_string())
}

/// Sends one request for each image. An answer that is the same as before writes nothing.
pub async fn check(updater: &Updater, stack: StackId<'_>, logins: &str) -> Result<ImageCheck, ApiError> {
    let logins =
        if logins.is_empty() { Ok(Vec::new()) } else { Credential::from_docker_config(logins.as_bytes()) };
    let logins = logins.map_err(|error| ApiError::BadRequest(format!("invalid credentials: {error}")))?;

    let view = updater.view().await?;
    let (followed, skipped) = followed_images(&view, stack);
    let requests: Vec<_> =
        followed.values().map(|image| newest_digest(updater, &view, image, &logins)).collect();
    let digests: Vec<_> = stream::iter(requests).buffered(CONCURRENT_REQUESTS).collect().await;

    let mut result = ImageCheck { skipped, ..ImageCheck::default() };
    let mut answers = Answers::new();
    for ((image, entry), digest) in followed.iter().zip(digests) {
        let newer = digest.map(|digest| entry.newer(image, &digest));
        answers.insert(image.clone(), newer.clone().map(|newer| Some(newer?.newest)));

        match newer {
            Ok(newer) => result.newer.extend(newer),
            Err(error) => result.errors.push(error_line(image, &error)),
        }
    }

    let state = updater.commit(|view| Ok(record(view, stack, &answers, &result.newer))).await?;
    result.newer = result.newer.into_iter().map(|image| state.annotate(image)).collect();
    Ok(result)
}

fn error_line(image: &str, error: &str) -> String {
    format!("{image} could not be checked: {error}")
}

fn record(
    view: &View,
    stack: StackId<'_>,
    answers: &Answers,
    newer: &[NewerImage],
) -> (Option<TransactionBuilder>, StackState) {
    let stored = records::state(view, stack);
    if stack.policy(view).is_none() {
        return (None, stored);
    }

    let mut state = stored.clone();
    let news = state.record_check(answers, clock::agreed());
    if state == stored {
        return (None, state);
    }

    let mut notices = Vec::new();
    for NewerImage { image, newest, .. } in newer.iter().filter(|image| news.contains(&image.image)) {
        let summary = format!(
            "Stack {}/{} has a newer image: {image} now names {}.",
            stack.namespace,
            stack.name,
            short_id(newest)
        );
        notices.push(records::notice(stack, AlertName::UpdateAvailable, "NewerImage", &summary));
    }
    for (image, error) in state.errors.iter().filter(|(image, _)| !stored.errors.contains_key(*image)) {
        let summary = format!("In stack {}/{}, {}", stack.namespace, stack.name, error_line(image, error));
        notices.push(records::notice(stack, AlertName::UpdateFailed, "CheckFailed", &summary));
    }

    let transaction = records::put_state(TransactionBuilder::new(), view, stack, &state);
    (Some(records::announce(transaction, view, stack, &notices)), state)
}

/// The result of the last recorded check, as far as it still applies.
pub fn remembered(view: &View, stack: StackId<'_>, state: &StackState) -> ImageCheck {
    let (followed, skipped) = followed_images(view, stack);
    let mut result = ImageCheck { skipped, ..ImageCheck::default() };

    for (image, entry) in &followed {
        let newer = state.sightings.get(image).and_then(|sighting| entry.newer(image, &sighting.digest));
        result.newer.extend(newer.map(|newer| state.annotate(newer)));
        result.errors.extend(state.errors.get(image).map(|error| error_line(image, error)));
    }

    result
}
