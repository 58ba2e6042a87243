//! How a guest runs the agent as a service. This module only writes the commands.

use crate::cluster::System;

const UNIT: &str = include_str!("../../../../packaging/skein.service");
/// The second serial port. A log that is written there survives a power cut.
const LOG_DEVICE: &str = "/dev/ttyS1";
const RUNIT_SERVICE: &str = "/etc/sv/skein";

/// The program that starts the agent at boot, and again when it exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Supervisor {
    Systemd,
    Runit,
}

impl Supervisor {
    pub fn for_system(system: System) -> Supervisor {
        match system {
            System::Minimal | System::Minimal13 | System::MinimalUnstable => Supervisor::Runit,
            System::Debian12 | System::Debian13 | System::Debian12Arm64 => Supervisor::Systemd,
        }
    }

    /// The definition of the service. `environment` holds the agent's `NAME=VALUE` pairs.
    pub fn service_definition(self, environment: &[String]) -> String {
        let environment = environment.join(" ");
        match self {
            Supervisor::Systemd => {
                format!("{UNIT}[Service]\nStandardOutput=file:{LOG_DEVICE}\nEnvironment={environment}\n")
            }
            // The limits are those of the systemd unit.
            Supervisor::Runit => format!(
                "#!/bin/sh -f\n\
                 ulimit -n 1048576\n\
                 echo -999 >/proc/self/oom_score_adj\n\
                 exec env {environment} /usr/local/bin/skein agent >{LOG_DEVICE} 2>&1\n"
            ),
        }
    }

    /// A shell command that enables the service whose definition is on its standard input.
    pub fn enable_script(self) -> String {
        match self {
            Supervisor::Systemd => {
                "cat >/etc/systemd/system/skein.service && systemctl enable -q skein".into()
            }
            Supervisor::Runit => format!("cd {RUNIT_SERVICE} && cat >run && chmod +x run && rm down"),
        }
    }

    pub fn start_command(self) -> &'static [&'static str] {
        match self {
            Supervisor::Systemd => &["systemctl", "start", "skein"],
            Supervisor::Runit => &["sv", "up", RUNIT_SERVICE],
        }
    }

    /// Returns when the agent has exited.
    pub fn stop_command(self) -> &'static [&'static str] {
        match self {
            Supervisor::Systemd => &["systemctl", "stop", "skein"],
            Supervisor::Runit => &["sv", "-w", "90", "down", RUNIT_SERVICE],
        }
    }
}
