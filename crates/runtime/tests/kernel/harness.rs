//! A test host with private mounts, directories and parent cgroup. At the end it checks that nothing has
//! leaked.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use ::images::Digest;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use runtime::ids::{ContainerName, PodUid};
use runtime::spec::{ContainerSpec, ExecSpec, HostPathKind, Mount, MountSource, PodSpec, Propagation};
use runtime::state::{ContainerStatus, Event, Exit};
use runtime::{Config, Events, LogOptions, OpenError, Runtime};
use tokio::io::AsyncReadExt;

use crate::images;
use crate::slowdown::stretch;

const BASE_DIRECTORY: &str = "/var/tmp";
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
static NEXT_HOST_NUMBER: AtomicU32 = AtomicU32::new(0);
static SWEEP: Once = Once::new();

pub struct Host {
    pub dir: PathBuf,
    pub config: Config,
    pub image: Digest,
    runtime: Option<Runtime>,
    events: Option<Events>,
}

/// Runs a test on a host of its own.
pub fn on_host(test: impl AsyncFnOnce(&mut Host)) {
    enter_namespace();
    run_test(test);
}

/// Like `on_host`, with cgroup v2 only. On a hybrid machine, the controllers bound to v1 are unavailable.
///
/// End the test's name with `_needs_cgroup_v2`, so that `make test` reports it as skipped on a machine with only v1.
pub fn on_v2_host(test: impl AsyncFnOnce(&mut Host)) {
    enter_namespace();
    let unified = Path::new(CGROUP_ROOT).join("unified");
    if unified.exists() {
        let move_mount =
            |from: &Path, to| mount(Some(from), to, None::<&str>, MsFlags::MS_MOVE, None::<&str>);
        move_mount(&unified, BASE_DIRECTORY).unwrap();
        umount2(CGROUP_ROOT, MntFlags::MNT_DETACH).unwrap();
        move_mount(Path::new(BASE_DIRECTORY), CGROUP_ROOT).unwrap();
    }

    assert!(Path::new(CGROUP_ROOT).join("cgroup.controllers").exists(), "this test needs cgroup v2");
    run_test(test);
}

fn enter_namespace() {
    SWEEP.call_once(remove_stale_runs);
    unshare(CloneFlags::CLONE_NEWNS).expect("tests need root");
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
}

fn run_test(test: impl AsyncFnOnce(&mut Host)) {
    let tokio = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let name = format!("rt-{}-{}", std::process::id(), NEXT_HOST_NUMBER.fetch_add(1, Ordering::Relaxed));
    let cleanup = Cleanup {
        dir: Path::new(BASE_DIRECTORY).join(format!("skein-{name}")),
        cgroup: format!("/skein-test/{name}"),
    };
    tokio.block_on(async {
        let mut host = Host::new(&cleanup).await;
        test(&mut host).await;
        host.remove_pods().await;
        let _ = umount2(&host.dir.join("host"), MntFlags::MNT_DETACH);
        host.assert_clean(&cleanup.cgroup);
    });
}

struct Cleanup {
    dir: PathBuf,
    cgroup: String,
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        remove_leftovers(&self.dir, &self.cgroup);
    }
}

/// Where a hierarchy of either cgroup version may be mounted.
fn hierarchies() -> impl Iterator<Item = PathBuf> {
    fs::read_dir(CGROUP_ROOT).unwrap().flatten().map(|entry| entry.path()).chain([CGROUP_ROOT.into()])
}

/// Kills the shims of a directory and the processes of a cgroup parent, and removes both.
fn remove_leftovers(dir: &Path, cgroup: &str) {
    for pid in shim_pids(dir) {
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
    }

    for controller in hierarchies() {
        let cgroup = controller.join(cgroup.trim_start_matches('/'));
        for _ in 0..200 {
            let pids = pids_below(&cgroup);
            for pid in &pids {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(*pid), nix::sys::signal::SIGKILL);
            }

            remove_cgroup(&cgroup);
            if !cgroup.exists() {
                break;
            }

            // Killed processes take a moment to exit, so wait and retry.
            std::thread::sleep(Duration::from_millis(10));
        }

        // This succeeds for the last test that uses the common parent cgroup.
        if let Some(parent) = cgroup.parent() {
            let _ = fs::remove_dir(parent);
        }
    }

    let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap_or_default();
    // The mount point is the fifth field.
    let mounts = table.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from);
    let mut mounts: Vec<PathBuf> = mounts.filter(|mount| mount.starts_with(dir)).collect();
    mounts.reverse();

    for mount in mounts {
        let _ = nix::mount::umount2(&mount, nix::mount::MntFlags::MNT_DETACH);
    }

    let _ = fs::remove_dir_all(dir);
}

/// Removes the leftovers of killed test runs, whose PIDs no longer exist.
fn remove_stale_runs() {
    for entry in fs::read_dir(BASE_DIRECTORY).unwrap().flatten() {
        let name = entry.file_name().into_string().unwrap_or_default();
        let Some(run) = name.strip_prefix("skein-rt-") else { continue };

        let pid = run.split('-').next().unwrap_or_default();
        if !Path::new("/proc").join(pid).exists() {
            remove_leftovers(&entry.path(), &format!("/skein-test/rt-{run}"));
        }
    }
}

/// The shims that serve pods below `dir`.
pub fn shim_pids(dir: &Path) -> Vec<i32> {
    let directory = dir.to_string_lossy().into_owned();
    let is_ours = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        line.starts_with("skein shim") && line.contains(&format!("{directory}/"))
    };

    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(is_ours).collect()
}

/// Polls until `check` returns a value. Panics after 10 seconds, or later on a slow machine.
pub async fn poll_until<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            match check().await {
                Some(value) => return value,
                None => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };

    tokio::time::timeout(stretch(Duration::from_secs(10)), polling)
        .await
        .unwrap_or_else(|_| panic!("timed out: {what}"))
}

/// Whether a process will never run its program again. An exiting one leaves its cgroup before it is a zombie.
pub fn is_gone(pid: i32) -> bool {
    const PF_EXITING: u32 = 0x4;

    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let Some((_, fields)) = stat.rsplit_once(") ") else { return true };
    let flags: u32 = fields.split(' ').nth(6).unwrap().parse().unwrap();

    flags & PF_EXITING != 0
}

fn pids_below(cgroup: &Path) -> Vec<i32> {
    let mut pids: Vec<i32> = fs::read_to_string(cgroup.join("cgroup.procs"))
        .unwrap_or_default()
        .lines()
        .filter_map(|pid| pid.parse().ok())
        .collect();

    for entry in fs::read_dir(cgroup).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            pids.extend(pids_below(&entry.path()));
        }
    }

    pids
}

fn remove_cgroup(cgroup: &Path) {
    for entry in fs::read_dir(cgroup).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove_cgroup(&entry.path());
        }
    }
    let _ = fs::remove_dir(cgroup);
}

impl Host {
    async fn new(cleanup: &Cleanup) -> Self {
        let dir = cleanup.dir.clone();
        fs::create_dir_all(dir.join("run")).unwrap();
        mount(Some("tmpfs"), &dir.join("run"), Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();

        let config = Config {
            data: dir.join("data"),
            run: dir.join("run"),
            cgroup_parent: cleanup.cgroup.clone(),
            executable: executable(),
            ..Config::default()
        };

        let mut host = Self { dir, config, image: Digest::of(b""), runtime: None, events: None };
        host.open().await.unwrap();
        host.image = host.load_image(&images::busybox(serde_json::json!({ "Cmd": ["sh"] })));

        host
    }

    pub fn load_image(&self, archive: &images::Archive) -> Digest {
        let loaded = self.runtime().images().load_archive(archive.tar().as_slice(), None).unwrap();
        loaded[0].manifest
    }

    pub async fn open(&mut self) -> Result<(), OpenError> {
        let (runtime, events) = Runtime::open(self.config.clone()).await?;
        self.runtime = Some(runtime);
        self.events = Some(events);
        Ok(())
    }

    /// Simulates a killed agent: drops its in-memory state and leaves everything else.
    pub async fn kill_agent(&mut self) {
        self.events = None;
        self.runtime = None;

        // A real kill also ends the runtime's tasks. Here, one that is in the middle of its work keeps the lock until it finishes.
        let lock = self.config.run.join("runtime.lock");
        poll_until("the runtime's last task ends", async || fs::File::open(&lock).unwrap().try_lock().ok())
            .await;
    }

    pub fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().unwrap()
    }

    pub async fn next_event(&mut self) -> Event {
        let events = self.events.as_mut().unwrap();
        tokio::time::timeout(stretch(Duration::from_secs(10)), events.recv())
            .await
            .expect("no event")
            .unwrap()
    }

    pub async fn create_pod(&self, uid: &str) -> PodUid {
        let uid = PodUid::new(uid).unwrap();
        self.runtime().create_pod(PodSpec::new(uid.clone(), "default", "web-0")).await.unwrap();
        uid
    }

    pub fn shell_spec(&self, name: &str, script: &str) -> ContainerSpec {
        let mut spec = ContainerSpec::new(container_name(name), self.image);
        spec.command = Some(["/bin/sh", "-c", script].map(str::to_owned).to_vec());
        spec
    }

    /// Starts a container and waits for it to exit.
    pub async fn run(&self, uid: &PodUid, spec: ContainerSpec) -> Exit {
        let name = spec.name.clone();
        self.runtime().start_container(uid, spec).await.unwrap();
        self.wait_for_exit(uid, &name).await
    }

    pub async fn wait_for_exit(&self, uid: &PodUid, name: &ContainerName) -> Exit {
        // Poll the status, so that the exit event is left for the test.
        poll_until(&format!("{name} ends"), async || match self.status(uid, name).await {
            ContainerStatus::Exited(exit) => Some(exit),
            _ => None,
        })
        .await
    }

    pub async fn status(&self, uid: &PodUid, name: &ContainerName) -> ContainerStatus {
        let pod = self.runtime().pod(uid).await.unwrap();
        pod.containers.iter().find(|container| container.name == *name).unwrap().status.clone()
    }

    pub async fn log(&self, uid: &PodUid, name: &str) -> String {
        self.log_with(uid, name, LogOptions::default()).await
    }

    pub async fn log_with(&self, uid: &PodUid, name: &str, options: LogOptions) -> String {
        let mut lines = self.runtime().logs(uid, &container_name(name), options).unwrap();
        let mut text = Vec::new();
        while let Some(line) = lines.recv().await {
            text.extend(line.render(false));
        }
        String::from_utf8(text).unwrap()
    }

    /// Runs a script in a container of a fresh pod. Returns its output and exit status.
    pub async fn run_in_new_pod(
        &self,
        uid: &str,
        change: impl FnOnce(&mut ContainerSpec),
        script: &str,
    ) -> (String, Exit) {
        let uid = self.create_pod(uid).await;
        let mut spec = self.shell_spec("main", script);
        change(&mut spec);
        let exit = self.run(&uid, spec).await;
        let log = self.log(&uid, "main").await;
        (log, exit)
    }

    /// Waits until a container's log contains the text, and returns the log.
    pub async fn until_logged(&self, uid: &PodUid, name: &str, text: &str) -> String {
        poll_until(text, async || {
            let has_exited =
                matches!(self.status(uid, &container_name(name)).await, ContainerStatus::Exited(_));
            let log = self.log(uid, name).await;
            assert!(!has_exited || log.contains(text), "{name} has exited: {log}");
            log.contains(text).then_some(log)
        })
        .await
    }

    /// Runs a script in a running container, and returns both its outputs.
    pub async fn exec(
        &self,
        uid: &PodUid,
        name: &str,
        change: impl FnOnce(&mut ExecSpec),
        script: &str,
    ) -> String {
        let mut spec =
            ExecSpec { args: ["/bin/sh", "-c", script].map(String::from).into(), ..ExecSpec::default() };
        change(&mut spec);

        let mut session = self.runtime().exec(uid, &container_name(name), spec).await.unwrap();
        let mut output = Vec::new();
        for pipe in [&mut session.stdout, &mut session.stderr] {
            // A closed terminal returns an error instead of EOF.
            let _ = pipe.read_to_end(&mut output).await;
        }

        session.wait().await.unwrap();
        String::from_utf8(output).unwrap()
    }

    /// Makes all mounts shared, as systemd does. They have no peers outside the test.
    pub fn share_mounts(&self) {
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SHARED, None::<&str>).unwrap();
    }

    /// Mounts a tmpfs that belongs to the host, not to a pod.
    pub fn tmpfs(&self, name: &str) -> PathBuf {
        let mount_tmpfs = |path: &Path| {
            fs::create_dir_all(path).unwrap();
            mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        };

        let parent = self.dir.join("host");
        if !parent.exists() {
            mount_tmpfs(&parent);
        }

        let path = parent.join(name);
        mount_tmpfs(&path);
        path
    }

    async fn remove_pods(&mut self) {
        if self.runtime.is_none() {
            self.open().await.unwrap();
        }

        for pod in self.runtime().pods().await {
            self.runtime().remove_pod(&pod.spec.uid).await.unwrap();
        }
    }

    /// Asserts that no process, mount, namespace, cgroup or file of a pod is left.
    pub fn assert_clean(&self, cgroup: &str) {
        assert_eq!(shim_pids(&self.dir), Vec::<i32>::new(), "shims");
        for controller in hierarchies() {
            let parent = controller.join(cgroup.trim_start_matches('/'));
            let leftover: Vec<_> =
                fs::read_dir(&parent).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
            assert!(!leftover.iter().any(|path| path.is_dir()), "cgroups {leftover:?}");
        }

        let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
        let mounts: Vec<&str> =
            table.lines().filter(|line| line.contains(&*self.dir.to_string_lossy())).collect();
        // Only the tmpfs of the run directory remains.
        assert_eq!(mounts.len(), 1, "mounts {mounts:?}");

        for leftover in ["data/pods", "run/pods", "run/netns", "run/utsns", "run/ipcns", "data/staging"] {
            let leftover = self.dir.join(leftover);
            let names: Vec<_> =
                fs::read_dir(&leftover).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
            assert!(names.is_empty(), "files {names:?}");
        }
    }
}

/// `SKEIN_TEST_EXECUTABLE` selects another build, for example an optimised one for measurements.
fn executable() -> PathBuf {
    std::env::var_os("SKEIN_TEST_EXECUTABLE").unwrap_or(env!("CARGO_BIN_EXE_runtime-host").into()).into()
}

pub fn container_name(name: &str) -> ContainerName {
    ContainerName::new(name).unwrap()
}

pub fn host_path(path: &Path, target: &str) -> Mount {
    let source = MountSource::HostPath { path: path.into(), kind: HostPathKind::Any };
    Mount {
        source,
        target: target.into(),
        read_only: false,
        sub_path: None,
        propagation: Propagation::default(),
    }
}
