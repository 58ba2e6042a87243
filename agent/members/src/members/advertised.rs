//! Checks a node's advertised address against the source address that other members see.
//!
//! Peers accept overlay packets only from a member's listed address, so NAT must use it in both directions.

use std::net::{IpAddr, SocketAddr};

use agent_cluster::cluster::Cluster;
use agent_cluster::config::{Config, ConfigError, check_advertised};
use agent_cluster::identity::pki::Token;
use agent_cluster::mesh::join::{self, Greeting, JoinError};
use futures_util::future::join_all;
use raft_store::Supported;

/// How many members are asked for the address that they see.
const MAX_WITNESSES: usize = 3;

/// A node's addresses do not fit its network.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error(
        "the agent was started with --advertise-address {0}: use that address, or change the agent's flag"
    )]
    Conflict(IpAddr),
    #[error(
        "no interface has the agent's --address {0}: if NAT translates it, use --advertise-address {0} instead"
    )]
    NotLocal(IpAddr),
    #[error(
        "other nodes see this machine as {seen}, not as {advertised}: behind 1:1 NAT, use --advertise-address {seen}; without NAT, omit that flag"
    )]
    SeenAs { seen: IpAddr, advertised: IpAddr },
    #[error(
        "that node advertises {0}, where it cannot be reached: correct its --advertise-address, or forward that UDP port to it ({1})"
    )]
    Member(SocketAddr, JoinError),
}

/// The configuration for `init` or `join` with this flag.
pub fn configure(config: &Config, flag: Option<IpAddr>) -> Result<Config, AddressError> {
    if let Some(configured) =
        config.advertise_address.filter(|configured| flag.is_some_and(|flag| flag != *configured))
    {
        return Err(AddressError::Conflict(configured));
    }

    let advertise_address = flag.or(config.advertise_address).map(check_advertised).transpose()?;
    match config.address.filter(|address| !is_local(*address)) {
        Some(address) => Err(AddressError::NotLocal(address)),
        None => Ok(Config { advertise_address, ..config.clone() }),
    }
}

/// A new member's listed address and, if that is on no interface, its local one.
pub fn addresses(config: &Config, local: IpAddr) -> (IpAddr, Option<IpAddr>) {
    match config.advertise_address {
        Some(advertised) if !is_local(advertised) => (advertised, Some(local)),
        advertised => (advertised.unwrap_or(local), None),
    }
}

fn is_local(address: IpAddr) -> bool {
    address.is_loopback() || super::address::local_addresses().contains(&address)
}

/// Whether a node that is seen as `seen` may be listed as `advertised`. Without NAT, a machine with several
/// addresses may be seen with any of them.
fn check_seen_address(
    seen: IpAddr,
    advertised: IpAddr,
    is_local: impl Fn(IpAddr) -> bool,
) -> Result<(), AddressError> {
    if seen == advertised || is_local(seen) && is_local(advertised) {
        Ok(())
    } else {
        Err(AddressError::SeenAs { seen, advertised })
    }
}

/// Checks the addresses of both ends before a join through the member at `dialled`.
pub async fn check_join(
    dialled: SocketAddr,
    greeting: &Greeting,
    token: &Token,
    advertised: IpAddr,
) -> Result<(), AddressError> {
    let check = |greeting: &Greeting| {
        greeting.seen_as.map_or(Ok(()), |seen| check_seen_address(seen, advertised, is_local))
    };
    match greeting.listed_as {
        // Only the path to the listed address is used after the join.
        Some(listed) if listed != dialled && (greeting.is_behind_nat || check(greeting).is_err()) => {
            let connection = join::connect(listed, token, Supported::OURS).await;
            check(&connection.map_err(|error| AddressError::Member(listed, error))?.greeting)
        }
        _ => check(greeting),
    }
}

/// Checks an address for this member. It passes if any of the members asked agrees, or if none responds.
pub async fn check_member(cluster: &Cluster, advertised: IpAddr) -> Result<(), AddressError> {
    let Ok(ca_hash) = super::join::authority_hash(cluster, &cluster.store.view()) else { return Ok(()) };
    let token = Token { ca_hash, secret: String::new() };
    let suspects = cluster.suspects();
    let mut witnesses = cluster.roster.all();
    witnesses.retain(|member| member.node_id() != cluster.me() && !suspects.contains(&member.node_id()));

    let verdicts = join_all(witnesses.iter().take(MAX_WITNESSES).map(async |member| {
        let seen = join::connect(member.address, &token, Supported::OURS).await.ok()?.greeting.seen_as?;
        Some(check_seen_address(seen, advertised, is_local))
    }));

    verdicts.await.into_iter().flatten().reduce(Result::or).unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behind_nat_only_the_address_that_others_see_may_be_advertised() {
        let [first, second, public, wrong] = [1, 2, 3, 4].map(|last| IpAddr::from([192, 0, 2, last]));
        let fits =
            |seen, advertised| check_seen_address(seen, advertised, |ip| ip == first || ip == second).is_ok();
        assert!(fits(first, first) && fits(second, first) && fits(public, public));
        assert!(!fits(public, first), "NAT without the flag");
        assert!(!fits(public, wrong));
        assert!(!fits(first, public), "the flag without NAT");
    }
}
