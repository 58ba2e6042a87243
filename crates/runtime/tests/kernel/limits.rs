//! Tests of memory, process and CPU limits.

use runtime::CgroupVersion;
use runtime::spec::ContainerSpec;
use runtime::state::ExitReason;

use crate::harness::on_host;

#[test]
fn memory_limit_causes_an_oom_kill() {
    on_host(async |host| {
        let limit = |spec: &mut runtime::spec::ContainerSpec| {
            spec.resources.memory_limit_bytes = Some(16 << 20);
        };
        let (_, exit) = host.run_in_new_pod("p1", limit, "exec tail /dev/zero").await;
        assert_eq!((exit.code, exit.oom_killed, exit.reason), (137, true, ExitReason::OomKilled));

        let (_, exit) = host.run_in_new_pod("p2", limit, "tail /dev/zero; exit 0").await;
        assert_eq!((exit.code, exit.reason), (0, ExitReason::Completed), "the main process lived on");
    });
}

/// Makes the memory limit of a container apply to it as a whole.
pub fn limit_memory_as_a_group(spec: &mut ContainerSpec) {
    spec.resources.memory_limit_bytes = Some(16 << 20);
    spec.resources.oom_kills_all = true;
}

#[test]
fn oom_kill_ends_the_whole_container_on_v2() {
    on_host(async |host| {
        // The pause keeps the shell from exiting between the kernel's two kills.
        let (_, exit) = host.run_in_new_pod("p1", limit_memory_as_a_group, "tail /dev/zero; sleep 1").await;

        let expected = match CgroupVersion::of_host().unwrap() {
            CgroupVersion::V1 => (0, ExitReason::Completed),
            CgroupVersion::V2 => (137, ExitReason::OomKilled),
        };
        assert_eq!((exit.code, exit.reason), expected);
    });
}

#[test]
fn pids_limit_refuses_forks() {
    on_host(async |host| {
        let script = "for i in $(seq 50); do sleep 5 & done; echo all";
        let (log, exit) =
            host.run_in_new_pod("p1", |spec| spec.resources.pids_limit = Some(10), script).await;
        assert!(log.contains("can't fork") && !log.contains("all"), "{log}");
        assert_ne!(exit.code, 0);
    });
}

#[test]
fn cpu_and_scores_reach_the_kernel_clamped() {
    on_host(async |host| {
        let change = |spec: &mut runtime::spec::ContainerSpec| {
            spec.resources.cpu_shares = Some(512);
            spec.resources.cpu_quota_millis = Some(250);
            spec.resources.oom_score_adj = Some(-999);
        };

        let uid = host.create_pod("p1").await;
        let mut spec = host.shell_spec("main", "exec sleep 100");
        change(&mut spec);

        let started = host.runtime().start_container(&uid, spec).await.unwrap();
        let cgroup = format!("{}/podp1/main", host.config.cgroup_parent);
        let read = |tree: &str, file: &str| {
            std::fs::read_to_string(format!("/sys/fs/cgroup{tree}{cgroup}/{file}")).unwrap().trim().to_owned()
        };

        match CgroupVersion::of_host().unwrap() {
            CgroupVersion::V1 => {
                assert_eq!(read("/cpu", "cpu.shares"), "512");
                assert_eq!(read("/cpu", "cpu.cfs_quota_us"), "25000");
            }
            CgroupVersion::V2 => assert_eq!(read("", "cpu.max"), "25000 100000"),
        }

        let weight = || match CgroupVersion::of_host().unwrap() {
            CgroupVersion::V1 => read("/cpu", "cpu.shares"),
            CgroupVersion::V2 => read("", "cpu.weight"),
        };
        let initial_weight = weight();
        host.runtime()
            .set_cpu_weights(&uid, 512, vec![(crate::harness::container_name("main"), 512)])
            .await
            .unwrap();
        assert_eq!(weight(), initial_weight, "an adopted container has the same weight as a new one");

        let score = std::fs::read_to_string(format!("/proc/{}/oom_score_adj", started.pid)).unwrap();
        let own_score = std::fs::read_to_string("/proc/self/oom_score_adj").unwrap();
        let expected_score = if has_sys_resource() { "-999" } else { own_score.trim() };
        assert_eq!(score.trim(), expected_score, "the score is clamped to the lowest allowed");
    });
}

fn has_sys_resource() -> bool {
    const CAP_SYS_RESOURCE: u64 = 1 << 24;

    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap();
    u64::from_str_radix(effective.trim(), 16).unwrap() & CAP_SYS_RESOURCE != 0
}
