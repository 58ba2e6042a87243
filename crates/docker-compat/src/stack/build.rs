//! Translates a service's `build` into the arguments of `skein build`.

use std::collections::BTreeMap;
use std::path::Path;

use api::skein_v1::{BuildPlatform, IMAGE_CONTEXT_PREFIX};

use super::{Draft, Service};

const SERVICE_CONTEXT: &str = "service:";

#[derive(Debug)]
pub struct Build {
    pub arguments: Vec<String>,
    /// The text of the Dockerfile, if it is inline. The arguments then name none.
    pub dockerfile: Option<String>,
    /// The name of each context that is another service's image, with that service.
    service_contexts: Vec<(String, String)>,
}

pub(super) fn translate(draft: &mut Draft<'_>, image: &str) -> Option<Build> {
    let mut keys = draft.keys.take_section("build");
    let context = keys.take_text("context")?;

    let mut arguments = vec![format!("--tag={image}")];
    let dockerfile = keys.take_text("dockerfile_inline");
    if let Some(file) = keys.take_text("dockerfile").filter(|_| dockerfile.is_none()) {
        let directory = if context.starts_with('/') { context.as_str() } else { "" };
        arguments.push(format!("--file={}", Path::new(directory).join(file).display()));
    }

    // Many files list platforms that need an emulator, of which 'docker compose up' builds only its own.
    if ["platforms", "ssh", "no_cache_filter"].iter().any(|key| !keys.peek(key).is_null()) {
        arguments.push("--best-effort".into());
    }

    for key in ["target", "network"] {
        arguments.extend(keys.take_text(key).map(|value| format!("--{key}={value}")));
    }

    for (key, flag) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
        if keys.take(key) == true {
            arguments.push(flag.into());
        }
    }

    for (key, flag) in
        [("tags", "tag"), ("extra_hosts", "add-host"), ("ssh", "ssh"), ("no_cache_filter", "no-cache-filter")]
    {
        arguments.extend(keys.take_texts(key).iter().map(|value| format!("--{flag}={value}")));
    }

    let mut service_contexts = Vec::new();
    for (name, source) in keys.take_pairs("additional_contexts") {
        match source.strip_prefix(SERVICE_CONTEXT) {
            Some(service) => service_contexts.push((name, service.into())),
            None => arguments.push(format!("--build-context={name}={source}")),
        }
    }

    for (key, flag) in [("args", "build-arg"), ("labels", "label")] {
        arguments.extend(keys.take_pairs(key).iter().map(|(name, value)| format!("--{flag}={name}={value}")));
    }

    for platform in keys.take_texts("platforms") {
        match platform.parse::<BuildPlatform>() {
            Ok(platform) => arguments.push(format!("--platform={platform}")),
            Err(_) => keys.warn_unsupported(&format!("platforms: {platform}"), "it is not built"),
        }
    }

    for entitlement in keys.take_texts("entitlements") {
        if entitlement == "network.host" {
            arguments.push("--allow=network.host".into());
        } else {
            keys.warn_unsupported(
                &format!("entitlements: {entitlement}"),
                "only network.host can be granted",
            );
        }
    }

    for mut secret in keys.take_items("secrets") {
        let source = secret.take_text("source").unwrap_or_default();
        let id = secret.take_text("target").unwrap_or(source.clone());
        match draft.files.for_builds.get(&source) {
            Some(option) => arguments.push(format!("--secret=id={id},{option}")),
            None => secret.warn_unsupported(&source, "a build cannot read an external secret"),
        }
    }

    arguments.extend(["--".into(), context]);
    Some(Build { arguments, dockerfile, service_contexts })
}

/// Gives each context that names a service that service's image.
pub(super) fn resolve_contexts(services: &mut [Service]) -> Result<(), String> {
    let images: BTreeMap<String, String> =
        services.iter().map(|service| (service.name.clone(), service.image.clone())).collect();

    for service in services {
        let Some(build) = &mut service.build else { continue };

        for (name, other) in &build.service_contexts {
            let image = images.get(other).ok_or(format!(
                "service {}: its build context {name} is the service {other}, which is not defined: check its name and profiles",
                service.name
            ))?;
            build.arguments.insert(0, format!("--build-context={name}={IMAGE_CONTEXT_PREFIX}{image}"));
        }
    }

    Ok(())
}

/// The services that have a build, each after those that it uses as contexts.
pub fn build_order(services: &[Service]) -> Result<Vec<(&str, &Build)>, String> {
    let mut remaining: Vec<(&str, &Build)> = services
        .iter()
        .filter_map(|service| Some((service.name.as_str(), service.build.as_ref()?)))
        .collect();

    let mut ordered = Vec::new();
    while !remaining.is_empty() {
        let names: Vec<&str> = remaining.iter().map(|(name, _)| *name).collect();
        let is_ready = |(_, build): &(&str, &Build)| {
            build.service_contexts.iter().all(|(_, other)| !names.contains(&other.as_str()))
        };

        let Some(index) = remaining.iter().position(is_ready) else {
            return Err(format!("additional_contexts has a cycle among {}", names.join(", ")));
        };
        ordered.push(remaining.remove(index));
    }

    Ok(ordered)
}
