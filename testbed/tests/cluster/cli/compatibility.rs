//! Commands that Docker and kubectl users type by habit, and their expected results.

use crate::support::world::{World, pod, web_deployment};

/// Runs `skein` commands in a separate namespace, and returns their output.
struct Cli<'a> {
    world: &'a World,
    namespace: &'static str,
}

impl Cli<'_> {
    fn output(&self, line: &str) -> String {
        let line = format!("skein -n {} {line}", self.namespace);
        self.world.run(0, &["sh", "-c", &line])
    }

    fn fails(&self, line: &str) -> String {
        let line = format!("skein -n {} {line}", self.namespace);
        self.world.fails(0, &["sh", "-c", &line])
    }
}

pub fn objects_are_found_without_a_kind(world: &World) {
    world.create_namespace("alone");
    let cli = Cli { world, namespace: "alone" };
    let apply_manifest = |document| {
        let apply = world.host(0).command(["skein", "apply", "-n", "alone", "-f", "-"]);
        apply.stdin(serde_json::Value::to_string(&document)).run_ok().unwrap();
    };
    apply_manifest(web_deployment("front", 1));
    apply_manifest(pod("lone", "echo one; echo two; exec sleep 1000", "Never"));

    let status = cli.output("rollout status front --timeout=1m");
    assert!(status.ends_with("deployment \"front\" successfully rolled out\n"), "{status}");
    assert_eq!(cli.output("scale front --replicas=2"), "deployment.apps/front scaled\n");
    assert!(cli.output("describe front").contains("2 desired"));
    assert!(cli.fails("scale lone --replicas=2").contains("named \"lone\""), "a pod has no replicas");

    world.until("it runs", || cli.output("get pod lone --no-headers").contains("Running"));
    assert_eq!(cli.output("exec lone echo -n a"), "a", "without --");
    assert_eq!(cli.output("logs lone --since=1h --tail=1"), "two\n");

    let name = "jsonpath='{.items[*].metadata.name}'";
    let two_columns = "custom-columns=N:.metadata.name,C:.spec.containers[0].name";
    assert_eq!(cli.output(&format!("get pods --field-selector metadata.name=lone -o {name}")), "lone");
    assert_eq!(cli.output(&format!("get pod lone -o '{two_columns}'")), "N      C\nlone   c\n");

    world.until("both run", || {
        cli.output("get pods -l app=front --no-headers").matches("Running").count() == 2
    });
    let logs = cli.output("logs -l app=front --prefix");
    assert_eq!(logs.matches("/c] ready\n").count(), 2, "{logs}");

    apply_manifest(
        serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "front"}}),
    );
    let output = cli.fails("delete front");
    assert!(output.contains("front is ambiguous: specify configmap/front or deployment/front"), "{output}");
    assert_eq!(cli.output("delete lone --force"), "pod/lone deleted\n");

    world.run(0, &["skein", "delete", "namespace", "alone"]);
}

pub fn imperative_commands_change_existing_objects(world: &World) {
    world.create_namespace("changed");
    let cli = Cli { world, namespace: "changed" };
    let apply = world.host(0).command(["skein", "apply", "-n", "changed", "-f", "-"]);
    apply.stdin(web_deployment("shop", 1).to_string()).run_ok().unwrap();

    let shop = |path: &str| cli.output(&format!("get deploy shop -o jsonpath='{{{path}}}'"));
    cli.output("label shop tier=front");
    assert_eq!(cli.output("label deploy/shop tier=front"), "deployment.apps/shop unchanged\n");
    assert!(cli.fails("label shop tier=back").contains("has tier=front: use --overwrite"));

    cli.output("label shop tier- x/y=z");
    cli.output("annotate deploy -l x/y=z note='two words'");
    assert_eq!(shop(".metadata.labels"), r#"{"x/y":"z"}"#);
    assert_eq!(shop(".metadata.annotations.note"), "two words");

    cli.output("patch shop -p 'spec: {template: {spec: {containers: [{name: c, tty: true}]}}}'");
    cli.output(
        "patch shop --type json -p '[{\"op\": \"replace\", \"path\": \"/spec/replicas\", \"value\": 0}]'",
    );
    assert!(
        cli.fails("set image shop d=small:2").contains("container \"d\" not found; available containers: c")
    );

    cli.output("set image shop c=small:2");
    cli.output("set env shop A=1 B=2");
    cli.output("set env shop A-");

    let container = ".spec.template.spec.containers[0]";
    assert_eq!(
        shop(&format!("{container}[\"image\",\"tty\",\"env\"]")),
        r#"small:2 true [{"name":"B","value":"2"}]"#
    );
    assert_eq!(shop(".spec.replicas"), "0");

    let edit = |change: &str| {
        let line = format!("EDITOR=\"sed -i '{change}'\" skein -n changed edit shop");
        world.host(0).run(["sh", "-c", &line]).unwrap()
    };
    assert_eq!(edit("s/small:2/small:3/").stdout, "deployment.apps/shop edited\n");
    assert_eq!(shop(&format!("{container}.image")), "small:3");
    assert!(edit("s/nothing/else/").stdout.contains("no changes made"));

    let error = edit("s/replicas: 0/replicas: many/").stderr;
    let (_, file) = error.split_once("your changes are saved in ").expect(&error);
    let saved_edit = world.run(0, &["cat", file.split(':').next().unwrap()]);
    assert!(saved_edit.contains("replicas: many"), "{saved_edit}");

    world.run(0, &["skein", "delete", "namespace", "changed"]);
}

pub fn imperative_commands_create_and_wait(world: &World) {
    let cli = Cli { world, namespace: "typed" };
    assert_eq!(cli.output("create namespace typed"), "namespace/typed created\n");
    assert!(cli.fails("create ns typed").contains("already exists"));

    cli.output("create configmap page --from-literal=text=hello --from-file=/etc/hostname");
    assert_eq!(cli.output("get cm page -o jsonpath='{.data.text}'"), "hello");

    cli.output("create secret generic key --from-literal=a=b");
    assert_eq!(cli.output("get secret key -o jsonpath='{.data.a}'"), "Yg==");

    let command = "-- sh -c 'httpd -f -p 8080 -h /www'";
    cli.output(&format!("create deployment door --image=small:1 --port=8080 {command}"));

    let manifest = cli.output("create deployment other --image=small:1 --dry-run=client -o yaml");
    let apply_output =
        world.host(0).command(["skein", "-n", "typed", "apply", "-f", "-"]).stdin(manifest).run_ok().unwrap();
    assert_eq!(apply_output, "deployment.apps/other created\n");

    let wait_output = cli.output("wait --for=condition=available door --timeout=1m");
    assert_eq!(wait_output, "deployment.apps/door condition met\n");

    cli.output("expose deployment door --port=80 --target-port=8080");
    let address = cli.output("get service door -o jsonpath='{.spec.clusterIP}'");
    world.until("the service answers", || {
        world.host(1).run(["curl", "-sf", "-m", "2", &address]).unwrap().stdout == "hello\n"
    });
    cli.output("create deployment bad --image=127.0.0.1:1/missing:1");

    let output =
        world.host(0).run(["skein", "-n", "typed", "rollout", "status", "bad", "--timeout=5s"]).unwrap();
    assert!(
        !output.success() && output.stderr.contains("127.0.0.1:1/missing:1"),
        "the image is named: {output:?}"
    );
    assert!(cli.fails("wait --for=condition=Ready pod -l app=bad --timeout=1s").contains("missing:1"));

    cli.output("delete deploy bad --no-wait");
    assert!(cli.output("wait --for=delete deploy/bad").contains("deleted"));

    // Its servers ignore signals.
    world.run(0, &["skein", "delete", "namespace", "typed", "--no-wait"]);
}

/// The shell setup for the listed commands.
const SHELL: &str = r#"
skein() { command skein -n "$NS" "$@"; }
served() {
    busybox httpd -f -p 127.0.0.1:18084 -h . &
    trap "kill $!" EXIT
    until curl -s http://127.0.0.1:18084 >/dev/null; do :; done
    "${@/URL/http://127.0.0.1:18084}"
}
unread() {
    exec 3> >(:)
    wait $!
    "$@" >&3 2>&3
}
tab() {
    unset -f skein
    source <(skein completion bash)
    COMP_LINE=$1 COMP_POINT=${#1} _skein skein "${1##*[ :=]}"
    printf '[%s]' "${COMPREPLY[@]}"
}"#;

/// Runs the section of `compatibility.txt` with this title, and reports every line with an unexpected result.
fn run_section(world: &World, title: &str, namespace: &str) {
    let paragraph =
        include_str!("compatibility.txt").split("\n\n").find(|text| text.starts_with(title)).unwrap();
    run_lines(world, paragraph, namespace, &[("web.yaml", web_deployment("web", 1).to_string())]);
}

/// Runs the lines in a new namespace, and in a directory with these files.
pub fn run_lines(world: &World, paragraph: &str, namespace: &str, files: &[(&str, String)]) {
    world.create_namespace(namespace);
    let directory = world.host(0).srv_path().join(namespace);
    std::fs::create_dir(&directory).unwrap();

    for (name, text) in files {
        std::fs::write(directory.join(name), text).unwrap();
    }

    let mut failures = Vec::new();
    for line in paragraph.lines().filter(|line| !line.starts_with('#')) {
        let (code, rest) = line.split_once(' ').unwrap();
        let (command, expected) = rest.split_once(" => ").unwrap_or((rest, ""));
        let script = format!("NS={namespace}; cd /srv/$NS {SHELL}\n{command}");
        let output = world.host(0).run(["bash", "-c", &script]).unwrap();
        let text = format!("{}{}", output.stdout, output.stderr);
        if output.code() != code.parse().ok() || !text.contains(expected) {
            failures.push(format!("{line}\n{:?} {text}", output.code()));
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    world.run(0, &["skein", "delete", "namespace", namespace, "--no-wait"]);
}

pub fn docker_commands_work_or_name_an_alternative(world: &World) {
    run_section(world, "# docker", "of-docker");
}

pub fn kubectl_commands_work_or_name_an_alternative(world: &World) {
    run_section(world, "# kubectl: files", "of-kubectl");
}

pub fn kubectl_habits_work_or_name_an_alternative(world: &World) {
    run_section(world, "# kubectl: habits", "of-habits");
}

#[test]
fn node_commands_accept_kubectl_syntax() {
    let world = World::unjoined(2, "habits");
    assert!(world.run(0, &["skein", "init"]).contains("skein apply -f FILE"));
    world.load_image(0);
    run_section(&world, "# kubectl: machines", "of-machines");
    assert!(world.host(1).run_ok(world.join_command(0)).unwrap().contains("skein cluster status"));
}

#[test]
fn agent_survives_a_closed_log_pipe() {
    let world = World::without_agents(1, "pipe");
    let host = world.host(0);
    let script = format!("exec 2> >(:); wait $!; exec skein agent --cgroup-parent {}", host.cgroup_parent());

    host.start_program_as_agent(["bash", "-c", &script].map(String::from).into(), false).unwrap();
    world.wait_for_unjoined_agent(0);
    world.run(0, &["skein", "init"]);
}
