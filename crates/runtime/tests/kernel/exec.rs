//! Tests of exec in a running container.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use runtime::ids::PodUid;
use runtime::spec::ExecSpec;
use runtime::{CgroupVersion, ExecError, OciRuntime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{Host, container_name, on_host, poll_until};
use crate::slowdown::stretch;

fn shell(script: &str) -> ExecSpec {
    ExecSpec { args: ["/bin/sh", "-c", script].map(str::to_owned).to_vec(), ..ExecSpec::default() }
}

#[test]
fn exec_has_streams_exit_code_and_confinement() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let mut spec = host.shell_spec("main", "exec sleep 1000");
        spec.env = vec![("A".into(), "container".into())];
        host.runtime().start_container(&uid, spec).await.unwrap();

        let name = container_name("main");
        let run = async |spec: ExecSpec, input: &str| {
            let mut session = host.runtime().exec(&uid, &name, spec).await.unwrap();
            if let Some(mut stdin) = session.stdin.take() {
                stdin.write_all(input.as_bytes()).await.unwrap();
            }

            let mut out = String::new();
            let mut err = String::new();
            session.stdout.read_to_string(&mut out).await.unwrap();
            session.stderr.read_to_string(&mut err).await.unwrap();

            (out, err, session.wait().await.unwrap())
        };

        let with_input = ExecSpec { stdin: true, ..shell("wc -c; echo bad >&2; exit 5") };
        let (out, err, code) = run(with_input, &"x".repeat(300_000)).await;
        assert_eq!((out.trim(), err.as_str(), code), ("300000", "bad\n", 5));

        let with_env = ExecSpec {
            env: vec![("B".into(), "exec".into())],
            cwd: Some("/tmp".into()),
            ..shell("echo $A $B; pwd")
        };
        assert_eq!(run(with_env, "").await, ("container exec\n/tmp\n".into(), String::new(), 0));

        // The default capabilities are the bits a00425fb.
        let status = "grep -E '^(Seccomp|NoNewPrivs|CapBnd):' /proc/self/status; ls /proc/self/fd; mount -t tmpfs x /tmp";
        let (out, err, _) = run(shell(status), "").await;
        assert!(
            out.contains("Seccomp:\t2\n") && out.contains("NoNewPrivs:\t1\n") && out.contains("a00425fb"),
            "{out}"
        );
        assert!(out.ends_with("0\n1\n2\n3\n"), "no descriptor of ours inside: {out}");
        assert!(err.contains("denied") || err.contains("not permitted"), "{err}");

        let (_, _, code) = run(shell("kill -9 $$"), "").await;
        assert_eq!(code, 137);

        let missing_command = ExecSpec { args: vec!["nosuch".into()], ..ExecSpec::default() };
        match host.runtime().exec(&uid, &name, missing_command).await {
            Err(ExecError::CannotRun { code: 127, message }) => {
                assert!(message.contains("nosuch"), "{message}")
            }
            other => panic!("{:?}", other.err()),
        }

        for cwd in ["/proc/self/fd/3", "/proc/self/fd/5", "/proc/self/fd/7", "/proc/self/fd/10"] {
            let spec = ExecSpec { cwd: Some(cwd.to_owned()), ..shell("pwd; ls") };
            let result = host.runtime().exec(&uid, &name, spec).await;
            assert!(result.is_err(), "{cwd}");
        }
    });
}

#[test]
fn dropped_session_kills_only_its_process() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        host.runtime().start_container(&uid, host.shell_spec("main", "exec sleep 1000")).await.unwrap();

        let name = container_name("main");
        let session = host.runtime().exec(&uid, &name, shell("exec sleep 77")).await.unwrap();
        assert_eq!(process_count(host), 2);

        drop(session);
        poll_until("its process has ended", async || (process_count(host) == 1).then_some(())).await;
        host.runtime().stop_container(&uid, &name, Duration::ZERO).await.unwrap();
        let result = host.runtime().exec(&uid, &name, shell("true")).await;
        assert!(matches!(result, Err(ExecError::NotRunning)));
    });
}

/// Starts the pod `p1` with the container `main`.
async fn start_sleeper(host: &Host) -> PodUid {
    let uid = host.create_pod("p1").await;
    host.runtime().start_container(&uid, host.shell_spec("main", "exec sleep 1000")).await.unwrap();
    uid
}

/// The number of processes in that container.
fn process_count(host: &Host) -> usize {
    let tree = if CgroupVersion::of_host() == Some(CgroupVersion::V1) { "/pids" } else { "" };
    let procs = format!("/sys/fs/cgroup{tree}{}/podp1/main/cgroup.procs", host.config.cgroup_parent);
    fs::read_to_string(procs).unwrap().lines().count()
}

fn files_below(directory: &Path) -> BTreeSet<PathBuf> {
    let mut files = BTreeSet::new();
    for entry in fs::read_dir(directory).unwrap().flatten() {
        if entry.file_type().unwrap().is_dir() {
            files.extend(files_below(&entry.path()));
        }
        files.insert(entry.path());
    }

    files
}

fn run_files(host: &Host) -> BTreeSet<PathBuf> {
    files_below(&host.config.run)
}

async fn use_runtime(host: &mut Host, program: PathBuf) {
    host.kill_agent().await;
    host.config.oci_runtime = OciRuntime::Program(program);
    host.open().await.unwrap();
}

/// Uses an external runtime that calls the built-in one, and runs a shell command after each `exec`.
async fn use_runtime_script(host: &mut Host, after_exec: &str) {
    let script = host.dir.join("runtime");
    let built_in = host.config.executable.display();
    let text = format!(
        "#!/bin/sh\n'{built_in}' oci \"$@\" || exit\ncase \" $* \" in *' exec '*) {after_exec} ;; esac\n"
    );
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();

    use_runtime(host, script).await;
}

async fn assert_execs_leave_no_files(host: &Host) {
    let uid = start_sleeper(host).await;
    let name = container_name("main");
    let before = run_files(host);

    host.exec(&uid, "main", |_| {}, "true").await;
    assert_eq!(run_files(host), before, "with pipes");

    host.exec(&uid, "main", |spec| spec.tty = true, "true").await;
    assert_eq!(run_files(host), before, "with a terminal");

    host.runtime().exec_detached(&uid, &name, shell("true")).await.unwrap();
    assert_eq!(run_files(host), before, "detached");

    let missing_command = ExecSpec { args: vec!["nosuch".into()], ..ExecSpec::default() };
    assert!(host.runtime().exec(&uid, &name, missing_command).await.is_err());
    assert_eq!(run_files(host), before, "failed");

    // No call may lose its files to another that ends.
    let repeat = async || {
        for _ in 0..10 {
            assert_eq!(host.exec(&uid, "main", |_| {}, "echo ok").await, "ok\n");
        }
    };
    tokio::join!(repeat(), repeat(), repeat(), repeat());
    assert_eq!(run_files(host), before, "concurrent");
}

#[test]
fn exec_leaves_no_files() {
    on_host(async |host| assert_execs_leave_no_files(host).await);
}

#[test]
fn exec_leaves_no_files_with_an_external_runtime() {
    on_host(async |host| {
        use_runtime_script(host, "true").await;
        assert_execs_leave_no_files(host).await;
    });
}

#[test]
fn exec_leaves_no_files_with_runc() {
    // Debian's runc, or that of Docker's containerd.io.
    let candidates = ["/usr/sbin/runc", "/usr/bin/runc"].map(PathBuf::from);
    let runc = candidates.into_iter().find(|path| path.exists()).expect("install runc to run this test");

    on_host(async |host| {
        use_runtime(host, runc).await;
        assert_execs_leave_no_files(host).await;
    });
}

/// The runtime starts the process, and then runs `after_exec` instead of reporting that.
async fn assert_interrupted_exec_leaves_nothing(host: &mut Host, after_exec: &str, expected_error: &str) {
    host.config.operation_timeout = stretch(Duration::from_secs(2));
    use_runtime_script(host, after_exec).await;
    let uid = start_sleeper(host).await;
    let before = run_files(host);

    let spec = shell("exec sleep 77");
    let error = host.runtime().exec(&uid, &container_name("main"), spec).await.err().unwrap();

    assert!(error.to_string().contains(expected_error), "{error}");
    assert_eq!(run_files(host), before);
    poll_until("the process has ended", async || (process_count(host) == 1).then_some(())).await;
}

#[test]
fn exec_leaves_nothing_if_the_runtime_is_killed() {
    on_host(async |host| assert_interrupted_exec_leaves_nothing(host, "kill -9 $$", "code 137").await);
}

#[test]
fn exec_leaves_nothing_if_the_runtime_times_out() {
    on_host(async |host| assert_interrupted_exec_leaves_nothing(host, "sleep 1000", "exec within").await);
}

#[test]
fn exec_leaves_no_console_socket_if_the_runtime_is_missing() {
    on_host(async |host| {
        use_runtime_script(host, "true").await;
        let uid = start_sleeper(host).await;
        let before = run_files(host);

        let script = host.dir.join("runtime");
        let moved_script = host.dir.join("moved");
        fs::rename(&script, &moved_script).unwrap();

        let spec = ExecSpec { tty: true, ..shell("true") };
        assert!(host.runtime().exec(&uid, &container_name("main"), spec).await.is_err());
        assert_eq!(run_files(host), before);

        fs::rename(&moved_script, &script).unwrap();
    });
}

#[test]
fn next_agent_removes_the_files_of_earlier_execs() {
    on_host(async |host| {
        let uid = start_sleeper(host).await;
        let before = run_files(host);

        host.kill_agent().await;
        let leftovers =
            ["oci/main-0/tenant-notify-1f.sock", "oci/main-0/tenant-tty-2e.sock", "bundles/main/exec-7.json"];
        for name in leftovers {
            fs::write(host.config.run.join("pods/p1").join(name), "").unwrap();
        }

        host.open().await.unwrap();
        assert_eq!(run_files(host), before);
        assert_eq!(host.exec(&uid, "main", |_| {}, "echo ok").await, "ok\n");
    });
}
