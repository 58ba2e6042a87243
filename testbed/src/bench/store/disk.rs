//! Measures the latency of one synced write on an idle disk, as a baseline for the single-client results. It
//! overwrites a short record, as a log does, and must not run during a benchmark round.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use crate::clock;

const RECORD_BYTES: usize = 512;
const FILE_BYTES: u64 = 1 << 20;
/// The duration of a measurement.
const DURATION: Duration = Duration::from_millis(500);

/// Sync latencies in milliseconds, sorted.
pub(super) struct SyncLatencies(Vec<f64>);

impl SyncLatencies {
    /// Writes and syncs in `directory`.
    pub(super) fn measure(directory: &Path) -> io::Result<SyncLatencies> {
        let path = directory.join("sync-alone");
        fs::write(&path, vec![0; FILE_BYTES as usize])?;

        let file = OpenOptions::new().write(true).open(&path)?;
        file.sync_all()?;

        let started_at = clock::now();
        let mut times = Vec::new();
        while started_at.elapsed() < DURATION {
            let offset = (times.len() * RECORD_BYTES) as u64 % FILE_BYTES;
            let write_started_at = clock::now();
            file.write_all_at(&[1; RECORD_BYTES], offset)?;
            file.sync_data()?;
            times.push(write_started_at.elapsed().as_secs_f64() * 1000.0);
        }

        fs::remove_file(&path)?;
        times.sort_by(f64::total_cmp);
        Ok(SyncLatencies(times))
    }

    /// Merges several measurements.
    pub(super) fn merge(measurements: Vec<SyncLatencies>) -> SyncLatencies {
        let mut times: Vec<f64> = measurements.into_iter().flat_map(|syncs| syncs.0).collect();
        times.sort_by(f64::total_cmp);
        SyncLatencies(times)
    }

    fn quantile(&self, fraction: f64) -> f64 {
        let index = (self.0.len() as f64 * fraction) as usize;
        self.0.get(index.min(self.0.len().saturating_sub(1))).copied().unwrap_or_default()
    }
}

impl std::fmt::Display for SyncLatencies {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [p50, p90, p99] = [0.5, 0.9, 0.99].map(|fraction| self.quantile(fraction));
        write!(out, "one sync alone: p50 {p50:.2} ms, p90 {p90:.2} ms, p99 {p99:.2} ms")
    }
}
