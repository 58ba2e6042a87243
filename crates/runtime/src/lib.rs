//! The container runtime: root filesystems, shims, logs and exec.
//!
//! It executes requests and reports events. Restarts, back-off and all other policy belong to the agent's pod
//! worker. It knows nothing about Kubernetes objects.

pub mod cdi;
pub mod clock;
#[doc(hidden)]
pub mod fuzzing;
pub mod ids;
pub mod spec;
pub mod state;

pub mod apparmor;
pub mod helper;
pub mod program;

mod bundle;
mod cgroup;
mod logs;
mod nfs;
mod node;
mod oci;
mod overlay;
mod paths;
mod shim;
mod sys;
mod thread;
mod user_namespace;

pub use bundle::BundleError;
pub use cgroup::{CgroupError, CgroupVersion, Counters, DiskCounters, POD_GROUP, Process, Usage};
pub use images::{Confinement, export, extract};
pub use logs::{LogError, LogLine, LogOptions, LogReceiver, LogStream};
pub use node::memory::PodMemory;
pub use node::volumes::jobs::disk_usage;
pub use node::{
    Attached, Config, DeletedPod, DeviceMount, Events, ExecEnd, ExecError, ExecSession, FileMetadata,
    FileOperation, FileSystem, FileSystemError, Input, Interrupt, JOBS, LimitError, LogRetention, OciRuntime,
    OpenError, PrepareError, Runtime, Sandbox, SandboxError, ShimError, StartError, StopError, Terminal,
    VolumeError, mount_points_below, mounts_of_device, remove_log_links, seal_embedded,
};
pub use overlay::check_overlay;
pub use shim::freezer::FreezeError;
pub use sys::{trim_heap, use_builtin_name_services};
pub use user_namespace::{InUserNamespace, check_user_namespace};
