//! Delays the report of a container's exit until its attached clients have the output.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_cluster::clock;
use docker_compat::events::Event;
use parking_lot::Mutex;
use tokio::sync::watch;

/// How long a client that does not read can delay the report of an exit, as in Docker.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How far the output must have come before an exit is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Progress {
    /// It is queued for the connection. `docker run` disconnects only after it has the exit code.
    Queued,
    /// The client has disconnected, which alone shows that it has read everything. Compose exits at the event.
    Read,
}

/// It closes when the last client has made a certain progress.
type Channel = watch::Sender<()>;

/// The containers whose output clients are reading, by ID.
#[derive(Default)]
pub(super) struct Readers(Mutex<BTreeMap<(String, Progress), Weak<Channel>>>);

/// One attached client.
pub(super) struct Reader {
    until_queued: Arc<Channel>,
    until_read: Arc<Channel>,
}

impl Readers {
    pub fn open(&self, id: &str) -> Reader {
        Reader {
            until_queued: self.channel(id, Progress::Queued),
            until_read: self.channel(id, Progress::Read),
        }
    }

    /// Holds back the report of an exit until all of the container's readers have made this progress.
    pub async fn drain_before(&self, event: &Event, progress: Progress) {
        if event.action != "die" {
            return;
        }

        let mut closing = self.channel(&event.id, progress).subscribe();

        // Counting from the event keeps the delays of several exits from adding up.
        let age = clock::wall().duration_since(event.time).unsigned_abs();
        let _ = tokio::time::timeout(DRAIN_TIMEOUT.saturating_sub(age), closing.changed()).await;
    }

    fn channel(&self, id: &str, progress: Progress) -> Arc<Channel> {
        let mut channels = self.0.lock();
        channels.retain(|_, channel| channel.strong_count() > 0);

        let key = (id.to_owned(), progress);
        let channel = channels.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        channels.insert(key, Arc::downgrade(&channel));
        channel
    }
}

impl Reader {
    /// Call this when the last output is queued.
    pub async fn finish(self, disconnected: impl Future) {
        drop(self.until_queued);

        let _ = tokio::time::timeout(DRAIN_TIMEOUT, disconnected).await;
        drop(self.until_read);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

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
        let readers = Readers::default();

        for progress in [Progress::Queued, Progress::Read] {
            let reader = readers.open("a");
            assert!(readers.drain_before(&event("start", "a"), progress).now_or_never().is_some());
            assert!(readers.drain_before(&event("die", "b"), progress).now_or_never().is_some());

            let exit = event("die", "a");
            let mut draining = pin!(readers.drain_before(&exit, progress));
            assert!(draining.as_mut().now_or_never().is_none());

            drop(reader);
            assert!(draining.now_or_never().is_some());
        }
    }

    #[tokio::test]
    async fn queued_output_is_read_only_after_the_disconnect() {
        let readers = Readers::default();
        let (connection, disconnected) = oneshot::channel::<()>();
        let mut finishing = pin!(readers.open("a").finish(disconnected));
        assert!(finishing.as_mut().now_or_never().is_none());

        let exit = event("die", "a");
        let mut draining = pin!(readers.drain_before(&exit, Progress::Read));
        assert!(readers.drain_before(&exit, Progress::Queued).now_or_never().is_some());
        assert!(draining.as_mut().now_or_never().is_none());

        drop(connection);
        assert!(finishing.now_or_never().is_some());
        assert!(draining.now_or_never().is_some());
    }
}
