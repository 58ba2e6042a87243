//! Tests of reading and writing cluster files, and of the shipped schema.

use super::super::fuzzing::EXAMPLE;
use super::super::model;
use super::*;

const HEADER: &str = "apiVersion: skein.dev/v1\nkind: Cluster\n";

fn error(body: &str) -> String {
    parse(&format!("{HEADER}{body}")).expect_err(body).to_string()
}

#[test]
fn the_shipped_schema_is_that_of_the_types() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/cluster/cluster.schema.json");
    let schema = crate::output::json(&model::schema());
    if std::env::var_os("SKEIN_UPDATE_DOCS").is_some() {
        std::fs::write(path, &schema).unwrap();
    }

    assert!(std::fs::read_to_string(path).unwrap() == schema, "run this test with SKEIN_UPDATE_DOCS=1");
}

#[test]
fn the_example_has_every_setting_and_survives_an_export() {
    let keys = |value: &serde_json::Value| value.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    let document = parse(EXAMPLE).unwrap();
    let properties = &model::schema()["properties"];

    assert_eq!(keys(&document.settings.write()), keys(&properties["settings"]["properties"]));
    assert_eq!(keys(properties).len(), KEY_ORDER.len());
    assert_eq!(parse(&to_yaml(&document)), Ok(document));
}

#[test]
fn a_mistake_is_reported_with_its_line() {
    for (body, expected) in [
        ("setings: {}", "line 3: setings: unknown key; did you mean settings?"),
        (
            "machines:\n- name: a\n- name: b\n\n  role: c",
            "line 7: machines[1].role: unknown key; the keys here",
        ),
        ("settings:\n  backups:\n    keep: 1\n    kep: 2", "line 6: settings.backups.kep: unknown key"),
        ("machines:\n- name: a\n- host: b", "line 5: machines[1].name: this key is required"),
        ("machines:\n- &a {name: a}\n- *a", "line 5: machines[1].name: an earlier entry has the same"),
        ("machines:\n- {name: a}\n- {name: b, host: a}", "line 5: machines[1].host: an earlier entry"),
        ("machines:\n- {name: a, address: 192.0.2.1, interface: b}", "line 4: machines[0].interface: cannot"),
        ("name: a\nname: b", "line 4: name: this key is set twice"),
        ("settings:\n  voters: 2", "line 4: settings.voters: expected \"auto\" or 1 or 3"),
        ("settings:\n  snapshots: {every: 30}", "line 4: settings.snapshots.every: expected a duration with"),
        (
            "settings:\n  snapshots: {every: 90s}",
            "line 4: settings.snapshots.every: expected a multiple of 1m",
        ),
        ("network:\n  podCIDR: 10.1.2.3/16", "line 3: network: invalid podCIDR"),
        ("---\nkind: Cluster", "line 4: a cluster file has only one document"),
    ] {
        assert!(error(body).starts_with(expected), "{}", error(body));
    }
}

#[test]
fn a_destination_cannot_be_an_option_or_shell_syntax() {
    for key in ["host", "user"] {
        for value in
            ["", "-oProxyCommand=x", "-v", "a b", "a;b", "$(a)", "`a`", "a'b", "a\nb", "%h", "ssh://a"]
        {
            let message = error(&format!("machines: [{{name: a, {key}: {value:?}}}]"));
            assert!(message.starts_with(&format!("line 3: machines[0].{key}: expected")), "{message}");
        }
    }
}

#[test]
fn a_secret_in_the_file_is_refused_and_not_repeated() {
    let message = error("settings: {backups: {credentials: {password: hunter2}}}");
    assert!(message.contains("{file: PATH}") && !message.contains("hunter2"), "{message}");
}

#[test]
fn a_secret_is_read_beside_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cluster.yaml");
    let body = "settings:\r\n  backups:\r\n    credentials:\r\n      password: {file: secret}\r\n";
    std::fs::write(&path, format!("\u{feff}{HEADER}{body}")).unwrap();

    let message = ClusterFile::load(&path).err().unwrap().to_string();
    assert!(message.contains("line 6: settings.backups.credentials.password: cannot read"), "{message}");

    std::fs::write(directory.path().join("secret"), "hunter2\r\n").unwrap();
    assert_eq!(ClusterFile::load(&path).unwrap().secrets.backups.unwrap().password, "hunter2");
}
