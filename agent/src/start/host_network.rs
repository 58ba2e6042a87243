//! Checks that a cluster's ranges and VXLAN port fit this machine, before it becomes a member. A node that is
//! already a member is never checked.

use agent_cluster::clock::blocking;
use api::network::ClusterNetwork;
use netfabric::overlap::{self, HostNetwork, Overlap};

/// Whether the settings can still be changed, which determines the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// They are the flags of `skein init`.
    Flags,
    /// They belong to an existing cluster or its backup.
    Cluster,
}

/// The cluster's network does not fit this machine.
#[derive(Debug, thiserror::Error)]
pub enum HostNetworkError {
    #[error("{overlaps}, which would cut this machine off from that network: {remedy}")]
    Overlap { overlaps: String, remedy: String },
    #[error(
        "the VXLAN port {port}/udp is in use: find the user with 'ip -d link show type vxlan' or 'ss -lunp' and remove it{}",
        if *origin == Origin::Flags { ", or choose another port with 'skein init --vxlan-port PORT'" } else { "" }
    )]
    PortTaken { port: u16, origin: Origin },
    #[error("cannot read this machine's addresses and routes: {0}")]
    Read(#[from] std::io::Error),
}

/// Returns warnings about overlapping routes.
pub async fn check(network: ClusterNetwork, origin: Origin) -> Result<Vec<String>, HostNetworkError> {
    let port = network.vxlan_port;
    let inspection =
        blocking(move || std::io::Result::Ok((HostNetwork::read()?, overlap::is_vxlan_port_taken(port)?)));
    let (host, is_port_taken) = inspection.await.map_err(std::io::Error::other)??;
    let warnings = check_ranges(&host, network, origin)?;

    if is_port_taken {
        return Err(HostNetworkError::PortTaken { port, origin });
    }

    for warning in &warnings {
        tracing::warn!("{warning}");
    }

    Ok(warnings)
}

fn check_ranges(
    host: &HostNetwork,
    network: ClusterNetwork,
    origin: Origin,
) -> Result<Vec<String>, HostNetworkError> {
    let mut conflicts = Vec::new();
    let mut warnings = Vec::new();
    // The flags that would avoid all conflicts. `None` once a range has no free alternative.
    let mut flags = Some(String::new());
    let mut proposed_ranges = [network.pod_cidr, network.service_cidr];
    for (index, (name, flag)) in
        [("pod", "--pod-cidr"), ("Service", "--service-cidr")].into_iter().enumerate()
    {
        let range = proposed_ranges[index];
        let earlier_conflicts = conflicts.len();

        for overlap in host.overlaps(range) {
            let text = format!("the {name} range {range} overlaps {overlap}");
            match overlap {
                Overlap::Subnet(_) => conflicts.push(text),
                Overlap::Route(_) => warnings.push(format!(
                    "{text}: on this machine, the addresses that they share reach only one of the two"
                )),
            }
        }

        if conflicts.len() > earlier_conflicts {
            // The proposal must also avoid the other of the two ranges.
            let free_range = host.free_range(range.length(), proposed_ranges[1 - index]);
            proposed_ranges[index] = free_range.unwrap_or(range);
            flags = flags.zip(free_range).map(|(flags, free_range)| format!("{flags} {flag} {free_range}"));
        }
    }

    if conflicts.is_empty() {
        return Ok(warnings);
    }

    let remedy = match (origin, flags) {
        (Origin::Flags, Some(flags)) => {
            format!("run 'skein init' with{flags}, or another range that no node uses")
        }
        (Origin::Flags, None) => "choose smaller or other ranges with --pod-cidr and --service-cidr".into(),
        (Origin::Cluster, flags) => format!(
            "a cluster's ranges cannot be changed, so move this machine to another subnet, or create a new cluster with 'skein init{}'",
            flags.map_or(" --pod-cidr RANGE --service-cidr RANGE".into(), |_| {
                format!(" --pod-cidr {} --service-cidr {}", proposed_ranges[0], proposed_ranges[1])
            })
        ),
    };

    Err(HostNetworkError::Overlap { overlaps: conflicts.join(", and "), remedy })
}

#[cfg(test)]
mod tests {
    use netfabric::overlap::HostAddress;

    use super::*;

    #[test]
    fn a_machine_in_both_ranges_gets_two_separate_proposals() {
        let addresses = vec![HostAddress { link: "eth0".into(), address: [10, 9, 8, 7].into(), length: 8 }];
        let host = HostNetwork { addresses, routes: Vec::new() };
        let message = check_ranges(&host, ClusterNetwork::default(), Origin::Flags).unwrap_err().to_string();
        assert!(
            message.starts_with("the pod range 10.42.0.0/16 overlaps 10.9.8.7/8 on eth0, and the Service")
        );
        assert!(message.contains("--pod-cidr 172.24.0.0/16 --service-cidr 172.25.0.0/16"), "{message}");
    }
}
