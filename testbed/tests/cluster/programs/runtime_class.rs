//! A RuntimeClass runs its pods with Debian's runc. crun needs cgroup v2, so `testbed/vm/kubelet.sh` tests it.

use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::shell::{expect_exit, sh, try_sh, until_prints};
use crate::support::world::{World, web_deployment};
use crate::workloads::pod_features::runtime_class;
use crate::workloads::resizing::{limits, resize, restart_agent, sized, until_resized};

fn installed(name: &str) -> String {
    let mut paths = ["/usr/bin", "/usr/sbin"].into_iter().map(|directory| format!("{directory}/{name}"));
    paths.find(|path| Path::new(path).exists()).expect("run 'scripts/setup.sh test programs' first")
}

/// The state that the runtime itself has of a pod's containers.
fn containers_of(world: &World, program: &str, pod: &str) -> String {
    let uid = world.get(0, "pod", pod)["metadata"]["uid"].clone();
    sh(world, 0, &format!("{program} --root /run/skein/pods/{}/oci list", uid.as_str().unwrap()))
}

/// Deploys a web server, which waits until its node gets the handler.
fn deploy_with(world: &World, program: &str) {
    let mut class = runtime_class("light", "other");
    class["overhead"] = json!({"podFixed": {"cpu": "10m"}});
    world.apply(0, &class);

    let script = "trap 'echo stopped >/srv/stopped; exit' TERM; httpd -p 8080 -h /www; echo serving
        until [ -e /tmp/exit ]; do sleep 0.1; done; exit 3";
    let mut deployment = web_deployment("web", 1);
    let spec = &mut deployment["spec"]["template"]["spec"];
    spec["runtimeClassName"] = json!("light");
    spec["terminationGracePeriodSeconds"] = json!(30);
    spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    spec["containers"] = json!([{
        "name": "c", "image": "small:1", "command": ["sh", "-c", script], "resources": sized("200m", "64Mi"),
        "volumeMounts": [{"name": "srv", "mountPath": "/srv"}],
    }]);
    world.apply(0, &deployment);

    until_prints(world, "skein get pods -o json", "has no runtime handler");
    world.host(0).stop_agent(Signal::SIGTERM).unwrap();
    world.host(0).start_agent_with(&["--runtime-handler", &format!("other={program}")], true).unwrap();

    let handlers = "skein get node host1 -o jsonpath='{.status.runtimeHandlers[*].name}'";
    until_prints(world, handlers, "skein other");
}

/// Adoption, exec, the network, a resize, a restart and a graceful stop.
fn check_life_cycle(world: &World, program: &str) {
    until_prints(world, "skein logs deployment/web", "serving");

    let name = &world.pod_names(0, "web")[0];
    let container = || world.get(0, "pod", name)["status"]["containerStatuses"][0].clone();
    assert_eq!(world.get(0, "pod", name)["spec"]["overhead"], json!({"cpu": "10m"}));
    assert!(containers_of(world, program, name).contains("running"));

    restart_agent(world, name);
    assert_eq!(container()["restartCount"], 0);
    assert_eq!(sh(world, 0, &format!("echo in | skein exec -i {name} -- cat")), "in\n");
    expect_exit(
        world,
        0,
        &format!("skein exec {name} -- sh -c 'cat /proc/self/status; exit 7'"),
        7,
        "Seccomp:\t2",
    );

    let address = world.get(0, "pod", name)["status"]["podIP"].clone();
    assert_eq!(sh(world, 0, &format!("curl -s --noproxy '*' {}:8080", address.as_str().unwrap())), "hello\n");

    resize(world, name, &sized("300m", "96Mi")).unwrap();
    until_resized(world, name, &sized("300m", "96Mi"));
    assert_eq!(limits(world, name), [96, 30_000]);

    // The command may be killed with its container.
    try_sh(world, 0, &format!("skein exec {name} -- touch /tmp/exit"));
    world.until("the container has restarted", || {
        container()["restartCount"] == 1 && container()["ready"] == true
    });
    assert_eq!(container()["lastState"]["terminated"]["exitCode"], 3);
    until_prints(world, &format!("skein logs {name}"), "serving");
    assert!(containers_of(world, program, name).contains("running"));

    sh(world, 0, "skein delete deployment web");
    until_prints(world, "cat /srv/stopped", "stopped\n");
    world.until("the pod is gone", || world.get_list(0, "pods").is_empty());
    assert_eq!(sh(world, 0, "ls /run/skein/pods"), "");
}

#[test]
fn runtime_class_runs_its_pods_with_runc() {
    let world = &World::cluster(1, "runc");
    let program = &installed("runc");

    deploy_with(world, program);
    check_life_cycle(world, program);
}
