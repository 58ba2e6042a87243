//! Holds a backup at one of its steps, by stopping the process that performs it.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use testbed::clock;

use crate::support::shell::{expect_success, sh, try_sh};
use crate::support::world::World;

/// Words on the command lines of a backup's processes.
pub const FREEZER: &str = "--freeze";
const COPIER: &str = "stage-volumes";
const UPLOADER: &str = "--tag=kind=volume";

const TIMEOUT: Duration = Duration::from_secs(120);
const TIGHT_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    FirstPass,
    Pause,
    Upload,
}

/// A backup that cannot continue.
pub struct Held {
    pub id: String,
    stopped: Pid,
}

impl Held {
    pub fn resume(&self) {
        kill(self.stopped, Signal::SIGCONT).unwrap();
    }
}

/// The repository is on the first host.
pub fn configure(world: &World, flags: &str) {
    let repository = "--repository /srv/repository --password-file /srv/password";
    expect_success(
        world,
        0,
        &format!("echo secret >/srv/password; skein backup configure {repository} --every off {flags}"),
    );
}

pub fn start(world: &World) -> String {
    sh(world, 0, "skein backup create -d").trim().into()
}

/// The PID, in the host, of its process with this word on the command line.
pub fn find_process(world: &World, index: usize, word: &str) -> Option<i32> {
    let init = world.host(index).init_pid().unwrap();
    std::fs::read_dir(format!("/proc/{init}/root/proc")).unwrap().flatten().find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let line = std::fs::read_to_string(entry.path().join("cmdline")).ok()?;
        line.split('\0').any(|other| other == word).then_some(pid)
    })
}

/// Starts backups until one is caught at this step on the host.
pub fn hold(world: &World, index: usize, step: Step) -> Held {
    for _ in 0..5 {
        let id = start(world);
        if let Some(stopped) = stop_at(world, index, step) {
            return Held { id, stopped };
        }
        until_ended(world, &id);
    }

    panic!("no backup was caught at {step:?}: {}", try_sh(world, 0, "skein backup status").1);
}

fn stop_at(world: &World, index: usize, step: Step) -> Option<Pid> {
    let find = |word| find_process(world, index, word);
    let worker = if step == Step::Upload { UPLOADER } else { COPIER };
    let pid = clock::poll(TIMEOUT, TIGHT_INTERVAL, || find(worker))?;
    let pid = Pid::from_raw(world.host(index).machine_pid(pid).unwrap()?);

    if step == Step::Pause {
        clock::poll(TIMEOUT, TIGHT_INTERVAL, || {
            (find(FREEZER).is_some() || find(COPIER).is_none()).then_some(())
        })?;
    }
    kill(pid, Signal::SIGSTOP).ok()?;

    // If it had finished already, the agent ends it.
    let has_ended =
        clock::observe(Duration::from_secs(1), TIGHT_INTERVAL, || find(worker).is_none().then_some(()));
    has_ended.is_none().then_some(pid)
}

/// Lets a stopped process notice that its agent is gone.
pub fn release(world: &World, index: usize) {
    if let Some(pid) = find_process(world, index, COPIER) {
        try_sh(world, index, &format!("kill -CONT {pid}"));
    }
}

/// The record of the backup's run.
pub fn until_ended(world: &World, id: &str) -> Value {
    let run = clock::poll_with_back_off(TIMEOUT, || {
        let status = world.api(0).get("/skein/v1/backup-status").ok()?;
        (status["last"]["id"] == id).then(|| status["last"].clone())
    });

    run.unwrap_or_else(|| panic!("backup {id} has not ended: {}", try_sh(world, 0, "skein backup status").1))
}

/// The copies in a backup, in the order of their claims' names.
pub fn copies(world: &World, id: &str) -> Vec<Value> {
    let contents: Value =
        serde_json::from_str(&sh(world, 0, &format!("skein backup inspect {id} -o json"))).unwrap();
    let mut volumes = contents["volumes"].as_array().unwrap().clone();
    volumes.sort_by_key(|volume| volume["claim"].to_string());

    volumes.iter().map(|volume| volume["copy"].clone()).collect()
}

pub fn until_clean(world: &World, index: usize) {
    world.until("the temporary copies and the backup's processes are gone", || {
        let files = sh(world, index, "ls -A /var/lib/skein/volumes /var/lib/skein/restic");
        let has_process =
            [FREEZER, COPIER, UPLOADER].iter().any(|word| find_process(world, index, word).is_some());
        !has_process && !files.contains(".backup-") && !files.contains("staging.json")
    });
}
