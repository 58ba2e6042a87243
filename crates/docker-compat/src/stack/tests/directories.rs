//! Tests which bind mounts become volumes, and that a stack never returns to their directories.

use std::path::{Path, PathBuf};

use api::Object;
use api::replication::{CAPACITY_ANNOTATION, CLASS};
use api::skein_v1::{DirectoryContent, DirectorySurvey};
use serde_json::{Value, json};

use super::context;
use crate::stack::directories::{Plan, Request, Setting, Volume, expected_objects};
use crate::stack::shipping::Refusal;
use crate::stack::survival::{Cluster, check_copies, summary};
use crate::stack::{Context, Stack, required_node, translate};

const REQUEST: Request<'static> = Request { size: 1 << 30, class: CLASS, paths: &[] };

/// One service for each source, which may end with `:ro`.
fn project(sources: &[&str]) -> Value {
    let mut project = json!({"networks": {"default": {}}});
    for (index, source) in sources.iter().enumerate() {
        let mount = json!({"type": "bind", "source": source.trim_end_matches(":ro"), "target": "/t", "read_only": source.ends_with(":ro")});
        project["services"][format!("s{index}")] =
            json!({"image": "app", "volumes": [mount], "networks": {"default": null}});
    }

    project
}

fn setting(folder: &str) -> Setting<'_> {
    Setting { stack: "s", folder: Path::new(folder), node: Some("host1"), workloads: &[], claims: &[] }
}

fn survey(path: &str) -> DirectorySurvey {
    let content = DirectoryContent::Present {
        is_file: path.contains('.'),
        allocated_bytes: 1,
        files: 1,
        digest: "1".into(),
    };
    let links = [("/p/out", "/mnt/disk"), ("/p/alias", "/p/real")];
    DirectorySurvey {
        content,
        real_paths: links.map(|(from, to)| (from.into(), to.into())).into(),
        writer: None,
    }
}

#[derive(Debug)]
struct Outcome {
    stack: Stack,
    volumes: Vec<Volume>,
    warnings: String,
}

fn deploy(mut project: Value, setting: Setting<'_>, request: Option<Request<'_>>) -> Result<Outcome, String> {
    let mut plan = Plan::new(&project, setting)?;
    if let Some(request) = request {
        for candidate in plan.candidates(request)? {
            let (path, _) = plan.paths_to_survey(&candidate, request);
            plan.add(candidate, request, &survey(&path))?;
        }
        plan.warn_about_unused_paths(request);
    }
    plan.rewrite(&mut project);

    let existing = expected_objects(&plan.volumes, request);
    let context = Context { node: setting.node, replicates_mounts: request.is_some(), ..context(&existing) };
    Ok(Outcome {
        stack: translate(project, &context)?,
        volumes: plan.volumes,
        warnings: plan.warnings.concat(),
    })
}

impl Outcome {
    fn workloads(&self) -> Vec<Object> {
        self.stack.services.iter().map(|service| service.workload.clone()).collect()
    }

    fn filled_claims(&self) -> Vec<Object> {
        let mut claims: Vec<Object> = self.volumes.iter().map(|volume| volume.claim.clone()).collect();
        for claim in &mut claims {
            claim.edit_meta().annotations().key(api::bind::ANNOTATION).remove();
            claim.0["spec"]["storageClassName"] = json!(CLASS);
        }

        claims
    }

    fn sources(&self) -> Vec<&str> {
        self.volumes.iter().map(|volume| volume.origin.source.as_str()).collect()
    }
}

#[test]
fn shared_and_nested_mounts_use_one_volume() {
    let sources = ["/p/www:ro", "/p/www/up", "/p/www/up/", "/p/db.sqlite"];
    let outcome = deploy(project(&sources), setting("/p"), Some(REQUEST)).unwrap();
    assert_eq!(outcome.sources(), ["./db.sqlite", "./www"]);

    for (workload, sub_path) in outcome.workloads().iter().zip(["", "up", "up", "db.sqlite"]) {
        let mount = &workload.list("/spec/template/spec/containers/0/volumeMounts")[0];
        assert_eq!(mount["subPath"].as_str().unwrap_or_default(), sub_path);
        assert_eq!(mount["readOnly"], sub_path.is_empty());
        assert_eq!(required_node(workload), None);
    }
}

#[test]
fn only_written_data_under_the_selected_paths_is_copied() {
    let sources = ["/p/conf:ro", "/opt/a", "/srv/a", "/lib/modules", "/p/app.sock", "/p/out", "/:ro"];
    let paths = ["/srv", "/lib", "/mnt"].map(PathBuf::from);
    let outcome =
        deploy(project(&sources), setting("/p"), Some(Request { paths: &paths, ..REQUEST })).unwrap();

    assert_eq!(outcome.sources(), ["./out", "../srv/a"]);
    assert_eq!(outcome.warnings, "--replicate-path /lib has no effect: no service keeps data there");
}

#[test]
fn a_directory_stays_if_a_mount_would_miss_the_writes() {
    let mut global = project(&["/p/data", "/p/data/logs:ro"]);
    global["services"]["s1"]["deploy"] = json!({"mode": "global"});

    for (project, folder, reason) in [
        (global, "/p", "service s1 is global"),
        (project(&["/srv/p/data", "/srv:ro"]), "/srv/p", "which contains it"),
        (project(&["/p/alias", "/p/real"]), "/p", "a symbolic link connects it"),
        (project(&["/p/out"]), "/p", "add --replicate-path /mnt/disk"),
    ] {
        let outcome = deploy(project, setting(folder), Some(REQUEST)).unwrap();
        assert!(outcome.volumes.is_empty() && outcome.warnings.contains(reason), "{outcome:?}");
    }
}

#[test]
fn a_deployed_stack_is_filled_from_its_own_node_and_folder() {
    let workloads = deploy(project(&["/p/data"]), setting("/p"), None).unwrap().workloads();
    let laptop = Setting { node: None, workloads: &workloads, ..setting("/home/me") };

    let outcome = deploy(project(&["/home/me/data"]), laptop, Some(REQUEST)).unwrap();
    let Volume { origin, is_in_use, .. } = &outcome.volumes[0];
    assert_eq!((origin.node.as_str(), origin.path.as_str(), *is_in_use), ("host1", "/p/data", true));

    let error = deploy(project(&["/home/me/other"]), laptop, Some(REQUEST)).unwrap_err();
    assert!(error.contains("has its data in /p/data"), "{error}");
}

#[test]
fn later_deploys_keep_the_volume_or_are_refused() {
    let first = deploy(project(&["/p/data"]), setting("/p"), Some(REQUEST)).unwrap();
    let workloads = first.workloads();
    let claims = first.filled_claims();
    let later = Setting { workloads: &workloads, claims: &claims, ..setting("/moved") };

    for request in [None, Some(REQUEST)] {
        for source in ["/moved/data", "/p/data"] {
            let second = deploy(project(&[source]), later, request).unwrap();
            assert_eq!(second.workloads(), workloads);
            assert!(!second.volumes[0].is_new);
        }

        let refusal = |sources| deploy(project(sources), later, request).unwrap_err();
        assert!(
            refusal(&["/moved/data", "/moved:ro"][..]).contains("mount the directories in it separately")
        );
        assert!(refusal(&["/srv/other/data"][..]).contains("instead of its data in volume"));
    }

    let with_sibling = deploy(project(&["/moved/data", "/moved/data2"]), later, Some(REQUEST)).unwrap();
    assert_eq!(with_sibling.sources(), ["./data", "./data2"]);
}

#[test]
fn another_folder_never_joins_two_directories() {
    let both = project(&["/p/data", "/q/data"]);
    let mut only_second = both.clone();
    only_second["services"]["s0"]["volumes"] = json!([]);

    for paths in [Vec::new(), vec![PathBuf::from("/q")]] {
        let first = deploy(both.clone(), setting("/p"), Some(Request { paths: &paths, ..REQUEST })).unwrap();
        let workloads = first.workloads();
        let claims = first.filled_claims();

        for (project, workloads) in [(&both, &workloads[..]), (&both, &[]), (&only_second, &workloads)] {
            let from = |folder| {
                deploy(project.clone(), Setting { workloads, claims: &claims, ..setting(folder) }, None)
            };
            assert!(from("/q").unwrap_err().contains("s1 would get it instead of /q/data"));
            assert!(from("/p").is_ok());
        }
    }
}

#[test]
fn time_zones_and_loopback_ports_pin_only_without_the_flag() {
    for (address, request, node) in [
        ("127.0.0.1", Some(REQUEST), None),
        ("127.0.0.1", None, Some("host1")),
        ("10.0.0.1", Some(REQUEST), Some("host1")),
    ] {
        let mut project = project(&["/etc/localtime:ro"]);
        project["services"]["s0"]["ports"] = json!([{"target": 80, "published": "80", "host_ip": address}]);

        let service = deploy(project, setting("/p"), request).unwrap().stack.services.remove(0);
        assert_eq!(required_node(&service.workload), node);
        assert_eq!(service.workload.text("/spec/template/spec/containers/0/ports/0/hostIP"), address);
        assert_eq!(service.published, None);
    }
}

#[test]
fn survival_takes_two_nodes_that_can_hold_a_copy() {
    let able = json!({"directories": {"": {"available": 1_u64 << 40}}});
    let full = json!({"directories": {"": {"available": 1}}});
    let unable = json!({"problem": "install drbd-utils"});

    for (capacities, survivors, reason) in [
        ([&able, &able, &unable], "s0", ""),
        (
            [&able, &full, &unable],
            "none",
            "only one node can hold a replicated volume (n: it has less than 1Gi",
        ),
        ([&unable; 3], "none", "no node can hold a replicated volume (n: install drbd-utils)"),
    ] {
        let nodes = capacities.map(|capacity| {
            let metadata = json!({"name": "n", "annotations": {CAPACITY_ANNOTATION: capacity.to_string()}});
            Object(json!({"metadata": metadata, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}))
        });
        let mut outcome = deploy(project(&["/p/data"]), setting("/p"), Some(REQUEST)).unwrap();
        let claims = outcome.filled_claims();
        check_copies(&mut outcome.stack, &nodes, &claims);

        let lines = summary(&outcome.stack, &Cluster { voters: Some(3), nodes: Some(nodes.into()) }).concat();
        assert!(lines.contains(&format!("a node: {survivors}.")) && lines.contains(reason), "{lines}");
    }
}

#[test]
fn nobody_is_told_to_copy_a_socket_or_a_system_directory() {
    let read = |_: &Path| Err(Refusal::Unsuitable("copy it into the project's folder".into()));
    let context = Context { node: Some("host1"), read_shipment: Some(&read), ..context(&[]) };
    let stack = translate(project(&["/var/run/docker.sock:ro", "/lib/modules:ro"]), &context).unwrap();

    let text = [summary(&stack, &Cluster::default()), stack.warnings].concat().concat();
    assert!(
        text.contains("It uses /lib/modules of one node") && !text.contains("project's folder"),
        "{text}"
    );
}
