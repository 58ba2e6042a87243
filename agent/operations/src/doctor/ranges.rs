//! Finds subnets of a member that overlap the cluster's ranges: those added after it joined, and those that older releases accepted.

use api::network::ClusterNetwork;
use netfabric::overlap::{HostNetwork, Overlap};

use super::Finding;

pub fn examine(host: &HostNetwork, network: &ClusterNetwork) -> Vec<Finding> {
    let overlaps = [("pod", network.pod_cidr), ("Service", network.service_cidr)].into_iter().flat_map(
        |(name, range)| host.overlaps(range).into_iter().map(move |overlap| (name, range, overlap)),
    );

    let finding = |(name, range, overlap)| {
        let text = format!("the {name} range {range} overlaps {overlap}");
        match overlap {
            Overlap::Subnet(_) => {
                Finding::of("ranges", Err(format!("{text}: move that interface to another subnet")))
            }
            Overlap::Route(_) => {
                Finding::note("ranges", format!("{text}: shared addresses reach only one of the two"))
            }
        }
    };

    overlaps.map(finding).collect()
}

#[cfg(test)]
mod tests {
    use netfabric::overlap::HostAddress;

    use super::*;

    #[test]
    fn an_address_in_the_pod_range_is_a_fault() {
        let faults = |address: [u8; 4]| {
            let addresses = vec![HostAddress { link: "eth1".into(), address: address.into(), length: 24 }];
            let findings =
                examine(&HostNetwork { addresses, routes: Vec::new() }, &ClusterNetwork::default());
            findings.iter().filter(|finding| finding.is_fault).count()
        };
        assert_eq!([faults([10, 42, 7, 5]), faults([10, 44, 7, 5])], [1, 0]);
    }
}
