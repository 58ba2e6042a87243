//! Three Gateways, of which the last asks for an address of its own.

use serde_json::{Value, json};

use crate::support::gateway::{backend, conditions, install_definitions, object, start_mirrors};
use crate::support::ingress::curl_outside;
use crate::support::shell::sh;
use crate::support::world::World;

pub const SHARED: &str = "10.77.0.200";
pub const OWN: &str = "10.77.0.201";

#[derive(Debug, PartialEq)]
pub struct Status {
    pub conditions: String,
    pub addresses: Value,
}

/// Creates `first`, `second` and `third`. The first and the third route to the Service `web`.
pub fn create(world: &World) {
    install_definitions(world, 0);
    start_mirrors(world, 0, &["default/web"]);
    sh(world, 0, &format!("skein address-pool add {SHARED}-{OWN}"));

    let listeners = json!([{"name": "web", "protocol": "HTTP", "port": 80}]);
    for (name, addresses) in [("first", json!([])), ("second", json!([])), ("third", json!([{"value": OWN}]))]
    {
        let spec = json!({"gatewayClassName": "skein", "listeners": listeners, "addresses": addresses});
        world.apply(0, &object("Gateway", name, spec));
    }

    let route = json!({"parentRefs": [{"name": "first"}, {"name": "third"}], "rules": [{"backendRefs": [backend("web", 1)]}]});
    world.apply(0, &object("HTTPRoute", "web", route));
}

pub fn until_served(world: &World, address: &str) {
    world.until(address, || curl_outside(world, address, "-m 2 web.test").starts_with("web\n"));
}

pub fn statuses(world: &World) -> [Status; 3] {
    ["first", "second", "third"].map(|name| {
        let status = world.get(0, "gateway", name)["status"].take();
        Status { conditions: conditions(&status), addresses: status["addresses"].clone() }
    })
}
