//! Tracks which containers and execs have clients attached, and the terminal size that those request.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_cluster::clock;
use docker_compat::events::Event;
use parking_lot::Mutex;
use tokio::sync::watch;

/// How long a client that does not read can delay the report of an exit, as in Docker.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The requested width and height of a terminal.
type SizeSender = watch::Sender<Option<(u16, u16)>>;
pub(super) type Terminal = Arc<SizeSender>;

/// The containers and execs that clients are attached to, by ID.
#[derive(Default)]
pub(super) struct Terminals(Mutex<BTreeMap<String, Weak<SizeSender>>>);

impl Terminals {
    /// The entry lasts as long as any client holds the result.
    pub fn open(&self, id: &str) -> Terminal {
        let mut terminals = self.0.lock();
        terminals.retain(|_, terminal| terminal.strong_count() > 0);
        let terminal = terminals.get(id).and_then(Weak::upgrade).unwrap_or_default();
        terminals.insert(id.into(), Arc::downgrade(&terminal));
        terminal
    }

    pub fn is_attached(&self, id: &str) -> bool {
        Arc::strong_count(&self.open(id)) > 1
    }

    /// Holds back the report of an exit until the attached clients have the output. Compose stops reading at that report.
    pub async fn drain_before(&self, event: &Event) {
        if event.action != "die" {
            return;
        }

        // The channel closes when the last client drops its terminal.
        let mut sizes = self.open(&event.id).subscribe();
        let drained = async { while sizes.changed().await.is_ok() {} };

        // Counting from the event keeps the delays of several exits from adding up.
        let age = clock::wall().duration_since(event.time).unsigned_abs();
        let _ = tokio::time::timeout(DRAIN_TIMEOUT.saturating_sub(age), drained).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn event(action: &str, id: &str) -> Event {
        Event {
            action: action.into(),
            id: id.into(),
            attributes: BTreeMap::new(),
            namespace: "default".into(),
            node: "host1".into(),
            time: clock::wall(),
        }
    }

    #[tokio::test]
    async fn only_the_exit_of_an_attached_container_waits() {
        let terminals = Terminals::default();
        let terminal = terminals.open("a");
        assert!(terminals.drain_before(&event("start", "a")).now_or_never().is_some());
        assert!(terminals.drain_before(&event("die", "b")).now_or_never().is_some());

        let exit = event("die", "a");
        let mut draining = std::pin::pin!(terminals.drain_before(&exit));
        assert!(draining.as_mut().now_or_never().is_none());

        drop(terminal);
        assert!(draining.now_or_never().is_some());
    }
}
