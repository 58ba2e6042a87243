//! Each timeout factor of the manual's table, at the longest round trip for which it is recommended, with 1 % loss.

use std::time::Duration;

use serde_json::json;
use testbed::cluster::Distance;

use crate::support::faults::isolate;
use crate::support::services::{expose, start_server};
use crate::support::shell::sh;
use crate::support::traffic;
use crate::support::waits::holds_throughout;
use crate::support::world::World;

/// What the links' jitter adds to a round trip at most.
const JITTER_MS: u64 = 40;
const QUIET_PERIOD: Duration = Duration::from_secs(20);

struct Row {
    factor: u32,
    round_trip_ms: u64,
}

const ROWS: [Row; 5] = [
    Row { factor: 2, round_trip_ms: 40 },
    Row { factor: 3, round_trip_ms: 60 },
    Row { factor: 4, round_trip_ms: 150 },
    Row { factor: 5, round_trip_ms: 250 },
    Row { factor: 6, round_trip_ms: 400 },
];

struct Site<'a> {
    world: &'a World,
    /// The API path of the ConfigMaps that the test writes.
    maps: String,
    service: String,
    acknowledged: Vec<String>,
}

impl Site<'_> {
    fn write(&mut self, index: usize) -> bool {
        let Ok(map) = self.world.api(index).post(&self.maps, &json!({"metadata": {"generateName": "a-"}}))
        else {
            return false;
        };

        self.acknowledged.push(map["metadata"]["name"].as_str().unwrap().into());
        true
    }

    fn reaches_service(&self, index: usize) -> bool {
        let stream = self.world.host(index).connect(self.service.parse().unwrap(), Duration::from_secs(20));
        traffic::get(stream.unwrap(), "web").is_ok()
    }

    fn deaths(&self) -> usize {
        let count =
            |index| self.world.agent_log(index).matches("a majority of the voters had no response").count();
        (0..3).map(count).sum()
    }

    fn until_all_work(&mut self) {
        let world = self.world;
        for index in 0..3 {
            world.until("every node is alive", || {
                world.testbed.hosts().iter().all(|host| world.member_state(index, host.name()) == "alive")
            });
            world.until("the node works", || self.write(index) && self.reaches_service(index));
        }
    }

    fn expect_no_failover(&mut self, factor: u32) {
        let world = self.world;
        let term = world.status(0).unwrap()["term"].clone();
        let deaths = self.deaths();

        let all_work = holds_throughout(QUIET_PERIOD, || {
            (0..3).all(|index| self.write(index) && self.reaches_service(index))
        });

        assert!(all_work, "a request has failed at factor {factor}");
        assert_eq!(world.status(0).unwrap()["term"], term, "at factor {factor}");
        assert_eq!(self.deaths(), deaths, "at factor {factor}");
    }

    fn expect_failover(&mut self) {
        let world = self.world;
        let leader = world.leader(0).unwrap();
        let survivor = (leader + 1) % 3;

        isolate(world, leader);
        world.until("the leader is dead", || {
            world.member_state(survivor, world.host(leader).name()) == "dead"
        });
        world.until("writes succeed", || self.write(survivor));

        world.testbed.heal().unwrap();
    }
}

#[test]
fn each_factor_fails_over_only_when_a_node_is_cut_off() {
    let world = &World::cluster(3, "slow-links");
    start_server(world, "web", "web", 0);

    let maps = world.create_namespace("distant");
    let service = format!("{}:80", expose(world, "web", "ClusterIP"));
    let mut site = Site { world, maps, service, acknowledged: Vec::new() };

    sh(world, 0, "skein cluster timeout-factor 4");
    let distance = Distance::between_hosts(&world.testbed).unwrap();

    for Row { factor, round_trip_ms } in ROWS {
        // Whether the links get faster or slower, the factor is never too low for them.
        let delay = Duration::from_millis((round_trip_ms - JITTER_MS) / 2);
        sh(world, 0, "skein cluster timeout-factor 6");
        distance.set_delay(delay);
        sh(world, 0, &format!("skein cluster timeout-factor {factor}"));

        site.until_all_work();
        site.expect_no_failover(factor);
        site.expect_failover();
        site.until_all_work();
    }

    let stored = sh(world, 0, "skein get configmaps --namespace distant --output name");
    let is_lost = |name: &&String| !stored.lines().any(|line| line == format!("configmap/{name}"));
    assert_eq!(Vec::from_iter(site.acknowledged.iter().filter(is_lost)), [""; 0]);
}
