//! Tracks which containers and execs have clients attached, and the terminal size that those request.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;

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
}
