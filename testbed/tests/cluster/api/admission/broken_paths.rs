//! A webhook with two endpoints, one of which stops answering while a connection to it is idle.

use serde_json::json;
use testbed::OUTSIDE_ADDRESS;

use super::server::Server;
use super::{MAPS, config_map, configure_webhooks, webhook};
use crate::support::world::World;

/// A second address of the server, which exists only in the first node's rules.
const SECOND: &str = "10.77.0.251";

pub fn another_endpoint_answers_in_time(world: &World, server: &Server) {
    let translation = format!(
        "add table ip paths; add chain ip paths second {{ type nat hook output priority -100; }}; \
         add rule ip paths second ip daddr {SECOND} dnat to {OUTSIDE_ADDRESS}"
    );
    world.run(0, &["nft", &translation]);
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "hook-second", "labels": {"kubernetes.io/service-name": "hook"}},
        "ports": [{"port": 8443}], "endpoints": [{"addresses": [SECOND]}],
    });
    world.apply(0, &slice);
    configure_webhooks(world, 0, "validating", &[webhook(server, "allow", "configmaps", "paths")]);

    // Each request starts at a random endpoint.
    let create_maps = || {
        for _ in 0..8 {
            world.api(0).post(MAPS, &config_map("paths")).unwrap();
        }
    };
    create_maps();

    let cut = format!(
        "add chain ip paths cut {{ type filter hook input priority 0; }}; \
         add rule ip paths cut ct original ip daddr {SECOND} drop; \
         add chain ip paths lost {{ type filter hook postrouting priority 0; }}; \
         add rule ip paths lost ct original ip daddr {SECOND} drop"
    );
    world.run(0, &["nft", &cut]);
    create_maps();

    configure_webhooks(world, 0, "validating", &[]);
    world.run(0, &["skein", "delete", "endpointslice", "hook-second"]);
    world.run(0, &["nft", "delete table ip paths"]);
    server.clear_reviews();
}
