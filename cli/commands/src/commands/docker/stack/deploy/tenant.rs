//! Adapts the names that Compose makes up to a user who has rights only in a namespace.

use api::Object;
use api::containers::sandbox::Sandbox;
use api::network::{self, DEFAULT};
use api::stacks::TASKS_PREFIX;
use api::typed::{Namespace, Network};
use docker_compat::stack::{Stack, find};
use serde_json::{Value, json};

use crate::commands::CommandError;
use crate::commands::docker::images::own;
use crate::commands::docker::stack::DeployedStack;
use crate::commands::kubernetes::resources;
use crate::output;

/// Gives each service that has `build` but no `image` one of the user's repositories. If nothing is built, only those
/// whose image is there get one.
pub(super) async fn name_images(
    stack: DeployedStack<'_>,
    project: &mut Value,
    builds: bool,
) -> Result<(), CommandError> {
    let services = project.get_mut("services").and_then(Value::as_object_mut).into_iter().flatten();
    let unnamed: Vec<_> =
        services.filter(|(_, service)| service["build"].is_object() && service["image"].is_null()).collect();
    if unnamed.is_empty() || !stack.client.is_remote() {
        return Ok(());
    }

    let repositories = match own::repositories(stack.client).await {
        Err(CommandError::OlderAgent) if !builds => return Ok(()),
        result => result?,
    };
    let Some(prefix) = repositories.prefix else { return Ok(()) };

    for (name, service) in unnamed {
        let image = format!("{prefix}{}-{}", stack.name, name.to_lowercase());
        if builds
            || repositories.items.iter().any(|repository| image.ends_with(&format!("/{}", repository.name)))
        {
            service["image"] = json!(image);
        }
    }

    Ok(())
}

/// Puts the stack into its namespace's network if the user may not create the one that it declares. Several networks,
/// or an internal one, promise an isolation that this would lose.
pub(super) async fn choose_network(
    stack: DeployedStack<'_>,
    project: &mut Value,
    existing: &mut Vec<Object>,
) -> Result<(), CommandError> {
    let Some(networks) = project.get_mut("networks").and_then(Value::as_object_mut) else { return Ok(()) };
    let is_missing = |declared: &Value| {
        let name = declared["name"].as_str().unwrap_or("");
        name != DEFAULT && find(existing, Network::KIND.kind, name).is_none()
    };
    if !networks.values().any(is_missing) || own::is_allowed(stack.client, "create", "networks").await? {
        return Ok(());
    }

    let namespace = Object(stack.client.get(&resources::path(Namespace::KIND, "", stack.namespace)).await?);
    let home = network::named_by(&namespace).unwrap_or(DEFAULT);

    let count = networks.len();
    for (key, declared) in networks.iter_mut() {
        if declared["external"] == true || !is_missing(declared) {
            continue;
        }

        if count > 1 || has_settings(declared) {
            return Err(CommandError::Failed(format!(
                "you may not create the network {key}: remove 'networks' from the file to use the network of namespace {}, or ask an administrator to deploy the stack",
                stack.namespace
            )));
        }

        output::warn(&format!(
            "you may not create networks, so the stack joins {home}, the network of its namespace: other pods there can reach it, and share its names"
        ));
        *declared = json!({"name": home, "external": true});
    }

    // The user may be unable to list it.
    if find(existing, Network::KIND.kind, home).is_none() {
        existing.push(Object(json!({"kind": Network::KIND.kind, "metadata": {"name": home}, "spec": {}})));
    }

    Ok(())
}

/// Leaves out the names that the user may not add to the default network. A stack that has them keeps them.
pub(super) async fn omit_reserved_names(
    deployed: DeployedStack<'_>,
    stack: &mut Stack,
    existing: &[Object],
) -> Result<(), CommandError> {
    let has_reserved_name = |workload: &Object| {
        let pod = Object(workload.0["spec"]["template"].clone());
        let endpoints = Sandbox::of(&pod).unwrap_or_default().endpoints(&pod, "");
        let endpoints = endpoints.iter().filter(|endpoint| endpoint.network == DEFAULT);

        let mut aliases = endpoints.flat_map(|endpoint| &endpoint.aliases);
        aliases.any(|alias| alias.starts_with(TASKS_PREFIX))
    };
    let adds_one = |workload: &Object| {
        has_reserved_name(workload)
            && !find(existing, workload.kind(), workload.name()).is_some_and(has_reserved_name)
    };

    if stack.services.iter().any(|service| adds_one(&service.workload))
        && !own::is_allowed_for(deployed.client, "use", "networks", DEFAULT).await?
    {
        stack.omit_task_names();
        stack.warnings.push(format!(
            "names like {TASKS_PREFIX}SERVICE do not resolve in the network {DEFAULT}: use SERVICE, which resolves to the same pods there"
        ));
    }

    Ok(())
}

/// Compose prints a name and an empty `ipam` for a network without any.
fn has_settings(declared: &Value) -> bool {
    let mut keys = declared.as_object().into_iter().flatten();
    keys.any(|(key, value)| key != "name" && *value != json!({}))
}
