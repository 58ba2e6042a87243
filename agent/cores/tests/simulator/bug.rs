//! Mistakes that can be planted in the drivers, to show that the checks find them.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A lease is also renewed from the node's own, possibly stale, state.
    LeaseWithoutRead,
    /// A pod's status is written without comparing its revision, which can restore a Job's finalizer.
    BlindStatusWrite,
    /// The controllers are not told that a pod is gone.
    LostPodDeletion,
    /// The controllers' updates of EndpointSlices are lost.
    LostEndpointUpdate,
    /// A node writes its Node object every half minute.
    Heartbeat,
    /// A voter reports a node as silent without probing it.
    SkippedProbe,
    /// Gossip is not told how late its timers are.
    IgnoredTimerDelay,
    /// The survey of a node's obstacles is not told of broken links.
    IgnoredLinks,
}
