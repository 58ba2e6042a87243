//! Names that earlier releases exported, and their replacements.

/// Re-exported by `lib.rs`.
pub(crate) mod root {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `blocking_firewall`")]
    pub fn firewall_in_the_way(ports: &[(u16, &str)]) -> Option<String> {
        crate::blocking_firewall(ports)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `blocking_legacy_firewall`")]
    pub fn legacy_firewall_in_the_way(ports: &[(u16, &str)]) -> Option<String> {
        crate::blocking_legacy_firewall(ports)
    }
}

/// Re-exported by `arp.rs`.
pub(crate) mod arp {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `announce_unassigned`")]
    pub fn announce_loose(address: std::net::Ipv4Addr) -> std::io::Result<()> {
        crate::arp::announce_unassigned(address)
    }
}

impl crate::Fabric {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `wait_for_drift`")]
    pub async fn disturbed(&self) {
        self.wait_for_drift().await;
    }
}

impl crate::dns::Records {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_networks`")]
    pub fn beside(self, networks: Vec<(crate::Ipv4Net, Self)>) -> Self {
        self.with_networks(networks)
    }
}
