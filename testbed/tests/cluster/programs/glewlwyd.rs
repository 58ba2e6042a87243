//! People sign in with a second provider, Glewlwyd, which runs on the third host.

use serde_json::json;
use testbed::formation::{Formation, init_command};

use super::install_packages;
use crate::support::api_client::ApiClient;
use crate::support::shell::{run_with_input, sh, srv_file, try_sh};
use crate::support::world::World;

const PROVIDER: usize = 2;
const ADDRESS: &str = "10.77.0.13";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/glewlwyd/provider.sh");
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn at_provider(world: &World, command: &str, argument: &str) -> String {
    sh(world, PROVIDER, &format!("/srv/provider.sh {command} {ADDRESS} {argument}"))
}

fn configure_cluster(world: &World) {
    let issuer = json!({
        "url": format!("https://{ADDRESS}:4593/api/oidc"), "audiences": ["skein"],
        "certificateAuthority": srv_file(world, PROVIDER, "ca.crt"),
    });
    let mappings = json!({
        "username": {"claim": "email", "prefix": "oidc:"}, "groups": {"claim": "groups", "prefix": "oidc:"},
    });
    let configuration = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": [{"issuer": issuer, "claimMappings": mappings}],
    });

    let set = ["skein", "cluster", "authentication", "set", "-"];
    let (code, output) = run_with_input(world, &set, &configuration.to_string());
    assert!(code == 0 && output.contains("current"), "{output}");

    sh(world, 0, "skein create rolebinding developers --clusterrole=edit --group=oidc:developers");
}

fn list_status(world: &World, host: usize, token: &str) -> u16 {
    ApiClient::new(world, host, Some(token)).status("GET", CONFIG_MAPS)
}

#[test]
fn people_sign_in_with_their_groups_and_after_a_new_key() {
    let world = &World::without_agents(3, "glewlwyd");
    let nodes = &world.testbed.hosts()[..PROVIDER];
    world.start_agents(nodes).unwrap();
    world.init_and_join(nodes, &init_command()).unwrap();

    install_packages(world, "glewlwyd", PROVIDER);
    std::fs::copy(SCRIPT, world.host(PROVIDER).srv_path().join("provider.sh")).unwrap();
    let provider = world
        .host(PROVIDER)
        .spawn(["sh", "-c", &format!("exec /srv/provider.sh serve {ADDRESS} >/srv/provider.log 2>&1")])
        .unwrap();
    world.until("the provider listens", || !try_sh(world, PROVIDER, "ss -Hltn sport = 4593").1.is_empty());

    at_provider(world, "configure", "");
    configure_cluster(world);

    let ann = at_provider(world, "sign-in", "ann");
    let bob = at_provider(world, "sign-in", "bob");
    for host in 0..PROVIDER {
        world.until("the group has its role", || list_status(world, host, &ann) == 200);
        assert_eq!(list_status(world, host, &bob), 403);
    }

    // The first token with the new key makes the cluster fetch it, and that withdraws the old one.
    at_provider(world, "new-key", "second");
    let new_token = at_provider(world, "sign-in", "ann");
    for host in 0..PROVIDER {
        world.until("the new key is accepted", || list_status(world, host, &new_token) == 200);
        world.until("the old key is rejected", || list_status(world, host, &ann) == 401);
    }

    drop(provider);
    assert_eq!(list_status(world, 1, &new_token), 200);
}
