//! skein's interactive commands, used on pods of another node.

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::wire::End;

use crate::support::shell::kubectl;
use crate::support::world::{World, pod};

/// Places the pod on the third node. The commands run on the first.
fn start_remote_pod(world: &World, name: &str, line: &str, change: impl Fn(&mut serde_json::Value)) {
    let mut document = pod(name, line, "Never");
    document["spec"]["nodeName"] = json!("host3");
    change(&mut document);
    world.apply(0, &document);
    world.until("it runs", || world.pod_phase(0, name) == "Running");
}

pub fn cp_port_forward_and_attach_cross_nodes(world: &World) {
    // It listens only on the pod's loopback interface.
    start_remote_pod(
        world,
        "reached",
        "httpd -p 127.0.0.1:8080 -h /www; read line; echo got $line; exit 7",
        |document| {
            document["spec"]["containers"][0]["stdin"] = json!(true);
            document["spec"]["containers"][0]["stdinOnce"] = json!(true);
        },
    );

    let script = "set -e; cd $(mktemp -d); mkdir -p a/b; echo one > a/b/c; ln -s c a/b/link; head -c 300000 /dev/urandom > big
        skein cp a reached:/tmp/new; skein cp big reached:/tmp; skein cp reached:/tmp/big back; cmp big back
        skein cp reached:/tmp/new . 2>&1; cat new/b/c; skein exec reached readlink /tmp/new/b/link
        ! skein cp reached:/none there";
    let output = world.run(0, &["sh", "-c", script]);
    assert!(output.contains("one\nc\n") && output.contains("link: not a regular file"), "{output}");

    let forward = world.host(0).spawn(["skein", "port-forward", "pod/reached", ":8080"]).unwrap();
    world.until("it listens", || forward.stdout().contains(" -> 8080\n"));

    let output = forward.stdout();
    let address = output.trim_start_matches("Forwarding from ").split(' ').next().unwrap();
    for _ in 0..3 {
        assert!(world.run(0, &["curl", "-s", &format!("http://{address}/")]).contains("hello"));
    }

    forward.signal(Signal::SIGINT).unwrap();
    let session = world.host(0).spawn(["skein", "exec", "-t", "reached", "--", "sleep", "4321"]).unwrap();
    let is_running = || world.run(0, &["skein", "exec", "reached", "ps"]).contains("sleep 4321");
    world.until("it runs", is_running);
    session.signal(Signal::SIGKILL).unwrap();
    world.until("its terminal is hung up", || !is_running());

    let attach = world.host(0).command(["skein", "attach", "-i", "reached"]).stdin("two\n").run().unwrap();
    assert_eq!((attach.stdout.as_str(), attach.end), ("got two\n", End::Code(7)), "{}", attach.stderr);

    let error = world.fails(0, &["skein", "attach", "reached"]);
    assert!(error.contains("not running"), "{error}");
}

/// Such pods respond from the node's own address.
pub fn node_port_reaches_host_network_pods(world: &World) {
    start_remote_pod(world, "on-host", "httpd -f -p 8765 -h /www", |document| {
        document["metadata"]["labels"] = json!({"app": "on-host"});
        document["spec"]["hostNetwork"] = json!(true);
    });

    world.apply(
        0,
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "on-host"}, "spec": {
            "type": "NodePort", "selector": {"app": "on-host"}, "ports": [{"port": 80, "targetPort": 8765, "nodePort": 30765}],
        }}),
    );

    for (kind, name) in [("pods", "http:on-host:8765"), ("services", "on-host"), ("services", "on-host:80")] {
        let path = format!("/api/v1/namespaces/default/{kind}/{name}/proxy/");
        world.until("it responds through the API's proxy", || {
            kubectl(world, &["get", "--raw", &path], "").1.contains("hello")
        });
    }

    for host in 0..3 {
        let address = format!("{}:30765", world.host(host).address());
        world.until("it answers", || world.http(&address).is_some_and(|text| text.contains("hello")));
    }
}

pub fn kubectl_run_debug_and_explain(world: &World) {
    let line = "read line; echo got $line; exit 4";
    let words = ["run", "once", "-i", "--rm", "--image=small:1", "--restart=Never", "--", "sh", "-c", line];
    let (code, output) = kubectl(world, &words, "three\n");
    assert!(
        code == 4 && output.contains("got three") && !output.contains("couldn't attach"),
        "{code}: {output}"
    );

    start_remote_pod(world, "bare", "exec sleep 1000", |_| {});

    let words = [
        "debug",
        "bare",
        "-i",
        "--image=small:1",
        "--target=c",
        "--profile=general",
        "--",
        "sh",
        "-c",
        "read line; ps; echo got $line",
    ];

    let (code, output) = kubectl(world, &words, "four\n");
    assert!(code == 0 && output.contains("sleep 1000") && output.contains("got four"), "{code}: {output}");

    let (code, output) = kubectl(world, &["explain", "deployment.spec.template.spec", "--recursive"], "");
    assert!(code == 0 && output.contains("containerPort\t<integer> -required-"), "{output}");
}
