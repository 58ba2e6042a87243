//! kubectl's exec, cp and port-forward to pods on other nodes, over WebSocket and SPDY.

use std::io::{Read, Write};
use std::time::Duration;

use testbed::Output;

use crate::support::world::{World, pod};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The command line of kubectl over WebSocket or SPDY.
fn kubectl_command<'a>(websocket: bool, words: &[&'a str]) -> Vec<&'a str> {
    let switches = if websocket {
        ["KUBECTL_REMOTE_COMMAND_WEBSOCKETS=true", "KUBECTL_PORT_FORWARD_WEBSOCKETS=true"]
    } else {
        ["KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false", "KUBECTL_PORT_FORWARD_WEBSOCKETS=false"]
    };

    let kubectl = ["kubectl", "--kubeconfig", "/srv/kubeconfig", "--cache-dir", "/tmp/kube"];
    [&["env"], &switches[..], &kubectl, words].concat()
}

/// A pod on another node than kubectl, which listens only on localhost.
fn start_remote_pod(world: &World, name: &str) {
    let mut remote_pod = pod(name, "httpd -f -p 127.0.0.1:8080 -h /www", "Always");
    remote_pod["spec"]["nodeName"] = "host2".into();
    world.apply(0, &remote_pod);
    world.until("the pod runs", || world.pod_phase(0, name) == "Running");
}

pub fn kubectl_exec_and_cp_cross_nodes(world: &World) {
    start_remote_pod(world, "talk");

    for websocket in [true, false] {
        let run = |words: &[&str]| world.host(0).run(kubectl_command(websocket, words)).unwrap();
        let exec_output = run(&["exec", "talk", "--", "sh", "-c", "echo out; echo err >&2; exit 3"]);
        assert_eq!(exec_output.stdout, "out\n");
        assert!(
            exec_output.stderr.contains("err\n") && exec_output.stderr.contains("exit code 3"),
            "{}",
            exec_output.stderr
        );

        let cat = kubectl_command(websocket, &["exec", "-i", "talk", "--", "cat"]);
        assert_eq!(world.host(0).command(cat).stdin("in").run_ok().unwrap(), "in");

        let assert_refused = |output: Output, why: &str| {
            assert!(!output.success() && output.stderr.contains(why), "{}", output.stderr);
            assert_eq!(
                output.stderr.trim().lines().count(),
                1,
                "the error is printed once: {}",
                output.stderr
            );
        };
        assert_refused(
            run(&["exec", "talk", "-c", "none", "--", "true"]),
            "container none is not valid for pod talk",
        );
        assert_refused(run(&["exec", "nobody", "--", "true"]), "pods \"nobody\" not found");
        assert!(run(&["exec", "talk", "--", "nosuch"]).stderr.contains("exit code 127"));

        // A copy of 3 MiB, there and back.
        let file: Vec<u8> = (0..3u32 << 18).flat_map(|n| n.to_le_bytes()).collect();
        std::fs::write(world.host(0).srv_path().join("there"), &file).unwrap();
        run(&["cp", "/srv/there", "talk:/there"]).ok().unwrap();
        run(&["cp", "talk:/there", "/srv/back"]).ok().unwrap();
        assert!(
            std::fs::read(world.host(0).srv_path().join("back")).unwrap() == file,
            "it came back changed"
        );

        // A command outlives its client.
        let processes = || world.run(0, &["skein", "exec", "talk", "--", "ps"]);
        let script = format!(
            "until test -e /tmp/{websocket}; do sleep 0.1; done; echo late && touch /tmp/done-{websocket}"
        );
        let client = world
            .host(0)
            .spawn(kubectl_command(websocket, &["exec", "talk", "--", "sh", "-c", &script]))
            .unwrap();
        world.until("it runs", || processes().contains("until test"));
        drop(client);

        run(&["exec", "talk", "--", "touch", &format!("/tmp/{websocket}")]).ok().unwrap();
        world.until("it finishes without its client", || {
            run(&["exec", "talk", "--", "test", "-e", &format!("/tmp/done-{websocket}")]).success()
        });

        let words = kubectl_command(websocket, &["exec", "talk", "--", "echo", "one of many"]);
        let at_once = if websocket { 20 } else { 10 };
        let processes_at_once: Vec<_> = (0..at_once).map(|_| world.host(0).spawn(&words).unwrap()).collect();
        for process in processes_at_once {
            assert_eq!(process.wait(TIMEOUT).unwrap().ok().unwrap(), "one of many\n");
        }
    }

    world.run(0, &["skein", "delete", "pod", "talk"]);
}

pub fn kubectl_port_forward_reaches_pod_localhost(world: &World) {
    start_remote_pod(world, "forward");

    for websocket in [true, false] {
        let words = kubectl_command(websocket, &["port-forward", "forward", ":8080", ":8081"]);
        let forwarding = world.host(0).spawn(words).unwrap();
        let port = |to: &str| {
            let text = forwarding.stdout();
            let line = text.lines().find(|line| line.ends_with(to) && line.contains("127.0.0.1"))?;
            line.split([':', ' ']).find_map(|word| word.parse::<u16>().ok())
        };

        world.until("both ports are forwarded", || port("-> 8080").is_some() && port("-> 8081").is_some());
        let connect = |to| {
            let address = ([127, 0, 0, 1], port(to).unwrap()).into();
            let stream = world.host(0).connect(address, TIMEOUT).unwrap().unwrap();
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            stream
        };

        let mut streams: Vec<_> = (0..10).map(|_| connect("-> 8080")).collect();
        for stream in streams.iter_mut().rev() {
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).unwrap();
            assert!(text.ends_with("hello\n"), "{text}");
        }

        let mut received = Vec::new();
        // Whether the connection is closed or reset depends on kubectl.
        let _ = connect("-> 8081").read_to_end(&mut received);
        assert_eq!(received, b"");

        world.until("kubectl prints the reason", || {
            forwarding.stderr().contains("cannot connect to localhost:8081 in the pod: Connection refused")
        });
    }

    world.run(0, &["skein", "delete", "pod", "forward"]);
}
