//! The settings of a container's process that have no pod field.

use serde::{Deserialize, Serialize};

use crate::Object;
use crate::devices::{self, Selection};
use crate::typed::PodTemplateSpec;

/// A [`Process`] in JSON.
pub const PROCESS: &str = "skein.dev/process";
/// The `--security-opt` for [`Process::allow_socketcall`]. Docker's clients would take a value of `seccomp` for a file.
pub const ALLOW_SOCKETCALL: &str = "socketcall=allow";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Process {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<Device>,
    /// The extended resources of the container that must be CDI devices.
    #[serde(skip_serializing_if = "Selection::is_empty")]
    pub cdi_devices: Selection,
    /// 32-bit x86 programs may create sockets. Unlike the other settings, it applies to all containers of the pod.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_socketcall: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ulimits: Vec<Ulimit>,
    /// Supplementary groups, by name in the image or by ID.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// A name such as `SIGQUIT` or `QUIT`, or a number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// The limit on memory and swap together, in bytes; -1 for unlimited swap.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_swap: Option<i64>,
    /// A soft limit, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_reservation: Option<u64>,
    /// The CPU weight, which reserves nothing. Docker's default is 1024.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_shares: Option<u64>,
    /// A list such as `0-2,5`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpuset_cpus: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oom_score_adj: Option<i32>,
    /// The size of one log file, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_files: Option<u32>,
}

/// A device of the node, or a directory of devices. It is a `hostPath` volume of the pod, so Pod Security sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Device {
    /// The name of the pod's volume, which the container mounts at the device's path.
    pub volume: String,
    /// A subset of `rwm`.
    pub permissions: String,
}

/// -1 means unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// One of [`ULIMITS`].
    pub name: String,
    pub soft: i64,
    pub hard: i64,
}

/// The kernel's `RLIMIT_` constants that Docker accepts, in lower case.
pub const ULIMITS: [&str; 15] = [
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// Linux's signals from number 1 on.
const SIGNALS: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP \
    TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
/// The most log files that a container may rotate through.
const MAX_LOG_FILES: u32 = 1000;

/// The number of a signal such as `SIGQUIT`, `quit`, `3` or `SIGRTMIN+3`.
pub fn signal_number(text: &str) -> Option<i32> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let offset = |digits: &str| digits.parse::<u8>().ok().filter(|offset| *offset <= 30).map(i32::from);
    // Containers see glibc's real-time signals, 34 to 64.
    match (name, name.split_at_checked(6)) {
        ("RTMIN", _) => Some(34),
        ("RTMAX", _) => Some(64),
        (_, Some(("RTMIN+", digits))) => offset(digits).map(|offset| 34 + offset),
        (_, Some(("RTMAX-", digits))) => offset(digits).map(|offset| 64 - offset),
        _ => {
            let number_by_name =
                SIGNALS.split(' ').zip(1..).find(|(signal, _)| *signal == name).map(|(_, number)| number);
            number_by_name.or_else(|| text.parse().ok().filter(|number| (1..=64).contains(number)))
        }
    }
}

impl Process {
    /// Checks the values that need no other part of the pod. The messages name Docker's flags.
    pub fn check(&self) -> Result<(), String> {
        for Ulimit { name, soft, hard } in &self.ulimits {
            if !ULIMITS.contains(&name.as_str()) {
                return Err(format!("invalid --ulimit {name:?}: use one of {}", ULIMITS.join(", ")));
            }

            if *soft < -1 || *hard < -1 || soft.cast_unsigned() > hard.cast_unsigned() {
                return Err(format!(
                    "invalid --ulimit {name}={soft}:{hard}: the soft limit must be from 0 to the hard limit, or -1 for none"
                ));
            }
        }

        let is_access =
            |text: &str| (1..=3).contains(&text.len()) && text.chars().all(|letter| "rwm".contains(letter));
        if let Some(device) = self.devices.iter().find(|device| !is_access(&device.permissions)) {
            return Err(format!(
                "invalid --device permissions {:?}: use some of r, w and m",
                device.permissions
            ));
        }

        for (kind, names) in &self.cdi_devices {
            if !devices::is_kind(kind) || !names.iter().all(|name| devices::is_name(name)) {
                return Err(format!("invalid --device of the kind {kind:?}: use VENDOR/CLASS=NAME"));
            }
        }

        if let Some(signal) = self.stop_signal.as_deref().filter(|signal| signal_number(signal).is_none()) {
            return Err(format!(
                "invalid --stop-signal {signal:?}: use a name such as SIGQUIT, or a number from 1 to 64"
            ));
        }

        let is_range = |range: &str| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            matches!((first.parse::<u16>(), last.parse::<u16>()), (Ok(first), Ok(last)) if first <= last)
        };
        if let Some(list) = self.cpuset_cpus.as_deref().filter(|list| !list.split(',').all(is_range)) {
            return Err(format!("invalid --cpuset-cpus {list:?}: use a list such as 0-2,5"));
        }
        if self.oom_score_adj.is_some_and(|score| !(-1000..=1000).contains(&score)) {
            return Err("--oom-score-adj must be from -1000 to 1000".into());
        }

        if self.log_size == Some(0)
            || self.log_files.is_some_and(|count| !(1..=MAX_LOG_FILES).contains(&count))
        {
            return Err(format!(
                "invalid --log-opt: max-size must be above 0, and max-file from 1 to {MAX_LOG_FILES}"
            ));
        }

        Ok(())
    }

    /// The number of log files, if it is not the node's default. As in Docker, a size alone means one file.
    pub fn log_file_count(&self) -> Option<u32> {
        self.log_files.or(self.log_size.map(|_| 1))
    }

    /// Names a setting because of which releases before 0.4.0 cannot read the annotation.
    pub fn setting_since_0_4(&self) -> Option<&'static str> {
        if self.allow_socketcall {
            Some(ALLOW_SOCKETCALL)
        } else {
            (!self.cdi_devices.is_empty()).then_some("a CDI device")
        }
    }

    /// The default if the annotation is invalid. The node does not start such a pod.
    pub fn of_template(pod: PodTemplateSpec<'_>) -> Process {
        let text = pod.metadata().annotations().get(PROCESS);
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub fn of(pod: &Object) -> Result<Process, String> {
        super::read_annotation(pod, PROCESS)
    }

    pub fn store(&self, pod: &mut Object) {
        super::write_annotation(pod, PROCESS, self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        let valid = ["SIGQUIT", "term", "SYS", "9", "SIGRTMIN+3", "RTMAX-1"].map(signal_number);
        assert_eq!(valid, [3, 15, 31, 9, 37, 63].map(Some));
        assert_eq!(["", "SIG", "0", "65", "SIG9", "RTMIN+31", "RTMIN-1"].map(signal_number), [None; 7]);
    }
}
