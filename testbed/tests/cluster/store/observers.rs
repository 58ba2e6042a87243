//! Observers replicate from any node, serve reads locally, and are promoted when a voter dies.

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::world::World;

fn role(world: &World, index: usize, name: &str) -> String {
    let status = world.status(index).unwrap_or_default();
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let found = members.into_iter().find(|member| member["name"] == name).unwrap_or_default();
    found["role"].as_str().unwrap_or("").into()
}

fn is_voter(world: &World, index: usize, name: &str) -> bool {
    world
        .status(index)
        .is_some_and(|status| status["voters"].as_array().into_iter().flatten().any(|voter| voter == name))
}

/// The node from which an observer replicates.
fn replication_source(world: &World, index: usize) -> Option<String> {
    world.status(index)?["feed"]["from"].as_str().map(String::from)
}

fn write_map(world: &World, index: usize, name: &str) {
    let document = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    world.until("a write succeeds", || {
        let response = world.api(index).post("/api/v1/namespaces/default/configmaps", &document);
        response.is_ok() || response.is_err_and(|error| error.to_string().contains("already exists"))
    });
}

fn can_read_map(world: &World, index: usize, name: &str, query: &str) -> bool {
    world.api(index).get(&format!("/api/v1/namespaces/default/configmaps/{name}{query}")).is_ok()
}

#[test]
fn observer_survives_its_source_and_is_promoted() {
    let world = World::unjoined(5, "observers");
    world.run(0, &["skein", "init"]);

    for index in 1..4 {
        world.join(0, index);
    }

    // The fifth node may never vote.
    let text = world.run(0, &["skein", "token", "create", "--no-voter"]);
    let line = text.lines().find(|line| line.trim().starts_with("skein join")).unwrap();
    world.run(4, &line.split_whitespace().collect::<Vec<_>>());

    let name = |index: usize| world.host(index).name().to_string();
    let index_of = |expected: &str| (0..5).find(|index| name(*index) == expected).unwrap();
    let voters = || (0..4).filter(|index| is_voter(&world, 0, &name(*index))).collect::<Vec<_>>();
    world.until("three of four vote", || voters().len() == 3);

    let spare = (0..4).find(|index| !voters().contains(index)).unwrap();

    // Observers that joined early replicate from the leader, and switch to another node after a few seconds. That may be
    // the other observer. The test kills the voter at the head of the chain.
    let mut victim_name = String::new();
    world.until("no observer replicates from the leader", || {
        let leader = world.status(0).unwrap_or_default()["leader"].clone();
        let (Some(source), Some(spare_source)) =
            (replication_source(&world, 4), replication_source(&world, spare))
        else {
            return false;
        };
        victim_name = if source == name(spare) { spare_source.clone() } else { source.clone() };
        leader != source && leader != spare_source && is_voter(&world, 0, &victim_name)
    });

    assert_eq!([role(&world, 0, &name(spare)), role(&world, 4, &name(4))], ["observer", "observer"]);
    assert!(world.run(0, &["skein", "node", "ls"]).contains("observer"));

    write_map(&world, 4, "before");
    assert!(can_read_map(&world, 4, "before", ""), "a linearizable read at an observer");

    world.host(index_of(&victim_name)).kill(KillMode::Silent).unwrap();
    let survivors: Vec<usize> = (0..4).filter(|index| name(*index) != victim_name).collect();
    assert!(can_read_map(&world, 4, "before", "?resourceVersion=0"), "it still serves reads");

    write_map(&world, survivors[0], "after");
    world.until("its state advances", || can_read_map(&world, 4, "after", "?resourceVersion=0"));
    assert_ne!(replication_source(&world, 4), Some(victim_name.clone()));

    world.until("the spare observer replaces the dead voter", || {
        is_voter(&world, survivors[0], &name(spare)) && !is_voter(&world, survivors[0], &victim_name)
    });
    world.until("the new voter has no replication source", || {
        world
            .status(spare)
            .is_some_and(|status| status["feed"] == Value::Null && is_voter(&world, spare, &name(spare)))
    });

    assert_eq!(role(&world, 4, &name(4)), "observer");
    assert!(can_read_map(&world, 4, "after", ""));
}
