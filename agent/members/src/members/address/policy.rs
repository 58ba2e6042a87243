//! Decides which of the machine's addresses a member uses. No I/O.
//!
//! Pod traffic may be unencrypted, and a firewall may trust one interface only. A node therefore prefers being
//! unreachable to moving onto a network that is less protected than the one that it joined on.

use std::net::IpAddr;
use std::time::Duration;

use agent_cluster::identity::address_choice::{Choice, Pin};

use super::host::{Host, HostAddress, is_private};

const MAX_SECONDARIES: usize = 256;

#[derive(Debug, Clone)]
pub struct Situation {
    pub choice: Choice,
    /// The local address in use.
    pub current: IpAddr,
    /// The local address that the agent's flags require.
    pub configured: Option<IpAddr>,
    pub host: Host,
    /// The source addresses of the routes to the peers, then that of the default route.
    pub sources: Vec<IpAddr>,
    /// How long the node is without an address before it takes that of another interface.
    pub fallback_delay: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Stay,
    Move(IpAddr, Cause),
    /// The address that the node needs is missing.
    Wait(Obstacle),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Flag,
    Command,
    Lease,
    Return,
    /// Another address on the same interface, until the node's own is back.
    Substitute,
    /// Another interface's address, until the node's own is back. A peer must first reach the node there.
    Fallback,
}

impl Cause {
    pub fn is_temporary(self) -> bool {
        matches!(self, Cause::Substitute | Cause::Fallback)
    }

    pub fn explanation(self) -> &'static str {
        match self {
            Cause::Flag => "the agent's flags specify it",
            Cause::Command => "it was set with 'skein node set-address'",
            Cause::Lease => "its interface has a new address",
            Cause::Return => "its own address is back",
            Cause::Substitute => "its own address is missing",
            Cause::Fallback => "it was without an address for ten minutes",
        }
    }
}

/// Why a node takes no other address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    Flag(IpAddr),
    Pinned,
    Tunnel,
    /// The remaining addresses are public, or those of tunnels.
    OtherKind,
    NoRoute,
    /// It is too early to take this one.
    Delay(IpAddr),
}

/// Times how long the address in use has been missing. Each start of the agent begins again, because it cannot
/// know what happened while it was stopped.
#[derive(Debug, Default)]
pub struct Absence {
    since_ms: Option<u64>,
}

impl Absence {
    pub fn measure(&mut self, now_ms: u64, situation: &Situation) -> Duration {
        if situation.has_current() {
            self.since_ms = None;
            return Duration::ZERO;
        }

        Duration::from_millis(now_ms.saturating_sub(*self.since_ms.get_or_insert(now_ms)))
    }
}

/// The record of an address as the machine has it now.
pub fn record(host: &Host, ip: IpAddr, pin: Option<Pin>) -> Choice {
    let Some(own) = host.find(ip) else { return Choice::new(ip, pin) };
    let secondaries = host.0.iter().filter(|other| other.interface == own.interface && other.ip != ip);

    Choice {
        interface: Some(own.interface.clone()),
        is_tunnel: own.is_tunnel,
        secondaries: secondaries.map(|other| other.ip).take(MAX_SECONDARIES).collect(),
        ..Choice::new(ip, pin)
    }
}

impl Situation {
    pub fn decide(&self, missing_for: Duration) -> Decision {
        if let Some(configured) = self.configured {
            return match self.host.find(configured) {
                None if !configured.is_loopback() => Decision::Wait(Obstacle::Flag(configured)),
                _ if configured == self.current => Decision::Stay,
                _ => Decision::Move(configured, Cause::Flag),
            };
        }

        match self.host.find(self.choice.address) {
            Some(own) if own.ip == self.current => return Decision::Stay,
            Some(own) if own.has_carrier => return Decision::Move(own.ip, Cause::Return),
            _ => {}
        }

        match self.new_lease() {
            Some(lease) => Decision::Move(lease, Cause::Lease),
            None if self.has_current() => Decision::Stay,
            None => self.replace_missing(missing_for),
        }
    }

    /// What to remember once a decision has been carried out.
    pub fn choice_after(&self, decision: Decision) -> Choice {
        let (ip, is_temporary) = match decision {
            Decision::Wait(_) => return self.choice.clone(),
            Decision::Stay => {
                (self.current, self.configured.is_none() && self.current != self.choice.address)
            }
            Decision::Move(ip, cause) => (ip, cause.is_temporary()),
        };

        if is_temporary {
            let fallback_interface = self.host.find(ip).map(|address| address.interface.clone());
            return Choice { fallback_interface, ..self.choice.clone() };
        }

        let is_overridden = self.configured.is_some() && ip != self.choice.address;
        record(&self.host, ip, if is_overridden { None } else { self.choice.pin })
    }

    fn has_current(&self) -> bool {
        self.host.find(self.current).is_some()
    }

    /// An address that has replaced the node's own on its interface.
    fn new_lease(&self) -> Option<IpAddr> {
        match self.choice.pin {
            Some(Pin::Address) => return None,
            // Without any route, the interface is still being configured.
            None if self.sources.is_empty() => return None,
            _ => {}
        }

        let leases = self.host.usable().filter(|address| {
            self.choice.interface.as_ref() == Some(&address.interface)
                && address.ip != self.current
                && !self.choice.secondaries.contains(&address.ip)
                && !exposes(self.choice.address, address.ip)
        });
        leases.map(|address| address.ip).min_by_key(|ip| !self.sources.contains(ip))
    }

    fn replace_missing(&self, missing_for: Duration) -> Decision {
        let routed = self.sources.iter().filter_map(|ip| self.host.find(*ip));
        let routed: Vec<&HostAddress> = routed.filter(|address| address.is_usable()).collect();
        let mut allowed = routed.iter().filter(|address| {
            !exposes(self.choice.address, address.ip) && !exposes(self.current, address.ip)
        });

        if self.choice.pin != Some(Pin::Address)
            && let Some(address) = allowed.clone().find(|address| self.is_on_same_interface(address))
        {
            return Decision::Move(address.ip, Cause::Substitute);
        }

        if self.choice.pin.is_some() {
            return Decision::Wait(Obstacle::Pinned);
        }
        if self.choice.is_tunnel {
            return Decision::Wait(Obstacle::Tunnel);
        }

        match allowed.find(|address| !address.is_tunnel) {
            Some(address) if missing_for >= self.fallback_delay => {
                Decision::Move(address.ip, Cause::Fallback)
            }
            Some(address) => Decision::Wait(Obstacle::Delay(address.ip)),
            None if routed.is_empty() => Decision::Wait(Obstacle::NoRoute),
            None => Decision::Wait(Obstacle::OtherKind),
        }
    }

    fn is_on_same_interface(&self, address: &HostAddress) -> bool {
        match [self.choice.interface.as_ref(), self.choice.fallback_interface.as_ref()] {
            // The address was gone before the first start of a release that remembers interfaces.
            [None, None] => matches!(self.current, IpAddr::V4(ip) if address.subnet.contains(ip)),
            interfaces => interfaces.contains(&Some(&address.interface)),
        }
    }
}

fn exposes(from: IpAddr, to: IpAddr) -> bool {
    is_private(from) && !is_private(to)
}

#[cfg(test)]
mod tests;
