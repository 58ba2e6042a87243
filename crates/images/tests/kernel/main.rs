//! Mounts images with unusual layers as the runtime does, and compares them with a simple model. Requires
//! root; each test has its own mount namespace and directory.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking, its helpers as well")]

mod model;

use std::collections::BTreeSet;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use images::{Digest, ImageStore};
use model::{Kind, Listing, Model, entry};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use serde_json::json;

/// Stores an image and returns its manifest.
fn store_image(store: &ImageStore, layers: &[Vec<u8>]) -> Digest {
    let put = |kind: &str, bytes: &[u8]| {
        let digest = Digest::of(bytes);
        store.put(&digest, bytes.len() as u64, bytes).unwrap();
        json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": bytes.len()})
    };

    let diff_ids: Vec<Digest> = layers.iter().map(|layer| Digest::of(layer)).collect();
    let config = json!({"rootfs": {"type": "layers", "diff_ids": diff_ids}}).to_string();
    let manifest = json!({
        "schemaVersion": 2,
        "config": put("config.v1+json", config.as_bytes()),
        "layers": layers.iter().map(|layer| put("layer.v1.tar", layer)).collect::<Vec<_>>(),
    });

    let manifest = manifest.to_string();
    put("manifest.v1+json", manifest.as_bytes());
    Digest::of(manifest.as_bytes())
}

/// An overlay mount that only this thread sees.
struct Mounted(PathBuf);

impl Mounted {
    fn new(scratch: &Path, layers: &[PathBuf]) -> Mounted {
        let [root, top] = ["root", "top"].map(|name| scratch.join(name));
        for directory in [&root, &top] {
            std::fs::create_dir_all(directory).unwrap();
        }

        let layers = layers.iter().rev().map(|layer| format!(":{}", layer.display())).collect::<String>();
        let options = format!("lowerdir={}{layers}", top.display());
        mount(Some("overlay"), &root, Some("overlay"), MsFlags::MS_RDONLY, Some(options.as_str())).unwrap();

        Mounted(root)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

fn enter_mount_namespace() -> tempfile::TempDir {
    unshare(CloneFlags::CLONE_NEWNS).expect("this test needs root");
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    tempfile::tempdir_in("/var/tmp").unwrap()
}

/// What a container would see of an image.
fn mounted_files(scratch: &Path, store: &ImageStore, layers: &[Vec<u8>]) -> Listing {
    let (directories, _) = store.unpacked(&store_image(store, layers)).unwrap();
    model::seen(&Mounted::new(scratch, &directories).0)
}

#[test]
fn random_layers_match_the_model() {
    let scratch = enter_mount_namespace();
    let store = ImageStore::open(&scratch.path().join("data")).unwrap();
    for seed in 0..60 {
        let mut model = Model::new();
        let mut random = model::Random(seed);
        let layers: Vec<Vec<u8>> = (0..4).map(|_| model.random_layer(&mut random)).collect();
        let found = mounted_files(scratch.path(), &store, &layers);
        model::compare(&found, &model.listing(), &format!("seed {seed}"));
    }
}

#[test]
fn implicit_parents_and_link_targets_come_from_lower_layers() {
    let scratch = enter_mount_namespace();
    let store = ImageStore::open(&scratch.path().join("data")).unwrap();

    let capability = b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0".as_slice();
    let base = vec![
        entry("tmp", Kind::Directory).mode(0o1777).xattr("user.kept", b"yes"),
        entry("srv/data", Kind::Directory).mode(0o2770).owner(33),
        entry("usr/lib", Kind::Directory).mode(0o755),
        entry("lib", Kind::Symlink("usr/lib".into())),
        entry("bin/ping", Kind::File("ping".into())).mode(0o4755).xattr("security.capability", capability),
    ];

    let upper = vec![
        entry("tmp/new", Kind::File("new".into())),
        entry("srv/data/deep/er", Kind::File("deep".into())),
        entry("lib/libnew.so", Kind::File("library".into())),
        entry("sbin/ping", Kind::Link("bin/ping".into())),
    ];

    let mut model = Model::new();
    let layers = [model.layer(&base), model.layer(&upper)];
    let found = mounted_files(scratch.path(), &store, &layers);
    model::compare(&found, &model.listing(), "the image");

    // Explicit checks, so that the test does not rely on the model alone.
    assert_eq!(found["tmp"].mode, 0o1777);
    assert_eq!(found["tmp"].xattrs["user.kept"], b"yes");
    assert_eq!((found["srv/data"].mode, found["srv/data"].owner), (0o2770, 33));
    assert_eq!((found["srv/data/deep"].mode, found["srv/data/deep"].owner), (0o755, 0));
    assert!(found.contains_key("usr/lib/libnew.so"));
    assert_eq!(found["sbin/ping"].first_name, "bin/ping");
    assert_eq!(
        (found["sbin/ping"].mode, &found["sbin/ping"].xattrs["security.capability"][..]),
        (0o4755, capability)
    );
}

/// Uses GNU tar's archives of a large sparse file, and of attribute values that contain newlines.
#[test]
fn sparse_files_stay_sparse_and_attributes_may_hold_any_bytes() {
    let scratch = enter_mount_namespace();
    let store = ImageStore::open(&scratch.path().join("data")).unwrap();
    let from = scratch.path().join("from");
    std::fs::create_dir(&from).unwrap();

    let long = "n".repeat(120);
    let sparse = from.join(&long);
    let odd = from.join("odd");
    let file = std::fs::File::create(&sparse).unwrap();
    file.write_all_at(b"begin", 0).unwrap();
    file.write_all_at(b"middle", 20 << 20).unwrap();
    file.set_len(64 << 20).unwrap();
    std::fs::write(&odd, "odd").unwrap();

    // The capability mask `CAP_FOWNER | CAP_DAC_OVERRIDE` is 0x0a, a newline.
    let values = [
        ("user.lines", b"a\n\n=b\n".as_slice()),
        ("security.capability", b"\x01\0\0\x02\n\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0"),
    ];

    for (name, value) in values {
        xattr::set(&odd, name, value).unwrap();
    }

    for (format, xattr_flag) in [("gnu", None), ("posix", Some("--xattrs-include=*"))] {
        let mut tar = std::process::Command::new("tar");
        tar.args(["--sparse", &format!("--format={format}"), "-c", "."]).args(xattr_flag);
        let archive = tar.current_dir(&from).output().unwrap();
        assert!(archive.status.success(), "{}", String::from_utf8_lossy(&archive.stderr));
        assert!(archive.stdout.len() < 1 << 20);

        let (directories, _) = store.unpacked(&store_image(&store, &[archive.stdout])).unwrap();
        let unpacked = directories[0].join(&long);
        assert!(std::fs::read(&unpacked).unwrap() == std::fs::read(&sparse).unwrap(), "{format}");

        let found = unpacked.metadata().unwrap();
        let expected = sparse.metadata().unwrap();
        assert!(found.blocks() * 512 < 1 << 20, "{format}: {} blocks", found.blocks());

        if xattr_flag.is_some() {
            assert_eq!(found.modified().unwrap(), expected.modified().unwrap());
            for (name, value) in values {
                assert_eq!(xattr::get(directories[0].join("odd"), name).unwrap().as_deref(), Some(value));
            }
        }
    }
}

#[test]
fn dependent_layers_are_shared_only_over_equal_parents() {
    let scratch = enter_mount_namespace();
    let data = scratch.path().join("data");
    let store = ImageStore::open(&data).unwrap();

    let base = |mode: u32| Model::new().layer(&[entry("tmp", Kind::Directory).mode(mode)]);
    let independent =
        Model::new().layer(&[entry("etc", Kind::Directory), entry("etc/a", Kind::File("a".into()))]);
    let dependent = Model::new().layer(&[entry("tmp/a", Kind::File("a".into()))]);
    let images = [
        vec![base(0o1777), independent.clone(), dependent.clone()],
        vec![base(0o700), independent.clone(), dependent.clone()],
        // As the lowest layer, its contents depend on there being no lower layers.
        vec![dependent.clone(), independent.clone()],
        // The kernel rejects duplicate directories.
        vec![independent.clone(), base(0o1777), independent.clone(), dependent.clone()],
    ];

    let modes = images.each_ref().map(|layers| mounted_files(scratch.path(), &store, layers)["tmp"].mode);
    assert_eq!(modes, [0o1777, 0o700, 0o755, 0o1777]);

    let layers = || std::fs::read_dir(data.join("layers")).unwrap().count();
    assert_eq!(layers(), 7, "two bases, the independent layer, and the dependent one for each image");

    let live = BTreeSet::from([store_image(&store, &images[1])]);
    let far_future = i64::MAX;
    store.collect_garbage(&live, BTreeSet::new, Duration::ZERO, far_future).unwrap();
    assert_eq!(layers(), 3);
    assert_eq!(mounted_files(scratch.path(), &store, &images[1])["tmp"].mode, 0o700);

    store.collect_garbage(&BTreeSet::new(), BTreeSet::new, Duration::ZERO, far_future).unwrap();
    assert_eq!(layers(), 0);
}

#[test]
fn legacy_layers_are_adopted_while_mounted() {
    let scratch = enter_mount_namespace();
    let data = scratch.path().join("data");
    let store = ImageStore::open(&data).unwrap();
    let layers = [
        Model::new().layer(&[entry("tmp", Kind::Directory).mode(0o1777), entry("a", Kind::File("a".into()))]),
        Model::new().layer(&[entry("tmp/b", Kind::File("b".into()))]),
    ];

    // The legacy layout: directories are named by diff ID only, and the second does not inherit the mode of /tmp.
    let old = layers.each_ref().map(|layer| data.join("layers").join(Digest::of(layer).hex()));
    std::fs::create_dir_all(old[0].join("tmp")).unwrap();
    std::fs::set_permissions(old[0].join("tmp"), std::fs::Permissions::from_mode(0o1777)).unwrap();
    std::fs::write(old[0].join("a"), "a").unwrap();
    std::fs::create_dir_all(old[1].join("tmp")).unwrap();
    std::fs::write(old[1].join("tmp/b"), "b").unwrap();

    let running = Mounted::new(&scratch.path().join("old"), &old);
    let found = mounted_files(scratch.path(), &store, &layers);
    assert_eq!((found["tmp"].mode, found.contains_key("tmp/b")), (0o1777, true));
    assert!(!old[0].exists(), "it has the new name");

    let live = BTreeSet::from([store_image(&store, &layers)]);
    store.collect_garbage(&live, BTreeSet::new, Duration::ZERO, i64::MAX).unwrap();

    for file in ["a", "tmp/b"] {
        assert!(
            std::fs::read(running.0.join(file)).is_ok(),
            "{file} is still readable in the running container"
        );
    }
}
