//! Cluster versions, which limit the features in use while nodes run different binaries.
//!
//! This module lists the versions that this binary supports and what each one added. A log entry raises the
//! cluster's version once every node supports the new one; it is never lowered. Any command, snapshot format
//! or apply rule that an older binary would not understand must be gated on a version.

use std::fmt;

use bincode::{Decode, Encode};

/// A cluster's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Version(pub u32);

/// The oldest version that this binary supports.
pub const OLDEST: Version = Version(3);
/// The newest version that this binary supports. Every format introduced by skein 0.3.0 is gated on it.
pub const NEWEST: Version = Version(6);
/// Added probes of a node's kernel, and queries of the network state that a node has applied.
pub const KERNEL_PROBES: Version = Version(4);
/// Added terminals, attach and port forwarding between nodes.
pub const SESSIONS: Version = Version(4);
/// Added Secrets. An older leader would drop their keys.
pub const SECRETS: Version = Version(4);
/// Added image pulls by one node for the whole cluster.
pub const PULLS: Version = Version(4);
/// Added the registry that every node serves.
pub const REGISTRY: Version = Version(4);
/// Added user-defined networks and load balancer addresses.
pub const NETWORKS: Version = Version(4);
/// Added pod fencing: nodes arm a guard, and the leader waits for their leases to expire.
pub const FENCING: Version = Version(5);
/// Added image records with a manifest for each CPU architecture.
pub const PLATFORMS: Version = Version(5);
/// Added default roles, Pod Security admission, service account tokens and revocable credentials.
pub const ACCESS_CONTROL: Version = Version(5);
/// Added the nodes' usage reports, autoscaling and the cluster's history.
pub const MONITORING: Version = Version(5);
/// Added rebalancing, preemption, automatic rollback and drills.
pub const HEALING: Version = Version(5);
/// Added managed fields, custom resources, admission webhooks, quotas and more built-in kinds.
pub const EXTENSIONS: Version = Version(5);
/// Added Docker's remaining container options, several networks for a container, and its full life cycle.
pub const CONTAINERS: Version = Version(5);
/// Added moving volumes between nodes.
pub const VOLUME_MOVES: Version = Version(5);
/// Added the Ingress class `traefik`, DNS settings, the `kube-dns` Service, and self-signed and CA issuers.
pub const K3S_COMPATIBILITY: Version = Version(5);
/// Added NFS volumes.
pub const NFS: Version = Version(5);
/// Added backups to a repository.
pub const BACKUPS: Version = Version(5);
/// Added the timeout factor for distant nodes.
pub const TIMEOUT_FACTOR: Version = Version(5);
/// Added gossip without connections, and the release of idle connections.
pub const ON_DEMAND: Version = Version(5);
/// Added WireGuard under the overlay.
pub const ENCRYPTION: Version = Version(5);
/// Added the stable API address and extra certificate names.
pub const API_ADDRESS: Version = Version(5);
/// Added MetalLB's annotations, and load balancer addresses that several Services share.
pub const SHARED_ADDRESSES: Version = Version(5);
/// The leader's verdict on nodes that are alive but unfit.
pub const FITNESS: Version = Version(6);
/// Fencing of every pod that promises a single writer, and a longer wait for pods that lose work or data by moving.
pub const CAUTIOUS_FAILOVER: Version = Version(6);
/// Nodes compare their clocks with those of the voters.
pub const CLOCK_CHECKS: Version = Version(6);

/// The cluster versions that a binary supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Supported {
    /// The oldest cluster version.
    pub oldest: Version,
    /// The newest one.
    pub newest: Version,
}

impl Supported {
    /// This binary.
    pub const OURS: Supported = Supported { oldest: OLDEST, newest: NEWEST };
    /// A node that has not declared its versions yet.
    pub const UNDECLARED: Supported = Supported { oldest: OLDEST, newest: OLDEST };

    /// Whether the range includes this version.
    pub fn holds(&self, version: Version) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }
}

/// The newest version that every node supports, if it is above the current one.
pub fn raise(current: Version, members: impl IntoIterator<Item = Supported>) -> Option<Version> {
    let newest = members.into_iter().map(|member| member.newest).min()?;
    (newest > current).then_some(newest)
}

impl Default for Version {
    fn default() -> Version {
        OLDEST
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up_to(newest: u32) -> Supported {
        Supported { oldest: Version(1), newest: Version(newest) }
    }

    #[test]
    fn a_cluster_is_raised_to_what_its_oldest_member_supports_and_never_lowered() {
        assert_eq!(raise(Version(1), [up_to(3), up_to(2), up_to(3)]), Some(Version(2)));
        assert_eq!(raise(Version(2), [up_to(3), up_to(2)]), None);
        assert_eq!(raise(Version(3), [up_to(1)]), None);
        assert_eq!(raise(Version(1), []), None, "of nobody nothing is known");
        assert_eq!(raise(OLDEST, [Supported::UNDECLARED, Supported::OURS]), None);
    }

    #[test]
    fn a_machine_fits_a_cluster_within_its_bounds() {
        let binary = Supported { oldest: Version(2), newest: Version(4) };
        assert!(!binary.holds(Version(1)), "too new a binary");
        assert!(binary.holds(Version(2)) && binary.holds(Version(4)));
        assert!(!binary.holds(Version(5)), "too old a binary");
    }
}
