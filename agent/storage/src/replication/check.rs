//! Runs `e2fsck` on a DRBD device, so that both copies get its changes. Everything here runs in a helper process.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use images::files;
use nix::fcntl::OFlag;
use runtime::helper::Job;
use serde::{Deserialize, Serialize};

use super::commands::command;
use super::file_system::{device_path, disable_flushes};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
pub enum Mode {
    /// Only the corrections that lose no data.
    Automatic,
    /// All corrections. The old contents of the changed blocks go to this file.
    Full { undo_file: PathBuf },
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Clean,
    Corrected,
    ErrorsRemain,
    /// It is still mounted somewhere, or another check is running.
    InUse,
}

#[derive(Serialize, Deserialize)]
pub struct Check {
    pub minor: u16,
    pub mode: Mode,
    pub log: PathBuf,
}

impl Job for Check {
    const NAME: &'static str = "check-volume";
    type Output = Verdict;

    fn subject(&self) -> String {
        device_path(self.minor).display().to_string()
    }

    fn run(self) -> io::Result<Verdict> {
        let device = device_path(self.minor);
        match OpenOptions::new().read(true).custom_flags(OFlag::O_EXCL.bits()).open(&device).map(drop) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Ok(Verdict::InUse),
            result => result?,
        }

        disable_flushes(self.minor)?;
        check(&device, &self.mode, &self.log)
    }
}

fn check(device: &Path, mode: &Mode, log: &Path) -> io::Result<Verdict> {
    let mut e2fsck = command("e2fsck", ["-f"]);
    match mode {
        Mode::Automatic => e2fsck.arg("-p"),
        Mode::Full { undo_file } => {
            files::remove_file(undo_file)?;
            e2fsck.args(["-y", "-z"]).arg(undo_file)
        }
    };

    let output = File::create(log)?;
    let mut child = e2fsck.arg(device).stdout(output.try_clone()?).stderr(output).spawn()?;

    // A check can take hours, and a helper that blocks for that long counts as stalled.
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    // The exit code is a sum: 1 and 2 for corrections, 4 for remaining errors, and 8 or more if the check failed.
    match status.code() {
        Some(0) => Ok(Verdict::Clean),
        Some(1..=3) => Ok(Verdict::Corrected),
        Some(code) if code & 4 != 0 => Ok(Verdict::ErrorsRemain),
        _ => Err(io::Error::other(format!("e2fsck failed ({status}): see {}", log.display()))),
    }
}
