//! What programs expect of a Kubernetes node: the kubelet's log paths and port, a free port 53, and kube-proxy's
//! health checks.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::cases::{cases, run_in_order};
use crate::support::services::{apply_service, start_server};
use crate::support::shell::{sh, try_sh};
use crate::support::world::{World, pod};

/// The node under test. The other one has the quorum.
const NODE: usize = 1;
/// Stands for the files of a real kubelet.
const FOREIGN_LINK: &str = "/var/log/containers/db_other_db-1.log";

#[test]
fn node_looks_like_a_kubelets() {
    let world = &World::cluster(2, "kubelet");

    run_in_order(cases![
        collector_reads_logs_through_restarts(world),
        read_endpoints_need_the_kubelets_permissions(world),
        health_check_port_reports_local_endpoints(world),
        port_53_is_free_beside_cluster_dns(world),
        busy_port_and_read_only_var_log_stop_nothing(world),
        reset_removes_only_skeins_log_links(world),
    ]);
}

fn pod_on_node(world: &World, name: &str, line: &str) -> Value {
    let mut pod = pod(name, line, "Always");
    pod["spec"]["nodeName"] = json!(world.host(NODE).name());
    pod
}

fn start(world: &World, pod: &Value) -> String {
    let name = pod["metadata"]["name"].as_str().unwrap();
    world.apply(0, pod);
    world.until("the pod runs", || world.pod_phase(0, name) == "Running");

    world.get(0, "pod", name)["metadata"]["uid"].as_str().unwrap().into()
}

/// The status and the body. The status is 0 without a response.
fn curl(world: &World, url: &str, token: &str) -> (u16, String) {
    let header = format!("authorization: Bearer {token}");
    let mut words = vec!["curl", "-skm10", "--noproxy", "*", "-w", "\n%{http_code}", url];
    if !token.is_empty() {
        words.extend(["-H", &header]);
    }

    let output = world.testbed.outside().run(words).unwrap().stdout;
    let (body, status) = output.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), body.into())
}

fn kubelet_get(world: &World, path: &str, token: &str) -> (u16, String) {
    curl(world, &format!("https://{}:10250/{path}", world.host(NODE).address()), token)
}

fn until_port_is_announced(world: &World, port: u16) {
    world.until("the Node announces the port", || {
        let node = world.get(0, "node", world.host(NODE).name());
        node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"] == port
    });
}

fn collector_reads_logs_through_restarts(world: &World) {
    let mut collector = pod_on_node(world, "collector", "exec sleep 600");
    collector["spec"]["volumes"] = json!([{"name": "log", "hostPath": {"path": "/var/log"}}]);
    collector["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "log", "mountPath": "/var/log"}]);
    start(world, &collector);

    let collect = |line: &str| try_sh(world, NODE, &format!("skein exec collector -- sh -c '{line}'")).1;
    let uid =
        start(world, &pod_on_node(world, "talker", "echo hello; until test -e /tmp/end; do sleep 0.1; done"));
    let directory = format!("/var/log/pods/default_talker_{uid}/c");
    world.until("the line is read", || collect(&format!("cat {directory}/0.log")).contains("stdout F hello"));

    try_sh(world, NODE, "skein exec talker -- touch /tmp/end");
    world.until("both runs are linked", || {
        collect("cat /var/log/containers/talker_default_c-*.log").matches("stdout F hello").count() == 2
    });

    assert_eq!(sh(world, NODE, &format!("stat -c %a {directory}/ {directory}/1.log")), "750\n640\n");
    assert!(collect(&format!("touch {directory}/2.log")).contains("Read-only file system"));
    assert_eq!(collect(&format!("ls -A /var/log/pods/.skein/{uid}")), "c\n", "only logs are exposed");

    sh(world, 0, "skein delete pod talker");
    world.until("nothing is left", || {
        !collect("ls /var/log/containers /var/log/pods/ /var/log/pods/.skein").contains("talker")
    });
    assert!(!collect("ls /var/log/pods/.skein").contains(&uid));
    world.until("the log is kept", || try_sh(world, 0, "skein logs --deleted talker").1.contains("hello"));
}

/// The token of a new service account that may get this subresource of the node under test.
fn token_for(world: &World, subresource: &str) -> String {
    let name = format!("reads-{subresource}");
    let rule = json!({
        "apiGroups": [""], "verbs": ["get"], "resources": [format!("nodes/{subresource}")],
        "resourceNames": [world.host(NODE).name()],
    });
    let role = json!({"metadata": {"name": name}, "rules": [rule]});
    world.api(0).post("/apis/rbac.authorization.k8s.io/v1/clusterroles", &role).unwrap();

    let binding = format!(
        "skein create clusterrolebinding {name} --clusterrole={name} --serviceaccount=default:{name}"
    );
    sh(world, 0, &format!("skein create serviceaccount {name} && {binding}"));

    let path = format!("/api/v1/namespaces/default/serviceaccounts/{name}/token");
    world.api(0).post(&path, &json!({"spec": {}})).unwrap()["status"]["token"].as_str().unwrap().into()
}

fn read_endpoints_need_the_kubelets_permissions(world: &World) {
    let mut probed = pod_on_node(world, "probed", "exec sleep 600");
    probed["spec"]["containers"][0]["readinessProbe"] =
        json!({"exec": {"command": ["false"]}, "periodSeconds": 1});
    start(world, &probed);
    until_port_is_announced(world, 10250);

    let [metrics, stats, proxy, pods, healthz] =
        &["metrics", "stats", "proxy", "pods", "healthz"].map(|subresource| token_for(world, subresource));

    for (path, allowed, denied, expected) in [
        ("metrics", metrics, proxy, "apiserver_request_total{verb=\"POST\""),
        ("metrics/cadvisor", metrics, stats, "container_network_receive_packets_dropped_total{"),
        ("metrics/resource", metrics, pods, "node_cpu_usage_seconds_total"),
        ("metrics/probes", metrics, healthz, "probe_type=\"Readiness\",result=\"failed\"}"),
        ("stats/summary", stats, metrics, "\"podRef\""),
        ("pods", pods, metrics, "\"name\":\"probed\""),
        ("healthz", healthz, pods, "ok"),
    ] {
        world.until(
            path,
            || matches!(kubelet_get(world, path, allowed), (200, body) if body.contains(expected)),
        );
        assert_eq!(kubelet_get(world, path, denied).0, 403, "{path}");

        let url = format!("https://{}:6443/api/v1/nodes/host2/proxy/{path}", world.host(0).address());
        let (status, body) = curl(world, &url, proxy);
        assert!(status == 200 && body.contains(expected), "{url}: {body}");
    }

    assert_eq!(kubelet_get(world, "healthz", "").0, 401);
    assert_eq!(kubelet_get(world, "pods", proxy).0, 200, "nodes/proxy includes nodes/pods");
    assert_eq!(kubelet_get(world, "api/v1/pods", proxy).0, 404, "the API is not served there");

    let other_node = format!("https://{}:10250/metrics", world.host(0).address());
    assert_eq!(curl(world, &other_node, metrics).0, 403, "the role names one node");
}

fn health_check_port_reports_local_endpoints(world: &World) {
    let local_balancer = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"});
    apply_service(world, "web", local_balancer.clone());
    let port = world.get(0, "service", "web")["spec"]["healthCheckNodePort"].as_u64().unwrap();
    let check =
        |host: usize| curl(world, &format!("http://{}:{port}/healthz", world.host(host).address()), "");

    start_server(world, "web", "web", NODE);
    world.until("only the pod's node is healthy", || check(NODE).0 == 200 && check(0).0 == 503);
    let expected = json!({"service": {"namespace": "default", "name": "web"}, "localEndpoints": 1, "serviceProxyHealthy": true});
    assert_eq!(serde_json::from_str::<Value>(&check(NODE).1).unwrap(), expected);

    sh(world, 0, "skein delete pod web");
    world.until("the node has no endpoint", || check(NODE).0 == 503);

    // The garbage collector releases the port, too.
    let services = "/api/v1/namespaces/default/services";
    let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]});
    let take_port = || world.api(0).post(services, &json!({"metadata": {"name": "rival"}, "spec": spec}));
    assert!(take_port().unwrap_err().to_string().contains("already allocated"));

    world.api(0).delete(&format!("{services}/web?propagationPolicy=Foreground")).unwrap();
    world.until("the port is closed", || check(NODE).0 == 0);
    take_port().unwrap();
}

fn port_53_is_free_beside_cluster_dns(world: &World) {
    let uid = start(world, &pod_on_node(world, "asker", "exec sleep 600"));
    let in_pod = format!("nsenter --net=/run/skein/netns/{uid}");
    let assert_resolves = |prefix: &str, server: &str| {
        for protocol in ["+notcp", "+tcp"] {
            let dig =
                format!("{prefix} dig +short {protocol} @{server} kubernetes.default.svc.cluster.local");
            assert_eq!(sh(world, NODE, &dig), "10.43.0.1\n", "{dig}");
        }
    };

    let mut server = pod_on_node(world, "lan-dns", "exec httpd -f -p 0.0.0.0:53 -h /www");
    server["spec"]["hostNetwork"] = json!(true);
    start(world, &server);

    let address = format!("{}:53", world.host(NODE).address());
    world.until("the pod answers on the LAN", || world.http(&address).is_some());

    let socket = world.host(NODE).within(|| UdpSocket::bind("0.0.0.0:53")).unwrap().unwrap();
    for server in ["10.43.0.10", "10.43.0.11", "10.42.1.1"] {
        assert_resolves(&in_pod, server);
        assert_resolves("", server);
    }

    // The other node answers at once, although a socket matches port 53.
    world.host(NODE).stop_agent(Signal::SIGKILL).unwrap();
    assert_resolves(&in_pod, "10.43.0.10");

    world.host(NODE).start_agent().unwrap();
    let own_server = "dig +short +tries=1 +time=1 @10.42.1.1 kubernetes.default.svc.cluster.local";
    world.until("its own server is back", || try_sh(world, NODE, own_server).1 == "10.43.0.1\n");

    let client = world.testbed.outside().within(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    client.send_to(b"from the LAN", &address).unwrap();

    let mut buffer = [0; 64];
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let length = socket.recv(&mut buffer).unwrap();
    assert_eq!(&buffer[..length], b"from the LAN", "it got none of the cluster's queries");
}

fn busy_port_and_read_only_var_log_stop_nothing(world: &World) {
    world.host(NODE).stop_agent(Signal::SIGKILL).unwrap();
    let kubelet = world.host(NODE).within(|| TcpListener::bind("0.0.0.0:10250")).unwrap().unwrap();
    sh(world, NODE, "mount -t tmpfs -o ro none /var/log");
    world.host(NODE).start_agent().unwrap();

    until_port_is_announced(world, 6443);
    start(world, &pod_on_node(world, "unlinked", "echo hello; exec sleep 600"));
    world.until("its log is served", || try_sh(world, 0, "skein logs unlinked").1 == "hello\n");
    assert!(world.agent_log(NODE).contains("cannot link the pods' logs"));

    drop(kubelet);
    sh(world, NODE, "umount /var/log");
    start(world, &pod_on_node(world, "linked", "exec sleep 600"));
    world.until("the missed link is made", || {
        try_sh(world, NODE, "cat /var/log/containers/unlinked_*.log").1.contains("stdout F hello")
    });
    until_port_is_announced(world, 10250);
}

fn reset_removes_only_skeins_log_links(world: &World) {
    sh(world, NODE, &format!("ln -s /var/log/pods/other_db_1/db/0.log {FOREIGN_LINK}"));
    world.host(NODE).stop_agent(Signal::SIGKILL).unwrap();
    sh(world, NODE, "skein node reset --yes");

    let leftovers =
        "find /var/log -path '/var/log/pods*' -o -path '/var/log/containers/*'; grep /var/log /proc/mounts";
    assert_eq!(try_sh(world, NODE, leftovers).1, format!("{FOREIGN_LINK}\n"));
}
