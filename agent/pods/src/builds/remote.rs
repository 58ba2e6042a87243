//! How a build for a user of the API differs from one for root on this node (docs/run/laptop.md).
//!
//! A builder in a pod would get quotas and policies, but needs privileges or user namespaces, and would be a
//! second builder.
//!
//! - The permission is in a namespace, which gives the steps a network and decides which private images are
//!   open.
//! - Remote builds have their own routes, which refuse any path of the node.
//! - Images are checked when they are fetched, because a check of the Dockerfile would miss `ONBUILD`
//!   triggers.
//! - Tenants share no cache: a step's key covers neither its secrets nor its network.
//! - What a step cannot obey is refused: egress policies select pods, and `ADD URL` runs in the agent.
//! - One request carries the context and the progress, so closing it cancels the build. Every build sends its
//!   whole context.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::Object;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

/// The builds that one node runs at a time for a user who is not an administrator, and for all of them.
const MAX_PER_USER: usize = 4;
const MAX_PER_NODE: usize = 8;

pub struct RemoteUser {
    /// The RUN steps are in its network.
    pub namespace: String,
    /// The name of a user who is not an administrator. Such a user has caches of their own, and the agent downloads
    /// nothing for them but images.
    pub tenant: Option<String>,
    pub images: Box<dyn BuildImages>,
}

impl RemoteUser {
    /// Separates a tenant's cached steps and cache mounts from all others. A step's result depends on its network,
    /// so the namespace is part of it.
    pub(super) fn cache_scope(&self) -> Option<String> {
        self.tenant.as_ref().map(|name| format!("{}/{name}", self.namespace))
    }
}

/// The images that a build may read and write. An error is a message for the user.
pub trait BuildImages: Send + Sync {
    /// The record of an image that the Dockerfile or an ONBUILD trigger names, pulled if necessary.
    fn base_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Object, String>>;
    fn check_tag(&self, tag: &str) -> Result<(), String>;
}

/// The number of running builds of each tenant.
#[derive(Clone, Default)]
pub struct Slots(Arc<Mutex<BTreeMap<String, usize>>>);

/// Counts as one build until it is dropped.
pub struct Slot {
    slots: Slots,
    user: String,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Busy {
    #[error("this node already runs {MAX_PER_USER} of your builds: try again when one has ended")]
    User,
    #[error("this node already runs {MAX_PER_NODE} builds: try again when one has ended")]
    Node,
}

impl Slots {
    pub fn reserve(&self, user: &str) -> Result<Slot, Busy> {
        let mut counts = self.0.lock();
        if counts.get(user).is_some_and(|count| *count >= MAX_PER_USER) {
            return Err(Busy::User);
        }
        if counts.values().sum::<usize>() >= MAX_PER_NODE {
            return Err(Busy::Node);
        }

        *counts.entry(user.into()).or_default() += 1;
        Ok(Slot { slots: self.clone(), user: user.into() })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = self.slots.0.lock();
        if let Some(count) = counts.get_mut(&self.user) {
            *count -= 1;
        }
        counts.retain(|_, count| *count > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_are_limited_per_user_and_per_node() {
        let slots = Slots::default();
        let reserve_all = |user| Vec::from_iter(std::iter::from_fn(|| slots.reserve(user).ok()));

        let mut of_ann = reserve_all("ann");
        assert_eq!((of_ann.len(), slots.reserve("ann").err()), (MAX_PER_USER, Some(Busy::User)));

        let _of_bob = reserve_all("bob");
        assert_eq!(slots.reserve("eve").err(), Some(Busy::Node));

        of_ann.pop();
        assert_eq!(reserve_all("eve").len(), 1);
    }
}
