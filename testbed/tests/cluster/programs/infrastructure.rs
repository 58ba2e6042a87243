//! OpenTofu's Kubernetes provider and Ansible's collection manage objects from outside the cluster.

use std::path::PathBuf;

use serde_json::json;
use testbed::{KillMode, images};

use crate::api::custom_resources::{DEFINITIONS, definition};
use crate::support::world::World;

/// A home directory with a kubeconfig, on a machine that is not a node.
struct Workstation<'a> {
    world: &'a World,
    home: PathBuf,
}

impl<'a> Workstation<'a> {
    fn new(world: &'a World, node: usize) -> Workstation<'a> {
        let home = world.testbed.directory().join("workstation");
        std::fs::create_dir(&home).unwrap();
        std::fs::write(home.join("kubeconfig"), world.run(node, &["skein", "kubeconfig"])).unwrap();
        std::fs::write(home.join("main.tf"), include_str!("infrastructure/main.tf")).unwrap();
        std::fs::write(home.join("playbook.yaml"), include_str!("infrastructure/playbook.yaml")).unwrap();

        Workstation { world, home }
    }

    /// Runs a script that must succeed, and returns both of its outputs.
    fn run(&self, script: &str) -> String {
        let home = self.home.display();
        let cache = images::cache();
        let cache = cache.display();
        let script = format!(
            "exec 2>&1; cd '{home}'; unset TF_CLI_CONFIG_FILE
            export HOME=$PWD KUBECONFIG=$PWD/kubeconfig KUBE_CONFIG_PATH=$PWD/kubeconfig TMPDIR=/tmp
            export CACHE='{cache}' NO_PROXY='*' no_proxy='*' LC_ALL=C.UTF-8
            export PATH=$CACHE/opentofu/bin:$CACHE/ansible/bin:$PATH TF_CLI_ARGS=-no-color
            {script}"
        );

        let output = self.world.testbed.outside().run(["sh", "-ec", &script]).unwrap();
        assert!(output.success(), "{script}:\n{}", output.stdout);
        output.stdout
    }
}

fn define_widgets(world: &World) {
    let spec = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    let mut widgets = definition("a.test", "v1", "Widget", "widgets");
    widgets["spec"]["versions"][0]["schema"]["openAPIV3Schema"] =
        json!({"type": "object", "properties": {"spec": spec}});

    world.api(0).post(DEFINITIONS, &widgets).unwrap();
}

#[test]
fn opentofu_and_ansible_converge_across_a_failover() {
    let world = &World::cluster(3, "infrastructure");
    let leader = world.leader(0).unwrap();
    let follower = world.follower();
    let workstation = Workstation::new(world, follower);
    world.load_image(follower);
    define_widgets(world);

    workstation.run("mkdir plugins; cp -rs $CACHE/opentofu/plugins/* plugins/mirror.test");
    workstation.run("tofu init -plugin-dir=plugins");
    workstation.run("tofu apply -auto-approve");
    assert_eq!(world.running_pod_nodes(follower, "web").len(), 1);

    // With this flag, a plan that is not empty fails.
    workstation.run("tofu plan -detailed-exitcode");

    world.host(leader).kill(KillMode::Silent).unwrap();
    world.until("another node leads", || world.leader(follower).is_some_and(|current| current != leader));

    let update = workstation.run("tofu apply -auto-approve -var replicas=2");
    assert!(update.contains("0 added, 5 changed, 0 destroyed"), "{update}");
    assert_eq!(world.get(follower, "widget", "first")["spec"]["size"], 2);
    workstation.run("tofu plan -detailed-exitcode -var replicas=2");

    let playbook = "ansible-playbook -e ansible_python_interpreter=$CACHE/ansible/bin/python playbook.yaml";
    let first_run = workstation.run(playbook);
    assert!(first_run.contains("changed=3"), "{first_run}");
    assert_eq!(world.get(follower, "deployment", "shop")["spec"]["minReadySeconds"], 1);

    let second_run = workstation.run(playbook);
    assert!(second_run.contains("changed=0"), "{second_run}");

    workstation.run("tofu destroy -auto-approve");
    assert!(world.get(follower, "deployment", "web").is_null());
}
