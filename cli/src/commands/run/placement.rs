//! Selects the node for `skein run`, and allocates host ports that the user did not specify.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::Run;
use crate::client::Client;
use crate::commands::cluster::{ClusterStatus, STATUS_PATH};
use crate::commands::{CommandError, if_allowed, resources};

/// Above the NodePort range and Linux's ephemeral ports.
const FREE: RangeInclusive<u16> = 61_000..=65_535;

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The node's name, or `None` to let the scheduler choose.
pub async fn select_node(client: &Client, requested: Option<&str>) -> Result<Option<String>, CommandError> {
    let name = match requested {
        None if client.is_remote() => return Ok(None),
        None => return Ok(Some(client.fetch::<ClusterStatus>(STATUS_PATH).await?.node)),
        Some("any") => return Ok(None),
        Some(name) => name,
    };
    let Some(nodes) = if_allowed(client.get(&resources::kind("nodes")?.path(None)).await)? else {
        // A pod for a mistyped node would wait forever.
        return Err(CommandError::Usage(
            "--node needs the permission to list nodes: omit it, or ask an administrator for the role skein:cluster-viewer".into(),
        ));
    };
    let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    match items(&nodes["items"]).find(|node| node["metadata"]["name"] == name) {
        Some(node) if items(&node["status"]["conditions"]).any(is_ready) => Ok(Some(name.into())),
        Some(_) => Err(CommandError::NodeNotReady { name: name.into() }),
        None => Err(CommandError::UnknownNode { name: name.into() }),
    }
}

/// Adds the image's ports for `--publish-all`, and allocates a host port for each port that has none.
pub async fn publish(
    client: &Client,
    run: &Run,
    exposed: &Value,
    pod: &mut Value,
) -> Result<(), CommandError> {
    if pod["spec"]["hostNetwork"] == true {
        return Ok(());
    }
    let Some(ports) = pod["spec"]["containers"][0]["ports"].as_array_mut() else { return Ok(()) };
    if run.publish_all {
        expose(ports, exposed);
    }
    if ports.iter().all(|port| port["hostPort"].is_number()) {
        return Ok(());
    }
    let kind = resources::kind("pods")?;
    let pods = match if_allowed(client.get(&kind.path(None)).await)? {
        Some(pods) => pods,
        // The scheduler avoids the nodes on which another namespace uses the port.
        None => client.get(&kind.path(Some(&run.namespace))).await?,
    };
    let containers = items(&pods["items"]).flat_map(|pod| items(&pod["spec"]["containers"]));
    let all = containers.flat_map(|container| items(&container["ports"])).chain(ports.iter());
    let taken: BTreeSet<u64> = all.filter_map(|port| port["hostPort"].as_u64()).collect();
    // A random start makes collisions between concurrent commands rare.
    let first = ::agent::clock::random_u64() as usize % FREE.len();
    let mut free =
        FREE.cycle().skip(first).take(FREE.len()).filter(|port| !taken.contains(&u64::from(*port)));
    for port in ports.iter_mut().filter(|port| port["hostPort"].is_null()) {
        let none =
            || CommandError::Conflict("no free host port to allocate: specify one, as in -p 8080:80".into());
        port["hostPort"] = json!(free.next().ok_or_else(none)?);
    }
    Ok(())
}

fn expose(ports: &mut Vec<Value>, exposed: &Value) {
    for (text, _) in exposed.as_object().into_iter().flatten() {
        for port in super::values::ports(text).unwrap_or_default() {
            if !ports
                .iter()
                .any(|known| known["containerPort"] == port.container && known["protocol"] == port.protocol)
            {
                ports.push(json!({"containerPort": port.container, "protocol": port.protocol}));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_images_ports_are_added_to_the_explicit_ones() {
        let mut ports = vec![json!({"containerPort": 80, "protocol": "TCP", "hostPort": 8080})];
        expose(&mut ports, &json!({"80/tcp": {}, "53/udp": {}}));
        assert_eq!(ports[1..], [json!({"containerPort": 53, "protocol": "UDP"})]);
    }
}
