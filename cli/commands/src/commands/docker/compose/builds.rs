//! Builds a command's images before Compose runs, if one of them needs more than Docker's classic protocol.
//!
//! This does not depend on the version of Compose, whereas only recent ones can call a plugin.

use std::path::Path;

use api::skein_v1::Endpoint;
use serde_json::Value;

use super::inline::Project;
use super::request::Request;
use super::services;
use crate::client::{Client, escape};
use crate::commands::CommandError;
use crate::commands::docker::buildx::daemon;
use crate::commands::docker::buildx::settings::Settings;
use crate::commands::docker::buildx::targets::{self, Targets};
use crate::output;

/// The flags with which Compose builds nothing.
const WITHOUT_BUILDS: [&str; 5] = ["--dry-run", "--help", "-h", "--no-build", "--print"];
/// The flags of `compose build` that take effect here.
const BUILD_FLAGS: [&str; 11] = [
    "--",
    "--build-arg",
    "--check",
    "--no-cache",
    "--progress",
    "--pull",
    "--push",
    "--quiet",
    "-q",
    "--ssh",
    "--with-dependencies",
];
const IGNORED_FLAGS: [&str; 9] = [
    "--builder",
    "--compress",
    "--force-rm",
    "--memory",
    "-m",
    "--no-rm",
    "--parallel",
    "--provenance",
    "--sbom",
];

/// Returns the services that were built. If there are none, all builds are left to Compose. `model` has all services.
pub async fn run(
    project: &Project<'_>,
    model: &Value,
    request: &Request,
    socket: &Path,
) -> Result<Vec<String>, CommandError> {
    let exceeds = |name: &str| services::exceeds_classic_protocol(&model["services"][name], request);
    let builds_nothing = WITHOUT_BUILDS.iter().any(|flag| request.has(flag) || project.arguments.has(flag));
    if builds_nothing || !services::keys(&model["services"]).any(exceeds) {
        return Ok(Vec::new());
    }

    // The user's command reports an unknown service.
    let Some(selection) = project.model_of(&request.services)? else { return Ok(Vec::new()) };
    let client = daemon::of_socket(socket);

    let mut names = Vec::new();
    for name in services::select(&selection, request).map_err(CommandError::Failed)? {
        if request.watches() && exceeds(name) && services::is_rebuilt_on_changes(&model["services"][name]) {
            output::warn(&format!(
                "to rebuild {name} with all its settings, Compose needs 'skein builder install-plugin' and DOCKER_BUILDKIT=1"
            ));
        }
        if needs_build(&client, project, model, name, request).await? {
            names.push(name);
        }
    }

    if !names.iter().copied().any(exceeds) {
        return Ok(Vec::new());
    }
    if request.only_builds() {
        check_flags(request)?;
    }

    let targets = all_targets(model, request, socket);
    targets::build(&client, &targets, &names, progress(project, request)).await?;
    Ok(names.into_iter().map(String::from).collect())
}

async fn needs_build(
    client: &Client,
    project: &Project<'_>,
    model: &Value,
    name: &str,
    request: &Request,
) -> Result<bool, CommandError> {
    let service = &model["services"][name];
    let policy = request.values("--pull").last().or(service["pull_policy"].as_str());
    if request.only_builds() || request.has("--build") || policy == Some("build") {
        return Ok(true);
    }

    // Like Compose, prefer a published image to a build.
    let image = services::image(model, name);
    if service["image"].is_string() && policy != Some("never") && !exists(client, &image).await? {
        eprintln!("Pulling {image}");
        project.program()?.args(["pull", "--quiet", name]).output()?;
    }

    Ok(!exists(client, &image).await?)
}

async fn exists(client: &Client, image: &str) -> Result<bool, CommandError> {
    match client.get(&Endpoint::InspectImage.with_query(&format!("name={}", escape(image)))).await {
        Ok(_) => Ok(true),
        Err(error) if error.code() == Some(404) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Compose does not get to see the flags of `build`.
fn check_flags(request: &Request) -> Result<(), CommandError> {
    for flag in request.flag_names().filter(|flag| !BUILD_FLAGS.contains(flag)) {
        if !IGNORED_FLAGS.contains(&flag) {
            return Err(CommandError::Failed(format!(
                "unknown flag {flag}: see 'skein compose build --help'"
            )));
        }
        output::warn(&format!("{flag} is not supported and has no effect"));
    }
    Ok(())
}

fn all_targets(model: &Value, request: &Request, socket: &Path) -> Targets {
    let proxies = Settings::read().proxy_arguments(&format!("unix://{}", socket.display()));
    let targets = services::keys(&model["services"]).filter_map(|name| {
        let mut target = services::target(model, name, request)?;
        target.args = proxies.clone().into_iter().chain(target.args).collect();
        Some((name.into(), target))
    });
    targets.collect()
}

fn progress(project: &Project<'_>, request: &Request) -> &'static str {
    match request.values("--progress").last().or(project.arguments.value("--progress")) {
        _ if ["--quiet", "-q", "--quiet-build"].iter().any(|flag| request.has(flag)) => "quiet",
        Some("quiet") => "quiet",
        Some("plain" | "json") => "plain",
        _ => "auto",
    }
}
