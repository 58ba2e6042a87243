//! The housekeeping timers that a test may shorten, and the divisor that does it.
//!
//! The divisor is the target of the symbolic link [`DIVISOR_LINK`], which only the testbed creates, and only on its own
//! nodes. A process reads it once. Drivers call [`Timer::get`], and pass the result to their cores.
//!
//! Never add a timer of leases, fencing or elections, or an age that protects image data.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;
use std::{fmt, fs, io};

use agent_cores::timing;

pub const DIVISOR_LINK: &str = "/etc/skein-testbed-timer-divisor";

const MIN_DIVISOR: u32 = 2;
const MAX_DIVISOR: u32 = 30;

/// `None` on an ordinary node.
type Setting = Result<Option<Divisor>, LinkError>;

static SETTING: LazyLock<Setting> = LazyLock::new(|| read(Path::new(DIVISOR_LINK)));

/// All timers that can be shortened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timer {
    /// How long a node is without an address before it takes that of another interface.
    AddressFallback,
    /// The time without a hang after which the store's disk is tested.
    DiskRecovery,
    /// How long an unsteady problem, such as a crash loop, must last, and how often its alert can change.
    AlertWindow,
    /// The shortest time between two collections of image data.
    ImageCollection,
    MeshIdleCheck,
    MeshKeepOpen,
    /// Of the events that agents record.
    EventLifetime,
}

impl Timer {
    /// Its duration on this node.
    pub fn get(self) -> Duration {
        match *SETTING {
            Ok(Some(divisor)) => self.shortened(divisor),
            Ok(None) | Err(_) => self.real(),
        }
    }

    pub const fn real(self) -> Duration {
        match self {
            Timer::AddressFallback => Duration::from_secs(600),
            Timer::DiskRecovery => Duration::from_secs(20),
            Timer::AlertWindow => Duration::from_secs(60),
            Timer::ImageCollection => Duration::from_secs(30),
            Timer::MeshIdleCheck => timing::MESH_IDLE_CHECK,
            Timer::MeshKeepOpen => timing::MESH_KEEP_OPEN,
            Timer::EventLifetime => timing::EVENT_LIFETIME,
        }
    }

    pub fn shortened(self, divisor: Divisor) -> Duration {
        self.real() / divisor.0.min(self.max_divisor())
    }

    /// Keeps it clear of the timers that are not shortened.
    fn max_divisor(self) -> u32 {
        match self {
            // The node must first have been declared dead.
            Timer::AddressFallback => 20,
            // Confirming a hang takes two seconds of it.
            Timer::DiskRecovery => 4,
            // A window must span two lists of problems, which can be ten seconds apart.
            Timer::AlertWindow => 3,
            // Builds cannot start during a collection.
            Timer::ImageCollection => 3,
            // A connection is released two checks after it has taken its last work, which must exceed
            // `MESH_IDLE_TIMEOUT`. Voters must mark their connections more often than those are checked.
            Timer::MeshIdleCheck | Timer::MeshKeepOpen => 2,
            Timer::EventLifetime => MAX_DIVISOR,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Divisor(u32);

impl Divisor {
    /// For constants, in which a value out of range fails to compile.
    pub const fn new(value: u32) -> Divisor {
        Divisor::checked(value).expect("the divisor is in range")
    }

    const fn checked(value: u32) -> Option<Divisor> {
        match value {
            MIN_DIVISOR..=MAX_DIVISOR => Some(Divisor(value)),
            _ => None,
        }
    }
}

impl fmt::Display for Divisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("it cannot be read as a symbolic link ({0})")]
    Unreadable(io::Error),
    #[error("its target {0:?} is not a whole number from {min} to {max}", min = MIN_DIVISOR, max = MAX_DIVISOR)]
    Invalid(PathBuf),
}

/// What the agent's log and `skein doctor` say on a node that has the link, valid or not.
pub fn warning() -> Option<String> {
    describe(&SETTING)
}

fn describe(setting: &Setting) -> Option<String> {
    match setting {
        Ok(None) => None,
        Ok(Some(divisor)) => Some(format!(
            "housekeeping timers are up to {divisor} times shorter, which is only for tests: remove {DIVISOR_LINK} and restart the agent"
        )),
        Err(error) => Some(format!(
            "the real timers apply, and {DIVISOR_LINK} is ignored, because {error}: remove it and restart the agent"
        )),
    }
}

fn read(link: &Path) -> Setting {
    let target = match fs::read_link(link) {
        Ok(target) => target,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(LinkError::Unreadable(error)),
    };

    let number = target.to_str().and_then(|text| text.parse::<u32>().ok());
    match number.and_then(Divisor::checked) {
        Some(divisor) => Ok(Some(divisor)),
        None => Err(LinkError::Invalid(target)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn timers_keep_their_real_and_shortest_values() {
        let expected_ms = [
            (Timer::AddressFallback, 600_000, 30_000),
            (Timer::DiskRecovery, 20_000, 5_000),
            (Timer::AlertWindow, 60_000, 20_000),
            (Timer::ImageCollection, 30_000, 10_000),
            (Timer::MeshIdleCheck, 5_000, 2_500),
            (Timer::MeshKeepOpen, 4_000, 2_000),
            (Timer::EventLifetime, 3_600_000, 120_000),
        ];

        for (timer, real_ms, shortest_ms) in expected_ms {
            assert_eq!(timer.real().as_millis(), real_ms, "{timer:?}");
            assert_eq!(timer.shortened(Divisor::new(MAX_DIVISOR)).as_millis(), shortest_ms, "{timer:?}");
        }
    }

    #[test]
    fn no_divisor_closes_a_connection_that_is_needed() {
        for divisor in (MIN_DIVISOR..=MAX_DIVISOR).map(Divisor::new) {
            let check = Timer::MeshIdleCheck.shortened(divisor);

            assert!(Timer::MeshKeepOpen.shortened(divisor) < check);
            assert!(check * 2 > timing::MESH_IDLE_TIMEOUT);
        }
    }

    #[test]
    fn only_a_missing_link_causes_no_warning() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let assert_warns = |name: &str, text: &str| {
            let warning = describe(&read(&path(name))).unwrap();
            assert!(warning.contains(text) && warning.contains(DIVISOR_LINK), "{warning}");
        };

        assert_eq!(describe(&read(&path("missing"))), None);

        symlink("10", path("valid")).unwrap();
        assert_eq!(read(&path("valid")).unwrap(), Some(Divisor::new(10)));
        assert_warns("valid", "up to 10 times shorter");

        fs::write(path("file"), "10").unwrap();
        assert_warns("file", "cannot be read as a symbolic link");

        for target in ["0", "1", "31", "-2", "2.5", "ten"] {
            let name = format!("to-{target}");
            symlink(target, path(&name)).unwrap();
            assert_warns(&name, "is not a whole number from 2 to 30");
        }
    }
}
