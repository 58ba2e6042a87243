//! Injects random faults beside the user's commands, one at a time, so that the quorum holds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::clock;
use crate::cluster::{Cluster, ClusterError};

#[derive(Default)]
pub struct Faults {
    /// Held during a fault, and by whoever needs all nodes.
    calm: Mutex<()>,
    is_stopped: AtomicBool,
}

pub fn inject(cluster: &Cluster, text: &str) -> Result<Vec<String>, ClusterError> {
    let fault = text.parse().map_err(ClusterError::InvalidFault)?;
    Ok(cluster.inject(&fault, &mut StdRng::seed_from_u64(0))?.nodes)
}

impl Faults {
    /// Waits for the end of the present fault, and delays the next.
    pub fn hold_back(&self) -> MutexGuard<'_, ()> {
        self.calm.lock()
    }

    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Returns false once it is stopped.
    fn pause(&self, duration: Duration) -> bool {
        clock::observe(duration, Duration::from_millis(100), || {
            self.is_stopped.load(Ordering::Relaxed).then_some(())
        })
        .is_none()
    }

    /// Runs until it is stopped. `user_node` keeps its power, because the user's shell runs there.
    pub fn run(&self, cluster: &Cluster, seed: u64, user_node: &str) -> Result<(), ClusterError> {
        let rng = &mut StdRng::seed_from_u64(seed);

        while self.pause(Duration::from_millis(rng.random_range(3_000..15_000))) {
            let calm = self.calm.lock();
            let nodes = cluster.serving_nodes();
            let Some(node) = nodes.choose(rng) else { continue };

            let kinds = if node == user_node {
                &["partition", "stop-agent"][..]
            } else {
                &["partition", "stop-agent", "kill", "pause"]
            };
            let fault = format!("{} {node}", kinds[rng.random_range(0..kinds.len())]);
            let duration = Duration::from_millis(rng.random_range(500..12_000));

            println!("  fault: {fault} for {:.1} s", duration.as_secs_f64());
            inject(cluster, &fault)?;
            self.pause(duration);
            inject(cluster, "heal --all")?;

            MutexGuard::unlock_fair(calm);
        }

        Ok(())
    }
}
