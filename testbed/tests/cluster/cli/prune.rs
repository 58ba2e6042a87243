//! `skein apply --prune`. The commands are in `prune.txt`, one paragraph for each case.

use serde_json::{Value, json};

use crate::api::custom_resources::definition;
use crate::cli::compatibility::run_lines;
use crate::support::world::{World, web_deployment};

const KUBECTL: &str =
    "KUBECTL_APPLYSET=true command kubectl --kubeconfig /srv/kubeconfig --cache-dir /tmp/kube -n $NS";

pub fn only_a_complete_apply_prunes(world: &World) {
    run_paragraph(world, "prune-basics");
}

pub fn data_is_pruned_only_with_its_flag(world: &World) {
    run_paragraph(world, "prune-data");
}

pub fn missing_permissions_delete_and_forget_nothing(world: &World) {
    run_paragraph(world, "prune-rights");
}

pub fn sets_are_recorded_as_by_kubectl(world: &World) {
    run_paragraph(world, "prune-kubectl");
}

/// Runs the paragraph that is headed by the name of its namespace.
fn run_paragraph(world: &World, namespace: &str) {
    let mut paragraphs = include_str!("prune.txt").split("\n\n");
    let paragraph = paragraphs.find(|text| text.starts_with(&format!("# {namespace}\n"))).unwrap();
    let lines = paragraph
        .replace("PRUNE", "--prune --applyset set -f")
        .replace("RECORD", "skein get secret set -o 'jsonpath={.metadata.labels}{.metadata.annotations}'")
        .replace("KUBECTL", KUBECTL);

    run_lines(world, &lines, namespace, &manifests(namespace));
}

fn manifests(namespace: &str) -> Vec<(&'static str, String)> {
    let object =
        |kind: &str, name: &str| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
    let with = |kind: &str, name: &str, path: &[&str], value: Value| {
        let mut object = ::api::Object(object(kind, name));
        object.set(path, value);
        object.0
    };

    let other_namespace = format!("{namespace}-other");
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let mut stuck = web_deployment("stuck", 1);
    stuck["spec"]["progressDeadlineSeconds"] = json!(1);
    stuck["spec"]["template"]["spec"]["nodeSelector"] = json!({"no": "node"});

    let manifests = [
        ("a", object("ConfigMap", "a")),
        ("b", object("ConfigMap", "b")),
        ("invalid", with("ConfigMap", "invalid", &["unknown"], json!(1))),
        ("secret", with("Secret", "password", &["stringData"], json!({"key": "hunter2"}))),
        ("parent", object("Secret", "set")),
        ("account", object("ServiceAccount", "account")),
        ("web", web_deployment("web", 0)),
        ("stuck", stuck),
        ("claim", with("PersistentVolumeClaim", "claim", &["spec"], claim)),
        ("namespace", object("Namespace", &other_namespace)),
        ("elsewhere", with("ConfigMap", "elsewhere", &["metadata", "namespace"], json!(other_namespace))),
        ("definition", definition("prune.test", "v1", "Twig", "twigs")),
        ("twig", with("Twig", "twig", &["apiVersion"], json!("prune.test/v1"))),
    ];

    manifests.into_iter().map(|(name, manifest)| (name, manifest.to_string())).collect()
}
