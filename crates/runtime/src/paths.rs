//! The names of all files under the data and run directories. docs/formats/runtime.md describes their
//! contents.

use std::path::{Path, PathBuf};

use crate::ids::{ContainerName, DockerId, PodUid, VolumeName};

#[derive(Clone, Debug)]
pub(crate) struct Paths {
    pub data: PathBuf,
    pub run: PathBuf,
}

impl Paths {
    pub fn lock(&self) -> PathBuf {
        self.run.join("runtime.lock")
    }

    pub fn pods(&self) -> PathBuf {
        self.data.join("pods")
    }

    /// Inside the pods directory, which may be a separate file system. The name is not a valid UID.
    pub fn deleted_pods(&self) -> PathBuf {
        self.pods().join(".deleted")
    }

    pub fn deleted_pod(&self, uid: &PodUid) -> PathBuf {
        self.deleted_pods().join(uid.as_str())
    }

    pub fn deleted_log(&self, uid: &PodUid, container: &ContainerName, attempt: u32) -> PathBuf {
        self.deleted_pod(uid).join(container.as_str()).join(format!("{attempt}.log"))
    }

    pub fn run_pods(&self) -> PathBuf {
        self.run.join("pods")
    }

    /// Pinned namespaces: `run/netns/UID`, `run/utsns/UID`, `run/ipcns/UID`.
    pub fn namespace(&self, kind: &str, uid: &PodUid) -> PathBuf {
        self.run.join(format!("{kind}ns")).join(uid.as_str())
    }

    /// The mount points of a pod's NFS volumes.
    pub fn nfs(&self, uid: &PodUid) -> PathBuf {
        self.run.join("nfs").join(uid.as_str())
    }

    /// Holds a directory for each mounted tmpfs volume.
    pub fn tmpfs_volumes(&self) -> PathBuf {
        self.run.join("tmpfs")
    }

    pub fn pod(&self, uid: &PodUid) -> PodPaths {
        PodPaths { data: self.pods().join(uid.as_str()), run: self.run_pods().join(uid.as_str()) }
    }
}

/// The files that the agent and the guard share.
pub(crate) struct GuardPaths {
    pub lock: PathBuf,
    pub deadlines: PathBuf,
    pub pods: PathBuf,
}

impl GuardPaths {
    pub fn in_run_directory(run: &Path) -> GuardPaths {
        GuardPaths {
            // A guard of 0.4.0 may still hold `guard.lock`, and does not know the pods' common cgroup.
            lock: run.join("guard-2.lock"),
            deadlines: run.join("leases.json"),
            pods: run.join("pods"),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct PodPaths {
    pub data: PathBuf,
    pub run: PathBuf,
}

impl PodPaths {
    pub fn spec(&self) -> PathBuf {
        self.data.join("pod.json")
    }

    /// A marker that exists once the pod has terminated and the release of its resources has begun.
    pub fn released_marker(&self) -> PathBuf {
        self.data.join("released")
    }

    pub fn etc(&self, file: &str) -> PathBuf {
        self.data.join("etc").join(file)
    }

    /// Holds hard links to the files of `etc`, under the path that programs look for in their own mounts.
    pub fn docker_etc(&self, id: &DockerId) -> PathBuf {
        self.data.join("etc/docker/containers").join(id.as_str())
    }

    pub fn volume(&self, name: &VolumeName) -> PathBuf {
        self.data.join("volumes").join(name.as_str())
    }

    pub fn all_logs(&self) -> PathBuf {
        self.data.join("logs")
    }

    pub fn logs(&self, container: &ContainerName) -> PathBuf {
        self.all_logs().join(container.as_str())
    }

    pub fn log(&self, container: &ContainerName, attempt: u32) -> PathBuf {
        self.logs(container).join(format!("{attempt}.log"))
    }

    pub fn containers(&self) -> PathBuf {
        self.data.join("containers")
    }

    /// Callers that need only paths that all attempts share pass attempt 0.
    pub fn container(&self, name: &ContainerName, attempt: u32) -> ContainerPaths {
        let data = self.containers().join(name.as_str());
        ContainerPaths {
            attempt: data.join(attempt.to_string()),
            data,
            bundle: self.bundles().join(name.as_str()),
        }
    }

    pub fn bundles(&self) -> PathBuf {
        self.run.join("bundles")
    }

    /// The agent's copy of the pod's object.
    pub fn document(&self) -> PathBuf {
        self.run.join("object.json")
    }

    /// The agent's record of the containers' resources.
    pub fn sizes(&self) -> PathBuf {
        self.run.join("sizes.json")
    }

    pub fn devices(&self) -> PathBuf {
        self.run.join("devices.json")
    }

    pub fn shm(&self) -> PathBuf {
        self.run.join("shm")
    }

    pub fn shared_pid(&self) -> PathBuf {
        self.run.join(SHARED_PID_LINK)
    }

    pub fn oci_root(&self) -> PathBuf {
        oci_root(&self.run)
    }

    /// Where the built-in runtime, crun and runc keep the state of an attempt.
    pub fn oci_state(&self, name: &ContainerName, attempt: u32) -> PathBuf {
        self.oci_root().join(oci_id(name, attempt))
    }
}

/// The ID by which the OCI runtime knows an attempt.
pub(crate) fn oci_id(name: &ContainerName, attempt: u32) -> String {
    format!("{name}-{attempt}")
}

/// The `--root` directory that the shim passes to the OCI runtime.
pub(crate) fn oci_root(run: &Path) -> PathBuf {
    run.join("oci")
}

/// The files that are mounted into every container's /etc.
pub(crate) const ETC_FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];

/// The termination message file, next to the container's exit file.
pub(crate) const MESSAGE_FILE: &str = "message";

/// A symlink to the PID namespace that the pod's containers share.
pub(crate) const SHARED_PID_LINK: &str = "pidns";

/// Describes a removed pod, next to its logs.
pub(crate) const DELETED_RECORD: &str = "pod.json";

/// The directory of an attempt's pinned subPaths.
pub(crate) const SUB_PATHS_DIRECTORY: &str = "subpaths";

/// Begins the name of an exec call's process file, and of the temporary files that replace it.
pub(crate) const PROCESS_FILE_PREFIX: &str = "exec-";

pub(crate) const SHIM_SOCKET: &str = "shim.sock";

#[derive(Clone, Debug)]
pub(crate) struct ContainerPaths {
    pub data: PathBuf,
    pub attempt: PathBuf,
    pub bundle: PathBuf,
}

impl ContainerPaths {
    /// The writable layer that is preserved between attempts.
    pub fn kept_layer(&self) -> PathBuf {
        self.data.with_extension("kept")
    }

    /// The record of the attempt that wrote the kept files.
    pub fn kept_record(&self) -> PathBuf {
        self.data.with_extension("kept.json")
    }

    /// A marker that exists until a new container's volumes have been populated from its image.
    pub fn unfilled_marker(&self) -> PathBuf {
        self.data.with_extension("unfilled")
    }

    pub fn record(&self) -> PathBuf {
        self.data.join("container.json")
    }

    /// Describes the process of an exec call to the OCI runtime.
    pub fn process_file(&self, call: u64) -> PathBuf {
        self.bundle.join(format!("{PROCESS_FILE_PREFIX}{call}.json"))
    }

    pub fn exit_file(&self) -> PathBuf {
        self.attempt.join("exit.json")
    }

    pub fn message(&self) -> PathBuf {
        self.attempt.join(MESSAGE_FILE)
    }

    pub fn upper(&self) -> PathBuf {
        self.attempt.join("upper")
    }

    pub fn work(&self) -> PathBuf {
        self.attempt.join("work")
    }

    pub fn rootfs(&self) -> PathBuf {
        self.attempt.join("rootfs")
    }

    pub fn image_volume(&self, volume: &VolumeName) -> PathBuf {
        self.attempt.join("images").join(volume.as_str())
    }

    pub fn files(&self, volume: &VolumeName) -> PathBuf {
        self.attempt.join("files").join(volume.as_str())
    }
}
