//! Keeps the Engine API's socket reachable: at Docker's own path and for a group on request, and in the containers that mount it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use agent_cluster::config::Config;
use agent_objects::objects::guards;
use api::typed::Pod;
use runtime::ids::{ContainerName, PodUid};
use tracing::warn;

use crate::server::ApiServer;
use crate::server::listen::ListenError;

/// `/var/run` is a link to `/run`.
pub const DOCKER_SOCKET_PATHS: [&str; 2] = ["/run/docker.sock", "/var/run/docker.sock"];

/// The entries of the run directory that would otherwise be created readable, or were by an earlier release.
const RUN_DIRECTORIES: [&str; 7] = ["addresses", "ipcns", "netns", "nfs", "pods", "replicated", "utsns"];
const RUN_FILES: [&str; 4] = ["agent.lock", "guard.lock", "guard-2.lock", "runtime.lock"];
const PRIVATE_MODE: u32 = 0o700;
/// The group may pass through the directory, but not list it.
const GROUP_MODE: u32 = 0o710;

/// Lets the socket's group reach the socket and nothing else in the run directory, or takes that back.
pub fn update_directory(config: &Config) -> Result<(), ListenError> {
    let run = &config.run;
    let update = || {
        let mode = run.metadata()?.mode() & 0o777;
        match config.docker_socket_group {
            Some(group) => {
                restrict_entries(run)?;
                set_access(run, group.as_raw(), if mode == PRIVATE_MODE { GROUP_MODE } else { mode | 0o010 })
            }
            None if mode == GROUP_MODE => set_access(run, 0, PRIVATE_MODE),
            None => Ok(()),
        }
    };

    update()
        .map_err(|cause| ListenError::Socket { path: config.docker_socket().display().to_string(), cause })
}

fn set_access(path: &Path, group: u32, mode: u32) -> io::Result<()> {
    chown(path, None, Some(group))?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Creates the entries in advance, since their users keep an existing mode.
fn restrict_entries(run: &Path) -> io::Result<()> {
    for name in RUN_DIRECTORIES {
        let path = run.join(name);
        fs::create_dir_all(&path)?;
        fs::set_permissions(path, Permissions::from_mode(PRIVATE_MODE))?;
    }

    for name in RUN_FILES {
        let file = File::options().create(true).append(true).open(run.join(name))?;
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(())
}

/// Links Docker's path to skein's socket, or removes that link. A daemon that listens there is left alone.
pub fn update_link(config: &Config, is_wanted: bool) -> io::Result<()> {
    let path = Path::new(DOCKER_SOCKET_PATHS[0]);
    let socket_path = config.docker_socket();
    match (path.read_link().is_ok_and(|target| target == socket_path), is_wanted) {
        (true, false) => fs::remove_file(path),
        (false, true) if UnixStream::connect(path).is_ok() => Err(io::Error::other(
            "another daemon listens there: stop it, as with 'systemctl disable --now docker.socket docker'",
        )),
        (false, true) => {
            // A dead socket, or the empty directory that a bind mount has created.
            let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
            std::os::unix::fs::symlink(socket_path, path)
        }
        _ => Ok(()),
    }
}

/// A mount of a socket refers to one listener, so this replaces the mounts of the previous agent's socket.
pub async fn remount(server: Arc<ApiServer>) {
    let cluster = &server.cluster;
    let socket = server.cluster.config.docker_socket();
    let view = loop {
        if let Some(view) = cluster.store.local_view().await {
            break view;
        }
    };

    let socket_path = socket.canonicalize().unwrap_or(socket);
    // Other paths are not resolved, because one may be on a file server that does not respond.
    let is_socket = |path: &str| {
        path.ends_with("/docker.sock") && Path::new(path).canonicalize().is_ok_and(|path| path == socket_path)
    };

    let pods = guards::list_shared(&view, Pod::KIND, None);
    for object in pods.iter().filter(|pod| Pod::of(pod).spec().node_name() == cluster.name()) {
        let socket_volumes = object
            .list("/spec/volumes")
            .iter()
            .filter(|volume| volume["hostPath"]["path"].as_str().is_some_and(is_socket));
        let socket_volumes: Vec<&str> = socket_volumes.filter_map(|volume| volume["name"].as_str()).collect();
        let spec = Pod::of(object).spec();

        for container in spec.containers().chain(spec.init_containers()) {
            let (Ok(uid), Ok(name)) = (PodUid::new(object.uid()), ContainerName::new(container.name()))
            else {
                continue;
            };

            for mount in container.volume_mounts().filter(|mount| socket_volumes.contains(&mount.name())) {
                if let Err(error) = server
                    .access
                    .runtime
                    .remount(&uid, &name, socket_path.clone(), mount.mount_path().into())
                    .await
                {
                    warn!(pod = object.name(), %error, "cannot mount the Docker socket again: restart the container");
                }
            }
        }
    }
}
