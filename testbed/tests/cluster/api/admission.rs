//! Admission webhooks, policies, quotas and aggregated APIs on one cluster, whose leader is killed while all are in use.

mod aggregation;
mod broken_paths;
mod conversion;
mod policies;
mod quotas;
pub mod server;

use std::sync::atomic::Ordering::SeqCst;

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::world::{World, pod, web_deployment};
use server::Server;

const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// A webhook for all operations on a resource, and the objects with the label `app: LABEL`.
pub fn webhook(server: &Server, path: &str, resource: &str, label: &str) -> Value {
    json!({
        "name": format!("{path}.hook.test"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"caBundle": server.ca_bundle, "service": {"namespace": "default", "name": "hook", "path": format!("/{path}")}},
        "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]}],
        "objectSelector": if label.is_empty() { json!({}) } else { json!({"matchLabels": {"app": label}}) },
    })
}

fn with_field(mut webhook: Value, field: &str, value: Value) -> Value {
    webhook[field] = value;
    webhook
}

/// Replaces the `mutating` or `validating` configuration. Other nodes must obey it at once.
pub fn configure_webhooks(world: &World, host: usize, kind: &str, webhooks: &[Value]) {
    let path = format!("{CONFIGURATIONS}/{kind}webhookconfigurations");
    let _ = world.api(host).delete(&format!("{path}/test"));
    world.api(host).post(&path, &json!({"metadata": {"name": "test"}, "webhooks": webhooks})).unwrap();
}

fn config_map(label: &str) -> Value {
    json!({"metadata": {"generateName": "m-", "labels": {"app": label}}, "data": {"a": "b"}})
}

#[track_caller]
fn assert_fails(result: Result<Value, testbed::http::HttpError>, expected: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn admission_and_aggregation() {
    // No proxy listens there, so every case also shows that webhooks and aggregated APIs are not proxied.
    let world = &World::unjoined_with_variable(3, "admission", "HTTPS_PROXY=http://localhost:1");
    world.form_cluster();

    let server = &Server::start(world);
    let leader = world.leader(0).unwrap();
    let host = (leader + 1) % 3;

    run_in_order(cases![
        policies::apply_on_every_node_at_once(world),
        policies::apply_to_docker_requests(world),
        policies::cannot_block_their_own_removal(world),
        policies::that_mutate_are_listed_but_refused(world),
        webhooks_mutate_and_deny_writes(world, server),
        conversion::versions_are_converted_by_the_webhook(world, server),
        broken_webhooks_follow_their_failure_policy(world, server),
        webhooks_see_subresources_and_other_versions(world, server),
        pod_security_checks_mutated_pods(world, server),
        broken_paths::another_endpoint_answers_in_time(world, server),
        quotas::are_exact_under_concurrent_writes(world),
        aggregation::forwards_authorized_requests(world, server),
        aggregation::leaves_the_metrics_api_alone(world),
        webhooks_and_quotas_hold_through_failover(world, server, leader, host),
        aggregation::reports_a_lost_server(world, host),
    ]);
}

/// Kills `leader`, and observes the cluster through `host`.
fn webhooks_and_quotas_hold_through_failover(world: &World, server: &Server, leader: usize, host: usize) {
    let replicas = |app: &str| {
        world.running_pod_nodes(host, app).iter().filter(|node| *node != world.host(leader).name()).count()
    };
    world.apply(host, &web_deployment("other", 3));
    world.until("pods run on every node", || world.running_pod_nodes(host, "other").len() == 3);
    quotas::fill_pod_quota(world, host);
    policies::forbid_replacements(world, host);

    // One webhook never answers about `stuck`, nodes or leases. The other holds its answers until the leader is dead.
    let hanging = [("nodes", ""), ("nodes/*", ""), ("leases", ""), ("pods/status", ""), ("pods", "stuck")];
    let mut webhooks = Vec::new();
    for (index, (resource, label)) in hanging.into_iter().enumerate() {
        let name = json!(format!("n{index}.hook.test"));
        webhooks.push(with_field(webhook(server, "hang", resource, label), "name", name));
    }
    configure_webhooks(world, host, "validating", &webhooks);

    configure_webhooks(
        world,
        host,
        "mutating",
        &[with_field(webhook(server, "inject", "pods", "meshed"), "timeoutSeconds", json!(30))],
    );

    server.is_holding.store(true, SeqCst);
    let events = world
        .api(host)
        .watch("/api/v1/namespaces/default/pods?watch=true&labelSelector=app%3Dmeshed")
        .unwrap();

    for name in ["stuck", "meshed"] {
        world.apply(host, &web_deployment(name, 3));
    }

    world.until("the leader waits for the webhook", || server.reviews("/inject").len() == 3);
    assert_eq!(
        server.reviews("/inject")[0]["userInfo"]["username"],
        "system:serviceaccount:kube-system:replicaset-controller"
    );
    assert!(world.pod_names(host, "meshed").is_empty());

    server.is_holding.store(false, SeqCst);
    world.host(leader).kill(KillMode::Silent).unwrap();

    world.until("other pods fail over, and the admitted ones run", || {
        (replicas("other"), replicas("meshed")) == (3, 3)
    });
    quotas::let_pods_fail_over(world, host, world.host(leader).name());
    policies::keep_the_lost_pod_until_they_are_removed(world, host, world.host(leader).name());

    // A pod that was placed on the dead node is replaced, in the transaction that deletes it.
    let mut created_count = 0;
    let mut running_names = std::collections::BTreeSet::new();
    for event in events {
        let pod = &event["object"];
        assert_eq!(pod["spec"]["containers"][1]["name"], "sidecar", "{event}");

        if event["type"] == "ADDED" && pod["spec"]["nodeName"] != world.host(leader).name() {
            created_count += 1;
        }
        if pod["status"]["phase"] == "Running" {
            running_names.insert(pod["metadata"]["name"].to_string());
        }

        if running_names.len() == 3 {
            break;
        }
    }

    assert_eq!(
        (created_count, world.pod_names(host, "meshed").len(), world.pod_names(host, "stuck").len()),
        (3, 3, 0)
    );
    world.until("the dead webhook is reported", || {
        let events = world.get_list(host, "events");
        events.iter().any(|event| {
            event["reason"] == "FailedCreate" && event["message"].to_string().contains("no response from")
        })
    });

    assert!(
        server.reviews("/hang").iter().all(|review| review["object"]["metadata"]["labels"]["app"] == "stuck")
    );

    world.api(host).delete(&format!("{CONFIGURATIONS}/validatingwebhookconfigurations/test")).unwrap();
    world.until("the pods are created without it", || replicas("stuck") == 3);
}

fn webhooks_mutate_and_deny_writes(world: &World, server: &Server) {
    let count = with_field(
        webhook(server, "count", "configmaps", "changed"),
        "reinvocationPolicy",
        json!("IfNeeded"),
    );
    configure_webhooks(world, 0, "mutating", &[count, webhook(server, "add", "configmaps", "changed")]);

    let conditions =
        json!([{"name": "a", "expression": "request.operation == 'DELETE' || has(object.data.bad)"}]);
    let deny = with_field(webhook(server, "deny", "configmaps", "kept"), "matchConditions", conditions);
    configure_webhooks(world, 0, "validating", &[deny, webhook(server, "allow", "*", "changed")]);

    let created_map = world.api(1).post(&format!("{MAPS}?dryRun=All"), &config_map("changed")).unwrap();
    assert_eq!(
        created_map["data"],
        json!({"a": "b", "added": "yes", "count": "3"}),
        "the first webhook is called again"
    );

    let reviews = server.reviews("/allow");
    assert_eq!(
        (reviews.len(), &reviews[0]["dryRun"], &reviews[0]["object"]["data"]),
        (1, &json!(true), &created_map["data"])
    );

    let old_connections = server.connections.load(SeqCst);
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s", "labels": {"app": "changed"}}, "stringData": {"a": "b"}});
    let output =
        world.host(1).command(["skein", "create", "-f", "-"]).stdin(secret.to_string()).run().unwrap();
    assert!(output.stderr.contains("Warning: seen"), "{}", output.stderr);

    world.api(1).delete("/api/v1/namespaces/default/secrets/s").unwrap();
    assert_eq!(server.reviews("/allow")[2]["oldObject"]["data"]["a"], "Yg==");
    assert_eq!(server.connections.load(SeqCst), old_connections, "connections are reused");

    let protected_map = world.api(2).post(MAPS, &config_map("kept")).unwrap();
    let path = format!("{MAPS}/{}", protected_map["metadata"]["name"].as_str().unwrap());

    let denial = "403: admission webhook \"deny.hook.test\" denied the request: not here";
    assert_fails(
        world.api(2).merge(&path, &json!({"metadata": {"labels": null}, "data": {"bad": "1"}})),
        denial,
    );
    assert_fails(world.api(2).delete(&path), denial);
    assert_eq!(server.reviews("/deny").len(), 2, "a denial is not repeated");
}

fn broken_webhooks_follow_their_failure_policy(world: &World, server: &Server) {
    let hook = |path: &str| webhook(server, path, "configmaps", "");
    let hook_at = |url: &str, bundle: &str| {
        with_field(hook("allow"), "clientConfig", json!({"url": url, "caBundle": bundle}))
    };
    configure_webhooks(world, 0, "mutating", &[hook_at("https://10.77.0.100:8443/add", &server.ca_bundle)]);
    assert_eq!(world.api(1).post(MAPS, &config_map("a")).unwrap()["data"]["added"], "yes");

    for (broken_hook, error) in [
        (
            with_field(hook("hang"), "timeoutSeconds", json!(1)),
            "?timeout=1s\": context deadline exceeded: no response from hook.default.svc:443 within 1 s",
        ),
        (with_field(hook("huge"), "timeoutSeconds", json!(30)), "length limit exceeded"),
        (hook("other-uid"), "response.uid"),
        (hook_at("https://10.77.0.100:8443/add", ""), "UnknownIssuer"),
    ] {
        configure_webhooks(world, 0, "mutating", std::slice::from_ref(&broken_hook));
        assert_fails(world.api(1).post(MAPS, &config_map("a")), error);
        configure_webhooks(
            world,
            0,
            "mutating",
            &[with_field(broken_hook, "failurePolicy", json!("Ignore"))],
        );
        world.api(2).post(MAPS, &config_map("a")).unwrap();
    }

    configure_webhooks(world, 0, "mutating", &[hook("broken")]);
    assert_fails(world.api(1).post(MAPS, &config_map("a")), "its patch leads to an invalid object");

    // Even a webhook that denies everything can be replaced.
    configure_webhooks(world, 0, "validating", &[webhook(server, "deny", "*/*", "")]);

    for kind in ["mutating", "validating"] {
        configure_webhooks(world, 0, kind, &[]);
    }

    server.clear_reviews();
}

fn webhooks_see_subresources_and_other_versions(world: &World, server: &Server) {
    world.apply(0, &web_deployment("scaled", 0));
    world.apply(0, &pod("p", "sleep 1000", "Always"));

    let mut v1_hook = webhook(server, "allow", "horizontalpodautoscalers", "");
    v1_hook["rules"][0]["apiVersions"] = json!(["v1"]);

    configure_webhooks(world, 0, "mutating", &[webhook(server, "two", "deployments/scale", "")]);
    configure_webhooks(world, 0, "validating", &[webhook(server, "deny", "pods/*", ""), v1_hook]);
    world
        .api(1)
        .merge("/apis/apps/v1/namespaces/default/deployments/scaled/scale", &json!({"spec": {"replicas": 5}}))
        .unwrap();
    assert_eq!(world.get(1, "deployment", "scaled")["spec"]["replicas"], 2);

    let spec = json!({"maxReplicas": 2, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "none"}});
    let path = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers?dryRun=All";
    world.api(1).post(path, &json!({"metadata": {"name": "a"}, "spec": spec})).unwrap();
    let review = &server.reviews("/allow")[0];
    assert_eq!(
        [&review["requestKind"]["version"], &review["object"]["apiVersion"]],
        ["v2", "autoscaling/v1"]
    );

    assert_fails(
        world.api(1).get("/api/v1/namespaces/default/pods/p/exec?command=id&stdout=true"),
        "not here",
    );
    assert_fails(world.api(1).post("/api/v1/namespaces/default/pods/p/eviction", &json!({})), "not here");

    let summary =
        |review: &Value| json!([review["operation"], review["kind"]["kind"], review["object"]["command"]]);
    let reviews = server.reviews("/deny");
    let summaries: Vec<Value> = reviews.iter().filter(|review| review["name"] == "p").map(summary).collect();
    assert_eq!(
        summaries,
        [json!(["CONNECT", "PodExecOptions", ["id"]]), json!(["CREATE", "Eviction", null])]
    );

    configure_webhooks(world, 0, "validating", &[]);
    world.run(0, &["skein", "delete", "deployment/scaled", "pod/p"]);
}

fn pod_security_checks_mutated_pods(world: &World, server: &Server) {
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    world
        .api(0)
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "safe", "labels": labels}}))
        .unwrap();

    let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": "safe"}});
    configure_webhooks(
        world,
        0,
        "mutating",
        &[with_field(webhook(server, "host-pid", "pods", ""), "namespaceSelector", selector)],
    );

    assert_fails(
        world.api(1).post("/api/v1/namespaces/safe/pods", &pod("p", "true", "Never")),
        "violates PodSecurity",
    );

    let deployments = "/apis/apps/v1/namespaces/safe/deployments";
    world.api(1).post(deployments, &web_deployment("web", 1)).unwrap();
    world.until("the controller's pod is rejected too", || {
        world.api(1).get(&format!("{deployments}/web")).unwrap()["status"]
            .to_string()
            .contains("violates PodSecurity")
    });

    world.api(1).delete("/api/v1/namespaces/safe").unwrap();
}
