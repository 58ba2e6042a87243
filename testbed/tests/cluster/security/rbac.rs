//! Role-based access control and the audit log, as clients with real credentials meet them.

use std::collections::BTreeSet;

use api::kinds::{KINDS, Kind, METRICS, OLDER, REVIEWS};
use api::skein_v1::Endpoint;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::api_client::ApiClient;
use crate::support::cases::{cases, run_in_order};
use crate::support::faults::isolate;
use crate::support::registry_client;
use crate::support::world::{World, pod};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const METHODS: [&str; 5] = ["GET", "POST", "PUT", "PATCH", "DELETE"];
/// What the role `admin` may read and write in its namespace, and what it may only read.
const WRITABLE: &str = "configmaps cronjobs daemonsets deployments deployments/scale events horizontalpodautoscalers ingresses \
    jobs leases networkpolicies persistentvolumeclaims poddisruptionbudgets pods pods/attach pods/exec pods/portforward \
    pods/proxy replicasets replicasets/scale replicationcontrollers replicationcontrollers/scale rolebindings roles secrets serviceaccounts services services/proxy statefulsets \
    statefulsets/scale \
    resourceclaims resourceclaimtemplates";
const READABLE: &str =
    "certificates controllerrevisions endpoints endpointslices issuers limitranges pods/log resourcequotas";
const CREATABLE: &str = "localsubjectaccessreviews pods/eviction serviceaccounts/token";

/// Creates a service account, and returns its token.
fn create_account(world: &World, namespace: &str, name: &str) -> String {
    world.run(0, &["skein", "create", "serviceaccount", name, "-n", namespace]);
    world.run(0, &["skein", "create", "token", name, "-n", namespace, "--duration=20m"]).trim().into()
}

fn binding(name: &str, role: &str, account: &str) -> Value {
    let subject = json!({"kind": "ServiceAccount", "namespace": "team", "name": account});
    json!({"metadata": {"name": name}, "roleRef": {"kind": "ClusterRole", "name": role}, "subjects": [subject]})
}

/// Creates the namespace "team", and returns the token of its administrator.
fn create_team(world: &World) -> String {
    world.create_namespace("team");
    world.until("the default roles exist", || {
        world.api(0).get(&format!("{RBAC}/clusterroles/admin")).is_ok_and(|role| role["rules"][0].is_object())
    });

    let words = "skein create rolebinding lead --clusterrole=admin --serviceaccount=team:lead -n team";
    world.run(0, &words.split(' ').collect::<Vec<_>>());
    create_account(world, "team", "lead")
}

/// Every path of a kind in a namespace, with the resource as a rule names it.
fn paths_of(kind: &Kind, namespace: Option<&str>) -> Vec<(String, String)> {
    let collection = kind.path(namespace);
    let mut paths = vec![(collection.clone(), kind.plural.to_string())];
    if kind.namespaced == namespace.is_some() && kind.verbs.contains(&"get") {
        paths.push((format!("{collection}/x"), kind.plural.into()));
        let below = |name| (format!("{collection}/x/{name}"), format!("{}/{name}", kind.plural));
        paths.extend(kind.subresources.iter().map(below));
    }

    paths
}

/// The paths of all endpoints below /skein/v1, so that a new route is walked too.
fn skein_endpoint_paths(namespace: &str) -> BTreeSet<String> {
    let endpoints = Endpoint::all(|parameter| if parameter == "namespace" { namespace } else { "x" });

    // A diagnosis needs the right to get the resource that it names.
    let with_real_resource = |endpoint| match endpoint {
        Endpoint::Diagnose(namespace, _, name) => Endpoint::Diagnose(namespace, "pods", name),
        Endpoint::DiagnoseClusterWide(_, name) => Endpoint::DiagnoseClusterWide("nodes", name),
        Endpoint::NeededBy(namespace, _, name) => Endpoint::NeededBy(namespace, "configmaps", name),
        other => other,
    };
    let paths: BTreeSet<String> = endpoints.into_iter().map(with_real_resource).map(Endpoint::path).collect();
    assert!(paths.len() > 35 && paths.contains("/skein/v1/images/pull"), "endpoints are missing: {paths:?}");

    paths
}

/// Who may use a route.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
enum Needs {
    Nothing,
    Login,
    NamespaceAdmin,
    HigherRights,
}

fn routes() -> Vec<(&'static str, String, Needs)> {
    let mut routes = Vec::new();
    let is_in = |list: &str, resource: &str| list.split_whitespace().any(|name| name == resource);
    for method in METHODS {
        let mut add = |path: &str, is_open: bool, needs| {
            routes.push((method, path.to_string(), if is_open { needs } else { Needs::HigherRights }));
        };
        let is_get = method == "GET";
        let is_post = method == "POST";

        for kind in KINDS.iter().chain(&OLDER).chain(&REVIEWS) {
            // Only lists span namespaces.
            let is_cluster_wide = !kind.namespaced || kind.verbs.contains(&"list");
            for (path, resource) in paths_of(kind, None).into_iter().filter(|_| is_cluster_wide) {
                add(&path, is_post && resource.starts_with("selfsubject"), Needs::Login);
            }

            for namespace in ["team", "default"].into_iter().filter(|_| kind.namespaced) {
                for (path, resource) in paths_of(kind, Some(namespace)) {
                    let is_allowed = is_in(WRITABLE, &resource)
                        || (is_get && (is_in(READABLE, &resource) || resource.ends_with("/status")))
                        || (is_post && is_in(CREATABLE, &resource));
                    add(&path, is_allowed && namespace == "team", Needs::NamespaceAdmin);

                    if is_get {
                        add(
                            &format!("{path}?watch=1"),
                            is_allowed && namespace == "team",
                            Needs::NamespaceAdmin,
                        );
                    }
                }
            }
        }

        for (kind, namespace) in METRICS.iter().flat_map(|kind| {
            [None, Some("team"), Some("default")].map(|namespace_name| (kind, namespace_name))
        }) {
            add(
                &kind.path(namespace),
                is_get && kind.namespaced && namespace == Some("team"),
                Needs::NamespaceAdmin,
            );
        }

        add("/api/v1/namespaces/team", is_get, Needs::NamespaceAdmin);

        for path in skein_endpoint_paths("team").into_iter().chain(skein_endpoint_paths("default")) {
            let last = path.rsplit('/').next().unwrap();
            let is_allowed = match last {
                _ if ["/problems", "/diagnosis/", "/connection/", "/needs/"]
                    .iter()
                    .any(|part| path.contains(part)) =>
                {
                    is_get
                }
                // An update needs the permission to restore backups.
                _ if path.contains("/stack-updates/") => is_get && last == "x",
                "usage" | "recent-usage" | "changes" => is_get,
                "x" if path.starts_with("/skein/v1/volumes/") => is_get || method == "DELETE",
                _ if path.starts_with("/skein/v1/volumes/") => is_get || is_post,
                _ if path.contains("/deleted-pods/") || path.contains("/container-events") => is_get,
                "x" if path.contains("/containers/") => is_get,
                _ => is_post && last != "commit",
            };

            match last {
                "registry" => add(&path, is_get, Needs::Login),
                // It renews only the caller's own certificate.
                "credential-renewals" => add(&path, is_post, Needs::Login),
                "own-images" | "own-repositories" => add(&path, is_get, Needs::Login),
                _ if path.contains("/own-repositories/") => add(&path, method == "PUT", Needs::Login),
                _ if path.contains("/usable-images/") => {
                    add(&path, is_get && last == "team", Needs::NamespaceAdmin)
                }
                _ if path.contains("/builds/") || path.contains("/disk-usage/") => {
                    add(&path, false, Needs::HigherRights)
                }
                _ => add(&path, is_allowed && format!("{path}/").contains("/team/"), Needs::NamespaceAdmin),
            }
        }

        for path in ["/healthz", "/livez", "/readyz"].iter() {
            add(path, true, Needs::Nothing);
        }

        let discovery = "/version /api /api/v1 /apis /apis/apps /apis/apps/v1 /openapi/v2 /openapi/v3 /openapi/v3/api/v1 \
            /.well-known/openid-configuration /openid/v1/jwks";
        for path in discovery.split_whitespace() {
            add(path, is_get, Needs::Login);
        }

        for path in [
            "/",
            "/metrics",
            "/metrics/cadvisor",
            "/metrics/resource",
            "/stats/summary",
            "/stats/usage",
            "/skein/v1",
            "/skein/v1/unknown",
        ]
        .iter()
        {
            add(path, false, Needs::HigherRights);
        }
    }

    routes
}

#[test]
fn routes_are_denied_unless_a_role_allows_them() {
    let world = World::cluster(1, "routes");
    let lead = create_team(&world);
    let nobody = create_account(&world, "default", "nobody");
    let mut mismatches = Vec::new();
    for (granted, token) in
        [(Needs::Nothing, None), (Needs::Login, Some(&*nobody)), (Needs::NamespaceAdmin, Some(&*lead))]
    {
        let mut client = ApiClient::new(&world, 0, token);
        for (method, path, needs) in routes() {
            // The walk must not delete its own binding.
            let path = if method == "DELETE" { format!("{path}?dryRun=All") } else { path };
            let status = client.status(method, &path);
            let expected = (needs > granted).then_some(if token.is_none() { 401 } else { 403 });
            if Some(status).filter(|status| [401, 403].contains(status)) != expected {
                mismatches
                    .push(format!("{granted:?}: {method} {path} returned {status}, but needs {needs:?}"));
            }
        }
    }

    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// The entries of one of a node's audit files.
fn audit_entries(world: &World, host: usize, file: &str) -> Vec<Value> {
    let text = world.host(host).run(["cat", &format!("/var/lib/skein/audit/{file}")]).unwrap().stdout;
    assert!(!text.contains("hunter2") && !text.contains("aHVudGVyMg"), "{text}");
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// Waits for entries, each written as user, verb, resource, name and status.
fn until_logged(world: &World, host: usize, file: &str, expected: &[&str]) {
    let summary = |entry: &Value| {
        let fields =
            ["/user/username", "/verb", "/objectRef/resource", "/objectRef/subresource", "/objectRef/name"];
        let words = fields.iter().filter_map(|field| entry.pointer(field)?.as_str()?.rsplit(':').next());
        format!("{} {}", words.collect::<Vec<_>>().join(" "), entry["responseStatus"]["code"])
    };

    for line in expected {
        world.until(&format!("{file} has {line:?}"), || {
            audit_entries(world, host, file).iter().any(|entry| summary(entry) == *line)
        });
    }
}

fn namespace_admin_cannot_escalate(world: &World, lead: &str) {
    let mut client = ApiClient::new(world, 1, Some(lead));
    let bindings = format!("{RBAC}/namespaces/team/rolebindings");
    let mut create = |path: &str, object: Value| client.send("POST", path, &object).0;
    assert_eq!(create(&bindings, binding("up", "cluster-admin", "lead")), 403);
    assert_eq!(create(&bindings, binding("reader", "view", "reader")), 201);

    let role = |resource| json!({"metadata": {"name": "r"}, "rules": [{"verbs": ["update"], "apiGroups": [""], "resources": [resource]}]});
    assert_eq!(create(&format!("{RBAC}/namespaces/team/roles"), role("namespaces")), 403);
    assert_eq!(create(&format!("{RBAC}/namespaces/team/roles"), role("pods")), 201);
    assert_eq!(client.send("PATCH", &format!("{RBAC}/namespaces/team/roles/r"), &role("nodes")).0, 403);
    assert_eq!(
        client.send("PATCH", &format!("{bindings}/reader"), &json!({"roleRef": {"name": "edit"}})).0,
        422
    );

    // The right to scale is not the right to delete.
    assert_eq!(client.status("DELETE", "/apis/apps/v1/namespaces/team/deployments/x/scale"), 405);

    let base_headers = client.headers.clone();
    for (headers, status) in [
        ("impersonate-user: system:serviceaccount:team:reader", 200),
        ("impersonate-user: system:serviceaccount:team:reader\r\nimpersonate-group: system:masters", 403),
        ("impersonate-user: system:serviceaccount:kube-system:default", 403),
        ("impersonate-user: root", 403),
        ("impersonate-group: system:masters", 400),
    ] {
        client.headers = format!("{base_headers}{headers}\r\n");
        assert_eq!(client.status("GET", "/api/v1/namespaces/team/pods"), status, "{headers}");
    }
}

fn audit_log_records_requests_but_no_secrets(world: &World, lead: &str) {
    let mut client = ApiClient::new(world, 0, Some(lead));
    let secrets = "/api/v1/namespaces/team/secrets";

    let secret = json!({"metadata": {"name": "s"}, "stringData": {"password": "hunter2"}});
    assert_eq!(client.send("POST", secrets, &secret).0, 201);
    assert_eq!(
        [client.status("GET", &format!("{secrets}/s")), client.status("GET", "/api/v1/secrets")],
        [200, 403]
    );
    assert_eq!(ApiClient::new(world, 0, Some("hunter2")).status("GET", secrets), 401);

    world.apply(0, &pod("p", "sleep 600", "Always"));
    world.until("the pod runs", || world.pod_phase(0, "p") == "Running");
    world.run(0, &["skein", "exec", "p", "--", "echo", "hunter2"]);

    let add = ["skein", "user", "add", "jane", "--password-stdin"];
    world.host(0).command(add).stdin("hunter2hunter2").run_ok().unwrap();
    assert_eq!(registry_client::Client::new(world, 0, "jane:hunter2").get("/v2/").status, 401);

    let jane = registry_client::Client::new(world, 0, "jane:hunter2hunter2");
    let config = jane.push_blob("jane/app", b"{}");
    let media = "application/vnd.oci.image.manifest.v1+json";
    let config =
        json!({"mediaType": "application/vnd.oci.empty.v1+json", "digest": config.to_string(), "size": 2});
    let manifest =
        json!({"schemaVersion": 2, "mediaType": media, "config": config, "layers": []}).to_string();

    let response = jane.request(
        "PUT",
        "/v2/jane/app/manifests/1",
        &format!("content-type: {media}\r\n"),
        manifest.as_bytes(),
    );
    assert_eq!(response.status, 201);

    let allowed = [
        "lead create secrets s 201",
        "lead get secrets s 200",
        "root create pods exec p 101",
        "jane push repositories jane/app 201",
    ];

    until_logged(world, 0, "audit.log", &allowed);
    until_logged(world, 0, "denied.log", &["lead list secrets 403", "get 401", "jane get 401"]);
    assert!(audit_entries(world, 0, "denied.log").iter().all(|entry| entry["sourceIPs"][0].is_string()));
}

#[test]
fn roles_and_audit_log() {
    let world = &World::cluster(3, "rbac");
    let lead = &create_team(world);
    let reader = &create_account(world, "team", "reader");

    run_in_order(cases![
        namespace_admin_cannot_escalate(world, lead),
        audit_log_records_requests_but_no_secrets(world, lead),
        roles_hold_through_failover_and_quorum_loss(world, reader),
    ]);
}

fn roles_hold_through_failover_and_quorum_loss(world: &World, reader: &str) {
    let leader = world.leader(0).unwrap();
    let survivor = (leader + 1) % 3;
    let client_host = (leader + 2) % 3;
    let mut client = ApiClient::new(world, client_host, Some(reader));
    let pods = "/api/v1/namespaces/team/pods?resourceVersion=0";
    let nodes = "/api/v1/nodes?resourceVersion=0";
    assert_eq!([client.status("GET", pods), client.status("GET", nodes)], [200, 403]);

    // The next leader aggregates roles, and restores default ones.
    world.host(leader).kill(KillMode::Silent).unwrap();

    let api = world.api(survivor);
    world.until("a new leader responds", || api.get("/api/v1/nodes").is_ok());
    api.delete(&format!("{RBAC}/clusterroles/system:auth-delegator")).unwrap();

    let labels = json!({"rbac.authorization.k8s.io/aggregate-to-view": "true"});
    let rules = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"]}]);
    api.post(
        &format!("{RBAC}/clusterroles"),
        &json!({"metadata": {"name": "more", "labels": labels}, "rules": rules}),
    )
    .unwrap();

    world
        .until("view includes the role", || client.status("GET", "/api/v1/namespaces/team/secrets/s") == 200);
    world.until("the default role is back", || {
        api.get(&format!("{RBAC}/clusterroles/system:auth-delegator")).is_ok()
    });

    // A grant holds on every node as soon as it is acknowledged.
    api.post(&format!("{RBAC}/clusterrolebindings"), &binding("nodes", "skein:cluster-viewer", "reader"))
        .unwrap();
    assert_eq!([client.status("GET", nodes), client.status("GET", "/skein/v1/cluster")], [200, 200]);

    api.delete(&format!("{RBAC}/clusterrolebindings/nodes")).unwrap();
    world.until("the grant is gone", || client.status("GET", nodes) == 403);

    // The audit log names a revoked credential's user.
    let revoke = "skein kubeconfig --user jane >/srv/jane && skein credential revoke --user jane";
    world.run(survivor, &["sh", "-c", revoke]);
    let as_jane = ["kubectl", "--kubeconfig", "/srv/jane", "get", "--raw", "/version"];
    assert!(world.fails(survivor, &as_jane).contains("logged in"));

    world.until("the credential is logged", || {
        let is_janes =
            |entry: &Value| entry["user"]["username"] == "jane" && entry["user"]["extra"].is_object();
        audit_entries(world, survivor, "denied.log").iter().any(is_janes)
    });

    // Without a quorum, a node decides by the roles that it knows.
    isolate(world, client_host);
    world.until("the quorum is lost", || {
        world.status(client_host).is_some_and(|status| status["leader"].is_null())
    });
    assert_eq!([client.status("GET", pods), client.status("GET", nodes)], [200, 403]);

    // Nor can it tell a revoked credential from one that it has not received yet.
    world.until("the other node has no leader either", || {
        world.status(survivor).is_some_and(|status| status["leader"].is_null())
    });
    assert!(world.fails(survivor, &as_jane).contains("no leader to ask"));

    let registry = format!("--server=https://{}:5000", world.host(survivor).address());
    let ping = ["kubectl", "--kubeconfig", "/srv/jane", &registry, "get", "--raw", "/v2/"];
    assert!(world.fails(survivor, &ping).contains("ServiceUnavailable"));
}
