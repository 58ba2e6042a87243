//! Tests of pods: what their containers share, cleanup, and speed.

use std::collections::BTreeMap;
use std::time::Duration;

use runtime::ids::{PodUid, VolumeName};
use runtime::spec::{HostPathKind, Mount, MountSource, PodSpec, VolumeFile};
use runtime::state::ContainerStatus;

use crate::harness::{container_name, is_gone, on_host, poll_until, shim_pids};
use crate::slowdown::stretch;

fn empty_dir(name: &str, target: &str, memory: bool) -> Mount {
    let name = VolumeName::new(name).unwrap();
    let source = MountSource::EmptyDir { name, memory, size_bytes: Some(1 << 20) };
    Mount {
        source,
        target: target.to_owned(),
        read_only: false,
        sub_path: None,
        propagation: Default::default(),
    }
}

#[test]
fn containers_share_namespaces_and_volumes() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let show_script =
            "for n in net uts ipc; do readlink /proc/self/ns/$n; done; hostname; ls /dev/shm /tmp/v";
        let mut first =
            host.shell_spec("first", &format!("touch /dev/shm/s /tmp/v/v; {show_script}; ip link show lo"));
        let mut second =
            host.shell_spec("second", &format!("{show_script}; readlink /proc/self/ns/mnt; ps | wc -l"));
        for spec in [&mut first, &mut second] {
            spec.mounts = vec![empty_dir("v", "/tmp/v", false)];
        }

        host.run(&uid, first.clone()).await;
        host.run(&uid, second).await;

        let first_log = host.log(&uid, "first").await;
        let second_log = host.log(&uid, "second").await;
        let shared_lines = first_log.lines().take(9).collect::<Vec<_>>();
        assert_eq!(shared_lines, second_log.lines().take(9).collect::<Vec<_>>());
        assert!(first_log.contains("web-0\n") && first_log.contains("LOOPBACK,UP"), "{first_log}");

        let host_network = std::fs::read_link("/proc/thread-self/ns/net").unwrap();
        assert_ne!(first_log.lines().next().unwrap(), host_network.to_str().unwrap());
        assert!(
            second_log.lines().last().unwrap().trim().parse::<u32>().unwrap() <= 5,
            "own pid namespace: {second_log}"
        );

        // Kept across a restart of the container.
        first.attempt = 1;
        // The script is the argument after `sh -c`.
        first.command.as_mut().unwrap()[2] = "ls /tmp/v".to_owned();
        host.run(&uid, first).await;
        assert_eq!(host.log(&uid, "first").await, "v\n");
    });
}

#[test]
fn containers_may_share_a_pid_namespace() {
    on_host(async |host| {
        let mut pod = PodSpec::new(PodUid::new("p1").unwrap(), "default", "web-0");
        pod.shared_pid = true;

        let uid = pod.uid.clone();
        host.runtime().create_pod(pod).await.unwrap();

        let wait_script =
            "sleep 7777 & trap 'echo told; exit 3' HUP; echo up; while :; do usleep 20000; done";
        let mut first = host.shell_spec("first", wait_script);
        host.runtime().start_container(&uid, first.clone()).await.unwrap();
        poll_until("it listens", async || host.log(&uid, "first").await.contains("up").then_some(())).await;

        // Even a container that may trace PID 1 gains nothing from it.
        let inspect_script = "ps; ls -A /proc/1/root/ | wc -l; grep CapPrm /proc/1/status; exec sleep 8888";
        let mut second = host.shell_spec("second", inspect_script);
        second.security.add_capabilities = vec!["SYS_PTRACE".to_owned()];

        let started = host.runtime().start_container(&uid, second.clone()).await.unwrap();
        let has_reported = async || host.log(&uid, "second").await.contains("CapPrm:\t").then_some(());
        poll_until("it has listed the processes", has_reported).await;
        let inspection = host.log(&uid, "second").await;
        assert!(
            inspection.contains("sleep 7777") && inspection.contains("\n0\nCapPrm:\t0000000000000000"),
            "{inspection}"
        );

        host.kill_agent().await;
        host.open().await.unwrap();
        let signal = "kill -HUP $(ps | awk '/[e]cho told/ {print $1; exit}')";
        assert_eq!(host.run(&uid, host.shell_spec("third", signal)).await.code, 0);
        assert_eq!(host.wait_for_exit(&uid, &first.name).await.code, 3);

        let link = std::fs::read_link(host.config.run.join("pods/p1/pidns")).unwrap();
        // The link is /proc/PID/ns/pid.
        let pause_pid = link.iter().nth(2).unwrap().to_str().unwrap().parse().unwrap();
        first.attempt = 1;
        first.command.as_mut().unwrap()[2] = "ps".to_owned();
        host.run(&uid, first).await;

        let processes = host.log(&uid, "first").await;
        assert!(
            processes.contains("sleep 8888") && !processes.contains("sleep 7777"),
            "a container's processes exit with it: {processes}"
        );
        assert_eq!(host.status(&uid, &second.name).await, ContainerStatus::Running(started));
        assert!(!is_gone(pause_pid));

        host.runtime().remove_pod(&uid).await.unwrap();
        poll_until("the first process ends with its shim", async || is_gone(pause_pid).then_some(())).await;
    });
}

#[test]
fn etc_files_follow_the_pod_spec() {
    on_host(async |host| {
        let mut spec = PodSpec::new("p1".parse().unwrap(), "default", "db-0");
        spec.dns.servers = vec!["10.0.0.10".parse().unwrap()];
        spec.dns.search = vec!["default.svc.cluster.local".to_owned()];
        spec.hosts = vec![("10.1.2.3".parse().unwrap(), vec!["db-0".to_owned()])];
        let sandbox = host.runtime().create_pod(spec.clone()).await.unwrap();
        assert!(sandbox.network_namespace.as_ref().unwrap().exists());
        assert_eq!(host.runtime().create_pod(spec.clone()).await.unwrap(), sandbox, "idempotent");

        let script = host.shell_spec("main", "cat /etc/hosts /etc/resolv.conf /etc/hostname");
        host.run(&spec.uid, script).await;

        let log = host.log(&spec.uid, "main").await;
        for line in ["10.1.2.3\tdb-0", "nameserver 10.0.0.10", "search default.svc.cluster.local", "db-0"] {
            assert!(log.lines().any(|known| known == line), "{line}: {log}");
        }
    });
}

#[test]
fn volumes_mount_and_sub_paths_cannot_escape() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let shared_directory = host.dir.join("shared");
        std::fs::create_dir_all(shared_directory.join("sub")).unwrap();
        std::fs::write(shared_directory.join("sub/file"), "from the host").unwrap();
        std::os::unix::fs::symlink("/", shared_directory.join("up")).unwrap();

        let host_path = |target: &str, sub: Option<&str>, read_only| Mount {
            source: MountSource::HostPath { path: shared_directory.clone(), kind: HostPathKind::Directory },
            target: target.to_owned(),
            read_only,
            sub_path: sub.map(str::to_owned),
            propagation: Default::default(),
        };

        let file = VolumeFile { bytes: b"value".to_vec(), mode: 0o444, owner: None };
        let files = BTreeMap::from([("key".to_owned(), file)]);
        let name = VolumeName::new("config").unwrap();
        let config = Mount {
            source: MountSource::Files { name, files, memory: false },
            target: "/config".to_owned(),
            read_only: true,
            sub_path: None,
            propagation: Default::default(),
        };

        let mut spec = host.shell_spec(
            "main",
            "cat /sub/file /config/key; echo; touch /all/w; touch /ro/w || echo refused; \
             ls /up; df /mem | grep -c tmpfs; stat -L -c %a /config/key; touch /config/x || echo refused",
        );

        spec.mounts = vec![
            host_path("/all", None, false),
            host_path("/ro", None, true),
            host_path("/sub", Some("sub"), false),
            host_path("/up", Some("up"), false),
            empty_dir("mem", "/mem", true),
            config,
        ];

        host.run(&uid, spec.clone()).await;
        let log = host.log(&uid, "main").await;
        let lines: Vec<&str> = log.lines().filter(|line| !line.contains("Read-only")).collect();

        // The symlink "up" points to "/", which resolves to the volume's own root.
        assert_eq!(
            lines,
            ["from the hostvalue", "refused", "sub", "up", "w", "1", "444", "refused"],
            "{log}"
        );

        assert!(shared_directory.join("w").exists());

        for (sub_path, kind) in [(Some("../data"), HostPathKind::Directory), (None, HostPathKind::File)] {
            let mut invalid_spec = host.shell_spec("bad", "true");
            let source = MountSource::HostPath { path: shared_directory.clone(), kind };
            let sub_path = sub_path.map(str::to_owned);
            invalid_spec.mounts = vec![Mount {
                source,
                target: "/x".to_owned(),
                read_only: false,
                sub_path,
                propagation: Default::default(),
            }];

            let result = host.runtime().start_container(&uid, invalid_spec).await;
            assert!(matches!(result, Err(runtime::StartError::Prepare(_))), "{result:?}");
        }
    });
}

/// `SKEIN_TEST_PODS` sets the number of pods. The harness checks for leaks.
#[test]
fn many_pods_leave_nothing() {
    on_host(async |host| {
        let count = std::env::var("SKEIN_TEST_PODS").map_or(20, |text| text.parse().unwrap());
        let mut sandbox_times = Vec::new();
        let mut start_times = Vec::new();
        for round in 0..count {
            let started = runtime::clock::monotonic();
            let uid = host.create_pod(&format!("p{round}")).await;
            sandbox_times.push(started.elapsed());

            let mut spec = host.shell_spec("main", "exec sleep 1000");
            spec.resources.memory_limit_bytes = Some(64 << 20);
            host.runtime().start_container(&uid, spec).await.unwrap();
            start_times.push(started.elapsed());

            if round % 2 == 0 {
                host.runtime().remove_container(&uid, &container_name("main")).await.unwrap();
            }

            if round >= 5 {
                let oldest = format!("p{}", round - 5).parse().unwrap();
                host.runtime().remove_pod(&oldest).await.unwrap();
                host.runtime().remove_pod(&oldest).await.unwrap();
            }
        }

        sandbox_times.sort();
        start_times.sort();

        let median_index = start_times.len() / 2;
        println!(
            "create_pod: p50 {:?}; with start_container: p50 {:?}",
            sandbox_times[median_index], start_times[median_index]
        );
        println!("the slowest: {:?}", start_times[start_times.len() - 1]);
        println!("shim PSS: {:?} KiB", shim_pids(&host.dir).into_iter().map(pss).collect::<Vec<_>>());
        assert!(start_times[median_index] < stretch(Duration::from_millis(500)));
    });
}

fn pss(pid: i32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("Pss:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse().unwrap_or(0)
}

#[test]
fn pod_cpu_weight_follows_its_requests() {
    on_host(async |host| {
        let mut spec = PodSpec::new(PodUid::new("p1").unwrap(), "default", "p1");
        spec.cpu_shares = Some(512);

        let uid = spec.uid.clone();
        host.runtime().create_pod(spec).await.unwrap();
        host.runtime().start_container(&uid, host.shell_spec("main", "exec sleep 999")).await.unwrap();

        // Read the host's cgroup files. v1 has one hierarchy per controller.
        let read = |tree: &str, file: &str| {
            std::fs::read_to_string(format!("/sys/fs/cgroup{tree}{}/podp1/{file}", host.config.cgroup_parent))
        };
        let weight = read("/cpu", "cpu.shares").or_else(|_| read("", "cpu.weight")).unwrap();
        assert!(["512", "20"].contains(&weight.trim()), "{weight}");

        host.runtime().set_cpu_weights(&uid, 1024, vec![(container_name("main"), 2)]).await.unwrap();
        let weights = ["", "main/"].map(|subdirectory| {
            let v1 = read("/cpu", &format!("{subdirectory}cpu.shares"));
            v1.or_else(|_| read("", &format!("{subdirectory}cpu.weight"))).unwrap().trim().to_owned()
        });
        assert!([["1024", "2"], ["39", "1"]].iter().any(|expected| weights == *expected), "{weights:?}");
    });
}
