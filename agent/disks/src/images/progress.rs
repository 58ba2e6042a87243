//! Tracks the per-layer progress of an image transfer, in memory on the node that performs it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use images::Digest;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// The stage of a layer's transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    Waiting,
    Transferring,
    Done,
    /// The destination already had it.
    Exists,
    /// The registry mounted it from this repository.
    Mounted(String),
}

struct Layer {
    digest: Digest,
    size: u64,
    stage: Stage,
    transferred: Arc<AtomicU64>,
}

/// The layers of one image.
#[derive(Default)]
pub struct Progress(Mutex<Vec<Layer>>);

impl Progress {
    /// Starts tracking these layers. `exists` selects those that need no transfer.
    pub fn begin(&self, layers: &[(Digest, u64)], exists: impl Fn(&Digest) -> bool) {
        let stage = |digest| if exists(digest) { Stage::Exists } else { Stage::Waiting };
        let tracked_layers = layers.iter().map(|(digest, size)| Layer {
            digest: *digest,
            size: *size,
            stage: stage(digest),
            transferred: Arc::default(),
        });

        let mut seen_digests = BTreeSet::new();
        *self.layers() = tracked_layers.filter(|layer| seen_digests.insert(layer.digest)).collect();
    }

    /// The counter of a layer's transferred bytes.
    pub fn counter(&self, digest: &Digest) -> Arc<AtomicU64> {
        let layers = self.layers();
        layers
            .iter()
            .find(|layer| layer.digest == *digest)
            .map(|layer| layer.transferred.clone())
            .unwrap_or_default()
    }

    pub fn set_stage(&self, digest: &Digest, stage: Stage) {
        if let Some(layer) = self.layers().iter_mut().find(|layer| layer.digest == *digest) {
            layer.stage = stage;
        }
    }

    /// The progress as it is sent to clients.
    pub fn report(&self) -> Value {
        let layers = self.layers();
        let report = layers.iter().map(|layer| {
            let (stage, from) = match &layer.stage {
                Stage::Waiting => ("waiting", None),
                Stage::Transferring => ("moving", None),
                Stage::Done => ("done", None),
                Stage::Exists => ("there", None),
                Stage::Mounted(from) => ("there", Some(from)),
            };

            let transferred_bytes = layer.transferred.load(Ordering::Relaxed).min(layer.size);
            json!({"digest": layer.digest.to_string(), "size": layer.size, "stage": stage, "from": from, "moved": transferred_bytes})
        });

        report.collect()
    }

    fn layers(&self) -> parking_lot::MutexGuard<'_, Vec<Layer>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_layer_is_reported_once_with_its_transferred_bytes() {
        let [old, new] = [b"old", b"new"].map(|bytes| Digest::of(bytes));
        let progress = Progress::default();
        progress.begin(&[(old, 5), (new, 9), (old, 5)], |digest| *digest == old);
        progress.set_stage(&new, Stage::Transferring);
        progress.counter(&new).store(12, Ordering::Relaxed);

        let report = progress.report();
        assert_eq!(report.as_array().unwrap().len(), 2);
        assert_eq!((&report[0]["stage"], &report[0]["moved"]), (&json!("there"), &json!(0)));
        assert_eq!((&report[1]["stage"], &report[1]["moved"]), (&json!("moving"), &json!(9)));
    }
}
