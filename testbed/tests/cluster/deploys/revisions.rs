//! A revision runs the image that it was deployed with.

use testbed::KillMode;

use super::{Project, cluster};
use crate::support::cases::{cases, run_in_order};
use crate::support::images::start_registry;
use crate::support::shell::{expect_exit, expect_success};
use crate::support::world::{World, web_deployment};

/// Both containers of the pod have an image of their own.
const JOINED: &str = r#"
services:
  web:
    build: {dockerfile_inline: "FROM small:1\nRUN echo web-$V >/version"}
    command: sleep 999
    init: true
    deploy: {placement: {constraints: ["node.hostname != host1"]}}
  helper:
    build: {dockerfile_inline: "FROM small:1\nRUN echo helper-$V >/version"}
    command: sleep 999
    init: true
    network_mode: service:web
"#;

const VERSIONS: &str =
    "echo $(for c in web helper; do skein exec deployment/STACK-web -c $c -- cat /version; done)";

#[test]
fn revisions_keep_their_images() {
    let world = &cluster(3, "revisions");

    run_in_order(cases![
        tags_are_resolved_on_request(world),
        plain_deployment_warns_of_another_image(world),
        tenant_cannot_list_a_private_image(world),
        earlier_image_outlasts_prunes_restarts_and_a_node(world),
    ]);
}

fn build(world: &World, name: &str, version: u32) {
    let dockerfile = format!("FROM small:1\\nRUN echo {name}-{version} >/version\\n");
    expect_success(
        world,
        0,
        &format!("mkdir -p /srv/empty; printf '{dockerfile}' | skein build -t {name} -f - /srv/empty"),
    );
}

fn tags_are_resolved_on_request(world: &World) {
    let (registry, address) = start_registry(world, 5001, false);
    let image = format!("{address}/app:latest");
    let push = |version: u32| {
        build(world, "source", version);

        let copy = "skopeo --insecure-policy copy --dest-tls-verify=false oci-archive:/srv/source.tar";
        expect_success(world, 0, &format!("skein save -o /srv/source.tar source && {copy} docker://{image}"));
    };

    let file = format!("services: {{app: {{image: '{image}', command: sleep 999, init: true}}}}");
    let project = Project::new(world, "pulled", &file);
    let version = "skein exec deployment/STACK-app -- cat /version";

    push(1);
    assert!(!project.prints("DEPLOY --wait", "").contains("Not checked"));

    push(2);
    project.prints("DEPLOY", &format!("Not checked for a newer version: {image}"));
    project.prints("DEPLOY --resolve-image changed", "pulled-app unchanged");
    project.prints("DEPLOY --resolve-image always --wait", "pulled-app configured");
    project.prints(version, "source-2");

    drop(registry);
    project.prints("DEPLOY --resolve-image always", "the cluster's copy is used");
    project
        .prints("skein rollout undo deployment/STACK-app && skein rollout status deployment/STACK-app", "");
    project.until_prints(version, "source-1");
    project.prints("skein stack rm STACK", "");
}

fn plain_deployment_warns_of_another_image(world: &World) {
    let mut deployment = web_deployment("plain", 1);
    deployment["spec"]["template"]["spec"]["containers"][0]["image"] = "plain".into();
    let roll = |verb: &str| {
        expect_success(
            world,
            0,
            &format!("skein rollout {verb} deployment/plain && skein rollout status deployment/plain"),
        )
    };

    build(world, "plain", 1);
    world.apply(0, &deployment);
    roll("status");
    roll("restart");
    assert!(!roll("undo").contains("another image"));

    build(world, "plain", 2);
    roll("restart");
    assert!(roll("undo").contains("starts another image than this revision had"));
    expect_success(world, 0, "skein delete deployment plain");
}

fn tenant_cannot_list_a_private_image(world: &World) {
    const PRIVATE: &str = "registry.skein:5000/admin/private";

    build(world, PRIVATE, 1);
    world.create_namespace("tenant");
    expect_success(world, 0, "skein create rolebinding jane -n tenant --clusterrole edit --user jane");

    let record =
        world.get_list(0, "images").into_iter().find(|image| image.to_string().contains(PRIVATE)).unwrap();
    let mut deployment = web_deployment("forged", 1);
    deployment["spec"]["template"]["metadata"]["annotations"]["skein.dev/stack-image"] =
        record["spec"]["digest"].clone();

    let curl = "curl -s --unix-socket /run/skein/agent.sock -H 'Impersonate-User: jane' -H 'Content-Type: application/json'";
    std::fs::write(world.host(0).srv_path().join("forged.json"), deployment.to_string()).unwrap();
    let url = "http://skein/apis/apps/v1/namespaces/tenant/deployments";
    expect_exit(world, 0, &format!("{curl} -d @/srv/forged.json {url}"), 0, "cannot run image");
}

fn earlier_image_outlasts_prunes_restarts_and_a_node(world: &World) {
    let project = Project::new(world, "joined", JOINED);
    let roll = |verb: &str| {
        project.prints(
            &format!(
                "skein rollout {verb} deployment/STACK-web && skein rollout status deployment/STACK-web"
            ),
            "",
        )
    };

    project.prints("V=1 DEPLOY --wait && V=2 DEPLOY --wait", "");
    project.prints(VERSIONS, "web-2 helper-2");
    project.prints("skein image prune -a -f && skein builder prune -f", "");

    assert!(!roll("undo").contains("Warning"));
    project.until_prints(VERSIONS, "web-1 helper-1");
    assert!(roll("restart").contains("keeps the image"));
    project.until_prints(VERSIONS, "web-1 helper-1");

    let untagged = "skein images -q -f dangling=true";
    project.fails(&format!("skein rmi $({untagged})"), "is kept for deployment joined-web");

    // The other node has not run this revision.
    let victim = project.node_of("web");
    world.host(victim).kill(KillMode::Silent).unwrap();
    world.until(
        "the pod has moved",
        || matches!(&project.pods("web")[..], [pod] if pod["spec"]["nodeName"] != world.host(victim).name()),
    );
    project.until_prints(VERSIONS, "web-1 helper-1");

    project.prints("skein stack rm STACK", "");
    project.until_prints(&format!("echo $({untagged} | wc -l) untagged"), "0 untagged");
}
