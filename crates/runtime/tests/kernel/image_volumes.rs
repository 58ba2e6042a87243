//! Tests of volumes whose content is an image.

use std::collections::BTreeSet;
use std::time::Duration;

use ::images::Digest;
use runtime::spec::{Mount, MountSource};
use serde_json::json;

use crate::harness::{Host, on_host};
use crate::images::{add_file, add_raw, archive};

/// An image whose second layer replaces one file and deletes another, and has a link to a file of the host.
fn load_data(host: &Host) -> Digest {
    let mut lower = tar::Builder::new(Vec::new());
    add_file(&mut lower, "kept", b"old\n", 0o644, 0);
    add_file(&mut lower, "deleted", b"", 0o644, 0);

    let mut upper = tar::Builder::new(Vec::new());
    add_file(&mut upper, "kept", b"new\n", 0o644, 0);
    add_file(&mut upper, ".wh.deleted", b"", 0o644, 0);
    add_raw(&mut upper, tar::EntryType::Symlink, "link", "/etc/passwd");

    host.load_image(&archive(&[lower.into_inner().unwrap(), upper.into_inner().unwrap()], json!({})))
}

fn mount(image: Digest, sub_path: Option<&str>) -> Mount {
    Mount {
        source: MountSource::Image { name: "v".parse().unwrap(), image },
        target: "/v".into(),
        read_only: true,
        sub_path: sub_path.map(String::from),
        propagation: Default::default(),
    }
}

#[test]
fn image_volume_is_merged_read_only_and_confined() {
    on_host(async |host| {
        let image = load_data(host);
        let script = "ls /v; cat /v/kept; mount -o remount,rw /v 2>/dev/null; touch /v/new 2>/dev/null || echo read-only";
        let privileged = |spec: &mut runtime::spec::ContainerSpec| {
            spec.security.privileged = true;
            spec.mounts.push(mount(image, None));
        };
        let (log, _) = host.run_in_new_pod("p1", privileged, script).await;
        assert_eq!(log, "kept\nlink\nnew\nread-only\n");

        let uid = host.create_pod("p2").await;
        let mut spec = host.shell_spec("main", "cat /v");
        spec.mounts.push(mount(image, Some("link")));
        let error = host.runtime().start_container(&uid, spec).await.unwrap_err();
        assert!(error.to_string().contains("the image has no such path"), "{error}");
    });
}

#[test]
fn image_of_a_volume_is_garbage_only_after_its_pod() {
    on_host(async |host| {
        let image = load_data(host);
        let uid = host.create_pod("p1").await;
        let mut spec = host.shell_spec("main", "echo up; exec sleep 1000");
        spec.mounts.push(mount(image, None));
        host.runtime().start_container(&uid, spec).await.unwrap();

        host.kill_agent().await;
        host.open().await.unwrap();
        let collect = async || {
            let garbage = host.runtime().collect_garbage(BTreeSet::from([host.image]), Duration::ZERO).await;
            garbage.unwrap().layers.len()
        };

        assert_eq!(collect().await, 0);
        assert_eq!(host.exec(&uid, "main", |_| {}, "cat /v/kept").await, "new\n");

        host.runtime().release_pod(&uid).await.unwrap();
        assert_eq!(collect().await, 2);
    });
}
