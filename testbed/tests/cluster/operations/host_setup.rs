//! Machines that are set up unusually: a data disk that is mounted late, and an unprivileged container.

use nix::sys::signal::Signal;

use crate::support::world::World;

#[test]
fn agent_resumes_when_its_disk_is_mounted_late() {
    let world = &World::unjoined(1, "late-disk");
    let host = world.host(0);
    world.run(0, &["skein", "init"]);
    let uid = || world.get(0, "namespace", "default")["metadata"]["uid"].clone();
    world.until("the default namespace exists", || uid().is_string());
    let original_uid = uid();

    // An empty directory covers the data, as if its disk were not mounted yet.
    host.stop_agent(Signal::SIGKILL).unwrap();
    world.run(0, &["mount", "-t", "tmpfs", "empty", "/var/lib/skein"]);
    host.start_agent().unwrap();
    world.wait_for_unjoined_agent(0);

    world.run(0, &["umount", "/var/lib/skein"]);
    world.until("the agent serves its cluster again", || uid() == original_uid);
}

#[test]
fn init_and_join_are_refused_in_a_user_namespace() {
    let world = &World::without_agents(1, "user-namespace");
    let host = world.host(0);
    let agent = ["unshare", "--map-root-user", "--mount", "--net", "skein", "agent"];
    host.start_program_as_agent(agent.map(String::from).into(), false).unwrap();
    world.wait_for_unjoined_agent(0);

    let refusal = host.run_ok(["skein", "init"]).unwrap_err().to_string();
    assert!(refusal.contains("user namespace, such as that of an unprivileged LXC container"), "{refusal}");

    let token = format!("skein1.{}.{}", "0".repeat(64), "a".repeat(16));
    let refusal = host.run_ok(["skein", "join", "127.0.0.1", "--token", &token]).unwrap_err().to_string();
    assert!(refusal.contains("user namespace"), "{refusal}");

    let report = host.run(["skein", "doctor"]).unwrap().stdout;
    assert!(report.lines().any(|line| line.contains("FAULT") && line.contains("user namespace")), "{report}");
    world.wait_for_unjoined_agent(0);
}
