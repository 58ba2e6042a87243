//! Tests with manifest files as various editors and tools save them.

use super::*;

const CONFIG_MAP: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\ndata:\n  k: é\n";

fn names(bytes: impl AsRef<[u8]>) -> Vec<String> {
    let name = |result: Result<Manifest, ManifestError>| match result {
        Ok(result) => {
            format!("{}/{}", result.value["kind"], result.value["metadata"]["name"]).replace('"', "")
        }
        Err(error) => error.to_string(),
    };
    parse(bytes.as_ref()).into_iter().map(name).collect()
}

fn error(text: &str) -> String {
    parse(text.as_bytes()).into_iter().find_map(Result::err).unwrap().to_string()
}

#[test]
fn files_saved_by_various_editors_are_parsed() {
    let utf16 =
        |bytes: fn(u16) -> [u8; 2], text: &str| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    let text_with_bom = format!("\u{feff}{}", CONFIG_MAP.replace('\n', "\r\n"));
    let files = [
        CONFIG_MAP.into(),
        CONFIG_MAP.trim_end().into(),
        text_with_bom.clone().into_bytes(),
        utf16(u16::to_le_bytes, &text_with_bom),
        utf16(u16::to_be_bytes, &text_with_bom),
        utf16(u16::to_le_bytes, CONFIG_MAP),
        utf16(u16::to_be_bytes, CONFIG_MAP),
        CONFIG_MAP.replace('\n', "\r").into_bytes(),
        format!("\n# first\n--- # second\n{CONFIG_MAP}...\n").into_bytes(),
    ];

    for bytes in files {
        let manifests = parse(&bytes);
        assert_eq!(manifests.len(), 1, "{bytes:?}");
        assert_eq!(manifests[0].as_ref().unwrap().value["data"]["k"], "é", "{bytes:?}");
    }

    let latin: Vec<u8> = CONFIG_MAP.chars().map(|c| c as u8).collect();
    assert_eq!(names(latin), ["line 6: invalid UTF-8: save the file as UTF-8"]);
}

#[test]
fn empty_documents_are_skipped_and_files_may_be_concatenated() {
    let other = CONFIG_MAP.replace("name: a", "name: b");
    assert_eq!(
        names(format!("---\n---\n{CONFIG_MAP}---\n# only\n---\n\n---\n{other}---\n")),
        ["ConfigMap/a", "ConfigMap/b"]
    );
    assert_eq!(names(format!("\u{feff}{CONFIG_MAP}---\n\u{feff}{other}")), ["ConfigMap/a", "ConfigMap/b"]);

    for empty in ["", "\n", "---\n", "# a\n\n# b\n", "\u{feff}", "---\n---\n"] {
        assert!(names(empty).is_empty(), "{empty:?}");
    }
}

#[test]
fn lists_are_expanded_and_supply_the_kind_of_their_items() {
    let text = "apiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: Pod, metadata: {name: a}}\n\
                - {apiVersion: v1, kind: List, items: [{apiVersion: v1, kind: Pod, metadata: {name: b}}]}\n\
                ---\napiVersion: apps/v1\nkind: DeploymentList\nitems:\n- metadata: {name: c}\n---\nkind: List\nitems: []\n";
    assert_eq!(names(text), ["Pod/a", "Pod/b", "Deployment/c"]);

    let manifest = parse(text.as_bytes()).pop().unwrap().unwrap();
    assert_eq!(manifest.value["apiVersion"], "apps/v1");
    assert_eq!(manifest.position.to_string(), "document 2, line 7, items[0]");
}

#[test]
fn non_objects_are_reported_and_the_others_are_read() {
    let broken = format!("{CONFIG_MAP}---\nkind: Pod\n---\n{CONFIG_MAP}---\na: [\n---\n{CONFIG_MAP}");
    let results = names(broken);
    assert_eq!(results.len(), 4, "{results:?}");
    assert!(results[1].starts_with("document 2, line 8: apiVersion is missing"), "{results:?}");
    assert_eq!(results[2], "ConfigMap/a");
    assert!(results[3].starts_with("document 4, line 17"), "{results:?}");

    for (from, to, expected) in [
        ("name: a", "name:", "metadata.name is empty"),
        ("name: a", "name: ''", "metadata.name is empty"),
        ("name: a", "name: 5", "metadata.name is not a string (put it in quotes)"),
        ("name: a", "name: on", "metadata.name is not a string (put it in quotes)"),
        ("name: a", "generateName: a", "generateName would create a new object each time"),
        ("name: a", "{name: a, namespace: 7}", "metadata.namespace is not a string"),
        ("kind: ConfigMap", "kind:", "kind is empty"),
        (CONFIG_MAP, "[{apiVersion: v1}]", "expected an object, found a list"),
        (CONFIG_MAP, "hello", "expected an object, found a single value"),
        (CONFIG_MAP, "{kind: List, items: [~]}", "items[0]: expected an object, found nothing"),
    ] {
        let message = error(&CONFIG_MAP.replace(from, to));
        assert!(message.contains(expected), "{to}: {message}");
    }
}
