//! Selects the services that a Compose command may build, and translates them into targets.

use std::collections::BTreeMap;
use std::path::Path;

use api::skein_v1::IMAGE_CONTEXT_PREFIX;
use serde_json::{Value, json};

use super::request::Request;
use crate::commands::docker::buildx::targets::{TARGET_PREFIX, Target, in_dependency_order};

/// The keys of `build` that Compose refuses or drops without BuildKit.
const BUILDKIT_KEYS: [&str; 6] =
    ["additional_contexts", "entitlements", "no_cache_filter", "privileged", "secrets", "ssh"];

/// Whether Docker's classic protocol cannot express the service's build.
pub fn exceeds_classic_protocol(service: &Value, request: &Request) -> bool {
    let Some(build) = service.get("build") else { return false };

    let native_platform = format!("linux/{}", api::ARCHITECTURE);
    let platforms = items(&build["platforms"]).chain(service.get("platform"));
    let is_foreign =
        platforms.filter_map(text).any(|name| name != "linux" && !name.starts_with(&native_platform));

    let context = text(&build["context"]).unwrap_or_default();
    let has_own_ignore_file = text(&build["dockerfile"])
        .is_some_and(|name| Path::new(&context).join(name + ".dockerignore").exists());

    BUILDKIT_KEYS.iter().any(|key| build.get(key).is_some())
        || is_foreign
        || has_own_ignore_file
        || request.has("--ssh")
        || request.has("--check")
}

/// The services with a build that the command is about, each after those that it depends on. `model` has the command's
/// services and their dependencies.
pub fn select<'a>(model: &'a Value, request: &Request) -> Result<Vec<&'a str>, String> {
    let services = &model["services"];
    let dependencies = |name: &str| keys(&services[name]["depends_on"]).collect();
    let mut names = in_dependency_order(keys(services), dependencies)?;

    names.retain(|name| services[name]["build"].is_object());
    if !request.services.is_empty() && !request.includes_dependencies() {
        names.retain(|name| request.services.iter().any(|service| service == name));
    }
    Ok(names)
}

pub fn image(model: &Value, name: &str) -> String {
    let default_name = || format!("{}-{name}", model["name"].as_str().unwrap_or(""));
    text(&model["services"][name]["image"]).unwrap_or_else(default_name)
}

/// Keeps Compose from replacing the images of the `built` services, and from building the services that are contexts,
/// which it does at every start. Returns the changes of each service, or null.
pub fn keep_images(model: &mut Value, built: &[String]) -> Value {
    let original = model.clone();
    let mut changes = Value::Null;

    for name in keys(&original["services"]) {
        let service = &mut model["services"][name];
        if service["pull_policy"].is_string() && built.iter().any(|other| other == name) {
            service["pull_policy"] = json!("never");
            changes[name]["pull_policy"] = json!("never");
        }

        for (context, source) in pairs(&service["build"]["additional_contexts"]) {
            let Some(other) = source.strip_prefix("service:") else { continue };
            let source = json!(format!("{IMAGE_CONTEXT_PREFIX}{}", image(&original, other)));
            service["build"]["additional_contexts"][&context] = source.clone();
            changes[name]["build"]["additional_contexts"][&context] = source;
        }
    }

    changes
}

pub fn is_rebuilt_on_changes(service: &Value) -> bool {
    items(&service["develop"]["watch"]).any(|rule| rule["action"] == "rebuild")
}

/// `None` if the service has no build.
pub fn target(model: &Value, name: &str, request: &Request) -> Option<Target> {
    let service = &model["services"][name];
    let mut build = service["build"].as_object()?.clone();
    let mut take = |key: &str| build.remove(key).unwrap_or_default();

    let mut target = Target {
        context: text(&take("context")),
        contexts: pairs(&take("additional_contexts")),
        dockerfile: text(&take("dockerfile")),
        dockerfile_inline: text(&take("dockerfile_inline")),
        args: pairs(&take("args")),
        labels: pairs(&take("labels")),
        extra_hosts: hosts(&take("extra_hosts")),
        entitlements: texts(&take("entitlements")),
        no_cache_filter: texts(&take("no_cache_filter")),
        platforms: texts(&take("platforms")),
        ssh: texts(&take("ssh")),
        tags: texts(&take("tags")),
        network: text(&take("network")),
        target: text(&take("target")),
        no_cache: take("no_cache") == true,
        pull: take("pull") == true,
        ..Target::default()
    };
    add_secrets(&mut target, &take("secrets"), &model["secrets"]);
    target.unsupported.extend(build);
    for entitlement in target.entitlements.extract_if(.., |entitlement| entitlement != "network.host") {
        target.unsupported.insert(entitlement, Value::Null);
    }

    // Compose finds a project's images by these labels.
    target.labels.insert("com.docker.compose.project".into(), text(&model["name"]).unwrap_or_default());
    target.labels.insert("com.docker.compose.service".into(), name.into());
    target.tags.push(image(model, name));

    for source in target.contexts.values_mut() {
        if let Some(other) = source.strip_prefix("service:") {
            *source = format!("{TARGET_PREFIX}{other}");
        }
    }

    // To run a service, Compose builds only one platform.
    if target.platforms.is_empty() || !request.only_builds() {
        target.platforms = text(&service["platform"]).into_iter().collect();
    }

    // An image for a registry must be exactly what the file says.
    let has_optional_parts = !target.platforms.is_empty() || !target.ssh.is_empty();
    target.best_effort = has_optional_parts && !request.has("--push");

    if request.only_builds() {
        apply_flags(&mut target, service, request);
    }

    Some(target)
}

fn apply_flags(target: &mut Target, service: &Value, request: &Request) {
    target.no_cache |= request.has("--no-cache");
    target.pull |= request.has("--pull");
    target.call = request.has("--check").then(|| "check".into());
    target.ssh.extend(request.values("--ssh").map(String::from));

    if request.has("--push") && service["image"].is_string() {
        target.output.push("type=registry".into());
    }

    let arguments = request.values("--build-arg").filter_map(|text| match text.split_once('=') {
        Some((name, value)) => Some((name.to_string(), value.to_string())),
        None => Some((text.to_string(), std::env::var(text).ok()?)),
    });
    target.args.extend(arguments);
}

fn add_secrets(target: &mut Target, references: &Value, definitions: &Value) {
    for reference in items(references) {
        let source = text(&reference["source"]).unwrap_or_default();
        let id = text(&reference["target"]).unwrap_or_else(|| source.clone());
        let definition = &definitions[&source];

        if let Some(file) = text(&definition["file"]) {
            target.secret.push(format!("id={id},src={file}"));
        } else if let Some(variable) = text(&definition["environment"]) {
            target.secret.push(format!("id={id},env={variable}"));
        } else {
            target.unsupported.insert(format!("the external secret {source}"), Value::Null);
        }
    }
}

/// The addresses of each name, joined with commas.
fn hosts(entries: &Value) -> BTreeMap<String, String> {
    let mut hosts = pairs(entries);
    for (name, address) in texts(entries).iter().filter_map(|entry| entry.split_once(['=', ':'])) {
        let addresses = hosts.get(name).map_or(address.into(), |others| format!("{others},{address}"));
        hosts.insert(name.into(), addresses);
    }
    hosts
}

/// Compose prints each dollar sign twice.
fn text(value: &Value) -> Option<String> {
    Some(value.as_str()?.replace("$$", "$"))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn texts(list: &Value) -> Vec<String> {
    items(list).filter_map(text).collect()
}

pub fn keys(map: &Value) -> impl Iterator<Item = &str> {
    map.as_object().into_iter().flatten().map(|(key, _)| key.as_str())
}

fn pairs(map: &Value) -> BTreeMap<String, String> {
    keys(map).filter_map(|key| Some((key.into(), text(&map[key])?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(line: &str) -> Request {
        Request::parse(&line.split(' ').map(Into::into).collect::<Vec<_>>())
    }

    fn model() -> Value {
        let build = json!({
            "context": "/p", "args": {"A": "$$1", "B": "2", "UNSET": null}, "secrets": [{"source": "token"}], "shm_size": "1",
        });
        json!({"name": "shop", "secrets": {"token": {"file": "/p/token"}}, "services": {
            "app": {"build": build, "depends_on": {"base": {}, "db": {}}},
            "base": {"build": {"context": "/p"}},
            "db": {"image": "postgres"},
        }})
    }

    #[test]
    fn dependencies_are_built_first_if_the_command_includes_them() {
        for (line, expected) in [
            ("build", "base app"),
            ("build app", "app"),
            ("up app", "base app"),
            ("run --no-deps app", "app"),
        ] {
            assert_eq!(select(&model(), &request(line)).unwrap().join(" "), expected, "{line}");
        }
    }

    #[test]
    fn a_service_with_a_secret_becomes_a_target_with_the_commands_flags() {
        let model = model();
        let request = request("build --no-cache --push --build-arg B=3");
        assert!(exceeds_classic_protocol(&model["services"]["app"], &request));
        assert!(!exceeds_classic_protocol(&model["services"]["base"], &request));

        let target = target(&model, "app", &request).unwrap();
        assert!(target.unsupported.keys().eq(["shm_size"]));
        assert_eq!(
            target.arguments(&BTreeMap::new()).unwrap().join(" "),
            "--secret=id=token,src=/p/token --tag=shop-app --build-arg=A=$1 --build-arg=B=3 \
            --label=com.docker.compose.project=shop --label=com.docker.compose.service=app --no-cache -- /p"
        );
    }
}
