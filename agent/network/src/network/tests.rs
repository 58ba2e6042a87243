//! Tests the desired network state that results from objects, nodes and suspicions.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use agent_cluster::config::PublishAddresses;
use agent_cluster::identity::roster::{Member, Roster};
use agent_cluster::testing::Bed;
use netfabric::{Endpoint, Failure, Subject};
use raft_store::{Key, NodeId, Op, View};
use serde_json::json;

use super::services::Excluded;
use super::{NetworkState, Settings, new_failures};

fn member(number: u8) -> Member {
    Member {
        name: format!("host{number}"),
        id: number.into(),
        key: String::new(),
        address: ([10, 77, 0, number], 7443).into(),
        api_port: 6443,
        block: number.into(),
        no_voter: false,
        witness: false,
        seal_key: String::new(),
        versions: None,
    }
}

/// Three members with one ready pod each behind a service, and a fourth pod of `host3` that is not ready.
struct Cluster {
    bed: Bed,
    roster: Roster,
}

impl Cluster {
    fn new() -> Cluster {
        let roster = Roster::default();
        roster.replace((1..=3).map(member).collect());

        let mut bed = Bed::new(&["host1", "host2", "host3"]);
        bed.create(
            "Service",
            json!({"metadata": {"name": "web"}, "spec": {"clusterIP": "10.43.0.20", "ports": [{"port": 80, "protocol": "TCP"}]}}),
        );

        let endpoint = |host: u8, last: u8, ready: bool| json!({"addresses": [format!("10.42.{host}.{last}")], "nodeName": format!("host{host}"), "conditions": {"ready": ready}});
        bed.create(
            "EndpointSlice",
            json!({
                "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
                "ports": [{"name": "", "port": 8080}],
                "endpoints": [endpoint(1, 2, true), endpoint(2, 2, true), endpoint(3, 2, true), endpoint(3, 3, false)],
            }),
        );

        Cluster { bed, roster }
    }

    /// The numbers of the hosts whose pods get new connections, and the peers that serve DNS, as `host1` sees them.
    fn endpoint_hosts_and_dns_peers(&self, suspects: &[u64]) -> (Vec<u8>, Vec<String>) {
        let suspects: BTreeSet<NodeId> = suspects.iter().map(|id| NodeId(*id)).collect();
        let desired =
            rebuilt_state(&self.bed.view()).desired(&member(1), &self.roster, &suspects, Vec::new());

        let service = desired.services.get(&"default/web".into()).unwrap();
        let hosts: Vec<u8> =
            service.ports[0].endpoints.iter().map(|endpoint| endpoint.address.octets()[2]).collect();
        for (host, endpoint) in hosts.iter().zip(&service.ports[0].endpoints) {
            let address = Ipv4Addr::new(10, 42, *host, 2);
            assert_eq!(
                *endpoint,
                Endpoint { address, port: 8080 },
                "an unready endpoint gets no connections"
            );
        }

        let names = desired.peers.iter().filter(|peer| peer.serves_dns).map(|peer| peer.name.0.clone());
        (hosts, names.collect())
    }
}

fn names(hosts: &[&str]) -> Vec<String> {
    hosts.iter().map(ToString::to_string).collect()
}

#[test]
fn endpoints_are_excluded_only_while_their_node_is_suspected() {
    let cluster = Cluster::new();
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[]), (vec![1, 2, 3], names(&["host2", "host3"])));
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[2]), (vec![1, 3], names(&["host3"])));
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[2, 3]), (vec![1], names(&[])));
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[]), (vec![1, 2, 3], names(&["host2", "host3"])));
}

#[test]
fn suspicion_of_a_node_without_endpoints_concerns_only_the_two_before_it() {
    let cluster = Cluster::new();
    cluster.roster.replace((1..=9).map(member).collect());

    let is_affected = |number: &u8| {
        let mut state = rebuilt_state(&cluster.bed.view());
        let me = member(*number);
        let before = state.desired(&me, &cluster.roster, &BTreeSet::new(), Vec::new());

        before != state.desired(&me, &cluster.roster, &[NodeId(9)].into(), Vec::new())
    };

    let affected_nodes: Vec<u8> = (1..=8).filter(is_affected).collect();
    assert_eq!(affected_nodes, [7, 8]);
}

#[test]
fn api_requests_go_to_the_own_agent_and_else_to_the_next_that_are_not_suspected() {
    let mut cluster = Cluster::new();
    cluster.roster.replace((1..=30).map(member).collect());

    let address = api::network::ClusterNetwork::default().api_address();
    let endpoint = |member: Member| json!({"addresses": [member.address.ip()], "nodeName": member.name});
    cluster.bed.create(
        "Service",
        json!({"metadata": {"name": "api"}, "spec": {"clusterIP": address, "ports": [{"port": 443}]}}),
    );
    cluster.bed.create(
        "EndpointSlice",
        json!({
            "metadata": {"name": "api", "labels": {"kubernetes.io/service-name": "api"}}, "addressType": "IPv4",
            "ports": [{"name": "", "port": 6443}],
            "endpoints": Vec::from_iter((1..=30).map(member).map(endpoint)),
        }),
    );

    let agents_of = |number: u8, suspects: &[u64]| -> Vec<u8> {
        let me = member(number);
        let suspects = suspects.iter().map(|id| NodeId(*id)).collect();
        let mut state = rebuilt_state(&cluster.bed.view());
        state.settings.local_address = me.address.ip();

        let desired = state.desired(&me, &cluster.roster, &suspects, Vec::new());
        let service = desired.services.get(&"default/api".into()).unwrap();
        let preferred = desired.services.preference().map(|preference| preference.endpoint);
        preferred
            .iter()
            .chain(&service.ports[0].endpoints)
            .map(|endpoint| endpoint.address.octets()[3])
            .collect()
    };

    assert_eq!(agents_of(1, &[]), [1, 2, 3, 4, 5, 6, 7, 8]);
    assert_eq!(agents_of(1, &[9, 30]), agents_of(1, &[]));
    assert_eq!(agents_of(1, &[2, 3]), [1, 4, 5, 6, 7, 8, 9, 10]);
    assert_eq!(agents_of(28, &[]), [28, 1, 2, 3, 4, 5, 29, 30]);
    assert_eq!(agents_of(1, &Vec::from_iter(2..=30)), [1, 1], "the last agent is also the fallback");
    assert_eq!(agents_of(1, &[1]), [2, 3, 4, 5, 6, 7, 8, 9]);
}

#[test]
fn suspected_endpoints_are_a_last_resort() {
    let mut cluster = Cluster::new();
    cluster.bed.change("EndpointSlice", "web", |slice| {
        slice.0["endpoints"][0]["conditions"]["ready"] = json!(false);
    });
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[]).0, [2, 3]);
    assert_eq!(
        cluster.endpoint_hosts_and_dns_peers(&[2, 3]).0,
        [2, 3],
        "suspicion alone never empties a Service"
    );
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[3]).0, [2]);

    cluster.bed.change("Node", "host2", |node| {
        node.set(&["status", "conditions"], json!([{"type": "Ready", "status": "Unknown"}]))
    });
    assert_eq!(
        cluster.endpoint_hosts_and_dns_peers(&[3]).0,
        [3],
        "a suspected node is preferred to a dead one"
    );

    cluster.bed.change("Node", "host3", |node| {
        node.set(&["status", "conditions"], json!([{"type": "Ready", "status": "Unknown"}]))
    });
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[2, 3]).0, [0u8; 0]);
}

#[test]
fn terminating_endpoints_serve_only_where_no_ready_one_does() {
    let mut cluster = Cluster::new();
    let terminate = |cluster: &mut Cluster, index: usize, serving: bool| {
        let conditions = json!({"ready": false, "serving": serving, "terminating": true});
        cluster
            .bed
            .change("EndpointSlice", "web", |slice| slice.0["endpoints"][index]["conditions"] = conditions);
    };

    terminate(&mut cluster, 0, true);
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[]).0, [2, 3]);
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[2, 3]).0, [2, 3]);

    let services = rebuilt_state(&cluster.bed.view()).services.desired("host1");
    let local = &services.get(&"default/web".into()).unwrap().ports[0].local;
    assert_eq!(*local, [Endpoint { address: Ipv4Addr::new(10, 42, 1, 2), port: 8080 }]);

    terminate(&mut cluster, 1, true);
    terminate(&mut cluster, 2, false);
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[]).0, [1, 2]);
    assert_eq!(cluster.endpoint_hosts_and_dns_peers(&[2]).0, [1]);
}

#[test]
fn labels_exclude_a_slice_or_a_service_from_routing() {
    let mut cluster = Cluster::new();
    let mut state = rebuilt_state(&cluster.bed.view());
    assert_eq!(state.services.desired("host1").count(), 1);

    cluster.bed.change("EndpointSlice", "web", |slice| slice.set_label("service.kubernetes.io/headless", ""));
    assert!(cluster.endpoint_hosts_and_dns_peers(&[]).0.is_empty());

    cluster
        .bed
        .change("Service", "web", |web| web.set_label("service.kubernetes.io/service-proxy-name", "other"));
    state.follow(&cluster.bed.view());
    assert_eq!(state.services.desired("host1").count(), 0);
}

#[test]
fn recurring_failure_is_logged_once_per_cause() {
    let failure = |uid: &str, reason: &str| Failure {
        subject: Subject::Pod(uid.into()),
        reason: reason.to_string().into(),
    };
    let logged = |previous: &[Failure], current: &[Failure]| {
        new_failures(previous, current).cloned().collect::<Vec<_>>()
    };
    let first = [failure("a", "taken")];
    let both = [first[0].clone(), failure("b", "taken")];

    let other = [failure("a", "no device")];
    assert_eq!(logged(&[], &first), first);
    assert_eq!(logged(&first, &both), &both[1..]);
    assert_eq!(logged(&first, &other), other);
}

fn rebuilt_state(view: &View) -> NetworkState {
    let mut state = NetworkState::new(Settings {
        network: Default::default(),
        local_address: member(1).address.ip(),
        publish_addresses: PublishAddresses::Primary,
        checksum_offload: Default::default(),
        registry_port: api::reference::OWN_REGISTRY_PORT,
    });

    state.follow(view);
    state
}

/// A pseudorandom number generator.
pub(crate) struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (self.0 >> 33) % sides
    }
}

/// Makes a random change, which may or may not affect the network.
pub(crate) fn random_change(bed: &mut Bed, rng: &mut Rng) {
    let name = format!("s{}", rng.below(4));
    match rng.below(8) {
        0..=2 => {
            let endpoint = |rng: &mut Rng| {
                let host = rng.below(3) + 1;
                json!({"addresses": [format!("10.42.{host}.{}", rng.below(3))], "nodeName": format!("host{host}"), "conditions": {"ready": rng.below(4) > 0, "terminating": host > 1}})
            };
            let endpoints: Vec<_> = (0..rng.below(4)).map(|_| endpoint(rng)).collect();

            let service = format!("s{}", rng.below(4));
            let labels = json!({"kubernetes.io/service-name": service});
            let ports = json!([{"name": "", "port": 8080 + rng.below(2)}]);
            bed.create("EndpointSlice", json!({"metadata": {"name": name, "labels": labels}, "addressType": "IPv4", "ports": ports, "endpoints": endpoints}));
        }
        3 => {
            let address = if rng.below(3) == 0 { "None".into() } else { format!("10.43.0.{}", rng.below(9)) };
            bed.create("Service", json!({"metadata": {"name": name}, "spec": {"clusterIP": address, "ports": [{"port": 80 + rng.below(2)}]}}));
        }
        4 => {
            let status = json!({"podIP": format!("10.42.1.{}", rng.below(3)), "phase": (["Running", "Succeeded"][rng.below(2) as usize])});
            bed.create("Pod", json!({"metadata": {"name": name}, "spec": {}, "status": status}));
        }
        5 => {
            let kind = ["Service", "EndpointSlice", "Pod"][rng.below(3) as usize];
            if let Some(object) = bed.get(kind, &name) {
                bed.remove(&object);
            }
        }
        6 => {
            let ready = ["True", "Unknown"][rng.below(2) as usize];
            let conditions = json!([{"type": "Ready", "status": ready}]);
            bed.change("Node", &format!("host{}", rng.below(3) + 1), |node| {
                node.set(&["status", "conditions"], conditions)
            });
        }
        _ => {
            bed.create(
                "ConfigMap",
                json!({"metadata": {"name": name}, "data": {"n": rng.below(9).to_string()}}),
            );
        }
    }
}

#[test]
fn incremental_state_equals_a_full_rebuild_after_any_changes() {
    let roster = Roster::default();
    roster.replace((1..=3).map(member).collect());

    for seed in 0..8 {
        let mut bed = Bed::new(&["host1", "host2", "host3"]);
        let mut rng = Rng(seed);
        let mut state = rebuilt_state(&bed.view());
        for round in 0..60 {
            for _ in 0..=rng.below(3) {
                random_change(&mut bed, &mut rng);
            }

            if rng.below(20) == 0 {
                bed.forget_history();
            }

            state.follow(&bed.view());
            let suspects = (1..=3).filter(|_| rng.below(4) == 0).map(NodeId).collect();
            let desired =
                |state: &mut NetworkState| state.desired(&member(1), &roster, &suspects, Vec::new());
            assert_eq!(
                desired(&mut state),
                desired(&mut rebuilt_state(&bed.view())),
                "seed {seed}, round {round}"
            );
        }
    }
}

#[test]
fn change_rebuilds_only_the_affected_services() {
    let mut cluster = Cluster::new();
    let member_record = serde_json::to_vec(&member(1)).unwrap();
    let put = Op::Put { key: Key::from("m/host1"), value: member_record.into() };
    cluster.bed.write(vec![put]);

    let mut state = rebuilt_state(&cluster.bed.view());
    state.desired(&member(1), &cluster.roster, &BTreeSet::new(), Vec::new());
    cluster.bed.create("ConfigMap", json!({"metadata": {"name": "other"}}));
    assert!(!state.follow(&cluster.bed.view()), "a ConfigMap does not affect the network");

    cluster.bed.create("Service", json!({"metadata": {"name": "new"}, "spec": {"clusterIP": "10.43.0.21"}}));
    assert!(state.follow(&cluster.bed.view()));
    assert_eq!(state.services.stale(), ["o/core/services/default/new"]);

    state.desired(&member(1), &cluster.roster, &BTreeSet::new(), Vec::new());
    state.services.set_excluded(Excluded { suspected: ["host2".into()].into(), ..Excluded::default() });
    assert_eq!(state.services.stale(), ["o/core/services/default/web"]);
}
