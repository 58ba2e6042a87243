//! Finds members that are listed on another network than this node, and decides which side should move.
//!
//! Both sides must give the same advice, or following it would only swap them. The smaller side moves; of equal ones
//! the public one, then the one with the default route, and last the one with the first node. Their addresses were the
//! least deliberate.

use std::net::{IpAddr, SocketAddr};

use agent_cluster::identity::Identity;
use agent_cluster::identity::pki::Token;
use agent_cluster::identity::roster::Member;
use agent_cluster::mesh::join::{self, Greeting, JoinError};
use raft_store::Supported;

use super::DEFAULT_ROUTE_PROBE;
use super::host::{Host, is_private, source_address};

/// Another member, as this node reaches it.
#[derive(Debug, Clone)]
struct Peer {
    name: String,
    listed: IpAddr,
    block: u16,
    /// The source address of the route to it. `None` if its listed address is out of reach.
    source: Option<IpAddr>,
    /// Where else it has responded.
    dialled: Option<IpAddr>,
}

impl Peer {
    fn of(member: &Member) -> Peer {
        Peer {
            name: member.name.clone(),
            listed: member.address.ip(),
            block: member.block,
            source: source_address(member.address),
            dialled: None,
        }
    }
}

#[derive(Debug)]
pub struct Mismatch {
    /// The names of the members on other networks.
    pub peers: Vec<String>,
    /// With the remedy.
    pub message: String,
}

/// Compares this member's network with that of the others.
pub fn check(identity: &Identity, members: &[Member]) -> Option<Mismatch> {
    let others = members.iter().filter(|member| member.id != identity.member.id);
    let peers: Vec<Peer> = others.map(Peer::of).filter(|peer| peer.source.is_some()).collect();

    find(&Host::read(), &identity.member, identity.local_ip(), source_address(DEFAULT_ROUTE_PROBE), &peers)
}

/// Like [`check`], for a node that has joined through `dialled`.
pub async fn check_join(
    identity: &Identity,
    dialled: SocketAddr,
    greeting: &Greeting,
    token: &Token,
) -> Option<Mismatch> {
    let others = identity.known.iter().filter(|member| member.id != identity.member.id);
    let mut peers: Vec<Peer> = others.map(Peer::of).collect();

    if let Some(listed) = greeting.listed_as.filter(|listed| *listed != dialled && !greeting.is_behind_nat)
        && let Some(peer) = peers.iter_mut().find(|peer| peer.listed == listed.ip())
    {
        peer.dialled = Some(dialled.ip());

        // A default route also covers networks that this machine is not attached to.
        if let Err(JoinError::Unreachable { .. }) = join::connect(listed, token, Supported::OURS).await {
            peer.source = None;
        }
    }

    find(&Host::read(), &identity.member, identity.local_ip(), source_address(DEFAULT_ROUTE_PROBE), &peers)
}

/// `default_source` is the source address of this machine's default route.
fn find(
    host: &Host,
    me: &Member,
    local: IpAddr,
    default_source: Option<IpAddr>,
    peers: &[Peer],
) -> Option<Mismatch> {
    let own = host.find(local)?;
    let is_near = |peer: &&Peer| {
        let source = peer.source.and_then(|source| host.find(source));
        source.is_some_and(|source| source.interface == own.interface || source.subnet == own.subnet)
    };
    let (near, far): (Vec<&Peer>, Vec<&Peer>) = peers.iter().partition(is_near);
    let other = far.iter().min_by_key(|peer| peer.dialled.is_none())?;

    let is_dedicated = |source| default_source.is_none() || source != default_source;
    let own_first_block = near.iter().map(|peer| peer.block).chain([me.block]).min();
    let own_rank = (near.len() + 1, is_private(me.address.ip()), is_dedicated(Some(local)), own_first_block);
    let other_rank = (
        far.len(),
        is_private(other.listed),
        is_dedicated(other.source),
        far.iter().map(|peer| peer.block).min(),
    );

    let name = &me.name;
    let Peer { name: other_name, listed, .. } = other;
    let remedy = match (other.source, other.dialled) {
        (Some(source), _) if own_rank < other_rank => {
            format!("on {name}, run 'skein node set-address {source}'")
        }
        (None, _) if peers.len() > 1 => {
            format!("attach {name} to that network, and run 'skein node set-address INTERFACE' on it")
        }
        (_, Some(dialled)) => format!("on {other_name}, run 'skein node set-address {dialled}'"),
        (_, None) => format!(
            "on {other_name}, run 'skein node set-address' with its address in the network of {local}"
        ),
    };

    let message = format!(
        "{name} uses {own}, but {other_name} is listed with {listed}, in another network. Pod traffic between them may be dropped or exposed: {remedy}"
    );
    Some(Mismatch { peers: far.iter().map(|peer| peer.name.clone()).collect(), message })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUBLIC: &str = "203.0.113";
    const PRIVATE: &str = "10.0.0";
    const OTHER: &str = "10.1.0";
    /// Private, with the default route.
    const UPLINK: &str = "10.2.0";

    /// What host number `me` advises if each host is attached to all networks, and listed in the given one.
    fn advice(me: u16, networks: &[&str], change: impl Fn(&mut Peer)) -> Option<String> {
        let ip = |network: &str, number: u16| format!("{network}.{number}").parse::<IpAddr>().unwrap();
        let host = Host::sample(&format!(
            "eth0={PUBLIC}.{me} eth1={PRIVATE}.{me} eth2={OTHER}.{me} eth3={UPLINK}.{me}"
        ));
        let peer = |(number, network): (u16, &&str)| Peer {
            name: format!("host{number}"),
            listed: ip(network, number),
            block: number,
            source: Some(ip(network, me)),
            dialled: None,
        };

        let mut peers: Vec<Peer> = (1..).zip(networks).map(peer).collect();
        let own = peers.remove(usize::from(me) - 1);
        change(&mut peers[0]);

        let record = serde_json::json!({
            "name": own.name, "id": me, "key": "", "address": format!("{}:7443", own.listed), "api_port": 6443, "block": me,
        });
        let mismatch =
            find(&host, &serde_json::from_value(record).unwrap(), own.listed, Some(ip(UPLINK, me)), &peers)?;
        Some(mismatch.message.split_once(": ").unwrap().1.into())
    }

    #[test]
    fn one_network_is_no_mismatch_whichever_address_was_dialled() {
        assert_eq!(advice(2, &[PRIVATE, PRIVATE], |peer| peer.dialled = Some([10, 0, 0, 200].into())), None);
    }

    #[test]
    fn all_nodes_advise_moving_the_same_one() {
        for (networks, mover) in [
            (&[PUBLIC, PRIVATE][..], 1),
            (&[PRIVATE, PUBLIC][..], 2),
            (&[OTHER, PRIVATE][..], 1),
            (&[UPLINK, PRIVATE][..], 1),
            (&[PRIVATE, UPLINK][..], 2),
            (&[PUBLIC, PUBLIC, PRIVATE][..], 3),
            (&[PUBLIC, PRIVATE, PRIVATE][..], 1),
        ] {
            for me in 1..=networks.len() as u16 {
                let advice = advice(me, networks, |_| {}).unwrap();
                assert!(advice.starts_with(&format!("on host{mover}, ")), "{networks:?}, host{me}: {advice}");
            }
        }
    }

    #[test]
    fn joining_node_names_the_whole_command() {
        let dial = |peer: &mut Peer| peer.dialled = Some([10, 0, 0, 1].into());
        assert_eq!(
            advice(2, &[PUBLIC, PRIVATE], dial).unwrap(),
            "on host1, run 'skein node set-address 10.0.0.1'"
        );
        assert_eq!(
            advice(3, &[PUBLIC, PUBLIC, PRIVATE], dial).unwrap(),
            "on host3, run 'skein node set-address 203.0.113.3'"
        );
    }

    #[test]
    fn unreachable_member_is_moved_only_if_it_was_alone() {
        let dial = |peer: &mut Peer| {
            peer.dialled = Some([203, 0, 113, 1].into());
            peer.source = None;
        };
        assert!(advice(2, &[PRIVATE, PUBLIC], dial).unwrap().starts_with("on host1, "));
        assert!(advice(3, &[PRIVATE, PRIVATE, PUBLIC], dial).unwrap().starts_with("attach host3 "));
    }
}
