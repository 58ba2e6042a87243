//! The driver of [`policy`]: records a change of this node's IP address in the member list, and restarts the agent.
//!
//! Behind NAT the policy applies to the local address, and the advertised one changes only with the agent's flag.

pub mod host;
pub mod mismatch;
pub mod policy;
pub mod selection;
pub mod witnesses;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::config::short_timers::Timer;
use agent_cluster::events::Report;
use agent_cluster::identity::address_choice::Choice;
use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::roster::Member;
use agent_cluster::identity::{Identity, IdentityError, roster};
use agent_cluster::restart::restart_soon;
use agent_cluster::store::{self, TransactError, TransactionBuilder};
use api::skein_v1::{AddressOutcome, AddressSelector, NodeAddress};
use api::typed::Node;
use netfabric::AddressChanges;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use crate::members::advertised::{self, AddressError};
use host::Host;
pub use host::{local_addresses, source_address};
use policy::{Absence, Cause, Decision, Obstacle, Situation};
use selection::SelectionError;
use witnesses::Proof;

/// Interval between checks of this machine's addresses.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Replaces it while the node has its own address. Only a change that the kernel reports can end that.
const SETTLED_CHECK_MS: u64 = 30_000;

/// An address outside any real network (RFC 5737), to look up the default route. Nothing is sent to it.
const DEFAULT_ROUTE_PROBE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), 9);

/// The delay after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Allows one change at a time. It is closed once the process is about to restart.
static CHANGES: Semaphore = Semaphore::const_new(1);

/// The new address could not be recorded.
#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    #[error("another machine on the network also has {0}")]
    AddressInUse(IpAddr),
    #[error(
        "no other node reaches this one at {0}: check that they are running, and the routes and firewalls of that network. If this node has lost contact with them, first run 'skein node locate ADDRESS...' with their addresses in that network"
    )]
    Unreached(SocketAddr),
    #[error("this node is not on the member list")]
    Unlisted,
    #[error("this machine's addresses have changed meanwhile: try again")]
    Outdated,
    #[error(transparent)]
    Selection(#[from] SelectionError),
    #[error(transparent)]
    Advertised(#[from] AddressError),
    #[error(transparent)]
    Store(#[from] TransactError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// A node's address on the member list, and the one on its interface. They differ behind NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Addresses {
    listed: IpAddr,
    local: IpAddr,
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

    /// The agent's `--advertise-address`, or an earlier one.
    fn advertised(self, flag: Option<IpAddr>) -> Option<IpAddr> {
        flag.or((self.listed != self.local).then_some(self.listed))
    }

    fn after_move(self, local: IpAddr, flag: Option<IpAddr>) -> Addresses {
        Addresses { listed: self.advertised(flag).unwrap_or(local), local }
    }
}

/// Runs for as long as the process does.
pub async fn run(cluster: Arc<Cluster>, credential: Credential) {
    let changes =
        AddressChanges::open().inspect_err(|error| warn!(%error, "cannot watch this node's addresses"));
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut absence = Absence::default();
    let mut previous = Decision::Stay;
    let mut settled_until_ms = 0;
    loop {
        let is_periodic_check = tokio::select! {
            _ = checks.tick() => true,
            Some(()) = async { changes.as_ref().ok()?.next().await; Some(()) } => false,
        };

        if is_periodic_check && clock::millis() < settled_until_ms {
            cluster.mesh.share_hints();
            checks.reset_at(clock::next_tick(CHECK_INTERVAL));
            continue;
        }

        settled_until_ms = 0;
        let Ok(permit) = CHANGES.acquire().await else { return };

        let situation = observe(&cluster);
        let missing_for = absence.measure(clock::millis(), &situation);
        let decision = situation.decide(missing_for);
        if std::mem::replace(&mut previous, decision) != decision {
            announce(&cluster, decision);

            // Wait for the same result again, because an interface can pass through several addresses while it is
            // being configured.
            checks.reset();
            continue;
        }

        if !is_periodic_check {
            continue;
        }

        cluster.mesh.share_hints();
        let (local, cause) = match decision {
            Decision::Wait(_) => continue,
            // Only the advertised address can differ.
            Decision::Stay => (situation.current, Cause::Flag),
            Decision::Move(local, cause) => (local, cause),
        };

        let change = Change { local, cause, choice: situation.choice_after(decision) };
        let is_wanted = || observe(&cluster).decide(missing_for) == decision;
        if let Err(error) = apply(&cluster, &credential, change, is_wanted, permit).await {
            warn!(old = %situation.current, new = %local, %error, "this node's address could not be updated yet");
            tokio::time::sleep(RETRY_DELAY).await;
        } else if changes.is_ok()
            && decision == Decision::Stay
            && situation.choice.address == situation.current
        {
            settled_until_ms = clock::millis() + SETTLED_CHECK_MS;
        }
    }
}

/// The inputs of the policy.
pub fn observe(cluster: &Cluster) -> Situation {
    let addresses = Addresses::of(&cluster.identity);
    let choice = cluster.address_choice.borrow().clone();
    let host = Host::read();

    // Without NAT, the advertised address is the local one.
    let advertised = addresses.advertised(cluster.config.advertise_address);
    let advertised = advertised.filter(|ip| *ip == addresses.local || host.find(*ip).is_some());
    let configured = advertised.or(cluster.config.address);

    // Each route takes a socket, and the usual case needs none.
    let is_settled = choice.address == addresses.local && host.find(choice.address).is_some();
    let sources = if is_settled { Vec::new() } else { route_sources(cluster) };

    let fallback_delay = Timer::AddressFallback.get();
    Situation { choice, current: addresses.local, configured, host, sources, fallback_delay }
}

fn route_sources(cluster: &Cluster) -> Vec<IpAddr> {
    let peers = cluster.roster.all().into_iter().filter(|member| member.node_id() != cluster.me());
    let peers = peers.map(|member| cluster.mesh.address_hint(member.node_id()).unwrap_or(member.address));
    peers.chain([DEFAULT_ROUTE_PROBE]).filter_map(source_address).collect()
}

/// Reacts to a decision that differs from the last one.
fn announce(cluster: &Cluster, decision: Decision) {
    if let Decision::Wait(obstacle) = decision {
        warn!("{}", explain(cluster.identity.local_ip(), obstacle));
    }

    // A connection follows only the end that dialled it. Without new ones, this node would be declared dead.
    if matches!(decision, Decision::Stay | Decision::Move(..) | Decision::Wait(Obstacle::Delay(_))) {
        cluster.mesh.reconnect();
    }
}

/// Why a node waits for a missing address, and what an operator can do.
pub fn explain(current: IpAddr, obstacle: Obstacle) -> String {
    let reason = match obstacle {
        Obstacle::Flag(ip) => {
            return format!(
                "no interface has {ip}: restore it, or change or remove the agent's --address or --advertise-address flag, then run 'systemctl restart skein'"
            );
        }
        Obstacle::Pinned => "it was chosen explicitly".into(),
        Obstacle::Tunnel => "a node does not leave a tunnel by itself".into(),
        Obstacle::OtherKind => "a node does not move to a public address or into a tunnel by itself".into(),
        Obstacle::NoRoute => "no route leads to another node, and there is no default route".into(),
        Obstacle::Delay(ip) => {
            format!("after ten minutes it takes {ip}, unless no other node reaches it there")
        }
    };

    format!(
        "this node is listed with {current}, which no interface has: {reason}. Restore the address, or choose another with 'skein node set-address'"
    )
}

/// Makes an address this node's own. Without a selector, that is the one in use, and it is not pinned.
pub async fn set(
    cluster: &Cluster,
    credential: &Credential,
    selector: Option<AddressSelector>,
) -> Result<AddressOutcome, MoveError> {
    let permit = CHANGES.acquire().await.map_err(|_| MoveError::Outdated)?;
    let Situation { host, current, configured, .. } = observe(cluster);

    let choice = match (selector, configured) {
        (Some(selector), _) => selection::select(&host, &selector, configured)?,
        (None, Some(configured)) => return Err(SelectionError::Conflict(configured).into()),
        (None, None) if host.find(current).is_some() => policy::record(&host, current, None),
        (None, None) => Choice { pin: None, ..cluster.address_choice.borrow().clone() },
    };

    let local = if choice.pin.is_some() { choice.address } else { current };
    let is_wanted = || Host::read().find(local).is_some();
    apply(cluster, credential, Change { local, cause: Cause::Command, choice }, is_wanted, permit).await?;

    Ok(AddressOutcome { address: describe(&host, local), warning: warning_about(cluster, &host, local) })
}

/// What may keep pod traffic from passing once this node uses `local`.
fn warning_about(cluster: &Cluster, host: &Host, local: IpAddr) -> Option<String> {
    if host.find(local).is_none() {
        return Some(format!(
            "no interface has {local}: 'skein doctor' says whether this node will take another"
        ));
    }

    let listed = Addresses::of(&cluster.identity).after_move(local, cluster.config.advertise_address).listed;
    let mut moved = cluster.identity.clone();
    moved.member.address.set_ip(listed);
    moved.local_address = (listed != local).then_some(local);

    let peers = mismatch::check(&moved, &cluster.roster.all())?.peers.join(", ");
    Some(format!(
        "these nodes are in another network, so pod traffic to them may be dropped or exposed: {peers}. Move them too, or move this node back"
    ))
}

/// This node's address, as commands show it.
pub fn describe(host: &Host, ip: IpAddr) -> NodeAddress {
    NodeAddress { ip, interface: host.find(ip).map(|address| address.interface.clone()) }
}

/// The local address to use, which may be the current one, and what to remember about it.
struct Change {
    local: IpAddr,
    cause: Cause,
    choice: Choice,
}

/// Writes the member list, the choice and the identity, in this order. After an interruption, the next check
/// completes the move or restores the member list.
async fn apply(
    cluster: &Cluster,
    credential: &Credential,
    Change { local, cause, choice }: Change,
    is_wanted: impl Fn() -> bool,
    _permit: SemaphorePermit<'static>,
) -> Result<(), MoveError> {
    let old = Addresses::of(&cluster.identity);
    let new = old.after_move(local, cluster.config.advertise_address);
    if new == old {
        restore_record(cluster).await?;
        return remember(cluster, choice).await;
    }

    // The checks and the write can each take seconds, in which the old address may return.
    let check_wanted = || if is_wanted() { Ok(()) } else { Err(MoveError::Outdated) };
    check_move(cluster, old, new, cause).await?;
    check_wanted()?;
    let member = write_record(cluster, old, new, cause).await?;
    check_wanted()?;

    remember(cluster, choice).await?;
    let identity = Identity {
        member,
        local_address: Some(new.local).filter(|local| *local != new.listed),
        certificate: credential.certificate(),
        ca_certificate: credential.roots().to_string(),
        known: cluster.roster.all(),
        ..cluster.identity.clone()
    };
    identity.save(&cluster.config.data)?;

    info!(%old, %new, ?cause, "this node's address changed and the member list is updated: restarting the agent");
    CHANGES.close();
    restart_soon(|| {});
    Ok(())
}

async fn remember(cluster: &Cluster, choice: Choice) -> Result<(), MoveError> {
    if *cluster.address_choice.borrow() == choice {
        return Ok(());
    }

    let data = cluster.config.data.clone();
    let saved = clock::blocking(move || choice.save(&data).map(|()| choice)).await;
    let saved = saved
        .map_err(|error| IdentityError::File { path: cluster.config.data.clone(), cause: error.into() })?;

    cluster.address_choice.send_replace(saved?);
    Ok(())
}

async fn check_move(
    cluster: &Cluster,
    old: Addresses,
    new: Addresses,
    cause: Cause,
) -> Result<(), MoveError> {
    // A wrong flag would cut this node off from the overlay.
    if new.listed != old.listed && cluster.config.advertise_address.is_some() {
        advertised::check_member(cluster, new.listed).await?;
    }

    let is_confirmed = match cause {
        Cause::Fallback | Cause::Substitute => witnesses::confirm(cluster, new.listed, Proof::BothWays).await,
        Cause::Command => witnesses::confirm(cluster, new.listed, Proof::Inbound).await,
        Cause::Flag | Cause::Lease | Cause::Return => true,
    };
    if !is_confirmed {
        return Err(MoveError::Unreached(SocketAddr::new(new.listed, cluster.identity.member.api_port)));
    }

    // The member list cannot tell: after two nodes swap addresses, each is listed with the other's.
    if let IpAddr::V4(address) = new.local
        && let Ok(Ok(claimed)) = clock::blocking(move || netfabric::arp::claimed(&[address].into())).await
        && !claimed.is_empty()
    {
        return Err(MoveError::AddressInUse(new.local));
    }

    Ok(())
}

/// Undoes the write of an abandoned move, which may commit long after it has timed out.
async fn restore_record(cluster: &Cluster) -> Result<(), MoveError> {
    let own = Addresses::of(&cluster.identity);
    if cluster.roster.get(cluster.me()).is_none_or(|member| member.address.ip() == own.listed) {
        return Ok(());
    }

    // Right after a move, the local state may still have the old address.
    let Some(view) = cluster.store.linearizable_view().await else { return Ok(()) };
    let member: Option<Member> = store::get_json(&view, &roster::key(cluster.name()));
    if let Some(listed) = member.map(|member| member.address.ip()).filter(|listed| *listed != own.listed) {
        write_record(cluster, Addresses { listed, local: listed }, own, Cause::Return).await?;
    }

    Ok(())
}

/// Writes the address into the member list, together with its event.
async fn write_record(
    cluster: &Cluster,
    old: Addresses,
    new: Addresses,
    cause: Cause,
) -> Result<Member, MoveError> {
    let view = cluster.store.view();
    let key = roster::key(cluster.name());
    let member: Option<Member> = store::get_json(&view, &key);
    let member = member.filter(|member| member.node_id() == cluster.me()).ok_or(MoveError::Unlisted)?;

    let message = format!("The node moved from {old} to {new}, because {}", cause.explanation());
    let report = if cause.is_temporary() { Report::warning } else { Report::normal };
    let node = store::get(&view, Node::KIND, "", cluster.name());
    let event = node.map(|node| report(Node::KIND, &node, "AddressChanged", &message));

    let updated = Member { address: SocketAddr::new(new.listed, member.address.port()), ..member.clone() };
    if updated != member {
        let record = serde_json::to_vec(&updated).unwrap_or_default();
        let mut plan =
            TransactionBuilder::new().expect_unchanged(&key, view.get(key.as_bytes())).put(&key, record);
        if let Some(event) = event {
            plan = event.add_to_transaction(plan, &view, cluster.name());
        }
        cluster.store.transact(plan.build(), None).await?;
    } else if old.listed == new.listed
        && let Some(event) = event
    {
        // A move behind NAT needs no quorum.
        event.send(cluster).await;
    }

    Ok(updated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_is_kept_until_the_flag_names_another() {
        let [old, new, public, other] = [1, 2, 3, 4].map(|last| IpAddr::from([192, 0, 2, last]));
        let at = |listed, local| Addresses { listed, local };
        assert_eq!(at(old, old).after_move(new, None), at(new, new));
        assert_eq!(at(public, old).after_move(new, None), at(public, new));
        assert_eq!(at(public, new).after_move(new, Some(other)), at(other, new));
        assert_eq!(at(new, new).after_move(new, Some(public)), at(public, new));
        assert_eq!(at(public, new).after_move(new, Some(new)), at(new, new));
    }
}
