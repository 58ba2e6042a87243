//! MetalLB and k3s kinds that skein replaces with built-in features.

/// What to do instead of applying an object of this kind. `group` may be followed by `/VERSION`.
pub fn advice(group: &str, kind: &str) -> Option<&'static str> {
    Some(match (group.split('/').next()?, kind) {
        ("metallb.io", "IPAddressPool" | "AddressPool") => {
            "skein has its own load balancer: add the addresses with 'skein address-pool add FIRST-LAST --name NAME'"
        }
        ("metallb.io", "L2Advertisement") => {
            "skein announces the addresses of a 'skein address-pool' with ARP by default, so no advertisement is needed"
        }
        ("metallb.io", "BGPAdvertisement" | "BGPPeer" | "BFDProfile" | "Community") => {
            "skein's load balancer has no BGP of its own: run BIRD or FRR on the nodes, and use 'skein address-pool add --routed'"
        }
        ("helm.cattle.io", "HelmChart") => {
            "skein has no Helm controller: run 'helm install' with the output of 'skein kubeconfig'"
        }
        ("helm.cattle.io", "HelmChartConfig") => {
            "skein has no Helm controller and no packaged charts: pass the values to 'helm upgrade', or configure the built-in Ingress proxy with annotations"
        }
        _ => return None,
    })
}

/// The warning for an object or a definition of such a kind.
pub fn warning(group: &str, kind: &str) -> Option<String> {
    let advice = advice(group, kind)?;
    Some(format!("{kind} has no effect unless you run its controller. {advice}"))
}
