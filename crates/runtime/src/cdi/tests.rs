//! Tests which devices the files describe, and what invalid files affect.

use serde_json::{Value, json};

use super::*;

const GPU: &str = "example.com/gpu";

/// Each device is a name and the paths of its nodes in /dev.
fn file(kind: &str, devices: &[(&str, &str)]) -> String {
    let devices = devices.iter().map(|(name, paths)| {
        let nodes: Value = paths.split(' ').map(|path| json!({"path": format!("/dev/{path}")})).collect();
        json!({"name": name, "containerEdits": {"deviceNodes": nodes}})
    });

    json!({"cdiVersion": "1.0.0", "kind": kind, "devices": devices.collect::<Value>()}).to_string()
}

fn names(catalog: &Catalog, kind: &str) -> Vec<String> {
    catalog.devices(kind).iter().map(|device| Vec::from_iter(catalog.names(device)).join(" ")).collect()
}

#[test]
fn aliases_and_groups_are_not_counted() {
    let windows_text = format!("\u{feff}{}", SAMPLE.replace('\n', "\r\n"));
    for text in [SAMPLE, &SAMPLE.replace('"', ""), &windows_text] {
        let catalog = Catalog::on_fake_host(&[text]);
        assert_eq!(catalog.problems(), [""; 0]);
        assert_eq!(names(&catalog, GPU), ["0 GPU-a", "1 GPU-b"]);
    }

    for (devices, expected) in [
        (&[("0", "g0"), ("all", "g0")][..], &["0"][..]),
        (&[("all", "g0")], &[""]),
        (&[("0", "g0"), ("1", "g1"), ("2", "g2"), ("pair", "g0 g1")], &["0 pair", "1 pair", "2"]),
        (&[("0", "g0"), ("link", "by-id/g0")], &["0 link"]),
    ] {
        assert_eq!(names(&Catalog::on_fake_host(&[&file(GPU, devices)]), GPU), expected);
    }
}

#[test]
fn edits_of_a_file_apply_once() {
    for text in [SAMPLE, &SAMPLE.replace("name: all", "name: both")] {
        let Grant { footprints, edits } = Catalog::on_fake_host(&[text]).find(GPU, "all").unwrap();

        assert_eq!(
            [footprints.len(), edits.nodes.len(), edits.hooks.len(), edits.mounts.len()],
            [2, 5, 1, 1]
        );
        assert_eq!([edits.nodes[0].mode, edits.nodes[1].mode], [0o666, 0o660]);
        assert_eq!(edits.groups, [44]);
    }
}

#[test]
fn overlaps_conflict_except_between_devices_of_one_kind() {
    let partitions = file(GPU, &[("0:0", "g0 cap1"), ("0:1", "g0 cap2")]);
    let management = file("example.com/admin", &[("all", "g0 control9")]);
    let catalog = Catalog::on_fake_host(&[&partitions, &management]);
    let devices = catalog.devices(GPU);

    assert!(catalog.conflicts(devices[0], devices[0]));
    assert!(!catalog.conflicts(devices[0], devices[1]));
    assert!(catalog.conflicts(devices[0], catalog.devices("example.com/admin")[0]));
}

#[test]
fn invalid_file_affects_only_its_devices() {
    let other = file("example.com/dongle", &[("a", "usb50")]);

    for (from, to, remaining, problem) in [
        ("devices:", "devices: [", 0, "line"),
        ("0.5.0", "2.0.0", 0, "cdiVersion"),
        ("example.com/gpu", "gpu", 0, "VENDOR/CLASS"),
        ("GPU-a", "GPU a", 0, "invalid device name"),
        ("additionalGids", "netDevices", 0, "netDevices"),
        ("createContainer", "later", 0, "later"),
        ("/opt/gpu/hook", "hook", 0, "absolute"),
        ("/opt/gpu/libgpu", "/opt/missing", 0, "does not exist"),
        ("rprivate", "rshared", 0, "rshared"),
        ("=void", "", 0, "NAME=VALUE"),
        ("major: 60", "major: 61", 0, "another type or number"),
        ("/dev/gpu1", "/dev/missing", 1, "device 1: /dev/missing does not exist"),
        ("/dev/gpu1", "/etc/passwd", 1, "not a device"),
        ("GPU-b", "1", 1, "already defined"),
    ] {
        let catalog = Catalog::on_fake_host(&[&SAMPLE.replace(from, to), &other]);
        let problems = catalog.problems();

        assert!(matches!(&problems[..], [only] if only.contains(problem)), "{to}: {problems:?}");
        assert_eq!(catalog.devices(GPU).len(), remaining, "{to}");
        assert_eq!(names(&catalog, "example.com/dongle"), ["a"]);
    }
}

#[test]
fn later_directory_overrides_an_outdated_file() {
    let catalog = Catalog::on_fake_host(&[&SAMPLE.replace("libgpu", "missing"), SAMPLE]);

    assert_eq!(catalog.problems(), [""; 0]);
    assert_eq!(catalog.devices(GPU).len(), 2);
}

#[test]
fn scan_reads_only_regular_files_of_limited_size() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    fs::write(path("good.json"), file(GPU, &[("0", "null")])).unwrap();
    fs::write(path("good.json.tmp"), "{").unwrap();
    fs::write(path("large.yaml"), " ".repeat(2 << 20)).unwrap();
    nix::unistd::mkfifo(&path("fifo.yaml"), nix::sys::stat::Mode::S_IRWXU).unwrap();

    let catalog = scan(&[path(""), path("absent")]);

    assert_eq!(names(&catalog, GPU), ["0"]);
    assert_eq!(catalog.problems().len(), 2, "{:?}", catalog.problems());
}
