//! Probes, termination and endpoints while a pod stops.
//!
//! Containers and hooks wait for files that the test creates, and grace periods outlast the test, so that each
//! state persists until it has been checked.

mod nginx;

use std::path::PathBuf;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cases::{Stage, cases, run_stages};
use crate::support::ingress::{curl_outside, ingress};
use crate::support::services::apply_service;
use crate::support::shell::sh;
use crate::support::world::World;

const PODS: &str = "/api/v1/namespaces/default/pods";
/// The node of the pods.
const NODE: usize = 1;

/// Serves the host name. It records SIGTERM, and exits only when the test asks it to.
const SERVER: &str = "trap 'touch /v/$0.term' TERM; hostname >/tmp/index.html; httpd -p 8080 -h /tmp
touch /v/$0.up; until test -e /v/$0.exit; do sleep 0.2; done; busybox rm -f /v/$0.exit /v/$0.sick";

#[test]
fn probes_hooks_and_endpoints() {
    let world = &World::cluster(3, "termination");

    let concurrent = cases![
        hung_container_is_unready_and_delays_no_other(world),
        post_start_delays_readiness_and_later_containers(world),
        stalled_start_delays_no_probe_or_stop(world),
        container_that_cannot_start_delays_no_other(world),
        hooks_run_at_once_and_sidecars_stop_last(world),
        terminating_pod_serves_until_another_is_ready(world),
        sidecar_ports_are_published(world),
        probes_follow_redirects(world),
        rejected_pods_have_the_kubelets_reasons(world),
    ];

    let last = cases![terminating_peer_keeps_its_name_until_node_loss(world)];

    run_stages([Stage::concurrent(concurrent), Stage::in_order(last)]);
}

fn hung_container_is_unready_and_delays_no_other(world: &World) {
    let mut hung = container("a");
    hung["livenessProbe"] = probe_failing_on_file("a.sick");
    let pod = TestPod::start(world, "hung", json!({"containers": [hung, container("b")]}));

    pod.touch("a.sick");
    pod.until_file("a.term");
    assert!(pod.is_ready(), "only the readiness probe decides that");

    pod.touch("a.unready");
    pod.until("/status/containerStatuses/0/ready", false);

    pod.touch("b.exit");
    pod.until("/status/containerStatuses/1/restartCount", 1);

    // A shorter grace period also applies to the stop in flight.
    pod.remove();
}

fn post_start_delays_readiness_and_later_containers(world: &World) {
    let mut hooked = container("b");
    hooked["readinessProbe"] = Value::Null;
    hooked["lifecycle"] = json!({"postStart": blocking_hook("b")});
    let pod =
        TestPod::create(world, "post-start", json!({"containers": [container("a"), hooked, container("c")]}));
    pod.until_file("b.hook");
    pod.until_file("b.up");

    pod.until("/status/containerStatuses/0/ready", true);
    pod.touch("a.unready");
    pod.until("/status/containerStatuses/0/ready", false);
    assert_eq!(pod.field("/status/phase"), "Pending");

    // The deletion interrupts the hook, which must not count as its success.
    pod.delete();
    pod.until_file("b.term");
    pod.until("/status/containerStatuses/1/state/waiting", Value::Null);
    assert_eq!(pod.field("/status/containerStatuses/1/ready"), false);

    pod.remove();
    assert!(!pod.file("c.up").exists());
}

fn stalled_start_delays_no_probe_or_stop(world: &World) {
    // A FUSE mount without a daemon blocks every call until its descriptor is closed.
    let script = "mkdir /tmp/silent; exec 3<>/dev/fuse
        mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 silent /tmp/silent; echo mounted; exec sleep 9999";
    let stall = world.host(NODE).spawn(["sh", "-ec", script]).unwrap();
    world.until("the volume is stalled", || stall.stdout().contains("mounted"));

    let mut blocked = container("b");
    blocked["volumeMounts"] = json!([{"name": "silent", "mountPath": "/v"}]);
    let volume = json!({"name": "silent", "hostPath": {"path": "/tmp/silent/data"}});
    let pod = TestPod::create(
        world,
        "stalled",
        json!({"containers": [container("a"), blocked], "volumes": [volume]}),
    );

    pod.until("/status/containerStatuses/0/ready", true);
    pod.touch("a.unready");
    pod.until("/status/containerStatuses/0/ready", false);

    pod.delete();
    pod.until_file("a.term");

    sh(world, NODE, "umount -cil /tmp/silent");
    stall.signal(Signal::SIGKILL).unwrap();
    pod.remove();
}

fn container_that_cannot_start_delays_no_other(world: &World) {
    let mut waiting = container("a");
    waiting["envFrom"] = json!([{"configMapRef": {"name": "late"}}]);
    let pod = TestPod::create(world, "waiting", json!({"containers": [waiting, container("b")]}));

    pod.until("/status/containerStatuses/0/state/waiting/reason", "CreateContainerConfigError");
    pod.until("/status/containerStatuses/1/ready", true);
    assert_eq!(pod.field("/status/phase"), "Pending");

    world.apply(0, &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "late"}}));
    pod.until("/status/phase", "Running");
    assert_eq!(pod.field("/status/containerStatuses/0/restartCount"), 0);
    pod.remove();
}

fn hooks_run_at_once_and_sidecars_stop_last(world: &World) {
    let mut hooked = container("a");
    hooked["lifecycle"] = json!({"preStop": blocking_hook("a")});
    let mut sidecar = container("s");
    sidecar["restartPolicy"] = json!("Always");
    sidecar["lifecycle"] = json!({"preStop": blocking_hook("s")});
    sidecar["livenessProbe"] = probe_failing_on_file("s.hook");
    let spec = json!({"initContainers": [sidecar], "containers": [hooked, container("b")]});
    let pod = TestPod::start(world, "pre-stop", spec);

    pod.touch("s.continue");
    pod.delete();
    for file in ["a.hook", "s.hook", "b.term"] {
        pod.until_file(file);
    }

    pod.touch("b.exit");
    pod.until("/status/containerStatuses/1/state/terminated/exitCode", 0);
    assert!(!pod.file("a.term").exists());

    pod.touch("a.continue");
    pod.until_file("a.term");
    pod.touch("s.unready");
    pod.until("/status/initContainerStatuses/0/ready", false);
    assert!(!pod.file("s.term").exists());

    pod.touch("a.exit");
    pod.until_file("s.term");
    pod.remove();
    assert_eq!(std::fs::read_to_string(pod.file("s.hook")).unwrap(), "ran\n");
}

fn terminating_pod_serves_until_another_is_ready(world: &World) {
    let old_pod = TestPod::start(world, "last", json!({"containers": [container("a")]}));
    let cluster_wide_ip = apply_service(world, "last", json!({}));
    let local_ip =
        apply_service(world, "local", json!({"selector": {"app": "last"}, "internalTrafficPolicy": "Local"}));
    apply_service(world, "headless", json!({"selector": {"app": "last"}, "clusterIP": "None"}));
    world.apply(0, &ingress("last", json!({}), json!([])));

    let through_ingress = || curl_outside(world, "10.77.0.11", "http://last.test/");
    world.until("the Ingress responds", || through_ingress() == "last\n");
    world.until("the pod has a name", || resolves(world, "headless"));

    old_pod.delete();
    old_pod.until_file("a.term");
    world.until("DNS lists only ready pods", || !resolves(world, "headless"));
    assert_eq!(responders(world, 0, &cluster_wide_ip), ["last"]);
    assert_eq!(through_ingress(), "last\n");

    let new_pod = TestPod::start(world, "next", json!({"containers": [container("a")], "nodeName": "host3"}));
    sh(world, 0, "skein label --overwrite pod next app=last");
    world.until("the ready pod takes over", || responders(world, NODE, &cluster_wide_ip) == ["next"]);
    world.until("also behind the Ingress", || (0..4).all(|_| through_ingress() == "next\n"));
    assert_eq!(responders(world, NODE, &local_ip), ["last"]);

    old_pod.touch("a.unready");
    world.until("an unready pod gets nothing", || responders(world, NODE, &local_ip) == ["nobody"]);

    sh(world, 0, "skein label service last service.kubernetes.io/service-proxy-name=other");
    world.until("another proxy's Service is not routed", || {
        responders(world, 0, &cluster_wide_ip) == ["nobody"]
    });
    old_pod.remove();
    new_pod.remove();
}

fn sidecar_ports_are_published(world: &World) {
    let mut sidecar = container("s");
    sidecar["restartPolicy"] = json!("Always");
    sidecar["ports"] = json!([{"name": "web", "containerPort": 8080, "hostPort": 8099}]);
    let mut spec = json!({"initContainers": [sidecar], "containers": [container("a")]});
    let pod = TestPod::start(world, "sidecar", spec.clone());

    let service_ip = apply_service(world, "sidecar", json!({"ports": [{"port": 80, "targetPort": "web"}]}));
    for address in [service_ip, format!("{}:8099", world.host(NODE).address())] {
        world.until(&address, || responders(world, 0, &address) == ["sidecar"]);
    }

    spec["nodeName"] = json!("");
    spec["nodeSelector"] = json!({"kubernetes.io/hostname": world.host(NODE).name()});
    let rival = TestPod::create(world, "rival", spec);
    rival.until("/status/conditions/0/reason", "Unschedulable");
    rival.remove();
    pod.remove();
}

fn probes_follow_redirects(world: &World) {
    // The server redirects to /health/, which does not exist.
    let mut server = container("a");
    server["command"] = json!(["sh", "-c", "busybox mkdir /tmp/health; exec httpd -f -p 8080 -h /tmp"]);
    server["readinessProbe"] = json!({"httpGet": {"path": "/health", "port": 8080}, "periodSeconds": 1});
    let pod = TestPod::create(world, "redirect", json!({"containers": [server]}));

    world.until("the target's status is reported", || {
        sh(world, 0, "skein events").contains("Readiness probe failed: HTTP status 404")
    });
    assert!(!pod.is_ready());

    sh(world, 0, "skein annotate pod redirect skein.dev/follow-probe-redirects=false");
    pod.until("/status/containerStatuses/0/ready", true);
    pod.remove();
}

fn rejected_pods_have_the_kubelets_reasons(world: &World) {
    let sysctl = |name, value| json!({"securityContext": {"sysctls": [{"name": name, "value": value}]}});

    for (name, mut spec, reason) in [
        ("windows", json!({"os": {"name": "windows"}}), "PodOSNotSupported"),
        ("too-large", sysctl("kernel.msgmax", "10000000000"), "SysctlForbidden"),
        ("unknown", sysctl("net.ipv4.unknown", "1"), "SysctlForbidden"),
        ("node-wide", sysctl("vm.unknown", "1"), "SysctlForbidden"),
    ] {
        spec["containers"] = json!([container("a")]);
        let pod = TestPod::create(world, name, spec);

        pod.until("/status/reason", reason);
        assert_eq!(pod.field("/status/phase"), "Failed");
        pod.remove();
    }
}

fn terminating_peer_keeps_its_name_until_node_loss(world: &World) {
    let spec = json!({"containers": [container("a")], "hostname": "one", "subdomain": "peer"});
    let pod = TestPod::start(world, "peer", spec);
    apply_service(world, "peer", json!({"clusterIP": "None", "publishNotReadyAddresses": true}));
    let address = apply_service(
        world,
        "any-peer",
        json!({"selector": {"app": "peer"}, "publishNotReadyAddresses": true}),
    );

    pod.delete();
    pod.until_file("a.term");

    // The next agent continues both the stop and the probes.
    std::fs::remove_file(pod.file("a.term")).unwrap();
    world.host(NODE).kill_agent(Signal::SIGKILL).unwrap();
    pod.until_file("a.term");
    pod.touch("a.unready");
    pod.until("/status/containerStatuses/0/ready", false);

    assert!(resolves(world, "one.peer"));
    assert_eq!(responders(world, 0, &address), ["one"]);

    world.host(NODE).kill(KillMode::Silent).unwrap();
    world.until("a dead node's pod has no name", || !resolves(world, "one.peer"));
}

fn container(name: &str) -> Value {
    let is_ready = format!("test -e /v/{name}.up -a ! -e /v/{name}.unready");

    json!({
        "name": name, "image": "small:1", "command": ["sh", "-c", SERVER, name],
        "volumeMounts": [{"name": "v", "mountPath": "/v"}],
        "readinessProbe": probe(&is_ready),
    })
}

fn probe(script: &str) -> Value {
    json!({"exec": {"command": ["sh", "-c", script]}, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 1})
}

fn probe_failing_on_file(file: &str) -> Value {
    probe(&format!("test ! -e /v/{file}"))
}

fn blocking_hook(container: &str) -> Value {
    let script = "echo ran >>/v/$0.hook; until test -e /v/$0.continue; do sleep 0.2; done";

    json!({"exec": {"command": ["sh", "-c", script, container]}})
}

/// The pods that respond to twenty connections from a node.
fn responders(world: &World, node: usize, address: &str) -> Vec<String> {
    let script = format!("(curl -s -m 10 --fail-early '{address}/?[1-20]' || echo nobody) | sort -u");

    sh(world, node, &script).lines().map(String::from).collect()
}

fn resolves(world: &World, name: &str) -> bool {
    !sh(world, 0, &format!("dig +short @10.43.0.10 {name}.default.svc.cluster.local")).is_empty()
}

/// A pod whose volume `v` the test can read and write.
struct TestPod<'a> {
    world: &'a World,
    name: &'a str,
}

impl<'a> TestPod<'a> {
    fn create(world: &'a World, name: &'a str, mut spec: Value) -> TestPod<'a> {
        let mut volumes = spec["volumes"].as_array().cloned().unwrap_or_default();
        volumes.push(
            json!({"name": "v", "hostPath": {"path": format!("/srv/{name}"), "type": "DirectoryOrCreate"}}),
        );
        spec["volumes"] = json!(volumes);
        spec["terminationGracePeriodSeconds"] = json!(3600);
        if spec["nodeName"].is_null() {
            spec["nodeName"] = json!(world.host(NODE).name());
        }

        let metadata = json!({"name": name, "labels": {"app": name}});
        world.apply(0, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}));
        TestPod { world, name }
    }

    /// Creates the pod, and waits until it is ready.
    fn start(world: &'a World, name: &'a str, spec: Value) -> TestPod<'a> {
        let pod = TestPod::create(world, name, spec);
        world.until(&format!("{name} is ready"), || pod.is_ready());
        pod
    }

    fn path(&self) -> String {
        format!("{PODS}/{}", self.name)
    }

    fn field(&self, pointer: &str) -> Value {
        let pod = self.world.api(0).get(&self.path()).unwrap_or_default();
        pod.pointer(pointer).cloned().unwrap_or_default()
    }

    fn is_ready(&self) -> bool {
        let conditions = self.field("/status/conditions");
        conditions
            .as_array()
            .into_iter()
            .flatten()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    }

    fn until(&self, pointer: &str, expected: impl Into<Value>) {
        let expected = expected.into();
        self.world
            .until(&format!("{pointer} of {} is {expected}", self.name), || self.field(pointer) == expected);
    }

    fn file(&self, name: &str) -> PathBuf {
        self.world.host(NODE).srv_path().join(self.name).join(name)
    }

    fn touch(&self, name: &str) {
        std::fs::write(self.file(name), "").unwrap();
    }

    fn until_file(&self, name: &str) {
        self.world.until(&format!("{} has written {name}", self.name), || self.file(name).exists());
    }

    fn delete(&self) {
        self.world.api(0).delete(&self.path()).unwrap();
    }

    /// Deletes the pod with a short grace period, and waits until its node has removed it.
    fn remove(&self) {
        self.world.api(0).delete(&format!("{}?gracePeriodSeconds=1", self.path())).unwrap();
        self.until("/metadata", Value::Null);
    }
}
