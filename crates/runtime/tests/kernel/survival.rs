//! Tests that kill agents and shims.

use std::time::Duration;

use runtime::spec::PodSpec;
use runtime::state::{ContainerStatus, Event, ExitReason};
use runtime::{LogOptions, OpenError, StartError};

use crate::harness::{container_name, is_gone, on_host, poll_until, shim_pids};
use crate::slowdown::stretch;

#[test]
fn a_new_agent_finds_containers_exit_codes_and_logs() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let script = "echo begun; while ! test -e /tmp/v/go; do usleep 20000; done; echo ended; exit 9";
        let mut spec = host.shell_spec("main", script);
        let shared_directory = host.dir.join("v");
        std::fs::create_dir(&shared_directory).unwrap();

        spec.mounts = vec![runtime::spec::Mount {
            source: runtime::spec::MountSource::HostPath {
                path: shared_directory.clone(),
                kind: runtime::spec::HostPathKind::Directory,
            },
            target: "/tmp/v".to_owned(),
            read_only: false,
            sub_path: None,
            propagation: Default::default(),
        }];

        let started = host.runtime().start_container(&uid, spec.clone()).await.unwrap();
        let result = host.open().await;
        assert!(matches!(result, Err(OpenError::InUse { .. })), "one agent at a time");

        host.kill_agent().await;
        host.open().await.unwrap();
        assert_eq!(host.status(&uid, &spec.name).await, ContainerStatus::Running(started));
        assert!(host.runtime().pod(&uid).await.unwrap().sandboxed);

        host.kill_agent().await;
        std::fs::write(shared_directory.join("go"), "").unwrap();
        poll_until("it has ended while there was no agent", async || is_gone(started.pid).then_some(()))
            .await;
        host.open().await.unwrap();

        // The shim may not have recorded the exit yet.
        let exit = host.wait_for_exit(&uid, &spec.name).await;
        assert_eq!((exit.code, exit.started_at), (9, Some(started.started_at)));
        assert_eq!(host.log(&uid, "main").await, "begun\nended\n");

        // The new agent is fully functional: it restarts the container and receives its exit event.
        spec.attempt = 1;
        host.runtime().start_container(&uid, spec.clone()).await.unwrap();
        let event = host.next_event().await;
        assert!(matches!(event, Event::ContainerExited { attempt: 1, exit, .. } if exit.code == 9));
    });
}

/// systemd kills everything in a unit's cgroup, so shims must leave the agent's, including those of older agents.
#[test]
fn shims_have_cgroups_of_their_own_needs_cgroup_v2() {
    let root = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"]
        .map(std::path::Path::new)
        .into_iter()
        .find(|root| root.join("cgroup.controllers").exists())
        .expect("this test needs cgroup v2");

    on_host(async |host| {
        host.create_pod("p1").await;
        let shim = shim_pids(&host.dir)[0];
        let shim_procs =
            root.join(host.config.cgroup_parent.trim_start_matches('/')).join("shimp1/cgroup.procs");
        let is_in_own_cgroup =
            || std::fs::read_to_string(&shim_procs).unwrap_or_default() == format!("{shim}\n");
        assert!(is_in_own_cgroup());

        host.kill_agent().await;
        std::fs::write(root.join("cgroup.procs"), shim.to_string()).unwrap();
        assert!(!is_in_own_cgroup());

        host.open().await.unwrap();
        assert!(is_in_own_cgroup());
    });
}

#[test]
fn shims_share_the_cpu_time_of_the_pods_needs_cgroup_v1() {
    on_host(async |host| {
        host.create_pod("p1").await;

        let procs = format!("/sys/fs/cgroup/cpu{}/shimp1/cgroup.procs", host.config.cgroup_parent);
        assert_eq!(std::fs::read_to_string(procs).unwrap(), format!("{}\n", shim_pids(&host.dir)[0]));
    });
}

#[test]
fn lost_shim_kills_its_pod_and_is_reported() {
    on_host(async |host| {
        for agent_lives in [true, false] {
            let uid = host.create_pod("p1").await;
            let spec = host.shell_spec("main", "sleep 1000 & trap '' TERM; exec sleep 1000");
            let name = spec.name.clone();
            let started = host.runtime().start_container(&uid, spec.clone()).await.unwrap();

            if !agent_lives {
                host.kill_agent().await;
            }

            let shim = shim_pids(&host.dir);
            assert_eq!(shim.len(), 1);

            nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim[0]), nix::sys::signal::SIGKILL).unwrap();
            if !agent_lives {
                host.open().await.unwrap();
            }

            let Event::ContainerExited { exit, .. } = host.next_event().await else { panic!("no exit") };
            assert_eq!((exit.code, exit.reason), (137, ExitReason::ShimLost));
            assert_eq!(host.next_event().await, Event::ShimLost { uid: uid.clone() });
            assert!(is_gone(started.pid), "its process is dead");
            assert!(!host.runtime().pod(&uid).await.unwrap().sandboxed);
            assert!(matches!(host.status(&uid, &name).await, ContainerStatus::Exited(_)));

            let result = host.runtime().start_container(&uid, spec.clone()).await;
            assert!(matches!(result, Err(StartError::NoSandbox)));

            // Another shim for the same pod; the network namespace is the old one.
            host.create_pod("p1").await;

            let mut next_attempt = host.shell_spec("main", "echo again");
            next_attempt.attempt = 1;
            assert_eq!(host.run(&uid, next_attempt).await.code, 0);
            assert_eq!(host.log(&uid, "main").await, "again\n");

            let event = host.next_event().await;
            assert!(matches!(event, Event::ContainerExited { attempt: 1, .. }), "{event:?}");

            host.runtime().remove_pod(&uid).await.unwrap();
        }
    });
}

#[test]
fn reboot_keeps_volumes() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let mut spec = host.shell_spec("main", "echo kept >> /v/file; echo written; exec sleep 1000");
        let name = "v".parse().unwrap();

        let source = runtime::spec::MountSource::EmptyDir { name, memory: false, size_bytes: None };
        spec.mounts = vec![runtime::spec::Mount {
            source,
            target: "/v".into(),
            read_only: false,
            sub_path: None,
            propagation: Default::default(),
        }];

        host.runtime().start_container(&uid, spec.clone()).await.unwrap();
        let is_written = async || (host.log(&uid, "main").await == "written\n").then_some(());
        poll_until("the volume holds it", is_written).await;
        host.kill_agent().await;

        // Simulate a reboot: the shims die, and the run directory loses its mounts and files.
        let shims = shim_pids(&host.dir);
        for pid in &shims {
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(*pid), nix::sys::signal::SIGKILL).unwrap();
        }

        let are_shims_gone = async || shims.iter().all(|pid| is_gone(*pid)).then_some(());
        poll_until("the shim is gone", are_shims_gone).await;

        for kind in ["net", "uts", "ipc"] {
            nix::mount::umount(&host.config.run.join(format!("{kind}ns/p1"))).unwrap();
        }

        nix::mount::umount(&host.config.run.join("pods/p1/shm")).unwrap();
        for name in ["pods", "netns", "utsns", "ipcns"] {
            std::fs::remove_dir_all(host.config.run.join(name)).unwrap();
        }

        host.open().await.unwrap();
        assert!(matches!(host.next_event().await, Event::ContainerExited { .. }));
        assert!(matches!(host.next_event().await, Event::ShimLost { .. }));

        host.create_pod("p1").await;
        spec.attempt = 1;
        spec.command.as_mut().unwrap()[2] = "cat /v/file".to_owned();
        host.run(&uid, spec).await;
        assert_eq!(host.log(&uid, "main").await, "kept\n");
    });
}

#[test]
fn interrupted_removal_is_finished() {
    on_host(async |host| {
        let spec = PodSpec::new("p1".parse().unwrap(), "default", "web");
        host.runtime().create_pod(spec.clone()).await.unwrap();
        host.runtime().start_container(&spec.uid, host.shell_spec("main", "exec sleep 1000")).await.unwrap();
        host.kill_agent().await;

        // Simulate `remove_pod` being killed after deleting the record, with everything else still present.
        std::fs::remove_file(host.config.data.join("pods/p1/pod.json")).unwrap();
        host.open().await.unwrap();
        assert!(host.runtime().pods().await.is_empty());

        let follow = host.runtime().logs(&spec.uid, &container_name("main"), LogOptions::default());
        assert!(follow.is_err());
    });
}

/// Another OCI runtime with crun's command line.
#[test]
fn runc_can_replace_the_built_in_runtime() {
    // Debian's runc is in /usr/sbin, which is not on every PATH.
    let search_path = format!("/usr/sbin:/usr/bin:{}", std::env::var("PATH").unwrap_or_default());
    let runc = std::env::split_paths(&search_path)
        .map(|directory| directory.join("runc"))
        .find(|path| path.exists())
        .expect("this test needs runc: run 'scripts/setup.sh test'");

    on_host(async |host| {
        host.kill_agent().await;
        host.config.oci_runtime = runtime::OciRuntime::Program(runc.clone());
        host.open().await.unwrap();
        let (log, exit) =
            host.run_in_new_pod("p1", |_| {}, "echo out; grep Seccomp: /proc/self/status; exit 4").await;
        assert_eq!((log.as_str(), exit.code), ("out\nSeccomp:\t2\n", 4));

        let uid = host.create_pod("p2").await;
        host.runtime().start_container(&uid, host.shell_spec("main", "exec sleep 1000")).await.unwrap();

        let spec = runtime::spec::ExecSpec { args: vec!["/bin/false".into()], ..Default::default() };
        let mut session = host.runtime().exec(&uid, &container_name("main"), spec).await.unwrap();
        assert_eq!(session.wait().await.unwrap(), 1);

        let mut missing = host.shell_spec("missing", "");
        missing.command = Some(vec!["/no/such".to_owned()]);
        let result = host.runtime().start_container(&uid, missing).await;
        assert!(matches!(&result, Err(StartError::CannotRun(exit)) if exit.code == 127), "{result:?}");

        host.runtime().remove_container(&uid, &container_name("main")).await.unwrap();
    });
}

#[test]
fn hanging_runtime_call_is_killed() {
    on_host(async |host| {
        host.kill_agent().await;
        let hanging_runtime = host.dir.join("hanging");
        std::fs::write(&hanging_runtime, "#!/bin/sh\nsleep 1000\n").unwrap();
        std::fs::set_permissions(&hanging_runtime, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .unwrap();
        host.config.oci_runtime = runtime::OciRuntime::Program(hanging_runtime);
        host.config.operation_timeout = Duration::from_millis(200);
        host.open().await.unwrap();

        let uid = host.create_pod("p1").await;
        let result = host.runtime().start_container(&uid, host.shell_spec("main", "true")).await;
        let message = result.unwrap_err().to_string();
        assert!(message.contains("create within 200 ms"), "{message}");
        assert!(host.runtime().pod(&uid).await.unwrap().containers.is_empty());

        // The name is free again.
        assert!(host.runtime().start_container(&uid, host.shell_spec("main", "true")).await.is_err());
    });
}

/// While the file `$0.hangs` names an operation, that one hangs after its work, and `delete` fails.
const OVERLOADED_RUNTIME: &str = r#"#!/bin/sh
operation=$7
[ -e "$0.hangs" ] || exec "$0.real" oci "$@"
[ "$operation" != delete ] || exit 1
"$0.real" oci "$@" || exit
[ "$operation" != "$(cat "$0.hangs")" ] || exec sleep 1000
"#;

#[test]
fn timed_out_start_with_a_failed_rollback_can_be_retried() {
    on_host(async |host| {
        let program = host.dir.join("overloaded");
        let hang_file = program.with_extension("hangs");
        std::fs::write(&program, OVERLOADED_RUNTIME).unwrap();
        std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        std::os::unix::fs::symlink(&host.config.executable, program.with_extension("real")).unwrap();

        host.kill_agent().await;
        host.config.oci_runtime = runtime::OciRuntime::Program(program);
        host.config.operation_timeout = stretch(Duration::from_secs(3));
        host.open().await.unwrap();

        for operation in ["create", "start"] {
            let uid = host.create_pod(operation).await;
            std::fs::write(&hang_file, operation).unwrap();
            let result =
                host.runtime().start_container(&uid, host.shell_spec("main", "exec sleep 1000")).await;
            let message = result.unwrap_err().to_string();
            assert!(message.contains(&format!("did not finish {operation}")), "{message}");

            std::fs::remove_file(&hang_file).unwrap();
            let exit = host.run(&uid, host.shell_spec("main", "exit 4")).await;
            assert_eq!(exit.code, 4, "after a timeout of {operation}");
        }
    });
}

#[test]
fn a_stopped_shim_cannot_hold_up_removal() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        host.runtime().start_container(&uid, host.shell_spec("main", "exec sleep 1000")).await.unwrap();

        let shim = nix::unistd::Pid::from_raw(shim_pids(&host.dir)[0]);
        nix::sys::signal::kill(shim, nix::sys::signal::SIGSTOP).unwrap();

        let start = runtime::clock::monotonic();
        host.runtime().remove_pod(&uid).await.unwrap();
        assert!(start.elapsed() < stretch(Duration::from_secs(10)));
    });
}

#[test]
fn interrupted_release_keeps_logs_and_exits() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let exit = host.run(&uid, host.shell_spec("main", "echo said; exit 4")).await;
        assert_eq!((exit.code, shim_pids(&host.dir).len()), (4, 1));

        host.kill_agent().await;

        // Simulate an agent that was killed right after writing the release marker.
        let pod_directory =
            std::fs::read_dir(host.dir.join("data/pods")).unwrap().next().unwrap().unwrap().path();
        std::fs::write(pod_directory.join("released"), "").unwrap();
        host.open().await.unwrap();

        for repeats_release in [false, true] {
            if repeats_release {
                host.runtime().release_pod(&uid).await.unwrap();
            }

            let state = host.runtime().pod(&uid).await.unwrap();
            assert!(state.released && !state.sandboxed);
            assert!(shim_pids(&host.dir).is_empty());
            assert_eq!(host.log(&uid, "main").await, "said\n");
            assert_eq!(
                host.status(&uid, &container_name("main")).await,
                ContainerStatus::Exited(exit.clone())
            );
        }

        host.runtime().remove_pod(&uid).await.unwrap();
        assert!(!pod_directory.exists());
    });
}

#[test]
fn a_pod_of_an_older_agent_does_not_gain_net_raw() {
    on_host(async |host| {
        host.create_pod("p1").await;
        host.kill_agent().await;

        let record = host.dir.join("data/pods/p1/pod.json");
        std::fs::write(
            &record,
            std::fs::read_to_string(&record).unwrap().replace("\"has_net_raw\":true,", ""),
        )
        .unwrap();

        host.open().await.unwrap();
        let (log, _) = host.run_in_new_pod("p1", |_| {}, "grep CapBnd /proc/self/status").await;
        // The default capabilities, a00425fb, without NET_RAW (0x2000).
        assert_eq!(log, "CapBnd:\t00000000a00405fb\n");
    });
}

#[test]
fn older_pod_keeps_its_oom_and_apparmor_defaults() {
    on_host(async |host| {
        host.create_pod("p1").await;
        host.kill_agent().await;

        let path = host.dir.join("data/pods/p1/pod.json");
        let mut record: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        for field in ["has_group_oom_kill", "has_named_apparmor"] {
            record.as_object_mut().unwrap().remove(field).unwrap();
        }
        std::fs::write(&path, record.to_string()).unwrap();
        host.open().await.unwrap();

        let change = |spec: &mut runtime::spec::ContainerSpec| {
            crate::limits::limit_memory_as_a_group(spec);
            crate::apparmor::use_missing_profile(spec);
        };
        let (_, exit) = host.run_in_new_pod("p1", change, "tail /dev/zero; sleep 1").await;

        assert_eq!(exit.code, 0);
    });
}
