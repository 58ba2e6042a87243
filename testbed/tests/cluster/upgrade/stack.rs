//! A stack with templates, a secret, a shipped file and a volume whose data is named after its host.

use serde_json::{Value, json};

use crate::support::shell::sh;
use crate::support::world::World;

/// The stack `shop`, whose files are on the first host.
pub struct Shop<'a> {
    world: &'a World,
}

impl<'a> Shop<'a> {
    /// The secret and the shipped file both say "one".
    pub fn write_files(world: &'a World) -> Shop<'a> {
        // A stand-in for Compose prints the project.
        std::fs::write(world.host(0).srv_path().join("project.json"), project().to_string()).unwrap();
        sh(
            world,
            0,
            r"mkdir /srv/shop; printf '#!/bin/sh\ncat /srv/project.json\n' > /srv/bin/docker; chmod +x /srv/bin/docker",
        );

        let shop = Shop { world };
        shop.run("echo one | tee key app.conf");

        shop
    }

    /// Writes "two" to both files, and changes the services' commands.
    pub fn change_files(&self) {
        self.run("echo two | tee key app.conf; sed -i s/9999/9998/g /srv/project.json");
    }

    /// Runs a shell line in the stack's directory.
    pub fn run(&self, line: &str) -> String {
        sh(self.world, 0, &format!("cd /srv/shop; {line}"))
    }

    pub fn deploy(&self, cli: &str) {
        self.run(&format!("{cli} stack deploy --ship-files --wait shop"));
    }

    /// The IDs of the pods, containers, volumes and Secrets.
    pub fn identities(&self) -> [String; 4] {
        let fields = "{.items[*].metadata.uid} {.items[*].status.containerStatuses[*].containerID}";
        let list = |kind: &str| self.run(&format!("skein get {kind} -o jsonpath='{fields}'"));

        ["pods", "pvc", "pv", "secrets"].map(list)
    }

    pub fn in_queue(&self, line: &str) -> String {
        self.run(&format!("skein exec deployment/shop-queue -- sh -c '{line}'"))
    }

    /// Each host name that has used the volume, and then a line with the slot, the secret and the shipped file.
    pub fn read_queue(&self) -> String {
        self.in_queue("ls /data; echo $ID $(cat /run/secrets/key /app.conf)")
    }

    /// Runs a subcommand of `skein rollout`, and waits for its effect.
    pub fn roll_queue(&self, verb: &str) {
        let target = "deployment/shop-queue";
        self.run(&format!("skein rollout {verb} {target} && skein rollout status {target}"));
    }
}

fn project() -> Value {
    let mut services = json!({
        "queue": {
            "command": ["sh", "-c", "busybox mkdir -p /data/`hostname`; sleep 9999"],
            "environment": {"ID": "{{.Task.Slot}}"}, "secrets": [{"source": "key", "uid": "5", "mode": "0400"}],
            "volumes": [
                {"type": "volume", "source": "data", "target": "/data"},
                {"type": "bind", "source": "/srv/shop/app.conf", "target": "/app.conf", "read_only": true},
            ],
        },
        "web": {"hostname": "n-{{.Task.Slot}}", "deploy": {"replicas": 2}, "depends_on": {"queue": {"restart": true}}},
        "agent": {"environment": {"NODE": "{{.Node.Hostname}}"}, "deploy": {"mode": "global"}},
        "setup": {"command": ["sleep", "0"], "environment": {"ID": "{{.Task.Slot}}"}, "restart": "no", "scale": 2},
    });
    for service in services.as_object_mut().unwrap().values_mut() {
        service["image"] = json!("small:1");
        service["command"] = service.get("command").cloned().unwrap_or(json!(["sleep", "9999"]));
        service["networks"] = json!({"default": null});
        service["stop_grace_period"] = json!("1s");
    }

    json!({
        "services": services, "networks": {"default": {}}, "volumes": {"data": {}}, "secrets": {"key": {"file": "/srv/shop/key"}},
    })
}
