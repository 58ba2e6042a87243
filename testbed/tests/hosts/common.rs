//! Creates testbeds whose directory is removed when the test ends.

use std::path::{Path, PathBuf};
use std::time::Duration;

use testbed::{Host, Testbed, TestbedConfig};

/// A bed and its directory, removed in this order.
pub struct TestBed {
    bed: Testbed,
    _directory: tempfile::TempDir,
}

impl std::ops::Deref for TestBed {
    type Target = Testbed;
    fn deref(&self) -> &Testbed {
        &self.bed
    }
}

/// On the disk that the build is on, never a tmpfs.
pub fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

pub fn config(directory: &Path, hosts: usize) -> TestbedConfig {
    let mut config = TestbedConfig::new("test", hosts, directory);
    config.skein = Some(PathBuf::from("/bin/true"));
    config
}

pub fn bed(hosts: usize) -> TestBed {
    let directory = scratch();
    TestBed { bed: Testbed::create(config(directory.path(), hosts)).unwrap(), _directory: directory }
}

#[track_caller]
pub fn eventually(mut condition: impl FnMut() -> bool) {
    let outcome =
        testbed::clock::poll(Duration::from_secs(5), Duration::from_millis(10), || condition().then_some(()));
    assert!(outcome.is_some(), "did not happen within 5 s");
}

/// The PIDs, on the test machine, of all processes in a host.
pub fn pids_inside(host: &Host) -> Vec<i32> {
    let namespace = |pid: i32| std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let hosts_namespace = namespace(host.init_pid().unwrap());
    let pids = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| namespace(*pid) == hosts_namespace).collect()
}
