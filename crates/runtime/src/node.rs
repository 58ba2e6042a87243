//! The runtime API that the agent uses: operations on pods and containers, their states, and events.
//!
//! Steps are ordered so that after a crash at any point, the next call or the next agent can finish or clean
//! up. No mount, cgroup, process or file outside the runtime's directories and parent cgroup is touched.
//! Restart policy belongs to the agent.

mod adopt;
mod attach;
mod changes;
mod client;
mod container;
mod deleted;
mod devices;
mod dial;
mod exec;
mod exec_files;
mod executable;
mod file_system;
mod freezes;
mod garbage;
mod image_volumes;
mod late_mounts;
mod leases;
mod lifecycle;
mod log_links;
mod log_store;
pub(crate) mod memory;
pub(crate) mod mounts;
mod namespaces;
mod nfs;
mod pod;
mod prepare;
mod release;
mod sandbox;
mod terminal;
mod tmpfs;
mod volume_files;
pub(crate) mod volumes;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use parking_lot::Mutex;
use tokio::sync::mpsc;

pub use attach::{Attached, Input};
pub use client::ShimError;
pub use container::{StartError, StopError};
pub use deleted::{DeletedPod, LogRetention};
pub use exec::{ExecEnd, ExecError, ExecSession};
pub use executable::seal_embedded;
pub use file_system::jobs::{FileMetadata, FileOperation};
pub use file_system::{FileSystem, FileSystemError, Interrupt};
pub use lifecycle::LimitError;
pub use log_links::remove_log_links;
pub use mounts::{DeviceMount, mount_points_below, mounts_of_device};
pub use prepare::PrepareError;
pub use sandbox::{Sandbox, SandboxError};
pub use terminal::Terminal;
pub use volumes::VolumeError;

use crate::bundle::HostFacts;
use crate::cgroup::{CgroupError, Cgroups, DeviceFilter};
use crate::helper::child::Handler;
use crate::helper::{self, Job};
use crate::ids::{ContainerName, PodUid};
use crate::logs::{LogError, LogOptions, LogReceiver};
use crate::paths::{GuardPaths, Paths};
use crate::shim::guard;
use crate::state::{ContainerStatus, Event, PodState};
use images::files;
use images::{ImageStore, StoreError};
use pod::Pod;

#[derive(Clone, Debug)]
pub struct Config {
    /// The persistent data directory, such as /var/lib/skein. It must not be on an overlay filesystem.
    pub data: PathBuf,
    /// The runtime state directory, such as /run/skein: a tmpfs that a reboot empties.
    pub run: PathBuf,
    /// The absolute path of the parent cgroup in every controller, such as /skein.
    pub cgroup_parent: String,
    pub oci_runtime: OciRuntime,
    /// The [runtime's program](crate::program). `open` makes a sealed copy of it, unless it is sealed.
    pub executable: PathBuf,
    pub log_max_bytes: u64,
    pub log_max_files: u32,
    pub log_retention: LogRetention,
    /// Where the logs are linked at the kubelet's paths, such as /var/log.
    pub var_log: Option<PathBuf>,
    /// The timeout of one OCI runtime call.
    pub operation_timeout: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data: "/var/lib/skein".into(),
            run: "/run/skein".into(),
            cgroup_parent: "/skein".into(),
            oci_runtime: OciRuntime::BuiltIn,
            executable: "/proc/self/exe".into(),
            log_max_bytes: 10 << 20,
            log_max_files: 5,
            log_retention: LogRetention::default(),
            var_log: None,
            operation_timeout: Duration::from_secs(30),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OciRuntime {
    BuiltIn,
    /// A program with crun's command line, such as crun, runc or runsc.
    Program(PathBuf),
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{path} is in use by another agent; stop that agent first")]
    InUse { path: PathBuf },
    #[error("{path:?}: use an absolute path without ':', ',' or '\\'")]
    BadPath { path: PathBuf },
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error("cannot create a sealed copy of {path}: {source}")]
    Executable { path: PathBuf, source: io::Error },
}

/// What the runtime does in helper processes.
pub const JOBS: &[Handler] = &[
    Handler::of::<volumes::jobs::PrepareMount>(),
    Handler::of::<volumes::jobs::Fill>(),
    Handler::of::<volumes::jobs::Unmount>(),
    Handler::of::<volumes::jobs::MeasureUsage>(),
    Handler::of::<exec::CheckWorkingDir>(),
    Handler::of::<late_mounts::Attach>(),
    Handler::of::<file_system::jobs::CopyFiles>(),
    Handler::of::<file_system::jobs::Remount>(),
];

/// The capability's bit number.
const CAP_SYS_RESOURCE: u32 = 24;

/// The node's container runtime. Dropping it leaves all containers running, and the next `open` adopts them.
pub struct Runtime {
    inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub config: Config,
    pub paths: Paths,
    pub images: Arc<ImageStore>,
    pub cgroups: Cgroups,
    pub device_filter: DeviceFilter,
    pub host: HostFacts,
    pub executable: OwnedFd,
    pods: Mutex<BTreeMap<PodUid, Arc<Pod>>>,
    deleted: deleted::Index,
    /// Signals that a log has appeared or gone.
    logs_changed: Arc<log_links::ChangedLogs>,
    tmpfs: tmpfs::Volumes,
    deadlines: Mutex<guard::Deadlines>,
    memory_limit: Mutex<Option<u64>>,
    events: mpsc::UnboundedSender<Event>,
    _lock: Flock<File>,
}

pub type Events = mpsc::UnboundedReceiver<Event>;

impl Runtime {
    /// Locks the directories, adopts running shims, and cleans up after dead ones. `pods()` returns the
    /// resulting states, and the first events report what was found dead.
    pub async fn open(config: Config) -> Result<(Self, Events), OpenError> {
        let (events, receiver) = mpsc::unbounded_channel();
        let opened = blocking(move || Inner::open(config, events)).await?;
        let inner = Arc::new(opened);
        adopt::adopt_all(&inner).await?;
        tmpfs::finish_adoption(&inner).await;
        log_links::start(&inner).await;
        Ok((Self { inner }, receiver))
    }

    pub fn images(&self) -> &Arc<ImageStore> {
        &self.inner.images
    }

    /// All known pods, running or not.
    pub async fn pods(&self) -> Vec<PodState> {
        self.inner.all_pods().iter().map(|pod| pod.state()).collect()
    }

    pub async fn pod(&self, uid: &PodUid) -> Option<PodState> {
        self.inner.find_pod(uid).map(|pod| pod.state())
    }

    /// See [`crate::spec::PodSpec::has_probe_redirects`]. True for a pod that is not set up yet.
    pub fn has_probe_redirects(&self, uid: &PodUid) -> bool {
        self.inner.find_pod(uid).is_none_or(|pod| pod.spec().has_probe_redirects)
    }

    /// Where the agent may keep a copy of a pod's object. It is removed with the sandbox.
    pub fn document_path(&self, uid: &PodUid) -> PathBuf {
        self.inner.paths.pod(uid).document()
    }

    /// Where the agent may keep the resources of a pod's containers. It is removed with the sandbox.
    pub fn sizes_path(&self, uid: &PodUid) -> PathBuf {
        self.inner.paths.pod(uid).sizes()
    }

    /// Where the agent may record a pod's CDI devices. It is removed with the sandbox.
    pub fn devices_path(&self, uid: &PodUid) -> PathBuf {
        self.inner.paths.pod(uid).devices()
    }

    /// Stops the guard and removes the pods' parent cgroup. Used for a node reset, once no pod is left.
    pub fn remove_cgroup_parent(&self) {
        self.inner.cgroups.remove_parent();
    }

    /// Streams a container's log. The stream ends at the end of the log or, when following, when the
    /// container exits.
    pub fn logs(
        &self,
        uid: &PodUid,
        container: &ContainerName,
        options: LogOptions,
    ) -> Result<LogReceiver, LogError> {
        let paths = self.inner.paths.pod(uid);
        let pod = self.inner.find_pod(uid);
        let directory = paths.logs(container);
        let kept_attempts =
            if options.all_attempts { crate::logs::attempts(&directory) } else { Ok(Vec::new()) };
        let kept_attempts =
            kept_attempts.map_err(|source| LogError::Io { path: directory, source })?.into_iter();

        let log_path = |attempt| paths.log(container, attempt);
        let state = pod.as_ref().and_then(|pod| pod.container(container));
        let (latest, pod) = match (state, pod) {
            (Some(state), Some(pod)) => (state.attempt, pod),
            _ if options.all_attempts => {
                return crate::logs::read(kept_attempts.map(log_path).collect(), options, || true);
            }
            (_, Some(_)) => return Err(LogError::UnknownContainer),
            (_, None) => return Err(LogError::UnknownPod),
        };

        let attempt =
            if options.previous { latest.checked_sub(1).ok_or(LogError::NoPrevious)? } else { latest };
        let log_paths =
            kept_attempts.filter(|earlier| *earlier < attempt).chain([attempt]).map(log_path).collect();
        let name = container.clone();
        let pod = Arc::downgrade(&pod);

        // Following stops once this attempt has exited or been replaced, or the pod is removed.
        let is_finished = move || {
            let state = pod.upgrade().and_then(|pod| pod.container(&name));
            state.is_none_or(|state| {
                state.attempt != attempt || matches!(state.status, ContainerStatus::Exited(_))
            })
        };

        crate::logs::read(log_paths, options, is_finished)
    }
}

impl Inner {
    fn open(config: Config, events: mpsc::UnboundedSender<Event>) -> Result<Self, OpenError> {
        for path in [&config.data, &config.run] {
            let text = path.to_string_lossy();
            if !path.is_absolute() || text.contains([':', ',', '\\']) {
                return Err(OpenError::BadPath { path: path.clone() });
            }
            files::create_private_dir(path).map_err(|source| OpenError::Io { path: path.clone(), source })?;
        }

        let paths = Paths { data: config.data.clone(), run: config.run.clone() };
        let lock = take_lock(&paths)?;
        let executable = executable::sealed_copy(&config.executable)
            .map_err(|source| OpenError::Executable { path: config.executable.clone(), source })?;
        let images = Arc::new(ImageStore::open(&config.data)?);

        let cgroups = Cgroups::detect(&config.cgroup_parent)?;
        let device_filter = cgroups.device_filter();
        let host = host_facts(&cgroups, &device_filter);
        let pods = Mutex::default();

        let guard_paths = GuardPaths::in_run_directory(&config.run);
        let deadlines = guard::read_deadlines(&guard_paths)
            .map_err(|source| OpenError::Io { path: guard_paths.deadlines, source })?;
        let deadlines = Mutex::new(deadlines);
        let deleted = deleted::Index::load(&paths, config.log_retention);

        Ok(Self {
            config,
            paths,
            images,
            cgroups,
            device_filter,
            host,
            executable,
            pods,
            deleted,
            logs_changed: Arc::default(),
            tmpfs: tmpfs::Volumes::default(),
            deadlines,
            memory_limit: Mutex::default(),
            events,
            _lock: lock,
        })
    }

    pub async fn run_job<J: Job>(&self, job: &J) -> io::Result<J::Output> {
        helper::run(&executable::path(&self.executable), job).await
    }

    /// For threads of the blocking pool.
    pub fn run_job_blocking<J: Job>(&self, job: &J) -> io::Result<J::Output> {
        tokio::runtime::Handle::current().block_on(self.run_job(job))
    }

    pub fn find_pod(&self, uid: &PodUid) -> Option<Arc<Pod>> {
        self.pods.lock().get(uid).cloned()
    }

    pub fn all_pods(&self) -> Vec<Arc<Pod>> {
        self.pods.lock().values().cloned().collect()
    }

    /// Returns the pod with this UID, creating it with `make` if needed.
    pub fn find_or_insert_pod(&self, uid: &PodUid, make: impl FnOnce() -> Pod) -> Arc<Pod> {
        let mut pods = self.pods.lock();
        Arc::clone(pods.entry(uid.clone()).or_insert_with(|| Arc::new(make())))
    }

    pub fn forget_pod(&self, uid: &PodUid) {
        self.pods.lock().remove(uid);
        log_links::record_change(self, uid);
    }

    /// Sends an event to the agent. It is dropped if the agent is shutting down and has closed its receiver.
    pub fn emit(&self, event: Event) {
        let _ = self.events.send(event);
    }

    /// The size and number of a container's log files.
    pub fn log_limits(&self, spec: &crate::spec::ContainerSpec) -> (u64, u32) {
        (
            spec.log_max_bytes.unwrap_or(self.config.log_max_bytes),
            spec.log_max_files.unwrap_or(self.config.log_max_files),
        )
    }

    pub fn timeout_ms(&self) -> u64 {
        u64::try_from(self.config.operation_timeout.as_millis()).unwrap_or(u64::MAX)
    }
}

fn take_lock(paths: &Paths) -> Result<Flock<File>, OpenError> {
    let path = paths.lock();
    let file = File::create(&path).map_err(|source| OpenError::Io { path: path.clone(), source })?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| OpenError::InUse { path })
}

fn host_facts(cgroups: &Cgroups, device_filter: &DeviceFilter) -> HostFacts {
    let score = std::fs::read_to_string("/proc/self/oom_score_adj").unwrap_or_default();
    let capabilities = held_capabilities();
    let has_sys_resource = capabilities >> CAP_SYS_RESOURCE & 1 == 1;
    let online_cpus = std::fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    HostFacts {
        has_cgroup_v2: cgroups.is_v2,
        filters_devices: !matches!(device_filter, DeviceFilter::Unavailable),
        swap_accounting: cgroups.has_swap_accounting(),
        max_rlimits: crate::bundle::max_rlimits(has_sys_resource),
        online_cpus: online_cpus.trim().into(),
        capabilities,
        oom_score_adj_min: if has_sys_resource { -1000 } else { score.trim().parse().unwrap_or(0) },
    }
}

fn held_capabilities() -> u64 {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    line.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0)
}

/// Runs blocking filesystem and kernel work off the async threads.
#[expect(clippy::disallowed_methods, reason = "the runtime's only use of the blocking pool; awaited here")]
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        // Only a panic gets here, and it is propagated.
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
