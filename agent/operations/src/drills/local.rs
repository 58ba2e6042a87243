//! This node's own drill: a file in the run directory, and the isolation in the kernel. Calls block.
//!
//! Needs neither an agent nor a cluster, so the command line can list and end a drill without them. The file
//! is written before the isolation is loaded, and removed after it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_cluster::clock;
use api::skein_v1::Drill;
use images::files;
use serde::{Deserialize, Serialize};

use crate::drill_record::Record;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalDrill {
    pub record: Record,
    pub mesh_port: u16,
    /// In milliseconds of CLOCK_BOOTTIME.
    ends_ms: u64,
    /// A reboot ends the drill even if the run directory is not on a tmpfs.
    boot_id: String,
}

impl LocalDrill {
    /// The drill with its remaining time.
    pub fn current(&self) -> Drill {
        self.record.with_remaining(Duration::from_millis(self.ends_ms.saturating_sub(clock::millis())))
    }
}

fn path(run: &Path) -> PathBuf {
    run.join("drill.json")
}

pub(crate) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().into()
}

/// Starts the drill's time.
pub(super) fn begin(run: &Path, record: Record, mesh_port: u16) -> io::Result<()> {
    let length_ms = u64::try_from(record.duration().as_millis()).map_err(io::Error::other)?;
    let drill = LocalDrill { record, mesh_port, ends_ms: clock::millis() + length_ms, boot_id: boot_id() };
    files::write_json(&path(run), &drill)
}

/// The drill that is running on this machine.
pub fn running(run: &Path) -> Option<LocalDrill> {
    let drill: LocalDrill = files::read_json(&path(run)).ok()??;
    (clock::millis() < drill.ends_ms && drill.boot_id == boot_id()).then_some(drill)
}

/// Ends the drill, or removes what an expired one has left. A waiting agent then starts.
pub fn end(run: &Path) -> io::Result<()> {
    netfabric::arp::set_silent(false);
    if path(run).exists() {
        netfabric::drill::remove()?;
        files::remove_file(&path(run))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use api::skein_v1::DrillKind;

    use super::*;

    #[test]
    fn drill_ends_on_deadline_reboot_or_damaged_file() {
        let directory = tempfile::tempdir().unwrap();
        let run = directory.path();

        let drill = Drill {
            id: "1".into(),
            kind: DrillKind::StopAgent,
            node: "a".into(),
            user: "root".into(),
            seconds: 600,
            // The wall clock does not matter.
            started: jiff::Timestamp::UNIX_EPOCH,
            forced: false,
            remaining_seconds: 0,
        };

        begin(run, Record { drill, stop_token: [0; 16] }, 7443).unwrap();
        let active_drill = running(run).unwrap();
        assert!((590..=600).contains(&active_drill.current().remaining_seconds));

        for ended_drill in [
            LocalDrill { ends_ms: clock::millis(), ..active_drill.clone() },
            LocalDrill { boot_id: "0".into(), ..active_drill },
        ] {
            files::write_json(&path(run), &ended_drill).unwrap();
            assert!(running(run).is_none());
        }

        std::fs::write(path(run), "{").unwrap();
        assert!(running(run).is_none());
    }
}
