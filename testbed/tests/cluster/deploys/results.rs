//! What a deploy, its dry run and `apply --prune` report is what happens.

use serde_json::json;

use super::{Project, cluster};
use crate::support::cases::{cases, run_in_order};
use crate::support::shell::{expect_exit, expect_success};
use crate::support::world::World;

#[test]
fn results_are_true() {
    let world = &cluster(2, "results");

    run_in_order(cases![
        dry_run_lists_what_the_deploy_then_does(world),
        wait_names_a_service_that_was_rolled_back_meanwhile(world),
        unhealthy_replica_gets_no_traffic(world),
        irreplaceable_pod_and_second_writer_are_announced(world),
        secrets_come_from_env_files_and_outlast_a_key_rotation(world),
        service_is_a_build_context(world),
        port_serves_two_protocols_through_the_remedy(world),
        user_of_the_default_network_deploys(world),
        renamed_service_takes_over_its_node_port(world),
        second_prune_waits_for_the_first(world),
    ]);
}

const IDLE: &str = "image: 'small:1', command: sleep 999, init: true";

fn dry_run_lists_what_the_deploy_then_does(world: &World) {
    let file = |services: &str| format!("configs: {{motd: {{content: $V}}}}\nservices: {{{services}}}");
    let kept = format!("idle: {{{IDLE}}}, web: {{{IDLE}, configs: [motd]}}");

    let project = Project::new(world, "plan", &file(&format!("{kept}, db: {{{IDLE}, ports: ['8120:80']}}")));
    project.prints("V=1 DEPLOY --wait", "");
    project.write("compose.yaml", &file(&format!("{kept}, api: {{{IDLE}, ports: ['8120:80']}}")));

    let plan = "service/plan-db deleted (dry run)
deployment.apps/plan-db deleted (dry run)
service/plan-api created (dry run)
deployment.apps/plan-api created (dry run)
deployment.apps/plan-web changed (dry run): its pods restart
configmap/plan-motd changed (dry run)
network.skein.dev/plan_default unchanged (dry run)
deployment.apps/plan-idle unchanged (dry run)
";
    assert_eq!(project.prints("V=2 DEPLOY --dry-run 2>/dev/null", ""), plan);

    let uids = || ["idle", "web"].map(|service| project.pods(service)[0]["metadata"]["uid"].clone());
    let before = uids();
    let output = project.prints("V=2 DEPLOY -f compose.yaml --wait", "");
    for line in plan.lines().filter(|line| !line.starts_with("network")) {
        let result = line.split(" (").next().unwrap().replace(" changed", " configured");
        assert!(output.contains(&result), "{result}: {output}");
    }
    assert!(uids()[0] == before[0] && uids()[1] != before[1]);

    project.prints("skein stack logs STACK_web && skein stack rm STACK", "");
}

fn wait_names_a_service_that_was_rolled_back_meanwhile(world: &World) {
    let file = r#"
services:
  api:
    image: small:1
    init: true
    command: sh -c 'until [ -e /gate/$V ]; do sleep 0.1; done; echo >/ready; exec sleep 999'
    healthcheck: {test: "test -e /ready", interval: 1s, start_period: 10m}
    volumes: [".:/gate:ro"]
  worker:
    image: small:1
    init: true
    command: sh -c 'test $V = good && exec sleep 999'
    deploy: {update_config: {failure_action: rollback}}
"#;
    let project = Project::new(world, "noticed", file);
    project.prints("touch good; V=good DEPLOY --wait", "");

    let condition = "skein wait --timeout 3m --for condition=RolledBack deployment/STACK-worker";
    let output =
        project.fails(&format!("({condition}; touch bad) & V=bad DEPLOY --wait"), "service worker did not");
    assert!(output.contains("rolled back") && !output.contains("service api did not"), "{output}");

    project.prints("V=good DEPLOY --wait && skein stack rm STACK", "");
}

fn unhealthy_replica_gets_no_traffic(world: &World) {
    // The server ignores SIGTERM, as a hung one does.
    let file = r#"
services:
  web:
    image: small:1
    command: sh -c 'hostname >/www/index.html; exec httpd -f -p 80 -h /www'
    healthcheck: {test: "test ! -e /sick", interval: 1s, retries: 2}
    stop_grace_period: 10m
    ports: ["8116:80"]
    deploy: {replicas: 2}
"#;
    let project = Project::new(world, "sick", file);
    project.prints("DEPLOY --wait && skein ps", "(healthy)");

    let pod = project.pods("web").remove(0);
    let name = pod["metadata"]["name"].as_str().unwrap();
    let hostname = project.prints(&format!("skein exec {name} -- sh -c 'hostname; echo >/sick'"), "");

    project.until_prints("skein stack services STACK", "1/2");
    project.prints("skein ps", "(unhealthy)");
    project.until_prints("skein why stack/STACK", "fails its health check");
    world.until("only the other replica responds", || {
        (0..20).all(|_| world.http("10.77.0.11:8116").is_some_and(|page| !page.contains(hostname.trim())))
    });

    project.prints("skein delete deployment STACK-web; skein delete pods --force --grace-period 0 -l skein.dev/stack=STACK", "");
}

fn irreplaceable_pod_and_second_writer_are_announced(world: &World) {
    let file = format!(
        "volumes: {{data: {{}}}}\nservices: {{db: {{{IDLE}, environment: [V], volumes: ['data:/data']}}}}"
    );
    let project = Project::new(world, "held", &file);
    let warning = "stops a pod whose replacement cannot start";

    project.prints("V=1 DEPLOY --wait", "");
    assert!(!project.prints("V=2 DEPLOY --dry-run", "").contains(warning));

    let node = world.host(project.node_of("db")).name();
    project.prints(&format!("skein cordon {node}"), "");
    assert!(!project.prints("V=1 DEPLOY", "").contains(warning));
    project.prints("V=2 DEPLOY --dry-run", warning);
    project.prints("V=2 DEPLOY 2>&1 | grep -B9 'db configured'", "unschedulable");

    project.prints(
        &format!("skein uncordon {node}; skein stack scale STACK db=2"),
        "all 2 replicas of db will write",
    );
    project.prints("skein stack rm STACK", "");
}

fn secrets_come_from_env_files_and_outlast_a_key_rotation(world: &World) {
    let file = r#"
services:
  app:
    build:
      secrets: [password]
      dockerfile_inline: "FROM small:1\nRUN --mount=type=secret,id=password cat /run/secrets/password >/built"
    command: sleep 999
    init: true
    secrets: [password, outside]
secrets: {password: {environment: PASSWORD}, outside: {external: true}}
"#;
    let project = Project::new(world, "keys", file);
    let contents = "skein exec deployment/STACK-app -- cat /built /run/secrets/password /run/secrets/outside";

    project.prints("skein create secret generic outside --from-literal=key=x", "");
    project.fails("DEPLOY", "PASSWORD is not set");
    project.write(".env", "PASSWORD='a$b'\n");
    project.prints(&format!("DEPLOY --wait && {contents}"), "a$ba$bx");

    project.write("other.env", "PASSWORD=two\n");
    project.prints(&format!("DEPLOY --wait --env-file other.env && {contents}"), "twox");

    project.prints("skein cluster rotate && skein cluster rotate --finish", "");
    project.prints("DEPLOY --env-file other.env", "keys-app unchanged");

    let patch = json!({"stringData": {"key": "y"}});
    project.prints(&format!("skein patch secret outside -p '{patch}'"), "");
    project.prints(&format!("DEPLOY --wait --env-file other.env && {contents}"), "twoy");
    project.prints("skein stack rm STACK", "");
}

fn service_is_a_build_context(world: &World) {
    let file = r#"
services:
  runtime:
    build: {dockerfile_inline: "FROM small:1\nRUN echo base >/version"}
    deploy: {replicas: 0}
  api:
    build: {additional_contexts: {runtime: "service:runtime"}, dockerfile_inline: FROM runtime}
    command: sleep 999
    init: true
"#;
    let project = Project::new(world, "layers", file);

    project.prints("DEPLOY --wait", "");
    assert_eq!(project.prints("skein exec deployment/STACK-api -- cat /version", ""), "base\n");
    project.prints("skein stack rm STACK", "");
}

fn port_serves_two_protocols_through_the_remedy(world: &World) {
    let file = |mode: &str| {
        let port = format!("{{target: 51820, published: '8443', protocol: udp, mode: {mode}}}");
        format!("services: {{site: {{{IDLE}, ports: ['8443:80']}}, vpn: {{{IDLE}, ports: [{port}]}}}}")
    };

    let project = Project::new(world, "both", &file("ingress"));
    project.fails("DEPLOY", "publish one with 'mode: host'");

    project.write("compose.yaml", &file("host"));
    project.prints("DEPLOY --wait && DEPLOY && skein stack rm STACK", "");
}

fn user_of_the_default_network_deploys(world: &World) {
    let web = "image: 'small:1', init: true, command: 'httpd -f -p 80'";
    let project = Project::new(world, "guest", &format!("services: {{web: {{{web}}}, client: {{{IDLE}}}}}"));
    project.prints("skein create namespace plain && skein user add pat --no-password", "");
    project.prints("skein create rolebinding pat -n plain --clusterrole edit --user pat", "");
    project.prints("skein kubeconfig --user pat >pat.yaml", "");

    let skein = "skein --kubeconfig pat.yaml -n plain";
    project.prints(&format!("{skein} stack deploy --wait STACK"), "do not resolve in the network default");
    project.prints(&format!("{skein} stack deploy STACK"), "guest-web unchanged");

    for service in ["client", "web"] {
        project.until_prints(&format!("{skein} exec deployment/STACK-{service} -- wget -qO- web"), "404");
    }
}

fn write_manifest(world: &World, name: &str, manifest: &serde_json::Value) {
    std::fs::write(world.host(0).srv_path().join(name), manifest.to_string()).unwrap();
}

fn renamed_service_takes_over_its_node_port(world: &World) {
    for (name, port) in [("first", 80), ("second", 80), ("invalid", 0)] {
        let spec = json!({"type": "NodePort", "ports": [{"port": port, "nodePort": 30808}]});
        write_manifest(
            world,
            name,
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}),
        );
    }
    let apply = "cd /srv; skein apply --prune --applyset ports -f";

    expect_success(world, 0, &format!("{apply} first"));
    expect_exit(world, 0, &format!("{apply} first -f second"), 1, "already allocated to service/first");
    expect_exit(world, 0, &format!("{apply} invalid"), 1, "nothing was pruned");
    expect_exit(world, 0, &format!("{apply} second --dry-run"), 0, "service/first pruned (dry run)");
    expect_exit(world, 0, &format!("{apply} second"), 0, "service/first pruned\nservice/second created");
}

fn second_prune_waits_for_the_first(world: &World) {
    let mut gated = crate::support::world::web_deployment("gated", 1);
    gated["spec"]["template"]["spec"]["nodeSelector"] = json!({"gate": "open"});
    write_manifest(world, "gated", &gated);
    write_manifest(
        world,
        "map",
        &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "map"}}),
    );

    // The first run waits for its rollout. It would then prune what the second has applied.
    let script = "cd /srv; apply='skein apply --prune --applyset locked'
        $apply --rollback-on-failure -f gated >first.log 2>&1 & first=$!
        until grep -q created first.log; do sleep 0.1; done
        $apply -f gated -f map >second.log 2>&1 & second=$!
        until grep -q 'Waiting for another command' second.log; do sleep 0.1; done
        skein label node host1 gate=open && wait $first && wait $second && skein get configmap map";
    expect_success(world, 0, script);

    // A run that was killed holds the lock only for a while.
    let lease = "{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: applyset-locked.secret}, spec: {holderIdentity: gone}}";
    let killed = format!("echo '{lease}' | skein create -f -");
    expect_exit(
        world,
        0,
        &format!("{killed}; skein apply --prune --applyset locked -f /srv/gated"),
        0,
        "map pruned",
    );
}
