//! Docker's routes about the daemon as a whole: its version, totals and events, and its lack of plugins and Swarm.

use docker_compat::filters::Filters;
use hyper::header::HeaderValue;
use serde_json::{Value, json};

use super::readers::Progress;
use super::{
    API_VERSION, Call, Failure, MINOR_VERSIONS, NAMESPACE, Outcome, containers, invalid, json_ok, unsupported,
};
use crate::docker::{images, volumes};
use crate::server::http::{self, HttpResponse};
use crate::server::skein_api::containers::events::{self, Selection};

const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// The release of Docker that introduced [`API_VERSION`]. Installers compare it with the oldest that they support.
const DOCKER_RELEASE: &str = "25.0.0";

pub(super) fn ping() -> HttpResponse {
    let mut response = http::plain(200, "OK");
    for (name, value) in [("builder-version", "1"), ("swarm", "inactive"), ("cache-control", "no-store")] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn kernel_release() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().into()
}

/// The node's CPUs, and its memory in bytes.
pub(super) fn capacity() -> (u64, u64) {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    // The file begins with `MemTotal: NUMBER kB`.
    let kilobytes: u64 = meminfo.split_whitespace().nth(1).and_then(|total| total.parse().ok()).unwrap_or(0);
    (std::thread::available_parallelism().map_or(1, |count| count.get() as u64), kilobytes << 10)
}

pub(super) fn version(call: &Call) -> Value {
    let oldest_version = format!("1.{}", MINOR_VERSIONS.start());
    let mut version = json!({
        "ApiVersion": API_VERSION, "MinAPIVersion": oldest_version, "Os": "linux", "Arch": api::ARCHITECTURE,
        "KernelVersion": kernel_release(), "GitCommit": call.server.cluster.config.commit.unwrap_or(""), "GoVersion": "",
    });
    version["Components"] = json!([
        {"Name": "Engine", "Version": DOCKER_RELEASE, "Details": version},
        {"Name": "skein", "Version": RELEASE},
    ]);
    version["Version"] = json!(DOCKER_RELEASE);
    version["Platform"] = json!({"Name": "skein"});
    version
}

pub(super) async fn info(call: &Call) -> Outcome {
    let view = call.view().await?;
    let cluster = &call.server.cluster;

    let (cpus, memory) = capacity();
    let pods = call.containers(&view);
    let state = |pod: &api::Object| {
        docker_compat::state::state(
            pod,
            &pod.0["status"]["containerStatuses"][0],
            agent_cluster::clock::wall(),
        )
        .0
    };
    let count = |states: &[&str]| pods.iter().filter(|pod| states.contains(&state(pod))).count();
    let cgroup_version = runtime::CgroupVersion::of_host().map(|version| version.number().to_string());

    let mut security_options = vec!["name=seccomp,profile=builtin"];
    if runtime::apparmor::is_enabled() {
        security_options.insert(0, "name=apparmor");
    }

    let mut info = json!({
        "ID": format!("{}:{}", cluster.identity.cluster, call.node()), "Name": call.node(), "ServerVersion": DOCKER_RELEASE,
        "Containers": pods.len(), "ContainersRunning": count(&["running", "restarting"]), "ContainersPaused": count(&["paused"]),
        "ContainersStopped": count(&["exited", "created"]), "Images": images::records_by_id(&view).len(),
        "OSType": "linux", "OperatingSystem": "skein", "Architecture": std::env::consts::ARCH, "KernelVersion": kernel_release(),
        "NCPU": cpus, "MemTotal": memory, "DockerRootDir": cluster.config.data, "SystemTime": agent_cluster::clock::wall().to_string(),
        "Driver": "overlay2", "LoggingDriver": "json-file", "CgroupDriver": "cgroupfs", "CgroupVersion": cgroup_version,
        "MemoryLimit": true, "CpuCfsPeriod": true, "CpuCfsQuota": true, "CPUShares": true, "CPUSet": true, "PidsLimit": true,
        "IPv4Forwarding": true, "LiveRestoreEnabled": true, "IndexServerAddress": "https://index.docker.io/v1/", "Labels": [],
        "SecurityOptions": security_options,
        "Plugins": {"Volume": docker_compat::driver::Driver::NAMES, "Network": ["bridge", "host", "null", "overlay"], "Log": ["json-file", "local"], "Authorization": null},
    });

    // Clients index these without a check.
    let defaults = json!({
        "Debug": false, "ExperimentalBuild": false, "DefaultRuntime": "runc", "Runtimes": {"runc": {}}, "Isolation": "",
        "DriverStatus": [], "GenericResources": null, "OomKillDisable": false, "OSVersion": "", "Warnings": null,
        "Swarm": {"LocalNodeState": "inactive", "ControlAvailable": false, "NodeID": "", "NodeAddr": "", "Error": "", "RemoteManagers": null},
    });
    for (name, value) in defaults.as_object().into_iter().flatten() {
        info[name] = value.clone();
    }

    json_ok(&info)
}

/// Answers as a daemon without plugins, because `docker inspect` tries a name as a plugin's too.
pub(super) fn plugins(method: &str, path: &[&str]) -> Outcome {
    let name = match (method, path) {
        ("GET", []) => return json_ok(&json!([])),
        ("GET", [name @ .., "json"]) | ("POST", [name @ .., "enable" | "disable"]) | ("DELETE", name) => name,
        _ => return Err(unsupported("plugins")),
    };

    Err(Failure(404, format!("plugin {:?} not found", name.join("/"))))
}

/// Clients recognize the status, or the first sentence.
pub(super) fn no_swarm() -> Failure {
    Failure(
        503,
        "This node is not a swarm manager. To run services across the cluster, use 'skein stack deploy'"
            .into(),
    )
}

pub(super) fn events(call: &Call) -> Outcome {
    let filters = call.filters(&["container", "event", "image", "label", "scope", "type"])?;
    let texts: Vec<String> = filters.texts().chain([format!("node={}", call.node())]).collect();
    let filter = docker_compat::events::Filter::parse(texts.iter().map(String::as_str)).map_err(invalid)?;
    let selection = Selection {
        namespace: Some(NAMESPACE.into()),
        filter,
        since: call.time_parameter("since")?,
        until: call.time_parameter("until")?,
    };

    let sessions = call.sessions.clone();
    Ok(events::stream(call.server.events.read(selection), move |event| {
        let sessions = sessions.clone();
        async move {
            sessions.readers.drain_before(&event, Progress::Read).await;
            event
        }
    }))
}

/// The sizes of containers and volumes are not measured, which Docker's clients show as unknown or zero.
pub(super) async fn disk_usage(call: &Call) -> Outcome {
    let view = call.view().await?;
    let images = images::summaries(&call.server.images, &view).await;
    let containers: Value =
        containers::summaries(call, &view).await.into_iter().map(|(row, _)| row).collect();
    let volumes = volumes::list(call.context(), &view, &Filters::default()).into_iter().map(|mut volume| {
        volume["UsageData"] = json!({"Size": -1, "RefCount": -1});
        volume
    });
    let size: i64 = images.iter().filter_map(|image| image["Size"].as_i64()).sum();

    json_ok(
        &json!({"LayersSize": size, "Images": images, "Containers": containers, "Volumes": volumes.collect::<Value>(), "BuildCache": []}),
    )
}
