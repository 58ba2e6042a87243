//! Spaces out the searches for unanswered TCP connections to removed endpoints.
//!
//! Each walks the kernel's whole table, on every node. The result is needed only when a SYN is retransmitted, a second after
//! the first. UDP flows and the connections to dead nodes never wait.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::Protocol;
use crate::action::Action;
use crate::observed::Flow;

const INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Sweeps {
    not_before: Option<Instant>,
    waiting: BTreeSet<Flow>,
}

impl Sweeps {
    /// Returns whether the action is left to [`Sweeps::take_due`].
    pub(super) fn postpone(&mut self, now: Instant, action: &Action) -> bool {
        let Action::DeleteConnections { flows, dead } = action else { return false };
        if !dead.is_empty() || flows.iter().any(|flow| flow.frontend.protocol() != Protocol::Tcp) {
            return false;
        }

        if self.waiting.is_empty() && self.not_before.is_none_or(|time| now >= time) {
            self.not_before = Some(now + INTERVAL);
            return false;
        }

        self.waiting.extend(flows);
        true
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.not_before.filter(|_| !self.waiting.is_empty())
    }

    pub(super) fn take_due(&mut self, now: Instant) -> Option<Action> {
        if now < self.due()? {
            return None;
        }

        self.not_before = Some(now + INTERVAL);
        let flows = std::mem::take(&mut self.waiting).into_iter().collect();
        Some(Action::DeleteConnections { flows, dead: Vec::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Endpoint;
    use crate::observed::Frontend;

    fn deletion(protocol: Protocol, ports: &[u16]) -> Action {
        let address = [10, 0, 0, 1].into();
        let frontend = Frontend::Vip { address, protocol, port: 80 };
        let flows = ports.iter().map(|port| Flow { frontend, endpoint: Endpoint { address, port: *port } });
        Action::DeleteConnections { flows: flows.collect(), dead: Vec::new() }
    }

    #[test]
    fn removals_in_quick_succession_share_one_search() {
        let start = crate::fabric::now();
        let mut sweeps = Sweeps::default();

        assert!(!sweeps.postpone(start, &deletion(Protocol::Tcp, &[1])));
        assert!(sweeps.postpone(start, &deletion(Protocol::Tcp, &[2])));
        assert!(sweeps.postpone(start, &deletion(Protocol::Tcp, &[3])));
        assert!(!sweeps.postpone(start, &deletion(Protocol::Udp, &[4])));

        assert_eq!(sweeps.take_due(start), None);
        assert_eq!(sweeps.take_due(start + INTERVAL), Some(deletion(Protocol::Tcp, &[2, 3])));
        assert_eq!(sweeps.due(), None);
    }
}
