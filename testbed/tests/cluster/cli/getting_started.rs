//! Runs the README's example on three hosts, and then the commands of docs/start/getting-started.md, whose output it compares with the page.
//!
//! In the page's `console` blocks, a line that starts with `hostN# ` is a command, and the lines after it are its output.
//! A line `...` stands for omitted output.

use testbed::{KillMode, small_image};

use crate::support::world::World;

const PAGE: &str = include_str!("../../../../docs/start/getting-started.md");
const README: &str = include_str!("../../../../README.md");

/// The testbed's nodes have no package, so the test writes these into the directory in which it runs the commands.
const EXAMPLE_FILES: [(&str, &str); 2] = [
    ("Dockerfile", include_str!("../../../../examples/hello/Dockerfile")),
    ("hello.yaml", include_str!("../../../../examples/hello/hello.yaml")),
];

/// Commands that change nothing. They are repeated until the cluster has converged on the documented output.
const QUERIES: [&str; 4] = ["skein get ", "skein logs ", "skein run --rm --network ", "curl "];

struct Step {
    host: usize,
    command: String,
    output: Vec<&'static str>,
}

/// The commands that follow the README's `cd`. The test is root already; `testbed/vm/checks.sh` runs them with `sudo`.
fn readme_steps() -> Vec<Step> {
    let (_, example) = README.split_once("cd /usr/share/skein/examples/hello\n").unwrap();
    let lines = example.lines().take_while(|line| *line != "```");
    let commands = lines.map(|line| line.trim_start_matches("sudo ").to_owned());

    commands.map(|command| Step { host: 0, command, output: Vec::new() }).collect()
}

fn guide_steps() -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in PAGE.split("```console\n").skip(1) {
        let mut lines = block.lines().take_while(|line| *line != "```");
        while let Some(line) = lines.next() {
            let prompt =
                (0..3).find_map(|host| Some((host, line.strip_prefix(&format!("host{}# ", host + 1))?)));
            let Some((host, command)) = prompt else {
                steps.last_mut().unwrap().output.push(line);
                continue;
            };

            let mut command = command.to_owned();
            if command.ends_with("<<'EOF'") {
                let document: Vec<&str> = lines.by_ref().take_while(|line| *line != "EOF").collect();
                command = format!("{command}\n{}\nEOF", document.join("\n"));
            }

            steps.push(Step { host, command, output: Vec::new() });
        }
    }

    steps
}

/// Splits a line into words, and masks the ages, addresses, versions and generated names that differ between runs.
fn masked(line: &str) -> Vec<&str> {
    let varies = |word: &str| {
        let number = word.starts_with(|c: char| c.is_ascii_digit()) && word.contains(['.', 's', 'm']);
        let generated = word.starts_with("hello-") && word.matches('-').count() == 2;
        number || generated || word.starts_with("v1.")
    };
    line.split_whitespace().map(|word| if varies(word) { "*" } else { word }).collect()
}

impl Step {
    /// Whether `output` has every documented line, as often as the page shows it.
    fn matches(&self, output: &str) -> bool {
        // The scheduler is free to choose a pod's node.
        let comparable = |line| {
            let mut words = masked(line);
            if words.first() == Some(&"*") {
                words.retain(|word| !word.starts_with("host"));
            }
            words
        };

        let mut actual: Vec<_> = output.lines().map(comparable).collect();
        self.output.iter().filter(|line| **line != "...").all(|line| {
            let expected = comparable(line);
            actual.iter().position(|line| *line == expected).map(|at| actual.remove(at)).is_some()
        })
    }

    fn run(&self, world: &World) {
        let program = self.command.split(' ').next().unwrap();
        assert!(["skein", "curl"].contains(&program), "unexpected command: {}", self.command);

        let script = format!("cd /srv; exec 2>&1; {}", self.command);
        let is_query = QUERIES.iter().any(|query| self.command.starts_with(query));
        let mut text = String::new();
        world.until(&self.command, || {
            let output = world.host(self.host).run(["sh", "-c", &script]).unwrap();
            let passed = output.success() && self.matches(&output.stdout);

            if output.stdout != text || text.is_empty() {
                println!("host{}# {}\n{}", self.host + 1, self.command, output.stdout);
            }

            text = output.stdout;
            assert!(passed || is_query, "the command failed, or its output is not {:#?}", self.output);

            passed
        });
    }
}

/// The testbed cannot reach Docker Hub, so the image that the guide pulls is loaded from an archive.
pub fn load_busybox(world: &World) {
    let archive = small_image::archive_of(&small_image::layer().unwrap(), "docker.io/library/busybox:1.37");
    world.host(0).command(["skein", "load"]).stdin(archive.unwrap()).run_ok().unwrap();
}

#[test]
fn guide_commands_print_what_it_shows() {
    let world = World::cluster(3, "guide");
    load_busybox(&world);
    for (name, text) in EXAMPLE_FILES {
        world.host(0).command(["tee", &format!("/srv/{name}")]).stdin(text).run_ok().unwrap();
    }

    for step in readme_steps().into_iter().chain(guide_steps()) {
        if step.command == "poweroff -f" {
            assert!(world.running_pod_nodes(0, "hello").contains(&world.host(step.host).name().to_owned()));
            world.host(step.host).kill(KillMode::Silent).unwrap();
            world.until("the pod of the dead node is replaced", || {
                let nodes = world.running_pod_nodes(0, "hello");
                nodes.len() == 3 && nodes.iter().all(|node| node != world.host(step.host).name())
            });
            continue;
        }

        step.run(&world);
    }

    assert!(!world.host(2).is_up(), "the guide did not get as far as killing a node");
}
