//! Tests of the generated OCI configuration.

use serde_json::{Value, json};

use super::mounts::is_valid_target;
use super::*;
use crate::ids::ContainerName;
use crate::spec::{ExecSpec, Propagation, Security};
use images::Digest;

const ALL_CAPABILITY_BITS: u64 = (1 << 41) - 1;

fn host() -> HostFacts {
    HostFacts {
        has_cgroup_v2: true,
        filters_devices: true,
        swap_accounting: true,
        max_rlimits: [("nofile", 20_000)].into(),
        online_cpus: "0-3,6".into(),
        capabilities: ALL_CAPABILITY_BITS,
        oom_score_adj_min: -5,
    }
}

/// The document for a spec, with an image that sets everything.
fn config_with(change: impl FnOnce(&mut ContainerSpec, &mut HostFacts)) -> Result<Value, BundleError> {
    let mut host = host();
    let mut spec = ContainerSpec::new(ContainerName::new("c").unwrap(), Digest::of(b""));
    change(&mut spec, &mut host);

    let image = ImageConfig {
        env: vec!["A=image".into(), "PATH=/image".into()],
        entrypoint: vec!["entry".into()],
        command: vec!["cmd".into()],
        ..ImageConfig::default()
    };

    // A directory without /etc: the image has no user database.
    let root = OwnedFd::from(std::fs::File::open("/proc/self/ns").unwrap());
    let propagation = Propagation::default();
    let origin = Origin::HostPath;
    let binds = [BindMount {
        source: "/src".into(),
        target: "/dst".into(),
        read_only: true,
        propagation,
        origin,
        is_file: false,
    }];

    let config = config(&BundleInput {
        spec: &spec,
        image: &image,
        host: &host,
        hostname: "h",
        rootfs: Path::new("/rootfs"),
        root: &root,
        cgroup: "/skein/podu/c".into(),
        namespaces: &[(LinuxNamespaceType::Network, "/run/netns/u".into())],
        host_pid: false,
        binds: &binds,
        host_devices: &[],
        granted_devices: &[],
        v1_cgroups: &[],
        apparmor_profile: None,
    })?;

    Ok(json!(config))
}

#[test]
fn command_and_args_follow_kubernetes() {
    let words = |words: &[&str]| Some(words.iter().map(|word| (*word).to_owned()).collect());
    for (command, args, expected) in [
        (None, None, vec!["entry", "cmd"]),
        (None, words(&["x"]), vec!["entry", "x"]),
        (words(&["x"]), None, vec!["x"]),
        (words(&["x"]), words(&["y"]), vec!["x", "y"]),
        (None, words(&[]), vec!["entry"]),
    ] {
        let config = config_with(|spec, _| {
            spec.command = command;
            spec.args = args;
        });
        assert_eq!(config.unwrap()["process"]["args"], json!(expected));
    }

    let without_command = config_with(|spec, _| spec.command = words(&[]));
    assert!(matches!(without_command, Err(BundleError::NoCommand)));
}

#[test]
fn duplicate_variable_keeps_the_first_position() {
    let config =
        config_with(|spec, _| spec.env = vec![("A".into(), "pod".into()), ("B".into(), "1=2".into())])
            .unwrap();
    assert_eq!(config["process"]["env"], json!(["PATH=/image", "HOSTNAME=h", "HOME=/", "A=pod", "B=1=2"]));
}

#[test]
fn requested_limits_are_clamped_to_the_allowed_range() {
    let config = config_with(|spec, _| {
        spec.resources.memory_limit_bytes = Some(1 << 20);
        spec.resources.cpu_quota_millis = Some(1500);
        spec.resources.cpu_shares = Some(1);
        spec.resources.pids_limit = Some(7);
        spec.resources.oom_score_adj = Some(-900);
    })
    .unwrap();

    let resources = &config["linux"]["resources"];
    assert_eq!(resources["memory"], json!({ "limit": 1 << 20, "swap": 1 << 20 }));
    assert_eq!(resources["cpu"], json!({ "quota": 150_000, "period": 100_000, "shares": 2 }));
    assert_eq!(resources["pids"]["limit"], 7);
    assert_eq!(config["process"]["oomScoreAdj"], -5);
    assert_eq!(config["process"]["rlimits"][0]["hard"], 20_000);
}

#[test]
fn swap_ulimits_and_cpus_follow_the_spec_and_the_host() {
    let limited_config = |swap_bytes, cpuset: &str| {
        config_with(|spec, host| {
            host.has_cgroup_v2 = false;
            let limit = |name: &str| crate::spec::Rlimit { name: name.into(), soft: 5, hard: u64::MAX };
            spec.resources.rlimits = vec![limit("nofile"), limit("core")];
            spec.resources.memory_limit_bytes = Some(100);
            spec.resources.swap_bytes = swap_bytes;
            spec.resources.cpuset = Some(cpuset.into());
            spec.resources.memory_reservation_bytes = Some(20);
            assert_eq!(host.unmet_limits(&spec.resources).len(), 2);
        })
    };

    let config = limited_config(50, "1-2,6").unwrap();
    let rlimit = |name: &str, hard: u64| json!({"type": name, "soft": 5, "hard": hard});
    assert_eq!(
        config["process"]["rlimits"],
        json!([rlimit("RLIMIT_CORE", u64::MAX), rlimit("RLIMIT_NOFILE", 20_000)])
    );
    assert_eq!(config["linux"]["resources"]["memory"], json!({"limit": 100, "swap": 150, "reservation": 20}));
    assert_eq!(limited_config(u64::MAX, "0").unwrap()["linux"]["resources"]["memory"]["swap"], -1);

    for cpuset in ["4", "3-6", "2-1", "x"] {
        assert!(matches!(limited_config(0, cpuset), Err(BundleError::NoSuchCpus { .. })), "{cpuset}");
    }
}

#[test]
fn restrictions_apply_unless_privileged() {
    let config = config_with(|_, _| {}).unwrap();
    let process = &config["process"];
    assert_eq!(process["noNewPrivileges"], true);
    assert_eq!(process["capabilities"]["inheritable"], json!([]));

    let bounding = process["capabilities"]["bounding"].to_string();
    assert!(!["MKNOD", "SYS_ADMIN"].iter().any(|name| bounding.contains(name)), "{bounding}");
    assert!(config["linux"]["seccomp"]["syscalls"].to_string().contains("\"mount\""));
    assert!(config["linux"]["maskedPaths"].to_string().contains("/proc/kcore"));

    let config = config_with(|spec, _| spec.security.privileged = true).unwrap();
    assert!(config["linux"].get("seccomp").is_none() && config["linux"].get("maskedPaths").is_none());
    assert!(config["process"].get("noNewPrivileges").is_none(), "absent, not false");
}

#[test]
fn host_paths_are_nodev_without_a_device_filter() {
    for (privileged, filters_devices, is_nodev) in
        [(false, false, true), (false, true, false), (true, false, false)]
    {
        let config = config_with(|spec, host| {
            spec.security.privileged = privileged;
            host.filters_devices = filters_devices;
        });
        assert_eq!(config.unwrap()["mounts"].to_string().contains("\"rnodev\""), is_nodev);
    }
}

#[test]
fn run_as_non_root_rejects_root_ids() {
    for (user, is_refused) in [("0", true), ("4294967295", true), ("1000", false)] {
        let config = config_with(|spec, _| {
            spec.security.user = Some(user.into());
            spec.security.non_root = true;
        });
        assert_eq!(matches!(config, Err(BundleError::Root)), is_refused, "{user}");
    }
}

#[test]
fn a_granted_capability_unlocks_its_calls() {
    let grant = |name: &str| {
        let add_capabilities = vec![name.to_owned()];
        config_with(|spec, _| spec.security = Security { add_capabilities, ..Security::default() })
    };
    let rules = grant("SYS_ADMIN").unwrap()["linux"]["seccomp"]["syscalls"].to_string();
    assert!(!rules.contains("\"mount\"") && !rules.contains("\"clone3\"") && rules.contains("\"keyctl\""));

    let rules = grant("CAP_SYS_TIME").unwrap()["linux"]["seccomp"]["syscalls"].to_string();
    assert!(!rules.contains("\"settimeofday\"") && rules.contains("\"mount\""));
    assert!(matches!(grant("FLY"), Err(BundleError::UnknownCapability(_))));
}

#[test]
fn only_capabilities_that_the_agent_holds_are_granted() {
    let confine = |host: &mut HostFacts| host.capabilities = 1 << 10; // NET_BIND_SERVICE
    let config = config_with(|spec, host| {
        spec.security.privileged = true;
        confine(host);
    });
    assert_eq!(config.unwrap()["process"]["capabilities"]["bounding"], json!(["CAP_NET_BIND_SERVICE"]));

    let result = config_with(|spec, host| {
        spec.security.add_capabilities = vec!["NET_ADMIN".into()];
        confine(host);
    });
    assert!(matches!(result, Err(BundleError::CapabilityNotHeld(Capability::NetAdmin))));
    assert!(result.unwrap_err().to_string().starts_with("cannot grant capability NET_ADMIN: "));
}

#[test]
fn invalid_mount_targets_and_nul_bytes_are_rejected() {
    assert!(matches!(
        config_with(|spec, _| spec.command = Some(vec!["a\0b".into()])),
        Err(BundleError::ZeroByte { .. })
    ));

    for target in ["", "/", "relative", "/a/../../b"] {
        assert!(!is_valid_target(target), "{target:?}");
    }

    assert!(is_valid_target("/a/b"));
}

/// The whole `config.json` of a privileged container on a host that holds one capability.
fn privileged_document() -> Value {
    let mount = |target: &str, kind: &str, source: &str, options: &str| json!({"destination": target, "type": kind, "source": source, "options": Vec::from_iter(options.split(','))});
    let held = ["CAP_CHOWN"];
    json!({
        "ociVersion": "1.0.2",
        "root": {"path": "/rootfs", "readonly": false},
        "process": {
            "terminal": false,
            "user": {"uid": 0, "gid": 0, "additionalGids": [0], "umask": 0o022},
            "args": ["entry", "cmd"],
            "env": ["PATH=/image", "HOSTNAME=h", "HOME=/", "A=image"],
            "cwd": "/",
            "capabilities": {"bounding": held, "effective": held, "permitted": held, "inheritable": [], "ambient": []},
            "rlimits": [{"type": "RLIMIT_NOFILE", "hard": 20_000, "soft": 20_000}],
        },
        "mounts": [
            mount("/proc", "proc", "proc", "nosuid,noexec,nodev"),
            mount("/dev", "tmpfs", "tmpfs", "nosuid,strictatime,mode=755,size=65536k"),
            mount("/dev/pts", "devpts", "devpts", "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5"),
            mount("/dev/mqueue", "mqueue", "mqueue", "nosuid,noexec,nodev"),
            mount("/sys", "sysfs", "sysfs", "nosuid,noexec,nodev,rw"),
            mount("/sys/fs/cgroup", "cgroup", "cgroup", "nosuid,noexec,nodev,relatime,rw"),
            mount("/dst", "bind", "/src", "rbind,rslave,nosuid,ro"),
        ],
        "linux": {
            "cgroupsPath": "/skein/podu/c",
            "resources": {"devices": [{"allow": true, "access": "rwm"}]},
            "namespaces": [{"type": "network", "path": "/run/netns/u"}, {"type": "pid"}, {"type": "mount"}, {"type": "cgroup"}],
        },
    })
}

#[test]
fn builder_defaults_do_not_reach_the_config() {
    let config = config_with(|spec, host| {
        spec.security.privileged = true;
        host.capabilities = 1;
    });
    assert_eq!(config.unwrap(), privileged_document());
}

#[test]
fn exec_changes_only_the_command_in_a_stored_configuration() {
    let mut document = privileged_document();
    document["annotations"] = json!({"dev.skein.seccomp-reordered": "true"});

    let stored = <Spec as serde::Deserialize>::deserialize(&document).unwrap();
    let exec = ExecSpec { args: vec!["ls".into()], ..ExecSpec::default() };
    let process = exec_process(stored.process().clone().unwrap(), &exec).unwrap();
    document["process"]["args"] = json!(["ls"]);
    assert_eq!(json!(process), document["process"]);
}
