//! A replicated, watchable key-value store built on Raft. It stores keys and bytes and knows nothing about
//! Kubernetes.
//!
//! The crate uses no sockets and no clock, and does I/O only through the `Disk` trait. It uses threads only
//! to speed up long operations; results do not depend on them. A driver owns one [`Replica`] on one thread
//! and repeats this *round*:
//!
//! 1. Pass each pending input to [`Replica::handle`], including an `Input::Tick` every `timing::TICK_MS`, and
//!    the result of a disk job to [`Replica::finish_job`].
//! 2. Call [`Replica::outbox`] and send the messages, which peers are waiting for.
//! 3. Call [`Replica::poll`] and perform its effects in order. If it fails, exit the process.
//! 4. After each of these two calls, start the job of [`Replica::take_job`] on another thread.
//! 5. Start the next round no later than [`Replica::due`].
//!
//! A driver without a second thread calls [`Replica::advance`] instead of steps 3 and 4. It then sends no
//! heartbeats during a sync, so a slow disk causes elections.
//!
//! While the disk is full or hangs, [`Replica::newest_view`] and [`Replica::read_newest`] keep readers current.
//!
//! Read `replica` first, then `log`, then `state`. The driver is responsible for forwarding and retrying
//! proposals, failure detection, authentication and encryption.
//!
//! # Example
//!
//! A cluster of one replica creates a key, and still has it after a power loss. A real driver uses [`FileDisk`].
//!
//! ```
//! use raft_store::sim_disk::MemDisk;
//! use raft_store::{
//!     ClusterId, Command, Compare, Config, Effect, Expect, Input, Millis, NodeId, Op, Outcome, ProposalId, Replica,
//!     SessionId, Transaction,
//! };
//!
//! let disk = MemDisk::new();
//! let config = |seed| Config::new(NodeId(1), ClusterId([1; 16]), seed);
//! let mut replica = Replica::create_first(disk.clone(), config(1))?;
//!
//! // The only voter elects itself in its first round.
//! replica.advance(Millis(0))?;
//!
//! // A session and a sequence number make it safe to retry a transaction.
//! let session = SessionId(1);
//! let transaction = Transaction {
//!     compares: vec![Compare { key: "greeting".into(), expect: Expect::Absent }],
//!     ops: vec![Op::Put { key: "greeting".into(), value: "hello".into() }],
//! };
//! let open = Command::OpenSession { session };
//! let create = Command::Transact { session, sequence: 1, epoch: None, transaction };
//!
//! replica.handle(Millis(1), Input::Propose { id: ProposalId(1), command: open });
//! replica.handle(Millis(1), Input::Propose { id: ProposalId(2), command: create });
//! let effects = replica.advance(Millis(1))?;
//! assert!(effects.iter().any(|effect| {
//!     matches!(effect, Effect::Answer { id: ProposalId(2), outcome: Outcome::Applied { changed: true, .. } })
//! }));
//!
//! // What was acknowledged is on the disk.
//! drop(replica);
//! disk.lose_unsynced();
//!
//! let mut replica = Replica::open(disk, config(2))?;
//! replica.advance(Millis(0))?;
//! assert_eq!(replica.view().get(b"greeting").map(|entry| entry.value()), Some(&b"hello"[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

/// Whether the given `planted::Bug` is enabled. Always false without the feature `planted-bugs`.
macro_rules! planted {
    ($bug:ident) => {{
        #[cfg(feature = "planted-bugs")]
        let is_enabled = crate::planted::is_enabled(crate::planted::Bug::$bug);
        #[cfg(not(feature = "planted-bugs"))]
        let is_enabled = false;
        is_enabled
    }};
}

pub mod autopilot;
#[doc(hidden)]
pub mod check;
mod checksum;
mod codec;
mod command;
mod config;
pub mod consistency;
mod deprecated;
mod disk;
mod effect;
mod feed;
mod file_disk;
#[doc(hidden)]
pub mod fuzzing;
mod gate;
mod ids;
pub mod limits;
mod log;
mod members;
#[cfg(feature = "planted-bugs")]
pub mod planted;
mod raft_log_drain;
mod replica;
pub mod rescue;
pub mod sim_disk;
mod snapshot;
mod state;
mod storage;
pub mod timing;
pub mod version;
mod view;
mod wire;

pub use codec::CodecError;
pub use command::{Command, Compare, Expect, Key, Op, Outcome, Refusal, Transaction, Value};
pub use config::Config;
pub use disk::{Disk, DiskError};
pub use effect::{Effect, Fatal, FedBy, Input, MemberChange, PeerStatus, ReadFailure, Role, Status};
pub use file_disk::{FileDisk, FileDiskError};
pub use ids::{ClusterId, Epoch, Millis, NodeId, ProposalId, ReadId, Revision, SessionId};
pub use log::LogError;
pub use log::job::{DiskJob, FinishedJob};
pub use log::recover::OpenError;
pub use members::Members;
pub use replica::Replica;
pub use state::{Change, Entry};
pub use version::{Supported, Version};
pub use view::{Compacted, View, WeakView};
