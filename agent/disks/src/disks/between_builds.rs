//! Runs a collection that a build has deferred, before the next build begins.
//!
//! The disk monitor retries only at intervals. It can miss every gap between consecutive builds, until the disk is full.

use std::sync::Arc;

use agent_cluster::clock;
use runtime::Runtime;
use tokio::sync::RwLockReadGuard;

use super::garbage::{self, Scope};
use crate::images::{Images, Urgency};

impl From<Urgency> for Scope {
    fn from(urgency: Urgency) -> Scope {
        match urgency {
            Urgency::LowSpace => Scope::LowSpace,
            Urgency::Pressure => Scope::Pressure,
        }
    }
}

/// Keeps collections away until the guard is dropped. It never waits for other builds.
pub async fn begin_build<'a>(runtime: &Arc<Runtime>, images: &'a Arc<Images>) -> RwLockReadGuard<'a, ()> {
    let deferred_scope = images.deferred_collection.lock().take().map(Scope::from);

    if let Some(scope) = deferred_scope {
        let runtime = runtime.clone();
        let images = images.clone();

        // In a task of its own, the collection keeps its locks if the build's request is cancelled.
        let collection = clock::spawn(async move { garbage::collect(&runtime, &images, scope).await });
        let _ = collection.await;
    }

    images.build_lock.read().await
}
