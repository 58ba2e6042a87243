//! Checks that the agent's modules import only from their own folder and from those below them.

use super::cycles;

/// The agent's top-level modules, from the bottom up. Each may use all that come before it.
const LAYERS: &[(&str, &[&str])] = &[
    ("base", &["timing", "clock", "hardware", "config", "metrics", "restart", "testing"]),
    ("transport and identity", &["identity", "mesh"]),
    ("store", &["store", "cluster", "events"]),
    ("keyring, membership and recovery", &["keyring", "members", "recovery"]),
    ("access", &["access"]),
    ("objects", &["webhooks", "objects", "controllers"]),
    ("node resources", &["volumes", "images", "disks", "network"]),
    ("workloads", &["pods", "ingress", "builds", "volume_moves", "replication", "node"]),
    ("operations", &["backups", "notifications", "doctor", "monitor", "drills"]),
    ("server", &["docker", "server"]),
    ("start", &["start", "fuzzing"]),
];

/// The position of a top-level module in [`LAYERS`], and the name of its layer.
fn position(module: &str) -> Option<(usize, &'static str)> {
    let all = LAYERS.iter().flat_map(|(layer, modules)| modules.iter().map(move |name| (*name, *layer)));
    all.enumerate().find(|(_, (name, _))| *name == module).map(|(index, (_, layer))| (index, layer))
}

/// The imports that point upward in a file below `agent/src`, including those of its tests.
pub fn violations(path: &str, text: &str) -> Vec<String> {
    let module = cycles::module(path);
    let Some(own) = module.first() else { return Vec::new() };
    let Some((own_index, own_layer)) = position(own) else {
        return vec![format!("{path}: add `{own}` to LAYERS in crates/tidy/tests/tidy/layers.rs")];
    };

    // Inline modules are those of tests, at the end of a file.
    let is_inline_module =
        |line: &&str| !line.starts_with([' ', '/']) && line.contains("mod ") && line.contains('{');
    let inline = text.lines().find(is_inline_module).and_then(|line| text.find(line));
    let (code, tests) = text.split_at(inline.unwrap_or(text.len()));
    let mut found = Vec::new();

    for (text, depth) in [(code, module.len()), (tests, module.len() + 1)] {
        for import in cycles::paths(&cycles::without_comments(text)) {
            let Some(target) = top_level_target(&import, depth) else { continue };
            match position(target) {
                Some((index, _)) if index <= own_index => {}
                Some((_, layer)) => found.push(format!(
                    "{path}: `{import}` points up from `{own}` ({own_layer}) to `{target}` ({layer}): move \
                     the item down, move the caller up, or pass in what it needs"
                )),
                None => found.push(format!("{path}: import `{import}` from the module that defines it")),
            }
        }
    }

    found
}

/// What a path names in the crate's root, if it goes through the root. `depth` is that of the module it is in.
fn top_level_target(path: &str, depth: usize) -> Option<&str> {
    let segments: Vec<&str> = path.split("::").filter_map(|part| part.split_whitespace().next()).collect();
    let parents = segments.iter().take_while(|segment| **segment == "super").count();
    match *segments.first()? {
        "crate" => segments.get(1).copied(),
        _ if parents == depth => segments.get(parents).copied(),
        _ => None,
    }
}

#[test]
fn an_upward_import_is_found_in_every_form() {
    for (path, text) in [
        ("mesh/join.rs", "use crate::server::http;"),
        ("mesh/join.rs", "use crate::{clock, server::{self as api}};"),
        ("mesh/join.rs", "fn f() { crate::server::http::json() }"),
        ("mesh/join.rs", "use super::super::server::http;"),
        ("mesh.rs", "use super::server::http;"),
        ("mesh.rs", "#[cfg(test)]\nmod tests { use super::super::server::http; }"),
        ("mesh.rs", "fn f() { log(\"use it\"); get(\"https://a\", crate::server::PORT) }"),
    ] {
        let found = violations(path, text);
        assert_eq!(found.len(), 1, "{text}: {found:?}");
        let is_complete = [path, "`server` (server)", "move the item"].map(|part| found[0].contains(part));
        assert_eq!(is_complete, [true; 3], "{}", found[0]);
    }

    assert_eq!(violations("keyring.rs", "use crate::members::join;").len(), 1, "within one layer");
    assert_eq!(violations("mesh.rs", "use crate::Config;").len(), 1, "through a re-export");
    assert_eq!(violations("unlisted.rs", "").len(), 1, "a module without a layer");
}

#[test]
fn downward_imports_and_comments_pass() {
    let text = "//! See [`crate::server`].\nuse crate::{clock, mesh::Mesh};\nuse super::server;\n\
                #[cfg(test)]\nmod tests { use super::super::node; }";
    assert_eq!(violations("store/forward.rs", text), Vec::<String>::new());
}
