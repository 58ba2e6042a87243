//! Runs a build's RUN step in a container with the privileges and network of an ordinary pod.
//!
//! The container has no API object, so a restarted agent removes it like any other unknown container.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use agent_cluster::clock;
use agent_disks::images::build_cache;
use agent_network::network::{self, networks};
use api::Object;
use api::containers::sandbox::Sandbox;
use api::network::NETWORK;
use api::skein_v1::BuildEvent;
use images::build::{Network, Run, Source};
use images::{Digest, Layer, files};
use runtime::LogOptions;
use runtime::ids::{ContainerName, PodUid, VolumeName};
use runtime::spec::{ContainerSpec, HostPathKind, Mount, MountSource, Propagation};
use serde_json::json;

use super::{Builder, Host, seeded_cache, ssh};
use crate::pods::{limits, spec};

const STEP_NAME: &str = "build";
/// The exit code after SIGKILL.
const KILLED: i32 = 137;

/// What a step's mounts need while it runs.
struct MountResources {
    cache_locks: Vec<File>,
    ssh_sockets: Vec<ssh::Socket>,
}

/// Runs a step to completion and removes everything but its layer. May block its thread.
pub(super) async fn run(host: &Host, run: Run) -> io::Result<Option<Layer>> {
    let Builder { runtime, fabric, addresses, .. } = &*host.builder;
    let uid =
        PodUid::new(format!("{}{}", network::BUILD_STEP_PREFIX, clock::uuid())).map_err(io::Error::other)?;
    let mut resources = MountResources { cache_locks: lock_caches(host, &run)?, ssh_sockets: Vec::new() };
    let layer = run_in_pod(host, &uid, run, &mut resources).await;

    fabric.detach(uid.as_str()).await;
    let removal_result = runtime.remove_pod(&uid).await;
    addresses.release(uid.as_str());
    removal_result.map_err(io::Error::other).and(layer)
}

async fn run_in_pod(
    host: &Host,
    uid: &PodUid,
    run: Run,
    resources: &mut MountResources,
) -> io::Result<Option<Layer>> {
    let runtime = &host.builder.runtime;
    let name = ContainerName::new(STEP_NAME).map_err(io::Error::other)?;
    let network = match run.network {
        Network::Default => host.network.as_deref(),
        Network::None => Some("none"),
        Network::Host => Some("host"),
    };
    create_sandbox(host, uid, network).await?;

    let mut spec = ContainerSpec::new(name.clone(), run.image);
    spec.command = Some(run.command);
    spec.env = run.env.into_iter().collect();
    spec.security.allows_socketcall = host.allows_socketcall;

    // Like a best-effort pod: sudo works, and it is killed first when memory runs out.
    spec.security.no_new_privileges = false;
    spec.resources.oom_score_adj = Some(1000);

    for (number, mount) in run.mounts.into_iter().enumerate() {
        let source = mount_source(host, uid, number, mount.source, resources)?;
        let target = mount.target.display().to_string();
        spec.mounts.push(Mount {
            source,
            target,
            read_only: mount.read_only,
            sub_path: None,
            propagation: Propagation::default(),
        });
    }

    runtime.start_container(uid, spec).await.map_err(io::Error::other)?;
    let mut output = runtime
        .logs(uid, &name, LogOptions { follow: true, ..LogOptions::default() })
        .map_err(io::Error::other)?;
    let step_exit = host.until_disconnect(async {
        while let Some(line) = output.recv().await {
            host.send_progress(BuildEvent::Output(String::from_utf8_lossy(&line.text).into())).await?;
        }
        runtime.wait(uid, &name).await.ok_or_else(|| io::Error::other("the step's container was removed"))
    });

    let exit = ssh::serve_during(host, std::mem::take(&mut resources.ssh_sockets), step_exit).await?;
    let has_pressure = host.builder.images.cluster.memory_pressure.borrow().is_some();
    if exit.oom_killed || (exit.code == KILLED && has_pressure) {
        return Err(io::Error::other("the command was killed: the node ran out of memory"));
    }
    if exit.code != 0 {
        return Err(io::Error::other(format!("the command exited with code {}", exit.code)));
    }

    let store = runtime.images().clone();
    runtime.changes(uid, &name, false, move |_, changes| store.put_changes(changes)).await
}

async fn create_sandbox(host: &Host, uid: &PodUid, network: Option<&str>) -> io::Result<()> {
    let Builder { images, runtime, fabric, addresses, .. } = &*host.builder;
    let cluster = &images.cluster;
    let is_isolated = network == Some("none");

    let (gateway_hosts, fixed_hosts): (Vec<_>, Vec<_>) =
        host.hosts.iter().partition(|(_, address)| address == "host-gateway");
    let aliases: Vec<_> =
        fixed_hosts.iter().map(|(name, address)| json!({"ip": address, "hostnames": [name]})).collect();
    let namespace = host.user.as_ref().map_or("default", |user| user.namespace.as_str());
    let mut pod = Object(json!({
        "metadata": {"name": STEP_NAME, "namespace": namespace, "uid": uid.as_str(), "annotations": {NETWORK: network.filter(|_| !is_isolated)}},
        "spec": {"hostNetwork": network == Some("host"), "dnsPolicy": "ClusterFirst", "hostAliases": aliases, "containers": [{"name": STEP_NAME}]},
    }));
    Sandbox {
        gateway_names: gateway_hosts.iter().map(|(name, _)| name.clone()).collect(),
        ..Sandbox::default()
    }
    .store(&mut pod);

    let block = networks::block_for(&cluster.store.view(), &pod, cluster.identity.member.block)
        .map_err(io::Error::other)?;
    let address = addresses.allocate(uid.as_str(), block).map_err(io::Error::other)?;
    let mut spec = spec::sandbox(&pod, &address.to_string(), STEP_NAME, "", cluster.network())
        .map_err(io::Error::other)?;
    spec.shares_memory_limit = agent_cluster::memory::is_protected(&cluster.store.view());
    if host.user.is_some() {
        spec.pids_limit = limits::pids_limit(&pod, cluster.config.pod_max_pids).map_err(io::Error::other)?;
    }

    match runtime.create_pod(spec.clone()).await.map_err(io::Error::other)?.network_namespace {
        Some(netns) if !is_isolated => {
            fabric.attach(network::local_pod(&spec, address, netns)).await.map_err(io::Error::other)
        }
        _ => Ok(()),
    }
}

fn mount_source(
    host: &Host,
    uid: &PodUid,
    number: usize,
    source: Source,
    resources: &mut MountResources,
) -> io::Result<MountSource> {
    let path = match source {
        Source::Path(path) => path,
        Source::Cache { id, mode, owner, seed: None, .. } => cache_directory(host, &id, mode, owner)?,
        Source::Cache { id, mode, owner, seed: Some(seed), .. } => {
            set_access(&seed.copy, mode, owner)?;

            // Apart from the plain caches, so that no step can mount the directory of the versions.
            let cache = cache_path(host, &id, mode, owner).with_extension("seeded");
            let (directory, lock) = seeded_cache::open(&cache, &seed)?;
            resources.cache_locks.push(lock);
            directory
        }
        Source::Ssh { id, mode, owner } => {
            let path = host.builder.runtime.run_file(uid, number);
            resources.ssh_sockets.push(ssh::Socket::bind(id, &path)?);
            set_access(&path, mode, owner)?;
            path
        }
        Source::Secret { bytes, mode, owner } => {
            let path = host.builder.runtime.run_file(uid, number);
            files::replace(&path, &bytes, mode)?;
            chown(&path, Some(owner.0), Some(owner.1))?;
            path
        }
        Source::Memory { size } => {
            let name = VolumeName::new(format!("v{number}")).map_err(io::Error::other)?;
            return Ok(MountSource::EmptyDir { name, memory: true, size_bytes: size });
        }
    };

    Ok(MountSource::HostPath { path, kind: HostPathKind::Any })
}

fn set_access(path: &Path, mode: u32, owner: (u32, u32)) -> io::Result<()> {
    chown(path, Some(owner.0), Some(owner.1))?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

fn cache_path(host: &Host, id: &str, mode: u32, owner: (u32, u32)) -> PathBuf {
    let mut path = host.builder.images.cluster.config.data.join(build_cache::MOUNTS_DIRECTORY);
    if let Some(scope) = host.cache_scope() {
        path.push(format!("user-{}", Digest::of(scope.as_bytes()).hex()));
    }

    path.join(Digest::of(format!("{id} {mode} {owner:?}").as_bytes()).hex())
}

fn cache_directory(host: &Host, id: &str, mode: u32, owner: (u32, u32)) -> io::Result<PathBuf> {
    let path = cache_path(host, id, mode, owner);
    if !path.is_dir() {
        files::create_private_dir(&path)?;
        set_access(&path, mode, owner)?;
    }

    Ok(path)
}

/// Locks the caches that the step needs exclusively, in the same order for all builds.
fn lock_caches(host: &Host, run: &Run) -> io::Result<Vec<File>> {
    let mut locks = BTreeMap::new();
    for mount in &run.mounts {
        if let Source::Cache { id, is_shared: false, mode, owner, .. } = &mount.source {
            let path = cache_directory(host, id, *mode, *owner)?.with_extension("lock");
            locks.insert(path.clone(), File::create(path)?);
        }
    }

    locks.into_values().map(|file| file.lock().map(|()| file)).collect()
}
