//! Mounts a volume if its file system is intact, finds damage, and repairs it.

use std::path::PathBuf;
use std::{fs, io};

use agent_disks::volumes::run_job;
use api::replication::{Damage, RepairOutcome};
use control::replication::stalls::WriteCounters;
use control::replication::verification::Checksum;
use images::files as small_files;
use tracing::warn;

use super::Engine;
use crate::replication::check::{Check, Mode, Verdict};
use crate::replication::file_system::{Mount, MountOutcome, Remount};
use crate::replication::{checksums, files, settings};

impl Engine {
    /// Exists from an automatic check until a mount succeeds, so that the check is not repeated with every attempt.
    fn checked_file(&self) -> PathBuf {
        self.directory.join("checked")
    }

    fn mount_job(&self, minor: u16) -> Mount {
        Mount { minor, mount_point: self.mount_point.clone() }
    }

    /// If the file system records errors, this checks it instead, and the next call mounts it.
    pub async fn mount(&self) -> io::Result<()> {
        let minor = self.attachment()?.port;
        if run_job(self.mount_job(minor)).await? == MountOutcome::Mounted {
            return small_files::remove_file(&self.checked_file());
        }
        if self.checked_file().exists() {
            return Err(io::Error::other(
                "its file system has errors that only 'skein volume repair' corrects",
            ));
        }

        let log = self.directory.join("check.log");
        let verdict = run_job(Check { minor, mode: Mode::Automatic, log }).await?;
        warn!(?verdict, "checked a file system that had errors");

        match verdict {
            Verdict::InUse => Err(io::Error::other("its file system needs a check, but is still in use")),
            Verdict::Clean | Verdict::Corrected | Verdict::ErrorsRemain => fs::write(self.checked_file(), ""),
        }
    }

    /// Releases before 0.4.0 mounted a volume with barriers, and the mount outlasts an upgrade.
    pub async fn correct_mount_options(&self) -> io::Result<()> {
        let minor = self.attachment()?.port;

        // A remount would make a damaged file system writable again.
        if settings::has_barriers(minor)? && !settings::has_file_system_errors(minor)? {
            run_job(Remount(self.mount_job(minor))).await?;
        }
        Ok(())
    }

    pub fn damage(&self) -> io::Result<Option<Damage>> {
        let Some(attachment) = self.saved_attachment()? else { return Ok(None) };
        let devices = &attachment.devices;

        if settings::has_deleted_file(&devices.data)? || settings::has_deleted_file(&devices.metadata)? {
            return Ok(Some(Damage::DeletedFiles));
        }
        Ok(settings::has_file_system_errors(attachment.port)?.then_some(Damage::FileSystem))
    }

    pub fn write_counters(&self) -> io::Result<WriteCounters> {
        self.minor()?.map_or(Ok(WriteCounters::default()), settings::write_counters)
    }

    pub async fn checksums(&self, range: checksums::Range) -> io::Result<Vec<Checksum>> {
        run_job(checksums::Read { file: self.attachment()?.directory.join(files::DATA), range }).await
    }

    /// `None` if the file system is still in use.
    pub async fn repair(&self) -> io::Result<Option<RepairOutcome>> {
        let attachment = self.attachment()?;
        let mode = Mode::Full { undo_file: attachment.directory.join("repair.undo") };
        let log = attachment.directory.join("repair.log");

        Ok(match run_job(Check { minor: attachment.port, mode, log: log.clone() }).await? {
            Verdict::InUse => None,
            Verdict::Clean => Some(RepairOutcome::Clean),
            Verdict::Corrected => Some(RepairOutcome::Corrected),
            Verdict::ErrorsRemain => Some(RepairOutcome::Failed(format!(
                "errors remain: see {}. Repeat the repair, or run 'skein volume restore'",
                log.display()
            ))),
        })
    }
}
