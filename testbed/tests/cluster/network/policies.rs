//! NetworkPolicies, within a node and between nodes.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::ingress::ingress;
use crate::support::services::apply_service;
use crate::support::shell::sh;
use crate::support::world::{World, pod};

/// The name, namespace and host of each pod, and the port that it calls `web`. Each listens on 80, 81 and 82.
const PODS: [(&str, &str, usize, u16); 4] =
    [("a", "default", 0, 80), ("b", "default", 0, 81), ("c", "default", 1, 82), ("x", "other", 1, 80)];

fn apply_policy(world: &World, mut spec: Value) {
    spec["podSelector"] = json!({"matchLabels": {"pod": "a"}});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "p"}, "spec": spec});
    world.apply(0, &policy);
    sh(world, 0, "skein net check");
}

struct Endpoint {
    host: usize,
    /// The prefix that runs a command in the pod's network namespace.
    nsenter: String,
    address: String,
}

impl Endpoint {
    /// The last digits of the ports that answer.
    fn open_ports(&self, world: &World, to: &str) -> String {
        let output = sh(
            world,
            self.host,
            &format!(
                r"{} curl -sZ --parallel-immediate --connect-timeout 0.5 -o /dev/null -w '%{{http_code}} %{{url}}\n' '{to}:[80-82]' | sort",
                self.nsenter
            ),
        );

        output.lines().filter(|line| line.starts_with("200")).filter_map(|line| line.chars().last()).collect()
    }
}

#[test]
fn network_policies_allow_only_what_they_name() {
    let world = &World::cluster(3, "policies");
    sh(world, 0, "skein create namespace other && skein label namespace other team=blue");

    let [a, b, c, x] = &PODS.map(|(name, namespace, host, web)| {
        let mut pod = pod(name, "httpd -p 80 -h /www; httpd -p 81 -h /www; httpd -f -p 82 -h /www", "Always");
        pod["metadata"] = json!({"name": name, "namespace": namespace, "labels": {"pod": name}});
        pod["spec"]["nodeName"] = json!(world.host(host).name());
        pod["spec"]["containers"][0]["ports"] = json!([{"name": "web", "containerPort": web}]);
        pod["spec"]["containers"][0]["readinessProbe"] =
            json!({"tcpSocket": {"port": 82}, "periodSeconds": 1});
        world.apply(0, &pod);
        sh(world, 0, &format!("skein wait -n {namespace} --for=condition=Ready pod {name}"));

        let field =
            |path| sh(world, 0, &format!("skein get -n {namespace} pod {name} -o jsonpath={{{path}}}"));
        Endpoint {
            host,
            nsenter: format!("nsenter --net=/run/skein/netns/{}", field(".metadata.uid")),
            address: field(".status.podIP"),
        }
    });

    // For each of b, c and x, the last digits of the open ports: `0,,12` is 80 for b, none for c, and 81 and 82
    // for x.
    let inwards = || [b, c, x].map(|from| from.open_ports(world, &a.address)).join(",");
    let outwards = || [b, c, x].map(|to| a.open_ports(world, &to.address)).join(",");

    let not_b = json!({"matchExpressions": [{"key": "pod", "operator": "NotIn", "values": ["b"]}]});
    let block = json!({"cidr": "0.0.0.0/0", "except": [format!("{}/32", c.address), "0.0.0.0/8"]});
    for (peers, ports, expected) in [
        (json!([{"podSelector": {}}]), json!([]), ["012,012,"; 2]),
        (
            json!([{"podSelector": not_b, "namespaceSelector": {}}]),
            json!([{"port": 81, "endPort": 90}]),
            [",12,12"; 2],
        ),
        (
            json!([{"namespaceSelector": {"matchLabels": {"team": "blue"}}}]),
            json!([{"protocol": "TCP"}]),
            [",,012"; 2],
        ),
        (
            json!([{"ipBlock": block}]),
            json!([{"port": 80}, {"port": 81, "protocol": "UDP"}, {"protocol": "SCTP"}]),
            ["0,,0"; 2],
        ),
        (json!([]), json!([{"port": "web"}]), ["0,0,0", "1,2,0"]),
    ] {
        apply_policy(
            world,
            json!({"ingress": [{"from": peers, "ports": ports}], "egress": [{"to": peers, "ports": ports}]}),
        );
        assert_eq!([inwards(), outwards()], expected, "{peers} {ports}");
    }

    // Policies do not apply to builds.
    sh(world, 0, &format!(r"printf 'FROM small:1\nRUN nc -w 5 {} 80 -e true' | skein build -", c.address));

    // A node port and the proxies come from the same addresses.
    let system_peers =
        json!([{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}]);
    let vip = apply_service(
        world,
        "a",
        json!({"type": "NodePort", "selector": {"pod": "a"}, "ports": [{"port": 80, "nodePort": 30080}]}),
    );

    let timeout = json!({"nginx.ingress.kubernetes.io/proxy-connect-timeout": "1"});
    world.apply(0, &ingress("a", timeout, json!([])));

    let proxied = || [0, 2].map(|host| sh(world, host, "curl -sH 'Host: a.test' localhost | head -c 3"));
    let resolves = || {
        sh(
            world,
            0,
            &format!(
                "{} dig +short +time=1 +tries=1 @10.43.0.10 a.default.svc.cluster.local || true",
                a.nsenter
            ),
        )
        .contains(&vip)
    };

    apply_policy(world, json!({"policyTypes": ["Ingress", "Egress"]}));
    world.until("no proxy gets through", || proxied() == ["504"; 2]);
    assert!(
        !resolves() && sh(world, 0, &format!("curl -sm 5 {}", a.address)).contains("hello"),
        "only its own node reaches it"
    );

    apply_policy(
        world,
        json!({"ingress": [{"from": system_peers}], "egress": [{"to": system_peers, "ports": [{"port": 53, "protocol": "UDP"}]}]}),
    );
    assert_eq!(proxied(), ["hel"; 2]);
    assert_eq!(
        (world.http(&format!("{}:30080", world.host(2).address())), c.open_ports(world, &vip)),
        (None, "".into())
    );

    world.until("names are answered", resolves);

    // No packet of a new pod arrives: not its first, nor any during a policy change or an agent restart.
    sh(
        world,
        1,
        &format!(
            "{} nft 'add table t; add chain t c {{ type filter hook input priority 0; }}; add rule t c tcp dport 9 counter'",
            c.nsenter
        ),
    );

    let mut probing_pod =
        pod("new", &format!("while :; do nc -w 1 {} 9 & sleep 0.05; done", c.address), "Always");
    probing_pod["metadata"]["labels"] = json!({"pod": "a"});
    probing_pod["spec"]["nodeName"] = json!("host1");
    world.apply(0, &probing_pod);
    world.until("it runs", || world.pod_phase(0, "new") == "Running");

    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    world.until("names are answered by others", resolves);
    world.host(0).start_agent().unwrap();
    world.until("it is back", || world.host(0).run(["skein", "net", "check"]).unwrap().success());
    apply_policy(world, json!({"policyTypes": ["Egress"]}));
    assert_eq!([inwards(), outwards()], ["012,012,012", ",,"]);

    let is_quiet = || sh(world, 1, &format!("{} nft list table t", c.nsenter)).contains("packets 0 ");
    assert!(is_quiet());

    sh(world, 0, "skein label pod new pod-");
    world.until("its packets arrive", || !is_quiet());
    sh(world, 0, "skein delete networkpolicy p && skein net check");
    assert!(outwards() == "012,012,012" && !sh(world, 0, "nft list ruleset").contains("allow_"));
}
