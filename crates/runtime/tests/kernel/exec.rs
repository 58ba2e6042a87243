//! Tests of exec in a running container.

use std::time::Duration;

use runtime::spec::ExecSpec;
use runtime::{CgroupVersion, ExecError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{container_name, on_host, poll_until};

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
        let tree = if CgroupVersion::of_host() == Some(CgroupVersion::V1) { "/pids" } else { "" };
        let procs = format!("/sys/fs/cgroup{tree}{}/podp1/main/cgroup.procs", host.config.cgroup_parent);
        let count = || std::fs::read_to_string(&procs).unwrap().lines().count();
        assert_eq!(count(), 2);

        drop(session);
        poll_until("its process has ended", async || (count() == 1).then_some(())).await;
        host.runtime().stop_container(&uid, &name, Duration::ZERO).await.unwrap();
        let result = host.runtime().exec(&uid, &name, shell("true")).await;
        assert!(matches!(result, Err(ExecError::NotRunning)));
    });
}
