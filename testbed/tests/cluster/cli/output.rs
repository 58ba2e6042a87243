//! CLI output, including watches and color, and every type of patch.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::wire::End;

use crate::support::cases::{cases, run_in_order};
use crate::support::world::{World, pod, web_deployment};

const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn config_map(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

/// The pod runs on the second host, and the command on the first.
fn logs_follow_across_nodes_until_the_pod_exits(world: &World) {
    let line = "echo one; while ! [ -e /tmp/go ]; do sleep 0.05; done; echo two; while ! [ -e /tmp/end ]; do sleep 0.05; done";
    let mut talker = pod("talker", line, "Never");
    talker["spec"]["nodeName"] = json!("host2");
    world.apply(0, &talker);
    world.until("the pod runs", || world.pod_phase(0, "talker") == "Running");

    let cli = world.host(0).spawn(["skein", "logs", "-f", "talker"]).unwrap();
    let address = "http://skein/api/v1/namespaces/default/pods/talker/log?follow=true";
    let curl = ["curl", "-sSN", "--unix-socket", "/run/skein/agent.sock", address];
    let api_client = world.host(0).spawn(curl).unwrap();
    let both_show = |text: &str| {
        world.until("both show it", || cli.stdout() == text && api_client.stdout() == text);
    };
    both_show("one\n");

    world.run(0, &["skein", "exec", "talker", "--", "touch", "/tmp/go"]);
    both_show("one\ntwo\n");
    assert_eq!(world.run(0, &["skein", "logs", "talker"]), "one\ntwo\n", "without -f it does not wait");

    world.run(0, &["skein", "exec", "talker", "--", "touch", "/tmp/end"]);
    for process in [cli, api_client] {
        let output = process.wait(EXIT_TIMEOUT).unwrap();
        assert!(output.success() && output.stdout == "one\ntwo\n", "{output:?}");
    }
}

/// An agent's exit must not look like the container's exit.
fn an_interrupted_log_stream_is_an_error(world: &World) {
    let mut steady_pod = pod("steady", "echo one; exec sleep 1000", "Never");
    steady_pod["spec"]["nodeName"] = json!("host2");
    world.apply(0, &steady_pod);
    world.until("the pod runs", || world.pod_phase(0, "steady") == "Running");

    let logs = world.host(0).spawn(["skein", "logs", "-f", "steady"]).unwrap();
    world.until("it shows it", || logs.stdout() == "one\n");
    world.host(1).kill_agent(Signal::SIGKILL).unwrap();
    let output = logs.wait(EXIT_TIMEOUT).unwrap();
    assert!(output.end == End::Code(1) && output.stderr.contains("c is still running"), "{output:?}");
}

fn watch_prints_changes_until_interrupted(world: &World) {
    world.apply(0, &config_map("old", json!({"a": "1"})));
    let watch = world.host(1).spawn(["skein", "get", "configmaps", "-w"]).unwrap();
    let names = world.host(1).spawn(["skein", "get", "configmaps", "-w", "-o", "name"]).unwrap();

    // Name and number of entries; the last column is the age.
    let printed_rows = || -> Vec<(String, String)> {
        let text = watch.stdout();
        let words = text.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
        words.map(|words| (words[0].to_owned(), words[1].to_owned())).collect()
    };

    let mut expected = vec![("kube-root-ca.crt", "1"), ("old", "1")];
    let until_seen = |expected: &[(&str, &str)]| {
        let expected: Vec<(String, String)> =
            expected.iter().map(|(name, count)| ((*name).to_owned(), (*count).to_owned())).collect();
        let lines: String = expected.iter().map(|(name, _)| format!("configmap/{name}\n")).collect();
        world.until("the watch shows it", || printed_rows() == expected && names.stdout() == lines);
    };

    until_seen(&expected);
    assert!(watch.stdout().starts_with("NAME"), "{}", watch.stdout());

    world.apply(0, &config_map("new", json!({"a": "1"})));
    expected.push(("new", "1"));
    until_seen(&expected);

    world.apply(0, &config_map("new", json!({"a": "1", "b": "2"})));
    expected.push(("new", "2"));
    until_seen(&expected);

    world.run(0, &["skein", "delete", "configmap", "new"]);
    expected.push(("new", "2"));
    until_seen(&expected);

    // A shell reports this as exit code 130.
    for process in [watch, names] {
        process.signal(Signal::SIGINT).unwrap();
        let output = process.wait(EXIT_TIMEOUT).unwrap();
        assert_eq!((output.end, output.stderr.as_str()), (End::Signal(Signal::SIGINT as i32), ""));
    }
}

fn get_prints_every_output_format(world: &World) {
    let plain = world.run(0, &["skein", "get", "pod", "talker"]);
    let wide = world.run(0, &["skein", "get", "pod", "talker", "-o", "wide"]);
    let address = world.get(0, "pod", "talker")["status"]["podIP"].as_str().unwrap().to_owned();
    for (header, value) in [("NODE", "host2"), ("IP", address.as_str())] {
        let column = |text: &str, row: usize, word: &str| {
            text.lines().nth(row).unwrap().split_whitespace().any(|candidate| candidate == word)
        };
        assert!(column(&wide, 0, header) && column(&wide, 1, value), "{wide}");
        assert!(!column(&plain, 0, header) && !column(&plain, 1, value), "{plain}");
    }

    let json = world.get(0, "configmap", "old");
    let yaml = world.run(1, &["skein", "get", "configmap", "old", "-o", "yaml"]);

    for line in ["apiVersion: v1", "kind: ConfigMap", "data:", "  a: '1'", "  name: old"] {
        assert!(yaml.lines().any(|candidate| candidate == line), "{line}: {yaml}");
    }

    assert!(yaml.contains(&format!("  uid: {}\n", json["metadata"]["uid"].as_str().unwrap())), "{yaml}");
    assert_eq!(
        world.run(1, &["skein", "get", "configmaps,pods", "-o", "name"]),
        "configmap/kube-root-ca.crt\nconfigmap/old\npod/talker\n"
    );
}

fn describe_shows_replica_sets_and_events(world: &World) {
    world.apply(0, &web_deployment("web", 2));
    world.until("it is rolled out", || world.running_pod_nodes(0, "web").len() == 2);
    world.until("the deployment knows", || world.get(0, "deployment", "web")["status"]["readyReplicas"] == 2);

    let set = world.get_list(0, "replicasets")[0]["metadata"]["name"].as_str().unwrap().to_owned();
    let text = world.run(1, &["skein", "describe", "deployment", "web"]);
    for words in [
        "Name:                   web\n".to_owned(),
        "Selector:               app=web\n".to_owned(),
        "2 desired | 2 updated | 2 total | 2 available | 0 unavailable\n".to_owned(),
        "Image:        small:1\n".to_owned(),
        "MinimumReplicasAvailable".to_owned(),
        format!("NewReplicaSet:   {set} (2/2 replicas created)\n"),
        format!("Scaled up replica set {set} from 0 to 2"),
    ] {
        assert!(text.contains(&words), "{words}: {text}");
    }

    world.run(0, &["skein", "delete", "deployment", "web"]);
}

/// `script` runs a command on a pseudo-terminal of its own.
fn color_is_used_only_on_terminals(world: &World) {
    let mut invalid_map = config_map("odd", json!({}));
    invalid_map["bogus"] = json!(1);
    std::fs::write(world.host(0).srv_path().join("odd.json"), invalid_map.to_string()).unwrap();

    let lines = [
        "skein get pod nobody",
        "skein get pod nobody nowhere",
        "skein apply --validate=warn -f /srv/odd.json",
    ];

    let cases = [(None, true), (Some(""), true), (Some("1"), false)];
    for (line, word) in lines.into_iter().zip(["error:", "error:", "Warning:"]) {
        let color = if word == "error:" { "31" } else { "33" };
        let colored = format!("\u{1b}[{color}m{word}\u{1b}[0m ");
        for (no_color, has_color) in cases {
            let mut command = world.host(0).command(["script", "-qec", line, "/dev/null"]);
            if let Some(value) = no_color {
                command = command.env("NO_COLOR", value);
            }

            let output = command.run().unwrap().stdout;
            let lines: Vec<&str> = output.lines().filter(|line| line.contains(word)).collect();
            let prefix = if has_color { colored.as_str() } else { word };
            let matches = !lines.is_empty() && lines.iter().all(|line| line.starts_with(prefix));
            assert!(
                matches && has_color == output.contains('\u{1b}'),
                "{line}, NO_COLOR {no_color:?}: {output:?}"
            );
        }

        let output = world.host(0).run(line.split(' ')).unwrap();
        assert!(output.stderr.starts_with(word) && !output.stderr.contains('\u{1b}'), "{output:?}");
    }
}

fn every_patch_type_is_applied(world: &World) {
    // A follower.
    let api = world.api(1);
    api.post(MAPS, &config_map("p", json!({"a": "1", "b": "2"}))).unwrap();

    let path = format!("{MAPS}/p");
    let data = || api.get(&path).unwrap()["data"].clone();

    let patch = |kind: &str, body: Value| {
        api.request("PATCH", &path, &format!("application/{kind}"), &body.to_string())
    };
    let response = patch(
        "json-patch+json",
        json!([
            {"op": "test", "path": "/data/a", "value": "1"},
            {"op": "replace", "path": "/data/a", "value": "3"},
            {"op": "remove", "path": "/data/b"},
            {"op": "add", "path": "/metadata/labels", "value": {"x/y": "z"}},
            {"op": "copy", "from": "/data/a", "path": "/data/c"},
        ]),
    );

    let response = response.unwrap();
    assert_eq!(response["data"], json!({"a": "3", "c": "3"}));
    assert_eq!(response, api.get(&path).unwrap(), "the response is the stored object");

    let failure = patch(
        "json-patch+json",
        json!([{"op": "replace", "path": "/data/a", "value": "9"}, {"op": "test", "path": "/data/c", "value": "4"}]),
    );
    assert!(failure.unwrap_err().to_string().starts_with("422"), "the test operation fails");
    assert_eq!(data(), json!({"a": "3", "c": "3"}), "no operation was applied");

    let response = patch(
        "merge-patch+json",
        json!({"data": {"a": null, "d": "5"}, "metadata": {"labels": {"x/y": null, "k": "v"}}}),
    );
    let response = response.unwrap();
    assert_eq!(
        (&response["data"], &response["metadata"]["labels"]),
        (&json!({"c": "3", "d": "5"}), &json!({"k": "v"}))
    );
    assert_eq!(response, api.get(&path).unwrap());
}

/// Two containers, each with an image and variables.
fn two_containers(first: (&str, Value), second: (&str, Value)) -> Value {
    let mut deployment = web_deployment("two", 1);
    let spec = &mut deployment["spec"]["template"]["spec"];
    spec["containers"][0]["image"] = json!(first.0);
    spec["containers"][0]["env"] = first.1;

    let container = json!({"name": "d", "image": second.0, "command": ["sleep", "1000"], "env": second.1});
    spec["containers"].as_array_mut().unwrap().push(container);
    deployment
}

fn kubectl_changes_one_of_two_containers(world: &World) {
    world.run(0, &["skein", "image", "load", "--name", "small:2", "/srv/small.tar"]);
    world.write_kubeconfig();

    let apply = |document: &Value| {
        let line =
            ["kubectl", "--kubeconfig", "/srv/kubeconfig", "--cache-dir", "/tmp/kube", "apply", "-f", "-"];
        world.host(0).command(line).stdin(document.to_string()).run_ok().unwrap()
    };

    let env = |pairs: &[(&str, &str)]| -> Value {
        pairs.iter().map(|(name, value)| json!({"name": name, "value": value})).collect()
    };
    let initial = env(&[("A", "1"), ("B", "2")]);
    let unchanged = env(&[("A", "one")]);
    assert_eq!(
        apply(&two_containers(("small:1", unchanged.clone()), ("small:1", initial))),
        "deployment.apps/two created\n"
    );

    // A field of another writer, which kubectl must preserve.
    let path = "/apis/apps/v1/namespaces/default/deployments/two";
    let patch = json!([{"op": "add", "path": "/spec/template/spec/containers/0/env/-", "value": {"name": "THEIRS", "value": "3"}}]);
    world.api(1).request("PATCH", path, "application/json-patch+json", &patch.to_string()).unwrap();
    let second = two_containers(("small:1", unchanged), ("small:2", env(&[("A", "9"), ("C", "4")])));
    assert_eq!(apply(&second), "deployment.apps/two configured\n");

    let containers = world.get(0, "deployment", "two")["spec"]["template"]["spec"]["containers"].clone();
    let field_of = |index: usize, field: &str| containers[index][field].clone();
    assert_eq!(containers.as_array().unwrap().len(), 2);
    assert_eq!((field_of(0, "name"), field_of(0, "image")), (json!("c"), json!("small:1")));
    assert_eq!(field_of(0, "env"), env(&[("A", "one"), ("THEIRS", "3")]));
    assert_eq!((field_of(1, "name"), field_of(1, "image")), (json!("d"), json!("small:2")));
    assert_eq!(field_of(1, "command"), json!(["sleep", "1000"]));
    assert_eq!(field_of(1, "env"), env(&[("A", "9"), ("C", "4")]));

    world.until("the new template runs", || {
        let pods = world.get_list(0, "pods");
        let mut pods = pods.iter().filter(|pod| pod["metadata"]["labels"]["app"] == "two");
        pods.next().is_some_and(|pod| {
            pod["status"]["phase"] == "Running" && pod["spec"]["containers"][1]["image"] == "small:2"
        }) && pods.next().is_none()
    });

    let name = world.pod_names(0, "two")[0].clone();
    let variables = world.run(0, &["skein", "exec", &name, "-c", "d", "--", "sh", "-c", "echo $A$B$C"]);
    assert_eq!(variables, "94\n");
}

/// Covers a pipe without a reader, as after `| head`, and closed descriptors.
fn closed_output_ends_a_command_quietly(world: &World) {
    world.apply(0, &pod("chatty", "while :; do echo line; sleep 0.05; done", "Never"));
    world.until("the pod runs", || world.pod_phase(0, "chatty") == "Running");

    let pipe = "mkfifo /tmp/gone; exec 3<>/tmp/gone 4>/tmp/gone 3<&-; rm /tmp/gone";
    for args in [
        "--help",
        "version",
        "get pods",
        "get pods -w",
        "get pods -o yaml",
        "describe pod chatty",
        "logs -f chatty",
        "exec chatty -- echo a",
        "events",
        "image ls",
        "node ls",
        "cluster status",
        "token create",
        "kubeconfig",
        "scale deployment/none --replicas=1",
    ] {
        let fails = args.contains("none");
        for redirection in [">&4", ">&4 2>&4", "<&- >&- 2>&-"] {
            if redirection.contains(">&-") && (args.contains("-f") || args.contains("-w")) {
                continue;
            }

            let line = format!("{pipe}; timeout 20 skein {args} {redirection}");
            let output = world.host(0).run(["sh", "-c", &line]).unwrap();
            assert_eq!(output.success(), !fails, "{args} {redirection}: {output:?}");
            assert!(fails || output.stderr.is_empty(), "{args} {redirection}: {output:?}");
        }
    }

    let error = world.fails(0, &["sh", "-c", "skein get pods >/dev/full"]);
    assert!(error.contains("cannot write the output: no storage space"), "{error}");

    world.run(0, &["skein", "delete", "pod", "chatty", "--force"]);
}

#[test]
fn output_watches_and_patches() {
    let world = World::cluster(2, "commands");

    run_in_order(cases![
        logs_follow_across_nodes_until_the_pod_exits(&world),
        watch_prints_changes_until_interrupted(&world),
        get_prints_every_output_format(&world),
        describe_shows_replica_sets_and_events(&world),
        color_is_used_only_on_terminals(&world),
        every_patch_type_is_applied(&world),
        kubectl_changes_one_of_two_containers(&world),
        crate::cli::manifest_files::manifests_in_any_encoding_round_trip(&world),
        closed_output_ends_a_command_quietly(&world),
        an_interrupted_log_stream_is_an_error(&world),
    ]);
}
