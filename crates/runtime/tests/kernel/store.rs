//! Tests of the image store: valid and invalid archives, crashes and garbage collection.

use std::collections::BTreeSet;
use std::time::Duration;

use ::images::Digest;
use ::images::{ArchiveError, ImageStore, PutError};
use runtime::clock::wall;
use serde_json::json;
use tar::EntryType;

use crate::harness::on_host;
use crate::images::{self, Archive, add_file, add_raw, busybox_layer};

struct StoreDirectory(std::path::PathBuf);

impl StoreDirectory {
    fn new(name: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("skein-store-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        Self(dir)
    }

    fn open(&self) -> ImageStore {
        ImageStore::open(&self.0).unwrap()
    }

    fn entry_count(&self, below: &str) -> usize {
        std::fs::read_dir(self.0.join(below)).unwrap().count()
    }
}

impl Drop for StoreDirectory {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).unwrap();
    }
}

fn small_archive() -> Archive {
    let mut tar = tar::Builder::new(Vec::new());
    add_file(&mut tar, "a", b"text", 0o644, 0);
    images::archive(&[tar.into_inner().unwrap()], json!({ "Cmd": ["/a"], "Labels": { "x": "y" } }))
}

#[test]
fn a_loaded_image_is_complete_and_named() {
    let dir = StoreDirectory::new("good");
    let store = dir.open();
    let archive = small_archive();

    for _ in 0..2 {
        let loaded = store.load_archive(archive.tar().as_slice(), None).unwrap();
        assert_eq!((loaded[0].name.as_deref(), loaded[0].manifest), (Some("box:1"), archive.manifest));
        assert_eq!(loaded[0].blobs.len(), 3);
    }

    let compressed = images::gzip(&archive.tar());
    let named = store.load_archive(compressed.as_slice(), Some("mine:2")).unwrap();
    assert_eq!(named[0].name.as_deref(), Some("mine:2"));
    assert_eq!(store.references(&archive.manifest).unwrap().len(), 3);
    assert_eq!(store.missing(&archive.manifest).unwrap(), []);

    store.remove(&archive.layers[0]).unwrap();
    assert_eq!(store.missing(&archive.manifest).unwrap(), archive.layers);
    assert_eq!(dir.entry_count("staging"), 0);
}

#[test]
fn truncated_archive_is_refused_and_leaves_nothing() {
    let dir = StoreDirectory::new("cut");
    let store = dir.open();
    let tar = small_archive().tar();

    // The last 1024 bytes are tar's end marker, which is optional.
    let blocks = (tar.len() - 1024) / 512;
    for cut in (0..blocks).map(|block| block * 512).chain((0..20).map(|i| i * 397 % tar.len().min(4000))) {
        let result = store.load_archive(&tar[..cut], None);
        assert!(result.is_err(), "cut at {cut} of {}", tar.len());
        assert_eq!((dir.entry_count("blobs/sha256"), dir.entry_count("staging")), (0, 0), "cut at {cut}");
    }
}

#[test]
fn wrong_archives_are_refused_with_the_reason() {
    let dir = StoreDirectory::new("wrong");
    let store = dir.open();
    let refuse = |change: &dyn Fn(&mut Archive)| {
        let mut archive = small_archive();
        change(&mut archive);
        let error = store.load_archive(archive.tar().as_slice(), None).unwrap_err();
        assert_eq!((dir.entry_count("blobs/sha256"), dir.entry_count("staging")), (0, 0), "{error}");
        error
    };

    let digest_error = refuse(&|archive| {
        let layer = archive.layers[0];
        archive.blob(&layer)[20] ^= 1;
    });
    assert!(matches!(digest_error, ArchiveError::WrongDigest { .. }), "{digest_error}");

    let missing_blob_error =
        refuse(&|archive| archive.files.retain(|(path, _)| !path.contains(&archive.layers[0].hex())));
    assert!(matches!(missing_blob_error, ArchiveError::MissingBlob(_)), "{missing_blob_error}");

    let format_error = refuse(&|archive| archive.files.retain(|(path, _)| path != "index.json"));
    assert!(matches!(format_error, ArchiveError::NotAnArchive), "{format_error}");

    let index = refuse(&|archive| {
        let index = archive.files.iter_mut().find(|(path, _)| path == "index.json").unwrap();
        index.1 = String::from_utf8(index.1.clone()).unwrap().replace("\"size\":", "\"size\":1").into_bytes();
    });
    assert!(matches!(index, ArchiveError::WrongSize { .. }), "{index}");

    let json = refuse(&|archive| {
        for (path, bytes) in &mut archive.files {
            if path == "index.json" {
                bytes.pop();
            }
        }
    });
    assert!(matches!(json, ArchiveError::BadIndex { .. }), "{json}");

    let mut tar = tar::Builder::new(small_archive().tar()[..small_archive().tar().len() - 1024].to_vec());
    add_raw(&mut tar, EntryType::Regular, "blobs/sha256/../../../evil", "");
    let escape_error = store.load_archive(tar.into_inner().unwrap().as_slice(), None).unwrap_err();
    assert!(matches!(escape_error, ArchiveError::Escapes(_)), "{escape_error}");
    assert_eq!((dir.entry_count("blobs/sha256"), dir.entry_count("staging")), (0, 0));
}

#[test]
fn blobs_from_peers_are_verified() {
    let dir = StoreDirectory::new("put");
    let store = dir.open();
    let bytes = b"hello".as_slice();
    let digest = Digest::of(b"hello");
    assert!(matches!(store.put(&digest, 5, b"hellO".as_slice()), Err(PutError::WrongDigest { .. })));
    assert!(matches!(store.put(&digest, 4, bytes), Err(PutError::WrongSize { .. })));
    assert!(matches!(store.put(&digest, 6, bytes), Err(PutError::WrongSize { .. })));
    assert!(!store.has(&digest) && dir.entry_count("staging") == 0);

    let mut partial_ingest = store.ingest(&digest, 5).unwrap();
    partial_ingest.write(b"hel").unwrap();
    drop(partial_ingest);
    assert_eq!(dir.entry_count("staging"), 0);

    store.put(&digest, 5, bytes).unwrap();
    assert_eq!(store.list().unwrap(), [(digest, 5)]);
}

#[test]
fn damaged_blob_is_quarantined_and_replaced() {
    let dir = StoreDirectory::new("damaged");
    let store = dir.open();
    let archive = small_archive();
    store.load_archive(archive.tar().as_slice(), None).unwrap();

    for digest in store.references(&archive.manifest).unwrap() {
        let path = dir.0.join("blobs/sha256").join(digest.hex());
        let original = std::fs::read(&path).unwrap();
        let mut corrupted = original.clone();

        // Corrupt a JSON document so that it remains valid JSON.
        let letter = corrupted.iter().position(u8::is_ascii_lowercase).filter(|_| corrupted[0] == b'{');
        corrupted[letter.unwrap_or(original.len() / 2)] ^= 1;
        std::fs::write(&path, &corrupted).unwrap();
        let error = store.unpacked(&archive.manifest).unwrap_err();
        assert_eq!(error.corrupted_blob(), Some(digest), "{error}");
        assert!(!store.has(&digest) && store.is_quarantined(&digest));

        store.put(&digest, original.len() as u64, original.as_slice()).unwrap();
        assert!(store.has(&digest) && !store.is_quarantined(&digest) && store.verify(&digest));
    }

    assert_eq!(dir.entry_count("blobs/sha256"), 3, "the quarantined copies are removed");
    store.unpacked(&archive.manifest).unwrap();
    std::fs::write(dir.0.join("blobs/sha256").join(archive.layers[0].hex()), "bad").unwrap();
    assert!(!store.verify(&archive.layers[0]));

    store.collect_garbage(&BTreeSet::new(), BTreeSet::new, Duration::ZERO, wall().seconds()).unwrap();
    assert_eq!(dir.entry_count("blobs/sha256"), 0, "a quarantined blob does not outlive its image");
}

#[test]
fn an_archive_whose_name_is_refused_leaves_nothing() {
    let dir = StoreDirectory::new("name");
    let store = dir.open();

    let archive = small_archive().tar();
    let reject_name = |name: Option<&str>| Some(format!("not {name:?}"));
    let error_for = |name| {
        store
            .load_if(archive.as_slice(), name, &["amd64".into(), "arm64".into()], reject_name)
            .unwrap_err()
            .to_string()
    };
    assert_eq!(error_for(None), "not Some(\"box:1\")");
    assert_eq!(error_for(Some("mine")), "not Some(\"mine\")");
    assert_eq!((dir.entry_count("blobs/sha256"), dir.entry_count("staging")), (0, 0));
}

#[test]
fn crash_leftovers_and_garbage_are_removed() {
    let dir = StoreDirectory::new("crash");
    drop(dir.open());
    std::fs::write(dir.0.join("staging/0"), "half a blob").unwrap();
    std::fs::create_dir_all(dir.0.join("staging/1/half/a/layer")).unwrap();
    let store = dir.open();
    assert_eq!(dir.entry_count("staging"), 0);

    let archive = small_archive();
    store.load_archive(archive.tar().as_slice(), None).unwrap();
    store.unpacked(&archive.manifest).unwrap();
    store.put(&Digest::of(b"stray"), 5, b"stray".as_slice()).unwrap();

    let live = BTreeSet::from([archive.manifest]);
    let collected_young = store
        .collect_garbage(&BTreeSet::new(), BTreeSet::new, Duration::from_secs(60), wall().seconds())
        .unwrap();
    assert_eq!(collected_young, Default::default(), "recent blobs may be about to be used");
    assert_eq!(
        store.collect_garbage(&live, BTreeSet::new, Duration::ZERO, wall().seconds()).unwrap().blobs,
        [Digest::of(b"stray")]
    );

    let collected_all =
        store.collect_garbage(&BTreeSet::new(), BTreeSet::new, Duration::ZERO, wall().seconds()).unwrap();
    assert_eq!((collected_all.blobs.len(), collected_all.layers.len(), dir.entry_count("layers")), (3, 1, 0));
}

#[test]
fn unused_layers_are_removed_and_unpacked_again() {
    let dir = StoreDirectory::new("unused");
    let store = dir.open();
    let archive = small_archive();
    store.load_archive(archive.tar().as_slice(), None).unwrap();
    store.unpacked(&archive.manifest).unwrap();

    store.remove_unused_layers(|| BTreeSet::from([archive.manifest])).unwrap();
    assert_eq!(dir.entry_count("layers"), 1);

    let error = store.remove_unused_layers(|| BTreeSet::from([Digest::of(b"no manifest")])).unwrap_err();
    assert!(matches!(error, ::images::CollectError::UnreadableImage { .. }), "{error}");
    assert_eq!(dir.entry_count("layers"), 1);

    store.remove_unused_layers(BTreeSet::new).unwrap();
    assert_eq!((dir.entry_count("layers"), dir.entry_count("staging")), (0, 0));

    store.unpacked(&archive.manifest).unwrap();
    assert_eq!(dir.entry_count("layers"), 1);
}

#[test]
fn upper_layers_hide_replace_and_link() {
    on_host(async |host| {
        let mut upper = tar::Builder::new(Vec::new());
        let mut add_empty_file = |name: &str| {
            upper
                .append_data(&mut images::header(EntryType::Regular, 0o644, 0), name, std::io::empty())
                .unwrap();
        };

        add_empty_file("etc/.wh.plain");
        add_empty_file("home/.wh..wh..opq");

        // A layer's own entry is kept whether it precedes or follows the whiteout.
        add_empty_file("usr/.wh.share");
        add_empty_file("usr/share/own");
        add_empty_file("var/own");
        add_empty_file(".wh.var");
        add_file(&mut upper, "home/new", b"new\n", 0o4751, 1000);

        let mut link = images::header(EntryType::Link, 0o644, 0);
        upper.append_link(&mut link, "home/hard", "home/new").unwrap();

        let mut third = tar::Builder::new(Vec::new());
        add_file(&mut third, "etc/group", b"replaced\n", 0o644, 0);

        let layers = [busybox_layer(), upper.into_inner().unwrap(), third.into_inner().unwrap()];
        let image = host.load_image(&images::archive(&layers, json!({})));
        let script = "ls /etc/plain; ls /home; ls /usr/share /var; cat /etc/group; stat -c '%a %u %h' /home/new; ls -a / | grep wh";
        let (log, _) = host.run_in_new_pod("p1", |spec| spec.image = image, script).await;

        let expected = "ls: /etc/plain: No such file or directory\nhard\nnew\n/usr/share:\nown\n\n/var:\nown\nreplaced\n4751 1000 2\n";
        let mut lines: Vec<&str> = log.lines().collect();
        let mut expected_lines: Vec<&str> = expected.lines().collect();
        lines.sort_unstable();
        expected_lines.sort_unstable();
        assert_eq!(lines, expected_lines);

        let layers = host.config.data.join("layers");
        let layers_before: Vec<_> =
            std::fs::read_dir(&layers).unwrap().flatten().map(|e| e.file_name()).collect();
        host.run_in_new_pod("p2", |spec| spec.image = image, "true").await;
        assert_eq!(std::fs::read_dir(&layers).unwrap().count(), layers_before.len(), "unpacked once");
    });
}

/// The most layers that builders produce. Their paths exceed the kernel's limit on mount options.
#[test]
fn an_image_of_127_layers_runs() {
    on_host(async |host| {
        let layer = |number: usize| {
            let mut tar = tar::Builder::new(Vec::new());
            add_file(&mut tar, &format!("tmp/{number}"), b"", 0o644, 0);
            tar.into_inner().unwrap()
        };

        let layers: Vec<_> = std::iter::once(busybox_layer()).chain((1..127).map(layer)).collect();
        let image = host.load_image(&images::archive(&layers, json!({})));
        let (log, _) =
            host.run_in_new_pod("p1", |spec| spec.image = image, "ls /tmp | wc -l; stat -c %a /tmp").await;
        assert_eq!(log, "126\n1777\n");
    });
}

/// Users typically create archives with skopeo.
#[test]
fn an_archive_written_by_skopeo_loads() {
    let dir = StoreDirectory::new("skopeo");
    let source = dir.0.join("ours.tar");
    let copy = dir.0.join("theirs.tar");
    std::fs::write(&source, small_archive().tar()).unwrap();

    let mut skopeo = std::process::Command::new("skopeo");
    skopeo.args(["--insecure-policy", "copy", "--quiet"]);
    skopeo.arg(format!("oci-archive:{}", source.display()));
    skopeo.arg(format!("oci-archive:{}:box:2", copy.display()));

    let status = skopeo.status().expect("this test needs skopeo: run 'scripts/setup.sh test'");
    assert!(status.success());

    let loaded = dir.open().load_archive(std::fs::read(&copy).unwrap().as_slice(), None).unwrap();
    assert_eq!((loaded[0].name.as_deref(), loaded[0].manifest), (Some("box:2"), small_archive().manifest));
}
