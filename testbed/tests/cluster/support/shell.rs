//! Runs shell lines and kubectl on a host.

use std::time::Duration;

use crate::support::world::World;

/// The standard output of a shell line that must succeed.
pub fn sh(world: &World, host: usize, line: &str) -> String {
    world.run(host, &["sh", "-c", line])
}

/// Runs a shell line with a long timeout. Returns its exit code and both outputs.
pub fn try_sh(world: &World, index: usize, line: &str) -> (i32, String) {
    let output =
        world.host(index).command(["sh", "-c", line]).timeout(Duration::from_secs(400)).run().unwrap();
    (output.code().unwrap_or(-1), format!("{}{}", output.stdout, output.stderr))
}

/// Runs a shell line that must exit with `code` and print `text`. Returns both outputs.
#[track_caller]
pub fn expect_exit(world: &World, index: usize, line: &str, code: i32, text: &str) -> String {
    let (actual_code, output) = try_sh(world, index, line);
    assert!(actual_code == code && output.contains(text), "{line}: exit code {actual_code}: {output}");
    output
}

#[track_caller]
pub fn expect_success(world: &World, index: usize, line: &str) -> String {
    expect_exit(world, index, line, 0, "")
}

/// Repeats a shell line on the first host until it prints `text`.
pub fn until_prints(world: &World, line: &str, text: &str) {
    world.until(&format!("{line} prints {text}"), || try_sh(world, 0, line).1.contains(text));
}

/// Runs a command on the first host. Returns its exit code and both outputs.
pub fn run_with_input(world: &World, words: &[&str], stdin: &str) -> (i32, String) {
    let command = world.host(0).command(words.iter().copied()).stdin(stdin.to_string());
    let output = command.run().unwrap();
    (output.code().unwrap_or(-1), format!("{}{}", output.stdout, output.stderr))
}

/// Runs kubectl on the first host, after [`World::write_kubeconfig`]. Returns its exit code and both outputs.
pub fn kubectl(world: &World, words: &[&str], stdin: &str) -> (i32, String) {
    let program = ["kubectl", "--kubeconfig", "/srv/kubeconfig", "--cache-dir", "/tmp/kube"];
    let argv: Vec<&str> = program.iter().chain(words).copied().collect();
    run_with_input(world, &argv, stdin)
}

/// A file in a host's `/srv`.
pub fn srv_file(world: &World, index: usize, name: &str) -> String {
    std::fs::read_to_string(world.host(index).srv_path().join(name)).unwrap_or_default()
}

/// The value of an agent's metric that has no labels.
pub fn metric(world: &World, index: usize, name: &str) -> usize {
    let curl = ["curl", "-sS", "--unix-socket", "/run/skein/agent.sock", "http://localhost/metrics"];
    let metrics = world.run(index, &curl).replace("{}", "");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap().parse::<f64>().unwrap() as usize
}
