//! Tests of the cgroups that a container sees and creates.

use std::path::Path;

use nix::mount::{MsFlags, mount};
use runtime::ids::PodUid;
use runtime::spec::{ContainerSpec, PodSpec};

use crate::harness::{container_name, on_host, on_v2_host};

#[test]
fn cgroups_are_read_only_unless_privileged() {
    on_host(async |host| {
        let script = "exec 2>&1; cd /sys/fs/cgroup; [ -d memory ] && cd memory; \
            cat memory.max memory.limit_in_bytes 2>/dev/null; mkdir nested && echo created";
        for (pod, privileged, expected) in
            [("p1", false, "Read-only file system\n"), ("p2", true, "created\n")]
        {
            let change = |spec: &mut ContainerSpec| {
                spec.security.privileged = privileged;
                spec.resources.memory_limit_bytes = Some(64 << 20);
            };
            let (log, _) = host.run_in_new_pod(pod, change, script).await;
            assert!(log.starts_with("67108864\n") && log.ends_with(expected), "{log}");
        }
    });
}

#[test]
fn a_pod_with_frozen_nested_cgroups_is_removed_needs_cgroup_v1() {
    assert!(Path::new("/sys/fs/cgroup/freezer").exists(), "this test needs cgroup v1");

    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let script = "set -e; cd /sys/fs/cgroup; for tree in *; do mkdir -p $tree/a/b; done; test -d devices/a; \
            sleep 1000 & echo $! > freezer/a/b/cgroup.procs; echo FROZEN > freezer/a/b/freezer.state; \
            grep freezer /proc/$!/cgroup; wait";
        let mut spec = host.shell_spec("main", script);
        spec.security.privileged = true;
        host.runtime().start_container(&uid, spec).await.unwrap();
        host.until_logged(&uid, "main", "freezer:/a/b").await;
    });
}

#[test]
fn exec_joins_a_nested_cgroup_needs_cgroup_v2() {
    on_v2_host(async |host| {
        let uid = host.create_pod("p1").await;
        // What docker:dind does first, and a threaded cgroup, whose processes cannot be listed.
        let script = "set -e; cd /sys/fs/cgroup; mkdir -p init pool/threads; echo 1 > init/cgroup.procs; \
            for name in $(cat cgroup.controllers); do echo +$name > cgroup.subtree_control; done; \
            echo threaded > pool/threads/cgroup.type; echo ready; exec sleep 1000";
        let mut spec = host.shell_spec("main", script);
        spec.security.privileged = true;
        host.runtime().start_container(&uid, spec).await.unwrap();

        host.until_logged(&uid, "main", "ready").await;
        assert_eq!(host.exec(&uid, "main", |_| {}, "grep ^0: /proc/self/cgroup").await, "0::/init\n");
        assert_eq!(host.runtime().usage(&uid, &container_name("main")).await.processes.len(), 1);

        host.runtime().remove_container(&uid, &container_name("main")).await.unwrap();
        assert!(!Path::new(&format!("/sys/fs/cgroup{}/podp1/main", host.config.cgroup_parent)).exists());
        assert!(!host.dir.join("run/pods/p1/oci/main-0").exists(), "the OCI runtime has deleted it");

        let (log, _) = host.run_in_new_pod("p2", |_| {}, "mkdir /sys/fs/cgroup/nested").await;
        assert!(log.contains("Read-only file system"), "{log}");
    });
}

#[test]
fn extra_v1_hierarchy_is_ignored_needs_cgroup_v2() {
    on_v2_host(async |host| {
        // A hierarchy without controllers takes none away from the machine.
        let mount_point = host.tmpfs("v1");
        mount(Some("extra"), &mount_point, Some("cgroup"), MsFlags::empty(), Some("none,name=systemd"))
            .unwrap();
        host.kill_agent().await;
        host.open().await.unwrap();

        let uid = host.create_pod("p1").await;
        host.runtime().start_container(&uid, host.shell_spec("main", "exec sleep 1000")).await.unwrap();
        host.runtime().set_paused(&uid, &container_name("main"), true).await.unwrap();

        let events = format!("/sys/fs/cgroup{}/podp1/main/cgroup.events", host.config.cgroup_parent);
        assert!(std::fs::read_to_string(events).unwrap().contains("frozen 1"));
    });
}

#[test]
fn pausing_fails_if_there_is_nothing_to_freeze() {
    on_host(async |host| {
        let uid = PodUid::new("p1").unwrap();
        let name = container_name("main");
        assert!(host.runtime().set_paused(&uid, &name, true).await.is_err(), "an unknown pod");

        // A container that is only created has no cgroup.
        let pod = PodSpec::new(uid.clone(), "default", "p1");
        host.runtime().create_container(pod, host.shell_spec("main", "true")).await.unwrap();
        let error = host.runtime().set_paused(&uid, &name, true).await.unwrap_err();

        assert!(error.to_string().contains("does not exist"), "{error}");
        assert!(!host.runtime().is_paused(&uid, &name));
    });
}
