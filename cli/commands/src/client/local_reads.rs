//! Lets a command that only reads continue from its node's own state when there is no quorum.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use super::{Client, ClientError};
use crate::output;

const NO_QUORUM_WARNING: &str = "the node cannot reach a quorum: health checks and the containers of other nodes are shown \
    as last known; see 'skein cluster status'";

/// Whether a command has switched to local reads. It then waits for no quorum again.
#[derive(Debug, Clone, Default)]
pub(super) struct LocalReads(Arc<AtomicBool>);

impl Client {
    /// A client that switches to local reads, with a warning, once [`Client::get`] finds the cluster unavailable.
    pub fn with_local_fallback(&self) -> Client {
        Client { local_reads: Some(LocalReads::default()), ..self.clone() }
    }

    pub fn reads_locally(&self) -> bool {
        self.local_reads.as_ref().is_some_and(|reads| reads.0.load(Ordering::Relaxed))
    }

    /// The path of a read, which asks for the local state if the client has switched to that.
    pub fn read_path(&self, path: &str) -> String {
        if self.reads_locally() { local_path(path) } else { path.into() }
    }

    pub(super) async fn retry_locally(&self, path: &str, error: ClientError) -> Result<Value, ClientError> {
        let Some(reads) = &self.local_reads else { return Err(error) };
        if error.code() != Some(503) || self.reads_locally() {
            return Err(error);
        }

        // A name that is not found may be a container's ID, which the command looks up next.
        let response = self.poll(&local_path(path)).await;
        if response.as_ref().is_err_and(|error| error.code() != Some(404)) {
            return Err(error);
        }

        reads.0.store(true, Ordering::Relaxed);
        output::warn(NO_QUORUM_WARNING);
        response
    }
}

fn local_path(path: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    format!("{path}{separator}resourceVersion=0&local=true")
}
