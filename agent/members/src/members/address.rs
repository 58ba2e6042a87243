//! Detects a change of this node's IP address, updates the member list and restarts the agent.
//!
//! An address is kept for as long as the machine still has it. Behind NAT that applies to the local
//! address, and the advertised one changes only with the agent's flag.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::roster::Member;
use agent_cluster::identity::{Identity, IdentityError, roster};
use agent_cluster::restart::restart_soon;
use agent_cluster::store::{TransactError, TransactionBuilder};
use netfabric::AddressChanges;
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use crate::members::advertised::{self, AddressError};

/// Interval between checks of this machine's addresses.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An address outside any real network (RFC 5737), to look up the default route. Nothing is sent to it.
const DEFAULT_ROUTE_PROBE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), 9);

/// The delay after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// The new address could not be recorded.
#[derive(Debug, thiserror::Error)]
enum MoveError {
    #[error("another machine on the network also has {0}")]
    AddressInUse(IpAddr),
    #[error("this node is not on the member list")]
    Unlisted,
    #[error(transparent)]
    Advertised(#[from] AddressError),
    #[error(transparent)]
    Store(#[from] TransactError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// A node's address on the member list, and the one on its interface. They differ behind NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    pub listed: IpAddr,
    pub local: IpAddr,
}

impl std::fmt::Display for Addresses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.listed == self.local {
            write!(f, "{}", self.listed)
        } else {
            write!(f, "{} (advertised as {})", self.local, self.listed)
        }
    }
}

impl Addresses {
    fn of(identity: &Identity) -> Addresses {
        Addresses { listed: identity.member.address.ip(), local: identity.local_ip() }
    }

    /// The addresses after a move to `local`, given the agent's flag and the machine's addresses.
    fn after_move(
        self,
        local: IpAddr,
        advertise: Option<IpAddr>,
        local_addresses: &BTreeSet<IpAddr>,
    ) -> Addresses {
        let advertised = Some(self.listed).filter(|listed| *listed != self.local);
        match advertise.or(advertised) {
            Some(listed) if local_addresses.contains(&listed) => Addresses { listed, local: listed },
            listed => Addresses { listed: listed.unwrap_or(local), local },
        }
    }
}

/// Runs for as long as the process does.
pub async fn run(cluster: Arc<Cluster>, credential: Credential) {
    let listed = Addresses::of(&cluster.identity);
    let changes =
        AddressChanges::open().inspect_err(|error| warn!(%error, "cannot watch this node's addresses"));
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut previous = None;
    loop {
        let is_periodic_check = tokio::select! {
            _ = checks.tick() => true,
            Some(()) = async { changes.as_ref().ok()?.next().await; Some(()) } => false,
        };

        let next = new_address(&cluster);
        if std::mem::replace(&mut previous, next) != next {
            // A connection follows only the end that dialled it. Without new ones, this node would be declared dead.
            if next.is_some() {
                cluster.mesh.reconnect();
            }

            // Wait for the same result again, because an interface can pass through several addresses while it is
            // being configured.
            checks.reset();
            continue;
        }

        if !is_periodic_check {
            continue;
        }

        cluster.mesh.share_hints();
        let Some(new) = next else { continue };

        match switch_address(&cluster, &credential, new).await {
            Ok(()) => {
                info!(old = %listed, %new, "this node's address changed and the member list is updated: restarting the agent");
                restart_soon(|| {});
                return;
            }
            Err(error) => {
                warn!(old = %listed, %new, %error, "this node's address changed, but the member list could not be updated yet");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// The addresses that this node should have, if it has others.
pub fn new_address(cluster: &Cluster) -> Option<Addresses> {
    let peers = cluster.roster.all().into_iter().filter(|member| member.node_id() != cluster.me());
    let peers = peers.map(|member| cluster.mesh.address_hint(member.node_id()).unwrap_or(member.address));
    let old = Addresses::of(&cluster.identity);
    let machine_addresses = local_addresses();
    let local = choose_address(
        old.local,
        cluster.config.address,
        &machine_addresses,
        peers.chain([DEFAULT_ROUTE_PROBE]),
    );

    let new =
        old.after_move(local.unwrap_or(old.local), cluster.config.advertise_address, &machine_addresses);
    (new != old).then_some(new)
}

/// The address that should replace the local one, if any: the configured one, or else the first with a route
/// to one of `peers`.
fn choose_address(
    current: IpAddr,
    configured: Option<IpAddr>,
    local_addresses: &BTreeSet<IpAddr>,
    mut peers: impl Iterator<Item = SocketAddr>,
) -> Option<IpAddr> {
    match configured {
        Some(configured) => (configured != current).then_some(configured),
        None if local_addresses.contains(&current) => None,
        None => peers.find_map(source_address).filter(|address| local_addresses.contains(address)),
    }
}

/// The source address that this machine would use to reach `address`.
pub fn source_address(address: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(address).ok()?;
    socket.local_addr().ok().map(|local| local.ip())
}

/// The addresses of all interfaces except loopback and skein's own.
pub fn local_addresses() -> BTreeSet<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let candidates = interfaces.filter(|interface| {
        interface.interface_name != "lo" && !netfabric::is_our_link(&interface.interface_name)
    });
    candidates
        .filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
        })
        .collect()
}

/// Writes the new address into the member list, then into the identity.
async fn switch_address(cluster: &Cluster, credential: &Credential, new: Addresses) -> Result<(), MoveError> {
    let old = Addresses::of(&cluster.identity);
    // A wrong flag would cut this node off from the overlay.
    if new.listed != old.listed && cluster.config.advertise_address.is_some() {
        advertised::check_member(cluster, new.listed).await?;
    }

    // The member list cannot tell: after two nodes swap addresses, each is listed with the other's.
    if let IpAddr::V4(address) = new.local
        && let Ok(Ok(claimed)) = clock::blocking(move || netfabric::arp::claimed(&[address].into())).await
        && !claimed.is_empty()
    {
        return Err(MoveError::AddressInUse(new.local));
    }

    let view = cluster.store.view();
    let members = roster::read_members(&view);
    let key = roster::key(cluster.name());
    let member = members.iter().find(|member| member.node_id() == cluster.me()).ok_or(MoveError::Unlisted)?;
    let revision = view.get(key.as_bytes()).ok_or(MoveError::Unlisted)?.mod_revision();

    let updated_member =
        Member { address: SocketAddr::new(new.listed, member.address.port()), ..member.clone() };
    if updated_member != *member {
        let record = serde_json::to_vec(&updated_member).unwrap_or_default();
        let plan = TransactionBuilder::new().expect_revision(&key, revision.0).put(&key, record);
        cluster.store.transact(plan.build(), None).await?;
    }

    let identity = Identity {
        member: updated_member,
        local_address: Some(new.local).filter(|local| *local != new.listed),
        certificate: credential.certificate(),
        ca_certificate: credential.roots().to_string(),
        known: cluster.roster.all(),
        ..cluster.identity.clone()
    };

    Ok(identity.save(&cluster.config.data)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_is_kept_until_the_flag_names_another() {
        let [old, new, public, other] = [1, 2, 3, 4].map(|last| IpAddr::from([192, 0, 2, last]));
        let at = |listed, local| Addresses { listed, local };
        let available = BTreeSet::from([new]);
        assert_eq!(at(old, old).after_move(new, None, &available), at(new, new));
        assert_eq!(at(public, old).after_move(new, None, &available), at(public, new));
        assert_eq!(at(public, new).after_move(new, Some(other), &available), at(other, new));
        assert_eq!(at(new, new).after_move(new, Some(public), &available), at(public, new));
        assert_eq!(at(public, new).after_move(new, Some(new), &available), at(new, new));
    }

    #[test]
    fn an_address_is_replaced_only_by_a_local_one_that_reaches_the_others() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let others = || ["127.0.0.1:7443".parse().unwrap()].into_iter();
        let old = ip("10.0.0.1");
        let new = ip("127.0.0.1");
        assert_eq!(
            choose_address(old, None, &[old, new].into(), others()),
            None,
            "the old address still exists"
        );

        assert_eq!(choose_address(old, None, &[new].into(), others()), Some(new));
        assert_eq!(choose_address(old, None, &[].into(), others()), None, "no network interface is up");
        assert_eq!(choose_address(old, None, &[new].into(), [].into_iter()), None);
        assert_eq!(
            choose_address(old, Some(old), &[new].into(), others()),
            None,
            "the configured address wins"
        );

        assert_eq!(choose_address(old, Some(new), &[old].into(), others()), Some(new));
    }
}
