//! Whether this node is in service, shutting down, or removed from the cluster.

use tokio::sync::watch;

/// Set by the removal and shutdown drivers, and watched by everything that serves. Cheap to clone.
#[derive(Clone, Default)]
pub struct Lifecycle {
    pub removed: watch::Sender<bool>,
    pub shutdown: watch::Sender<Stage>,
}

impl Lifecycle {
    pub fn is_removed(&self) -> bool {
        *self.removed.borrow()
    }
}

/// The progress of a node shutdown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stage {
    #[default]
    Up,
    /// The cluster is being notified.
    Leaving,
    /// Like `Ending`, except for critical pods, which the others may need while they stop.
    EndingOrdinary,
    /// Running pods are being stopped, and no new ones start.
    Ending,
}

impl Stage {
    /// Whether the pod must stop at this stage.
    pub fn stops(self, pod: &api::Object) -> bool {
        self == Stage::Ending || (self == Stage::EndingOrdinary && !api::priority::is_critical(pod))
    }
}
