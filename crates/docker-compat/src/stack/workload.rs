//! Wraps a service's pod in a Deployment, DaemonSet or Job, according to `deploy` and `restart`.

use api::Object;
use api::annotations::ROLLBACK;
use api::containers::sandbox::Sandbox;
use serde_json::{Value, json};

use super::{Draft, SERVICE, STACK, object_name, placement};
use crate::inspect::claims;

/// `is_awaited`: another service waits for it to complete.
pub(super) fn translate(draft: &mut Draft<'_>, mut pod: Object, is_awaited: bool) -> Result<Object, String> {
    let name = object_name(&format!("{}-{}", draft.context.name, draft.name));
    if !api::names::is_label(&name) {
        return Err(format!(
            "its name with that of the stack, {name}, must have at most 63 characters and end with a letter or digit"
        ));
    }

    let (restart, attempts) = restart(draft)?;
    let kind = match draft.deploy.take_text("mode").as_deref() {
        Some("global") if !is_awaited => "DaemonSet",
        Some("replicated-job") => "Job",
        None | Some("replicated") if is_awaited || restart == "no" => "Job",
        None | Some("replicated") => "Deployment",
        Some(mode) => {
            return Err(format!("deploy.mode {mode} is not supported for a job: use replicated-job"));
        }
    };

    let scale = draft.keys.take_parsed::<u32>("scale")?;
    let replicas = draft.deploy.take_parsed("replicas")?;
    let replicas = replicas.or(scale).unwrap_or(1);
    let has_volume =
        pod.list("/spec/volumes").iter().any(|volume| volume.get("persistentVolumeClaim").is_some());
    let resources = draft.resources;
    let is_on_nfs = |claim: &str| resources.nfs_claims.contains(claim);
    let is_replicated = |claim: &str| resources.replicated_claims.contains(claim);
    let has_replicated_volume = claims(&pod.0).any(is_replicated);
    let has_local_volume = claims(&pod.0).any(|claim| !is_on_nfs(claim) && !is_replicated(claim));

    let has_address = Sandbox::of(&pod)?.networks.iter().flatten().any(|endpoint| endpoint.address.is_some());
    if has_address && (replicas > 1 || kind == "DaemonSet") {
        return Err("replicas cannot share an ipv4_address: remove it".into());
    }

    if (has_local_volume || has_replicated_volume) && kind == "DaemonSet" {
        return Err(
            "a volume is on one node, so a global service cannot mount it: use a bind mount or NFS".into()
        );
    }

    // The scheduler cannot know which node has the directory.
    if claims(&pod.0).any(|claim| resources.bind_claims.contains(claim)) {
        draft.pinned_by = draft.pinned_by.or(Some("a bind volume"));
    }

    if has_local_volume && draft.pinned_by.is_none() && kind == "Deployment" {
        draft.warn("it runs on the node that has its volumes, and does not fail over");
    }

    placement::translate(draft, &mut pod, kind == "DaemonSet")?;

    // Names resolve to the addresses of the pods.
    draft.deploy.take_if_one_of("endpoint_mode", &["dnsrr"]);

    let mut workload = Object(json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}}));
    crate::labels::store(&mut workload, draft.deploy.take_pairs("labels"));

    for object in [&mut workload, &mut pod] {
        object.set_label(STACK, draft.context.name);
        object.set_label(SERVICE, draft.name);
    }

    pod.0["spec"]["restartPolicy"] = json!(if kind == "Job" { "Never" } else { "Always" });
    workload.0["spec"] = json!({"template": {"metadata": pod.0["metadata"], "spec": pod.0["spec"]}});

    if kind == "Job" {
        workload.0["apiVersion"] = json!("batch/v1");
        let is_retried = !["", "no"].contains(&restart.as_str());
        set_job_fields(
            &mut workload.0["spec"],
            replicas,
            attempts.unwrap_or(if is_retried { i32::MAX } else { 0 }),
        );
        return Ok(workload);
    }

    if attempts.is_some() || ["on-failure", "no"].contains(&restart.as_str()) {
        draft.warn("its restart policy is not supported: it is restarted whenever it exits, without a limit");
    }

    workload.0["spec"]["selector"] = json!({"matchLabels": draft.labels()});
    if kind == "Deployment" {
        workload.0["spec"]["replicas"] = json!(replicas);
    }

    let needs_node = crate::ports::host_ports(&pod).next().is_some() || pod.0["spec"]["hostNetwork"] == true;
    let exclusive_reason = if has_address || needs_node {
        Some("the old pod has a port or an address that the new one needs, so it stops first")
    } else if has_replicated_volume {
        Some("a replicated volume has a single writer, so the old pod stops first")
    } else {
        None
    };

    set_update_strategy(draft, &mut workload, exclusive_reason, has_volume || has_address || replicas <= 1)?;
    Ok(workload)
}

/// The condition in the words of `restart`, or empty if there is none; and the limit on attempts.
fn restart(draft: &mut Draft<'_>) -> Result<(String, Option<i32>), String> {
    let short_form = draft.keys.take_text("restart").unwrap_or_default();
    let (condition, attempts) = short_form.split_once(':').unwrap_or((&short_form, ""));
    let mut policy = draft.deploy.take_section("restart_policy");
    let condition = policy.take_text("condition").unwrap_or(condition.into()).replace("none", "no");
    Ok((condition, policy.take_parsed("max_attempts")?.or(attempts.parse().ok())))
}

fn set_job_fields(spec: &mut Value, replicas: u32, retries: i32) {
    spec["completions"] = json!(replicas);
    spec["parallelism"] = json!(replicas);
    spec["backoffLimit"] = json!(retries);

    // The loss of a node is not a failure of the job.
    let rule =
        json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
    spec["podFailurePolicy"] = json!({"rules": [rule]});
}

/// `exclusive_reason`: why a new pod cannot start beside an old one. `is_single`: with `stop-first`, no new pod may
/// start while an old one is still stopping.
fn set_update_strategy(
    draft: &mut Draft<'_>,
    workload: &mut Object,
    exclusive_reason: Option<&str>,
    is_single: bool,
) -> Result<(), String> {
    let mut keys = draft.deploy.take_section("update_config");
    let is_deployment = workload.kind() == "Deployment";
    let batch = match keys.take_parsed::<u32>("parallelism")? {
        Some(0) => json!("100%"),
        count => json!(count.unwrap_or(1)),
    };

    let mut starts_first = keys.take("order") == "start-first";
    if starts_first && let Some(reason) = exclusive_reason {
        keys.warn_unsupported("order", reason);
        starts_first = false;
    }

    let (surge, unavailable) = if starts_first { (batch, json!(0)) } else { (json!(0), batch) };
    let rolling =
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
    let spec = &mut workload.0["spec"];

    if !is_deployment {
        spec["updateStrategy"] = rolling;
    } else if is_single && !starts_first {
        spec["strategy"] = json!({"type": "Recreate"});
    } else {
        spec["strategy"] = rolling;
    }

    if let Some(delay) = keys.take_duration("delay")? {
        spec["minReadySeconds"] = json!(delay.as_secs());
    }

    if is_deployment && keys.peek("failure_action") == "rollback" {
        keys.take("failure_action");
        workload.set_annotation(ROLLBACK, "true");
    }

    keys.take_if_one_of("failure_action", &["pause"]);
    Ok(())
}
