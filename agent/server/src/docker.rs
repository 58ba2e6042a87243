//! Docker's operations on volumes, images and networks, and the pruning of containers and revisions.
//!
//! The CLI's routes and the Engine API both call these, and differ only in their scope. Independent of HTTP. A route
//! authorizes what its operation reads; each deletion is authorized here, once its object is known.

pub(crate) mod containers;
pub(crate) mod endpoints;
pub(crate) mod images;
pub(crate) mod networks;
pub(crate) mod revisions;
pub(crate) mod volumes;

use std::sync::Arc;

use agent_objects::access::{Attributes, Caller, Deletion};
use agent_objects::objects::{Freshness, Objects, Target};
use api::errors::ApiError;
use api::kinds::Kind;
use api::skein_v1::pruning::is_gone_or_needed;
pub use api::skein_v1::pruning::{Pruned, PrunedImages, PrunedVolumes};
use raft_store::View;

/// The field manager of the objects that are written here.
const FIELD_MANAGER: &str = "skein";

/// Which containers and volumes an operation reaches. Images and networks always belong to the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope<'a> {
    /// What a Docker daemon on this node would have.
    Node(&'a str),
    Cluster,
}

/// Who asks for an operation, and where it applies.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub objects: &'a Objects,
    pub caller: &'a Arc<Caller>,
    /// The namespace of containers and volumes.
    pub namespace: &'a str,
    pub scope: Scope<'a>,
}

impl Context<'_> {
    /// Writes on behalf of the caller, so that guards, quotas and webhooks apply.
    pub fn writer(&self, kind: &'static Kind) -> Objects {
        self.objects.on_behalf_of(self.caller).managed_by(FIELD_MANAGER, kind)
    }

    pub async fn linearizable_view(&self) -> Result<View, ApiError> {
        self.objects.view(Freshness::Linearizable).await
    }

    pub fn may(&self, verb: &str, kind: &Kind, name: &str) -> bool {
        let namespace = if kind.namespaced { self.namespace } else { "" };
        self.caller.may(&Attributes::kind(verb, kind).named(namespace, name))
    }

    async fn require(&self, verb: &str, target: Target<'_>) -> Result<(), ApiError> {
        let permission = Attributes::kind(verb, target.kind).named(target.namespace, target.name);
        self.caller.authorizer.require(&self.caller.user, &permission).await
    }

    /// Runs `deletion` if the caller may delete the target, and records the attempt for the audit log.
    async fn authorized_deletion<T>(
        &self,
        target: Target<'_>,
        deletion: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let permission = self.require("delete", target).await;

        // Recorded first, because the request is dropped if its client disconnects.
        self.caller.notes().deletions.push(Deletion {
            kind: target.kind,
            namespace: target.namespace.into(),
            name: target.name.into(),
            is_denied: permission.is_err(),
            code: None,
        });

        let result = match permission {
            Ok(()) => deletion.await,
            Err(denial) => Err(denial),
        };
        if let Some(record) = self.caller.notes().deletions.last_mut() {
            record.code = Some(result.as_ref().map_or_else(|error| error.code_and_reason().0, |_| 200));
        }
        result
    }
}
