//! What a deploy and its rollback promise, with the real Compose. `scripts/setup.sh programs` installs it.

mod database;
mod results;
mod revisions;
mod writers;

use serde_json::Value;

use crate::programs::copy_program;
use crate::support::shell::{expect_exit, try_sh};
use crate::support::world::World;

/// A cluster whose first node has Compose.
pub fn cluster(hosts: usize, name: &str) -> World {
    let world = World::cluster(hosts, name);
    copy_program(&world, "compose/bin/docker-compose", 0);
    world
}

/// A stack whose project is in a folder of the first node.
pub struct Project<'a> {
    world: &'a World,
    name: &'a str,
}

impl<'a> Project<'a> {
    pub fn new(world: &'a World, name: &'a str, compose_file: &str) -> Project<'a> {
        std::fs::create_dir_all(world.host(0).srv_path().join(name)).unwrap();

        let project = Project { world, name };
        project.write("compose.yaml", compose_file);
        project
    }

    pub fn write(&self, file: &str, text: &str) {
        std::fs::write(self.world.host(0).srv_path().join(self.name).join(file), text).unwrap();
    }

    /// In the line, `DEPLOY` deploys the stack and `STACK` is its name.
    pub fn command(&self, line: &str) -> String {
        let line = line.replace("DEPLOY", "skein stack deploy STACK").replace("STACK", self.name);
        format!("cd /srv/{}; export PATH=/srv:$PATH; {line}", self.name)
    }

    #[track_caller]
    pub fn prints(&self, line: &str, text: &str) -> String {
        expect_exit(self.world, 0, &self.command(line), 0, text)
    }

    #[track_caller]
    pub fn fails(&self, line: &str, text: &str) -> String {
        expect_exit(self.world, 0, &self.command(line), 1, text)
    }

    pub fn until_prints(&self, line: &str, text: &str) {
        let command = self.command(line);
        self.world
            .until(&format!("{line} prints {text}"), || try_sh(self.world, 0, &command).1.contains(text));
    }

    /// Including those that are being deleted.
    pub fn pods(&self, service: &str) -> Vec<Value> {
        let mut pods = self.world.get_list(0, "pods");
        pods.retain(|pod| {
            let labels = &pod["metadata"]["labels"];
            labels["skein.dev/stack"] == self.name && labels["skein.dev/service"] == service
        });
        pods
    }

    /// The index of the node of a service's first pod.
    pub fn node_of(&self, service: &str) -> usize {
        let pod = self.pods(service).remove(0);
        self.world.testbed.hosts().iter().position(|host| pod["spec"]["nodeName"] == host.name()).unwrap()
    }
}
