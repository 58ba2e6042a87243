//! Tests of container confinement.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ::images::UnpackError;
use runtime::spec::{ContainerSpec, Mount};
use runtime::{PrepareError, StartError};
use serde_json::json;
use tar::EntryType;

use crate::harness::{Host, host_path, on_host};
use crate::images::{self, add_raw, busybox_layer};

#[test]
fn the_default_profile_denies_with_eperm() {
    on_host(async |host| {
        let script = "grep -E '^(Seccomp|NoNewPrivs|CapEff|CapBnd|CapInh|CapAmb):' /proc/self/status; \
            mount -t tmpfs x /tmp; unshare -n true; unshare -U true; mknod /tmp/n c 1 3; \
            echo x > /proc/sys/kernel/hostname; echo x > /sys/kernel/x; head -c 1 /proc/keys | wc -c; \
            ls /proc/self/fd; touch /rootfs-is-writable && echo ok";
        let (log, _) = host.run_in_new_pod("p1", |_| {}, script).await;
        assert!(log.contains("Seccomp:\t2\n") && log.contains("NoNewPrivs:\t1\n"), "{log}");

        // AUDIT_WRITE … SYS_CHROOT without MKNOD.
        for (set, value) in [
            ("Eff", "00000000a00425fb"),
            ("Bnd", "00000000a00425fb"),
            ("Inh", "0000000000000000"),
            ("Amb", "0000000000000000"),
        ] {
            assert!(log.contains(&format!("Cap{set}:\t{value}\n")), "{log}");
        }

        assert!(log.contains("mount: permission denied") || log.contains("mount: mounting x"), "{log}");
        assert_eq!(
            log.matches("Operation not permitted").count() + log.matches("permission denied").count(),
            4,
            "{log}"
        );

        assert_eq!(log.matches("Read-only file system").count(), 2, "{log}");
        assert!(log.contains("\nok\n") || log.ends_with("ok\n"), "{log}");

        let fds: Vec<&str> = log.lines().filter(|line| line.parse::<u32>().is_ok()).collect();
        assert_eq!(
            fds,
            ["0", "0", "1", "2", "3"],
            "keys is masked; only standard streams and ls's own: {log}"
        );
    });
}

#[test]
fn non_root_reopens_stdout_and_binds_low_ports() {
    on_host(async |host| {
        let unprivileged = |spec: &mut ContainerSpec| {
            spec.security.user = Some("101".into());
            spec.security.drop_capabilities = vec!["all".into()];
        };
        let script = "echo said > /dev/stdout; echo $HOME > /dev/stderr; timeout 1 nc -l -p 80; echo $?; trap 'echo trapped' INT PIPE; \
            kill -INT $$; kill -PIPE $$; grep SigBlk /proc/self/status";
        let (log, _) = host.run_in_new_pod("p1", unprivileged, script).await;
        assert!(log.contains("said\n") && log.contains("/\n"), "{log}");
        assert!(log.contains("143\n"), "it listened until it was ended: {log}");

        assert_eq!(log.matches("trapped").count(), 2, "{log}");
        assert!(log.contains("SigBlk:\t0000000000000000"), "{log}");
    });
}

#[test]
fn privileges_can_be_given_and_taken() {
    on_host(async |host| {
        let status = "grep -E '^(Seccomp|NoNewPrivs|CapEff):' /proc/self/status";
        let drop_all = |spec: &mut ContainerSpec| {
            spec.security.drop_capabilities = vec!["ALL".into()];
            spec.security.add_capabilities = vec!["NET_BIND_SERVICE".into()];
            spec.security.read_only_root = true;
        };

        let (log, _) = host.run_in_new_pod("p1", drop_all, &format!("{status}; touch /x")).await;
        assert!(log.contains("CapEff:\t0000000000000400\n") && log.contains("Read-only"), "{log}");

        let allow_new_privileges = |spec: &mut ContainerSpec| spec.security.no_new_privileges = false;
        let (log, _) = host.run_in_new_pod("p2", allow_new_privileges, status).await;
        assert!(log.contains("NoNewPrivs:\t0\n") && log.contains("Seccomp:\t2\n"), "{log}");

        let make_privileged = |spec: &mut ContainerSpec| spec.security.privileged = true;
        let (log, _) = host
            .run_in_new_pod(
                "p3",
                make_privileged,
                &format!("{status}; mount -t tmpfs x /tmp && echo mounted"),
            )
            .await;
        assert!(log.contains("Seccomp:\t0\n") && log.contains("mounted"), "{log}");

        let as_web_user = |spec: &mut ContainerSpec| spec.security.user = Some("web".into());
        let (log, _) = host.run_in_new_pod("p4", as_web_user, status).await;
        assert!(log.contains("CapEff:\t0000000000000000\n"), "{log}");

        let mut unknown_user_spec = host.shell_spec("main", "true");
        unknown_user_spec.security.user = Some("nobody-here".into());
        let result = host.runtime().start_container(&"p4".parse().unwrap(), unknown_user_spec).await;
        assert!(result.unwrap_err().to_string().contains("numeric uid"));
    });
}

/// A running container that also has the machine's `id` with the setuid bit, and its `ping` with a file capability.
fn with_privileged_programs(host: &Host) -> ContainerSpec {
    let mut tar = tar::Builder::new(Vec::new());
    images::add_file(&mut tar, "bin/setuid-id", &std::fs::read("/usr/bin/id").unwrap(), 0o4755, 0);

    // cap_net_raw=ep
    let capability = [0x0200_0001_u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes);
    tar.append_pax_extensions([("SCHILY.xattr.security.capability", capability.as_flattened())]).unwrap();
    images::add_file(&mut tar, "bin/iputils-ping", &std::fs::read("/usr/bin/ping").unwrap(), 0o755, 0);

    let mut spec = host.shell_spec("main", "exec sleep 1000");
    spec.image = host.load_image(&images::archive(&[busybox_layer(), tar.into_inner().unwrap()], json!({})));

    let libraries = ["/lib", "/lib64"].into_iter().filter(|path| Path::new(path).exists());
    spec.mounts =
        libraries.map(|path| Mount { read_only: true, ..host_path(Path::new(path), path) }).collect();
    spec.security.no_new_privileges = false;

    spec
}

#[test]
fn setuid_in_exec_matches_the_container() {
    on_host(async |host| {
        let mut spec = with_privileged_programs(host);
        let script = "setuid-id -u; grep -E '^(Seccomp|CapBnd):' /proc/self/status";
        spec.command = host.shell_spec("main", &format!("{script}; exec sleep 1000")).command;
        spec.security.user = Some("web".into());

        for (pod, no_new_privileges, user) in [("p1", false, 0), ("p2", true, 1000)] {
            let uid = host.create_pod(pod).await;
            spec.security.no_new_privileges = no_new_privileges;
            host.runtime().start_container(&uid, spec.clone()).await.unwrap();
            let expected = format!("{user}\nCapBnd:\t00000000a00425fb\nSeccomp:\t2\n");
            assert_eq!(host.until_logged(&uid, "main", "Seccomp").await, expected);
            assert_eq!(host.exec(&uid, "main", |_| {}, script).await, expected);

            let as_root =
                host.exec(&uid, "main", |exec| exec.user = Some("0".into()), "grep CapPrm /proc/$$/status");
            assert_eq!(as_root.await, "CapPrm:\t00000000a00425fb\n", "without CAP_SYS_ADMIN");
        }
    });
}

#[test]
fn seccomp_refuses_kernel_crypto_sockets() {
    on_host(async |host| {
        let perl = Path::new("/usr/bin/perl");
        let mut spec = with_privileged_programs(host);
        spec.mounts.push(Mount { read_only: true, ..host_path(perl, "/bin/perl") });
        // AF_ALG with an invalid type: if the filter lets the call through, the kernel answers EINVAL.
        let script = "perl -e 'socket(S, 38, 15, 0); print $! + 0'";

        for (pod, is_unconfined, errno) in [("p1", false, libc::EPERM), ("p2", true, libc::EINVAL)] {
            let uid = host.create_pod(pod).await;
            spec.security.seccomp_unconfined = is_unconfined;
            host.runtime().start_container(&uid, spec.clone()).await.unwrap();

            assert_eq!(host.exec(&uid, "main", |_| {}, script).await, errno.to_string());
        }
    });
}

#[test]
fn the_primary_group_is_also_a_supplementary_group() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let script = "echo $(grep Groups /proc/self/status)";
        let mut spec = host.shell_spec("main", &format!("{script}; exec sleep 1000"));
        spec.security.user = Some("2000:3000".into());
        host.runtime().start_container(&uid, spec).await.unwrap();

        assert_eq!(host.until_logged(&uid, "main", "Groups").await, "Groups: 3000\n");
        assert_eq!(host.exec(&uid, "main", |_| {}, script).await, "Groups: 3000\n");

        let as_other = host.exec(&uid, "main", |exec| exec.user = Some("5:6".into()), script).await;
        assert_eq!(as_other, "Groups: 6\n");
    });
}

#[test]
fn ping_works_unless_net_raw_is_dropped() {
    on_host(async |host| {
        let mut spec = with_privileged_programs(host);
        for (pod, is_dropped) in [("p1", false), ("p2", true)] {
            let uid = host.create_pod(pod).await;
            if is_dropped {
                spec.security.drop_capabilities.push("NET_RAW".into());
            }
            host.runtime().start_container(&uid, spec.clone()).await.unwrap();

            for (user, program) in [("root", "ping"), ("root", "iputils-ping"), ("web", "iputils-ping")] {
                let script = format!("{program} -c 1 127.0.0.1");
                let output = host.exec(&uid, "main", |exec| exec.user = Some(user.into()), &script).await;
                assert_eq!(output.contains(" 0% packet loss"), !is_dropped, "{user} {program}: {output}");
            }

            let output = host.exec(&uid, "main", |exec| exec.args = vec!["iputils-ping".into()], "").await;
            assert_eq!(output.contains("--cap-add NET_RAW"), is_dropped, "{output}");
        }
    });
}

#[test]
fn symlinked_system_directories_are_refused() {
    on_host(async |host| {
        let canary = host.dir.join("canary");
        std::fs::create_dir(&canary).unwrap();

        let uid = host.create_pod("p1").await;
        for name in ["dev", "proc", "sys", "etc"] {
            let mut tar = tar::Builder::new(Vec::new());
            if name == "etc" {
                tar.append_data(
                    &mut images::header(EntryType::Regular, 0o644, 0),
                    ".wh.etc",
                    std::io::empty(),
                )
                .unwrap();
            }

            add_raw(&mut tar, EntryType::Symlink, name, canary.to_str().unwrap());
            let image =
                host.load_image(&images::archive(&[busybox_layer(), tar.into_inner().unwrap()], json!({})));
            let mut spec = host.shell_spec("main", "true");
            spec.image = image;

            let result = host.runtime().start_container(&uid, spec).await;
            assert!(
                matches!(result, Err(StartError::Prepare(PrepareError::UnsafeRoot { .. }))),
                "{name}: {result:?}"
            );
        }

        assert_eq!(std::fs::read_dir(&canary).unwrap().count(), 0);
    });
}

#[test]
fn layers_cannot_write_outside() {
    on_host(async |host| {
        let canary = host.dir.join("canary");
        std::fs::create_dir(&canary).unwrap();
        std::fs::write(canary.join("secret"), "secret").unwrap();

        let canary_path = canary.to_str().unwrap();
        let secret = format!("{canary_path}/secret");

        type Entry<'a> = (EntryType, &'a str, &'a str);

        let outside_file = format!("{canary_path}/x");
        let cases: Vec<Vec<Entry>> = vec![
            vec![(EntryType::Regular, "../x", "")],
            vec![(EntryType::Regular, "a/../../x", "")],
            vec![(EntryType::Symlink, ".", canary_path), (EntryType::Regular, "x", "")],
            vec![(EntryType::Symlink, "/", canary_path)],
            vec![(EntryType::Link, "hard", "../../../../../../etc/passwd")],
            vec![(EntryType::Link, "hard", &secret)],
            vec![(EntryType::Symlink, "out", canary_path), (EntryType::Regular, "out/x", "")],
            vec![(EntryType::Symlink, "out", canary_path), (EntryType::Regular, "out/.wh.secret", "")],
            vec![(EntryType::Symlink, "out", canary_path), (EntryType::Link, "hard", "out/secret")],
            vec![(EntryType::Regular, ".wh...", "")],
            vec![(EntryType::Symlink, "x", &outside_file), (EntryType::Regular, "x", "")],
        ];

        let uid = host.create_pod("p1").await;
        for (number, case) in cases.iter().enumerate() {
            let mut tar = tar::Builder::new(Vec::new());
            for (kind, path, link) in case {
                add_raw(&mut tar, *kind, path, link);
            }

            let image =
                host.load_image(&images::archive(&[busybox_layer(), tar.into_inner().unwrap()], json!({})));
            let mut spec = host.shell_spec(&format!("c{number}"), "true");
            spec.image = image;

            match host.runtime().start_container(&uid, spec).await {
                // Resolved inside the root, harmless.
                Ok(_) => {}
                Err(StartError::Prepare(PrepareError::Unpack(UnpackError::Layer { .. }))) => {}
                other => panic!("{case:?}: {other:?}"),
            }

            let names: Vec<_> =
                std::fs::read_dir(&canary).unwrap().flatten().map(|entry| entry.file_name()).collect();
            assert_eq!(names, ["secret"], "{case:?}");
            assert_eq!(std::fs::read_to_string(&secret).unwrap(), "secret", "{case:?}");
            assert_eq!(std::fs::metadata(&secret).unwrap().nlink(), 1, "{case:?}");
        }
    });
}

/// CVE-2024-21626: a working directory that is one of the runtime's own descriptors.
#[test]
fn a_working_directory_outside_is_refused() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        for fd in 3..32 {
            let mut spec = host.shell_spec("main", "pwd; ls ../../..");
            spec.working_dir = Some(format!("/proc/self/fd/{fd}"));
            let result = host.runtime().start_container(&uid, spec).await;
            assert!(matches!(result, Err(StartError::CannotRun(_))), "{fd}: {result:?}");
        }
    });
}
