//! Tests of mount propagation between the host and containers.

use std::fs;
use std::path::Path;

use runtime::mount_points_below;
use runtime::spec::Propagation::{self, Bidirectional, HostToContainer, Private};
use runtime::spec::{Mount, MountSource};

use crate::harness::{container_name, host_path, on_host};

fn propagating_mount(source: &Path, target: &str, propagation: Propagation) -> Mount {
    Mount { propagation, ..host_path(source, target) }
}

#[test]
fn later_mounts_propagate_as_each_volume_specifies() {
    on_host(async |host| {
        host.share_mounts();
        let uid = host.create_pod("p1").await;
        let modes = [("a", Private), ("b", HostToContainer), ("c", Bidirectional)];

        let script = "mkdir own; mount -t tmpfs x own; touch own/file; /bin/pwd -P; exec sleep 1000";
        let mut spec = host.shell_spec("main", script);
        spec.mounts =
            modes.map(|(name, mode)| propagating_mount(&host.tmpfs(name), &format!("/{name}"), mode)).into();
        spec.security.privileged = true;
        spec.working_dir = Some("/c".into());
        host.runtime().start_container(&uid, spec).await.unwrap();
        host.until_logged(&uid, "main", "/c\n").await;

        for (name, _) in modes {
            fs::write(host.tmpfs(&format!("{name}/later")).join("file"), "").unwrap();
        }

        let script = "for at in /a/own /b/own; do mkdir $at; mount -t tmpfs x $at; touch $at/file; done; echo /?/later/*";
        assert_eq!(host.exec(&uid, "main", |_| {}, script).await, "/b/later/file /c/later/file\n");

        host.runtime().remove_pod(&uid).await.unwrap();
        let exists_in_each_volume =
            |path: &str| modes.map(|(name, _)| host.dir.join("host").join(name).join(path).exists());
        assert_eq!(
            (exists_in_each_volume("own/file"), exists_in_each_volume("later/file")),
            ([false, false, true], [true; 3])
        );
    });
}

#[test]
fn pod_removal_keeps_host_mounts_and_files() {
    on_host(async |host| {
        host.share_mounts();
        let uid = host.create_pod("p1").await;
        let data = host.tmpfs("data");

        for directory in ["plain", "part"] {
            fs::create_dir(data.join(directory)).unwrap();
        }

        let mut files = vec![data.join("plain/file"), host.tmpfs("data/disk").join("file")];
        let source = MountSource::EmptyDir { name: "v".parse().unwrap(), memory: false, size_bytes: None };
        let volume = Mount { source, ..propagating_mount(&data, "/v", Bidirectional) };

        let mut reader = host.shell_spec("reader", "exec sleep 1000");
        reader.mounts = vec![
            Mount { propagation: HostToContainer, ..volume.clone() },
            Mount { sub_path: Some("part".into()), ..host_path(&data, "/part") },
        ];
        host.runtime().start_container(&uid, reader).await.unwrap();

        let script = "cd /v; mkdir tree stack $'\\xff'; mount -o rbind /data tree; mount -o bind /data/plain stack; \
            mount -o bind /data/plain $'\\xff'";
        let mut mounter = host.shell_spec("mounter", script);
        mounter.mounts = vec![volume, propagating_mount(&data, "/data", Bidirectional)];
        mounter.security.privileged = true;
        assert_eq!(host.run(&uid, mounter).await.code, 0);

        for file in &files {
            fs::write(file, "").unwrap();
        }

        assert_eq!(host.exec(&uid, "reader", |_| {}, "ls /v/tree/disk").await, "file\n");

        // These propagate into the pod's directory: below the subPath's bind mount, and on top of `stack`.
        for path in ["data/part/later", "data/plain"] {
            files.push(host.tmpfs(path).join("file"));
            fs::write(files.last().unwrap(), "").unwrap();
        }

        let mounts_before = mount_points_below(&data).unwrap();
        host.runtime().remove_container(&uid, &container_name("reader")).await.unwrap();
        host.runtime().remove_pod(&uid).await.unwrap();
        assert_eq!(mount_points_below(&data).unwrap(), mounts_before);
        assert!(files.iter().all(|file| file.exists()), "{files:?}");

        nix::mount::umount(&data.join("plain")).unwrap();
        assert!(files[0].exists(), "the file below that mount");
    });
}

#[test]
fn a_bidirectional_mount_that_cannot_work_is_refused() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let data = host.tmpfs("data");
        let refusal = async |privileged: bool, extra_mount: Option<Mount>| {
            let mut spec = host.shell_spec("main", "true");
            spec.mounts =
                extra_mount.into_iter().chain([propagating_mount(&data, "/data", Bidirectional)]).collect();
            spec.security.privileged = privileged;
            host.runtime().start_container(&uid, spec).await.unwrap_err().to_string()
        };
        assert!(refusal(true, None).await.contains(&format!("mount --make-rshared {}", data.display())));

        host.share_mounts();
        assert!(refusal(false, None).await.contains("needs a privileged container"));
        assert!(refusal(true, Some(host_path(&data, "/data/nested"))).await.contains("move it out of /data"));
    });
}
