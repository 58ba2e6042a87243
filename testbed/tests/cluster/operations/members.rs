//! Removing nodes, and joins that are interrupted.

use std::net::SocketAddr;

use agent_cluster::keyring::pki::{self, Token};
use agent_cluster::mesh::join;
use agent_cluster::mesh::wire::{JoinRequest, JoinResponse};
use nix::sys::signal::Signal;
use raft_store::{Supported, Version};
use serde_json::json;
use testbed::KillMode;

use crate::support::faults::until_member_state;
use crate::support::shell::{expect_exit, expect_success, try_sh};
use crate::support::world::World;

fn member_names(world: &World) -> Vec<String> {
    let status = world.status(0).unwrap_or_default();
    let members = status["members"].as_array().cloned().unwrap_or_default();
    members.iter().map(|member| member["name"].as_str().unwrap_or("").to_string()).collect()
}

#[test]
fn dead_node_is_removed_and_can_join_as_new() {
    let world = World::cluster(3, "remove");
    let victim = world.follower();
    let name = world.host(victim).name().to_string();
    let voter_count = || world.status(0).map(|status| status["voters"].as_array().map_or(0, Vec::len));
    assert!(world.fails(0, &["skein", "node", "rm", &name]).contains("is alive"));
    assert!(world.fails(0, &["skein", "node", "rm", "nobody"]).contains("not found: list the nodes"));

    world.host(victim).kill(KillMode::Silent).unwrap();
    until_member_state(&world, victim, "dead");

    let others: Vec<usize> = (0..3).filter(|index| *index != victim).collect();
    for index in others {
        let other = world.host(index).name();
        let refusal = world.fails(0, &["skein", "node", "rm", other, "--force"]);
        assert!(refusal.contains("the cluster would lose its quorum"), "{refusal}");
    }

    assert!(world.run(0, &["skein", "node", "rm", &name]).contains("is no longer a member"));
    world.until("two members have one voter", || voter_count() == Some(1));
    assert!(!member_names(&world).contains(&name));
    assert_eq!(world.get(0, "node", &name), serde_json::Value::Null);

    // The node returns with its old disk. Its key is rejected, and its log names the remedy.
    let log = || std::fs::read_to_string(world.host(victim).log_path()).unwrap_or_default();
    let log_offset = log().len();
    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();
    world.until("it says that it was removed, and what to do", || {
        let output = log()[log_offset..].to_string();
        output.contains("other nodes reject this node's key")
            && output.contains("run 'skein node reset' and join again")
    });

    assert!(world.status(victim).is_some_and(|status| status["leader"].is_null()), "it cannot take part");

    // The status only suspects the removal until both other voters have rejected the key for some time.
    world.until("its status confirms the removal", || {
        let status = world.run(victim, &["skein", "cluster", "status"]);
        assert!(status.contains("node reset"), "{status}");
        status.contains("this node has been removed from the cluster")
    });

    let refusal = world.fails(victim, &["skein", "cluster", "recover"]);
    assert!(
        refusal.contains("this node was removed from the cluster while it was unreachable")
            && refusal.contains("node reset"),
        "{refusal}"
    );

    assert!(!member_names(&world).contains(&name));
    assert_eq!(voter_count(), Some(1));

    world.host(victim).stop_agent(Signal::SIGTERM).unwrap();
    world.run(victim, &["skein", "node", "reset", "--yes"]);
    world.host(victim).start_agent().unwrap();
    world.wait_for_unjoined_agent(victim);

    world.join(0, victim);
    world.until("three voters again", || voter_count() == Some(3));
    assert!(member_names(&world).contains(&name));
}

#[test]
fn voter_with_a_lost_disk_rejoins_after_removal() {
    let world = World::cluster(3, "lost-disk");
    let victim = world.follower();
    let name = world.host(victim).name().to_string();
    world.host(victim).stop_agent(Signal::SIGKILL).unwrap();
    world.run(victim, &["skein", "node", "reset", "--yes"]);
    world.host(victim).start_agent().unwrap();
    world.wait_for_unjoined_agent(victim);

    let join_command = world.join_command(0);
    let join_command: Vec<&str> = join_command.iter().map(String::as_str).collect();
    let refusal = world.fails(victim, &join_command);
    assert!(refusal.contains(&format!("the name \"{name}\" is taken by another node")), "{refusal}");
    assert!(refusal.contains("remove it ('skein node rm"), "{refusal}");
    assert!(member_names(&world).contains(&name), "a join under the same name does not replace the member");

    world.run(0, &["skein", "node", "rm", &name, "--force"]);
    let refusal = world.fails(victim, &join_command);
    assert!(
        refusal.contains("was invalidated when a node was removed"),
        "the removed node may know the token: {refusal}"
    );

    world.join(0, victim);

    // The status has no name for a voter that is no longer a member.
    world.until("three vote again, it among them", || {
        let voters = world.status(victim).unwrap_or_default()["voters"].clone();
        let voters: Vec<&str> =
            voters.as_array().into_iter().flatten().filter_map(|voter| voter.as_str()).collect();
        voters.len() == 3 && (0..3).all(|index| voters.contains(&world.host(index).name()))
    });
}

#[test]
fn leader_is_removed_after_handing_over() {
    let world = World::cluster(3, "remove-leader");
    let leader = world.status(1).unwrap()["leader"].as_str().unwrap().to_string();
    let follower = (0..3).find(|index| world.host(*index).name() != leader).unwrap();
    world.run(follower, &["skein", "node", "rm", &leader, "--force"]);

    world.until("one voter of two members, another leader", || {
        let status = world.status(follower).unwrap_or_default();
        status["voters"].as_array().map_or(0, Vec::len) == 1
            && status["leader"].is_string()
            && status["leader"] != json!(leader)
    });

    world.run(follower, &["skein", "cluster", "status"]);
}

#[test]
fn interrupted_join_is_repeated_or_removed() {
    let world = World::unjoined(2, "half-join");
    world.run(0, &["skein", "init"]);

    // Saving the identity fails, which happens only after the cluster has admitted the node.
    world.run(1, &["touch", "/var/lib/skein/member"]);

    let join_command = world.join_command(0);
    let join_command: Vec<&str> = join_command.iter().map(String::as_str).collect();
    let refusal = world.fails(1, &join_command);
    assert!(refusal.contains("/var/lib/skein/member"), "{refusal}");

    let id = |world: &World| {
        let members = world.status(0).unwrap_or_default()["members"].clone();
        let entry =
            members.as_array().into_iter().flatten().find(|member| member["name"] == "host2").cloned();
        entry.map(|member| member["id"].clone())
    };

    let original_id = id(&world).expect("it is on the list");
    world.run(1, &["rm", "/var/lib/skein/member"]);
    let renamed_join: Vec<&str> = join_command.iter().copied().chain(["--name", "other"]).collect();
    assert!(world.fails(1, &renamed_join).contains("already registered this machine as \"host2\""));

    world.run(1, &join_command);
    assert_eq!(id(&world), Some(original_id), "the node keeps its identity");

    world.until("it takes part", || world.status(1).is_some_and(|status| status["leader"] == "host1"));

    // Alternatively, such a node can be removed.
    world.host(1).kill(KillMode::Silent).unwrap();

    world.until("a silent node can be removed", || {
        let output = world.host(0).run(["skein", "node", "rm", "host2"]).unwrap();
        if !output.success() {
            eprintln!("{}", output.stderr);
        }
        output.success()
    });

    assert_eq!(member_names(&world), ["host1"]);
}

#[test]
fn join_with_incompatible_version_is_refused() {
    let world = World::unjoined(2, "skew");
    world.run(0, &["skein", "init"]);

    let join_command = world.join_command(0);
    let address = SocketAddr::new(world.host(0).address().into(), 7443);

    let request = JoinRequest {
        // The token is the last word of `skein join ADDRESS --token TOKEN`.
        secret: Token::parse(&join_command[4]).unwrap().secret,
        name: "other".into(),
        address: "10.77.0.99:7443".parse().unwrap(),
        api_port: 6443,
        signing_request: pki::signing_request(&pki::new_key().unwrap()).unwrap(),
    };

    let try_join = |oldest, newest| {
        let supported = Supported { oldest: Version(oldest), newest: Version(newest) };
        let token = Token::parse(&join_command[4]).unwrap();
        let joining = async { join::connect(address, &token, supported).await?.send_request(&request).await };
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        world.testbed.outside().within(|| runtime().block_on(joining)).unwrap()
    };

    let join_error =
        |oldest, newest| try_join(oldest, newest).err().map(|error| error.to_string()).unwrap_or_default();
    let oldest = Supported::OURS.oldest.0;
    let newest = Supported::OURS.newest.0;
    let text = join_error(1, newest - 1);
    assert!(text.contains("too old: upgrade skein on this machine"), "{text}");

    let text = join_error(newest + 1, newest + 1);
    assert!(text.contains("too new: upgrade skein on all nodes first"), "{text}");
    assert_eq!(member_names(&world), ["host1"]);

    let status = world.run(0, &["skein", "cluster", "status"]);
    assert!(
        status.contains(&format!("Version:   {newest} (this binary supports {oldest} to {newest})")),
        "{status}"
    );
    assert!(world.run(0, &["skein", "version"]).contains(&format!("cluster versions {oldest} to {newest}")));
    assert!(
        matches!(try_join(1, newest + 1), Ok(JoinResponse::Welcome { .. })),
        "a binary that also supports newer versions is admitted"
    );

    let status = world.status(0).unwrap();
    let members = status["members"].as_array().unwrap();
    let member = members.iter().find(|member| member["name"] == "host1").unwrap();
    assert_eq!(member["versions"], json!([oldest, newest]));
}

#[test]
fn commands_wait_for_a_starting_agent() {
    let world = World::unjoined(1, "starting");
    world.run(0, &["skein", "init"]);
    world.host(0).stop_agent(Signal::SIGTERM).unwrap();

    // The agent reads this file when it starts, so a FIFO blocks it until the test writes.
    let boot_file = world.host(0).data_path().join("member/boot");
    let number = std::fs::read(&boot_file).unwrap();
    std::fs::remove_file(&boot_file).unwrap();
    nix::unistd::mkfifo(&boot_file, nix::sys::stat::Mode::S_IRUSR | nix::sys::stat::Mode::S_IWUSR).unwrap();
    testbed::small_image::write(&world.host(0).srv_path().join("small.tar")).unwrap();
    world.host(0).start_agent().unwrap();

    let get_status = || world.api(0).get("/skein/v1/cluster").map_err(|error| error.to_string());
    world.until("it says that it is starting", || {
        let output = get_status().err().unwrap_or_default();
        assert!(!output.contains("not a member"), "{output}");
        output.starts_with("503: the agent on this node is starting: try again in a moment")
    });

    let command = world.host(0).spawn(["skein", "get", "nodes"]).unwrap();
    // These fail once the agent is up, but not because it is starting.
    let failing_commands = ["skein exec none -- true", "skein cluster restore /srv/small.tar"];
    let other_commands = failing_commands.into_iter().chain(["skein image load /srv/small.tar"]);

    let other_commands: Vec<_> =
        other_commands.map(|words| world.host(0).spawn(words.split(' ')).unwrap()).collect();
    for command in other_commands.iter().chain([&command]) {
        world.until("the command waits", || command.stderr().contains("is starting: waiting for it"));
    }

    std::fs::write(&boot_file, number).unwrap();
    for (number, command) in other_commands.into_iter().enumerate() {
        let output = command.wait(std::time::Duration::from_secs(20)).unwrap();
        assert_eq!(output.success(), number >= failing_commands.len(), "{output:?}");
        assert!(!output.stderr.contains("try again in a moment"), "{output:?}");
    }

    let output = command.wait(std::time::Duration::from_secs(20)).unwrap();
    assert!(output.success() && output.stdout.contains("host1"), "{output:?}");

    let error = world.fails(0, &["skein", "agent"]);
    assert!(error.contains("another agent is running on this machine"), "{error}");
    assert!(world.run(0, &["skein", "get", "nodes"]).contains("host1"), "the first agent is unaffected");
}

#[test]
fn outdated_node_is_told_to_reset_and_join() {
    let world = World::unjoined(4, "outdated");
    let has_voters = |index: usize, count: usize| {
        world.status(index).is_some_and(|status| status["voters"].as_array().map(Vec::len) == Some(count))
    };
    world.run(0, &testbed::formation::init_command());
    let token = world.run(0, &["skein", "token", "create", "--no-voter"]);
    expect_success(&world, 1, token.lines().find(|line| line.trim().starts_with("skein join")).unwrap());
    world.until("host2 has the state", || has_voters(1, 1));

    // While host2 is down, every node that it knows is replaced.
    world.host(1).kill(KillMode::Silent).unwrap();
    world.join(0, 2);
    world.join(0, 3);
    world.until("the new nodes vote", || [0, 2, 3].iter().all(|index| has_voters(*index, 3)));
    world.until("host1 is removed", || {
        try_sh(&world, 2, "skein node rm host1 --force").1.contains("not found")
    });
    world.until("a new node is the only voter", || {
        has_voters(2, 1) && world.status(2).is_some_and(|status| status["leader"] == status["voters"][0])
    });
    world.host(0).kill(KillMode::Silent).unwrap();

    world.host(1).boot().unwrap();
    world.host(1).start_agent().unwrap();
    let remedy = "run 'skein node reset' here and 'skein node rm host2' there";
    world.until("its status names the remedy", || {
        let (_, status) = try_sh(&world, 1, "skein cluster status");
        status.contains(remedy) && !status.contains("cluster recover")
    });
    expect_exit(&world, 1, &format!("skein node locate {}", world.host(2).address()), 1, remedy);
    expect_exit(&world, 1, "skein cluster recover", 1, remedy);

    // Follow the remedy.
    world.host(1).stop_agent(Signal::SIGKILL).unwrap();
    expect_success(&world, 1, "skein node reset --yes");
    world.until("host2 is removed", || try_sh(&world, 2, "skein node rm host2").1.contains("not found"));
    world.host(1).start_agent().unwrap();
    world.wait_for_unjoined_agent(1);
    world.join(2, 1);
}

#[test]
fn failed_joins_change_nothing_and_name_the_remedy() {
    let world = World::unjoined(2, "errors");
    let refusal = |host: usize, words: &[&str]| world.fails(host, words);
    assert!(refusal(0, &["skein", "get", "pods"]).contains("run 'skein init' or 'skein join"));
    assert!(
        refusal(0, &["skein", "join", "10.77.0.12", "--token", "rubbish"]).contains("invalid join token")
    );

    world.run(0, &["skein", "init"]);
    revoked_tokens_are_refused(&world);

    // `join[4]` is the token.
    let join = world.join_command(0);
    let other_cluster = format!("skein1.{}.{}", "0".repeat(64), "a".repeat(32));
    assert!(
        refusal(1, &["skein", "join", "10.77.0.11", "--token", &other_cluster])
            .contains("cannot verify the node at")
    );

    let wrong_secret = format!("{}x", &join[4][..join[4].len() - 1]);
    assert!(
        refusal(1, &["skein", "join", "10.77.0.11", "--token", &wrong_secret])
            .contains("the join token is unknown")
    );
    assert!(
        refusal(1, &["skein", "join", "10.77.0.99", "--token", &join[4]])
            .contains("no response from 10.77.0.99:7443")
    );
    assert!(
        refusal(1, &["skein", "join", "10.77.0.11", "--token", &join[4], "--name", "host1"])
            .contains("is taken by another node")
    );

    let status = world.status(0).unwrap();
    assert_eq!(status["members"].as_array().unwrap().len(), 1, "nobody has joined: {status}");

    world.run(1, &["skein", "join", "10.77.0.11", "--token", &join[4]]);
    world.until("two members", || {
        world.status(1).is_some_and(|status| status["members"].as_array().map_or(0, Vec::len) == 2)
    });
    assert!(refusal(0, &["skein", "init"]).contains("is already a member of a cluster"));
}

/// The first host has just run `init`, and the second has not joined.
fn revoked_tokens_are_refused(world: &World) {
    let ids = || expect_success(world, 0, "skein token ls | sed 1d | cut -c-12");
    let first_id = ids();

    let join = world.join_command(0);
    let token = &join[4];
    expect_exit(world, 0, &format!("skein token rm {token} rubbish"), 2, "nothing was revoked");
    expect_exit(world, 0, &format!("echo {token} | skein token rm -"), 0, " revoked");
    expect_exit(world, 1, &join.join(" "), 1, "was revoked");
    assert_eq!(ids(), first_id);

    expect_exit(world, 0, &format!("skein token rm {token}"), 1, "not found");
    expect_exit(
        world,
        0,
        &format!("skein token rm --ignore-not-found {token} {first_id}"),
        0,
        first_id.trim(),
    );

    let output = expect_success(world, 0, "skein token create && skein token create && skein token rm --all");
    assert_eq!(output.matches(" revoked").count(), 2);
    assert_eq!(ids(), "");
}
