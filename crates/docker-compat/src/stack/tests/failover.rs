//! Tests what decides whether a stack survives updates and the loss of a node.

use std::path::Path;

use api::stacks::{PER_NODE_CLAIMS, PREFERRED_NODE, STABLE_ADDRESS};

use super::super::shipping::{Content, File, Refusal, Shipment};
use super::super::survival::{Cluster, summary};
use super::*;

fn bind(source: &str, target: &str, is_read_only: bool) -> Value {
    json!({"type": "bind", "source": source, "target": target, "read_only": is_read_only})
}

fn volume(source: &str) -> Value {
    json!({"type": "volume", "source": source, "target": "/data"})
}

fn project_of(mut services: Value) -> Value {
    for service in services.as_object_mut().unwrap().values_mut() {
        service["image"] = service.get("image").cloned().unwrap_or(json!("app"));
        service["networks"] = json!({"default": null});
    }

    json!({"services": services, "networks": {"default": {}}, "volumes": {"data": {}}})
}

fn workload<'a>(stack: &'a Stack, name: &str) -> &'a Object {
    &stack.services.iter().find(|service| service.name == name).unwrap().workload
}

fn deploy_with_files(services: Value) -> Stack {
    let read = |source: &Path| {
        let path =
            source.strip_prefix("/project").map_err(|_| Refusal::Unsuitable("it is outside".into()))?;
        let file = File { bytes: b"hi".into(), mode: 0o640 };
        let content = match path.extension() {
            Some(_) => Content::File(file),
            None => Content::Directory([("sites/a.conf".into(), file)].into()),
        };
        Ok(Shipment { path: path.display().to_string(), content, warnings: Vec::new() })
    };

    let context = Context { node: Some("host1"), read_shipment: Some(&read), ..context(&[]) };
    translate(project_of(services), &context).unwrap()
}

#[test]
fn a_stable_address_is_requested_outside_the_template() {
    let default = stack(json!({}));
    let round_robin = stack(json!({"deploy": {"endpoint_mode": "dnsrr"}}));

    assert!(default.services[0].workload.annotation_is_true(STABLE_ADDRESS));
    assert!(!round_robin.services[0].workload.annotation_is_true(STABLE_ADDRESS));
    assert_eq!(template(&default), template(&round_robin));
}

#[test]
fn restart_follows_a_dependency_and_its_dependencies() {
    let after = |service: &str, restart: bool| json!({"depends_on": {service: {"restart": restart}}});
    let deploy = |version: &str| {
        let services = json!({
            "db": {"environment": {"V": version}}, "app": after("db", true), "front": after("app", true), "other": after("db", false),
        });
        let mut stack = translate_on(None, project_of(services)).unwrap();
        stack.record_versions(&Versions { before: &[], changed: &[] });
        stack
    };

    let first = deploy("1");
    let changed_services = |second: Stack| -> Vec<&str> {
        let names = ["db", "app", "front", "other"].into_iter();
        names.filter(|name| workload(&first, name) != workload(&second, name)).collect()
    };

    assert_eq!(first.warnings, [""; 0]);
    assert_eq!(changed_services(deploy("1")), [""; 0]);
    assert_eq!(changed_services(deploy("2")), ["db", "app", "front"]);
}

#[test]
fn shipped_files_do_not_pin_their_services() {
    let volumes = [bind("/project/a.conf", "/etc/a.conf", true), bind("/project/conf", "/etc/conf", true)];
    let stack = deploy_with_files(json!({"one": {"volumes": volumes}, "two": {"volumes": [volumes[0]]}}));
    assert_eq!(stack.warnings, [""; 0]);
    assert_eq!(stack.files.len(), 2, "both services mount the same Secret");

    let pod = template(&stack);
    assert_eq!(required_node(workload(&stack, "one")), None);
    assert_eq!(
        pod.text("/spec/containers/0/volumeMounts/0/subPath"),
        pod.text("/spec/volumes/0/secret/items/0/path")
    );
    assert_eq!(pod.text("/spec/containers/0/volumeMounts/1/subPath"), "content");
    assert_eq!(pod.text("/spec/volumes/1/secret/items/0/path"), "content/sites/a.conf");
    assert_eq!(pod.int("/spec/volumes/1/secret/items/0/mode"), 0o640);
}

#[test]
fn a_source_that_a_copy_cannot_replace_stays_a_bind_mount() {
    let nested_volume = json!({"type": "volume", "target": "/app/modules"});
    let stack = deploy_with_files(json!({
        "nested": {"volumes": [bind("/project/app", "/app", true), nested_volume]},
        "outside": {"volumes": [bind("/etc/localtime", "/etc/localtime", true)]},
        "reader": {"volumes": [bind("/project/static", "/www", true)]},
        "writer": {"volumes": [bind("/project/static/uploads", "/uploads", false)]},
    }));

    assert_eq!(stack.files, []);
    assert!(stack.services.iter().all(|service| required_node(&service.workload) == Some("host1")));

    let warnings = stack.warnings.concat();
    for reason in
        ["another mount inside it", "it is outside", "service writer can write to /project/static/uploads"]
    {
        assert!(warnings.contains(reason), "{warnings}");
    }

    let lines = summary(&stack, &Cluster::default()).concat();
    assert!(
        lines.contains("is not shipped: service nested has another mount") && lines.contains("variable TZ"),
        "{lines}"
    );
    assert!(!lines.contains("keep that in the project's folder"), "{lines}");
}

#[test]
fn a_rollback_warns_that_it_leaves_external_files_alone() {
    let deploy = json!({"update_config": {"failure_action": "rollback"}});
    let stack = stack(json!({"deploy": deploy, "secrets": [{"source": "token"}, {"source": "key"}]}));

    assert!(matches!(&stack.warnings[..], [one] if one.contains("does not restore the content of old-key")));
}

#[test]
fn new_volumes_prefer_the_node_of_a_pinned_service() {
    let services =
        json!({"db": {"volumes": [volume("data")]}, "proxy": {"volumes": [bind("/a", "/a", false)]}});
    let stack = translate_on(Some("host2"), project_of(services)).unwrap();
    assert_eq!(only_claim(&stack).annotation(PREFERRED_NODE), Some("host2"));
}

#[test]
fn a_global_service_has_a_local_volume_on_each_node() {
    let global = json!({"volumes": [volume("data")], "deploy": {"mode": "global"}});
    let stack = deploy_replicated(project_of(json!({"agent": global})), &[]);
    assert_eq!(template(&stack).annotation(PER_NODE_CLAIMS), Some(only_claim(&stack).name()));
    assert_eq!(only_claim(&stack).text("/spec/storageClassName"), "");

    let shared = project_of(json!({"agent": global, "reader": {"volumes": [volume("data")]}}));
    assert!(translate_on(None, shared).unwrap_err().contains("only global services can mount"));

    let mut replicated = project_of(json!({"agent": global}));
    replicated["volumes"]["data"] = json!({"driver": "replicated", "driver_opts": {"size": "1G"}});
    assert!(translate_on(None, replicated).unwrap_err().contains("a global service cannot mount it"));
}

#[test]
fn the_summary_names_each_obstacle_and_its_remedy() {
    let constrained = |constraint: &str| json!({"deploy": {"placement": {"constraints": [constraint]}}});
    let services = json!({
        "agent": {"volumes": [bind("/var/log", "/log", true)], "deploy": {"mode": "global"}},
        "app": {"depends_on": {"store": {}, "setup": {"condition": "service_completed_successfully"}}},
        "cache": {"image": "db"},
        "front": {"volumes": [bind("/project/nginx.conf", "/etc/nginx.conf", true)]},
        "gpu": constrained("node.labels.gpu == yes"),
        "lost": constrained("node.labels.gpu == maybe"),
        "named": constrained("node.hostname == host1"),
        "plain": constrained("node.labels.gpu != yes"),
        "setup": {"volumes": [bind("/project", "/project", false)]},
        "store": {"volumes": [volume("data")]},
    });
    let stack = translate_on(Some("host1"), project_of(services)).unwrap();

    let node =
        |gpu: &str| Object(json!({"metadata": {"labels": {"gpu": gpu, "kubernetes.io/hostname": "host1"}}}));
    let cluster = Cluster { voters: Some(3), nodes: Some(vec![node("yes"), node("no"), node("no")]) };
    let expected = [
        "Services that survive the loss of a node: agent, cache, plain, app.",
        "Service cache loses the data in /data when it moves: mount a named volume there.",
        "Service front stops if its node is lost.",
        "  It mounts /project/nginx.conf: keep that in the project's folder and deploy with --ship-files.",
        "Service gpu stops if its node is lost.",
        "  No second node meets its placement constraints: label another node, or relax them.",
        "Service lost cannot run: no node meets its placement constraints.",
        "Service named stops if its node is lost.",
        "  It must run on node host1: replace the constraint with one on a label that several nodes have.",
        "Service store stops if its node is lost.",
        "  Volume s_data is on one node: run 'skein volume convert s_data --class replicated --size SIZE' (for a new stack, deploy with --replicate-volumes SIZE).",
        "Service app survives, but depends on store.",
    ];
    assert_eq!(summary(&stack, &cluster), expected);

    let single_node = Cluster { voters: Some(1), nodes: Some(vec![node("no")]) };
    assert!(matches!(&summary(&stack, &single_node)[..], [line] if line.contains("takes three nodes")));
}
