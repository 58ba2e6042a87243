//! Finds out whether a volume changes during a backup, and copies volumes as of one instant.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_cluster::clock;
use agent_disks::disks::{self, Resource, Supply};
use images::{durable, files};
use runtime::helper::{Job, child};
use serde::{Deserialize, Serialize};

use crate::volume_moves::tree::{self, CopyError, Fingerprint, Receiver};

/// The first copies everything, and each further one leaves less for the pause.
const PASSES_BEFORE_PAUSE: usize = 3;
/// Longer than a tick of the clock that change times come from.
const CLOCK_TICK: Duration = Duration::from_millis(20);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Takes a volume's fingerprint, before and after restic reads it.
#[derive(Serialize, Deserialize)]
pub struct Observe {
    pub path: PathBuf,
    /// `None` the first time.
    pub before: Option<Observation>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Observation {
    pub fingerprint: Fingerprint,
    /// Whether an equal fingerprint proves that nothing was written.
    pub sees_all_writes: bool,
    /// No later write has a change time before this Unix time.
    time_s: i64,
}

impl Job for Observe {
    const NAME: &'static str = "observe-volume";
    type Output = Observation;

    fn subject(&self) -> String {
        self.path.display().to_string()
    }

    fn run(self) -> io::Result<Observation> {
        let root = File::open(&self.path)?;
        let time_s = clock::wall().as_second() - 1;
        let fingerprint = Fingerprint::of(&root).map_err(io::Error::other)?;

        match self.before {
            // Of the writes to a mapped page, only the first after a writeback sets the change time. So that one must
            // come after the fingerprint.
            None => {
                std::thread::sleep(CLOCK_TICK);
                child::with_long_timeout(|| nix::unistd::syncfs(&root))?;
            }
            // After the other writes, the next restic would take a file as unchanged, and reuse its torn copy.
            Some(before) if before.fingerprint != fingerprint => {
                tree::renew_change_times(&root, before.time_s).map_err(io::Error::other)?;
            }
            Some(_) => {}
        }

        Ok(Observation { fingerprint, sees_all_writes: tree::reports_mapped_writes(&root), time_s })
    }
}

/// A volume, and the place of its temporary copy.
#[derive(Clone, Serialize, Deserialize)]
pub struct StagedVolume {
    pub source: PathBuf,
    /// Only root can enter it, whatever the mode of the copy inside.
    pub directory: PathBuf,
}

impl StagedVolume {
    /// It has the source's name, so the snapshot has the same paths with and without a pause.
    pub fn copy(&self) -> PathBuf {
        self.directory.join(self.source.file_name().unwrap_or_default())
    }

    fn start_copy(&self) -> io::Result<Receiver> {
        durable::create_directory(self.directory.parent().unwrap_or(&self.directory), 0o700)?;
        files::remove_tree(&self.directory)?;
        for path in [&self.directory, &self.copy()] {
            DirBuilder::new().mode(0o700).create(path)?;
        }

        let source = File::open(&self.source)?;
        let copy = File::open(self.copy())?;
        let reserve = reserve_for_copying(disks::reserve_and_free(&self.directory).0);
        Receiver::local(source, copy, reserve, self.directory.clone(), tree::SETTLE_TIME)
    }
}

/// A copy stops well before the node would evict pods for it.
fn reserve_for_copying(node_reserve: u64) -> u64 {
    2 * node_reserve
}

/// Copies volumes while their pods run, and sends `()`. When it receives `()`, the pods are paused, and it copies the rest.
#[derive(Serialize, Deserialize)]
pub struct StageVolumes(pub Vec<StagedVolume>);

impl Job for StageVolumes {
    const NAME: &'static str = "stage-volumes";
    type Output = ();

    fn subject(&self) -> String {
        self.0.iter().map(|volume| volume.source.to_string_lossy()).collect::<Vec<_>>().join(" or ")
    }

    fn run(self) -> io::Result<()> {
        child::with_long_timeout(|| self.copy()).map_err(io::Error::other)
    }
}

impl StageVolumes {
    fn copy(&self) -> Result<(), CopyError> {
        let mut copies = self.0.iter().map(StagedVolume::start_copy).collect::<io::Result<Vec<_>>>()?;
        self.check_space(&mut copies)?;

        for _ in 0..PASSES_BEFORE_PAUSE {
            for copy in &mut copies {
                copy.pass_without_sync(false)?;
            }
        }

        child::send(&())?;
        child::receive::<()>()?;

        let fingerprints = self.fingerprints()?;
        for copy in &mut copies {
            copy.pass_without_sync(true)?;
        }

        if self.fingerprints()? != fingerprints {
            return Err(CopyError::Failed(
                "files changed although the pods were paused: check whether a process on the node writes to them".into(),
            ));
        }
        Ok(())
    }

    fn fingerprints(&self) -> Result<Vec<Fingerprint>, CopyError> {
        self.0.iter().map(|volume| Fingerprint::of(&File::open(&volume.source)?)).collect()
    }

    fn check_space(&self, copies: &mut [Receiver]) -> Result<(), CopyError> {
        let mut demand_by_device = BTreeMap::<u64, Demand>::new();
        for (volume, copy) in self.0.iter().zip(copies) {
            let (source, _) = copy.survey()?;
            let demand = demand_by_device.entry(volume.directory.metadata()?.dev()).or_default();
            demand.bytes += source.allocated_bytes;
            demand.inodes += source.files;

            demand.check(volume.directory.parent().unwrap_or(&volume.directory))?;
        }

        Ok(())
    }
}

/// What the copies take of one disk.
#[derive(Default)]
struct Demand {
    bytes: u64,
    inodes: u64,
}

impl Demand {
    fn check(&self, path: &Path) -> Result<(), CopyError> {
        // Some file systems do not count inodes.
        for Supply { resource, reserve, free } in
            Supply::of(path).into_iter().filter(|supply| supply.reserve > 0)
        {
            let needed = if resource == Resource::Bytes { self.bytes } else { self.inodes };
            let missing = (needed + reserve_for_copying(reserve)).saturating_sub(free);
            let amount = match resource {
                Resource::Bytes => tree::format_size(missing),
                Resource::Inodes => format!("{missing} inodes"),
            };

            if missing > 0 {
                let path = path.display();
                return Err(CopyError::Failed(format!(
                    "there is no room for a temporary copy: free {amount} on the disk of {path}"
                )));
            }
        }

        Ok(())
    }
}

/// Returns when the disk of one of these copies is about to run low.
#[derive(Serialize, Deserialize)]
pub struct WaitForLowSpace(pub Vec<PathBuf>);

impl Job for WaitForLowSpace {
    const NAME: &'static str = "wait-for-low-space";
    type Output = ();

    fn subject(&self) -> String {
        "the disk of a backup's temporary copy".into()
    }

    fn run(self) -> io::Result<()> {
        let is_low =
            |supply: Supply| supply.free < supply.reserve.midpoint(reserve_for_copying(supply.reserve));
        while !self.0.iter().flat_map(|path| Supply::of(path)).any(is_low) {
            std::thread::sleep(SPACE_CHECK_INTERVAL);
        }

        Ok(())
    }
}
