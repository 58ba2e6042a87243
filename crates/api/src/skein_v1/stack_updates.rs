//! Bodies of the routes for protected updates of stacks (docs/reference/stack-updates.md).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::RebootWindow;

pub const UPDATE_TIMEOUT_SECONDS: RangeInclusive<u64> = 10..=86_400;
pub const DEFAULT_UPDATE_TIMEOUT_SECONDS: u64 = 300;
pub const MAX_MINIMUM_AGE_SECONDS: u64 = 365 * 86_400;

/// Request of `POST stack-updates/NAMESPACE/STACK`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpdateRequest {
    pub goal: UpdateGoal,
    /// How long the pods may take to stop, and each service to start.
    pub timeout_seconds: u64,
    #[serde(default)]
    pub dry_run: bool,
}

/// It has no `Debug`, so that logins cannot be logged.
#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum UpdateGoal {
    /// The images that the services' tags name now. `logins` is the text of Docker's `config.json`.
    Images {
        #[serde(default)]
        logins: String,
    },
    /// The manifests of all the stack's workloads and Services.
    Deploy { objects: Vec<Value> },
    /// The revision before the last update.
    Undo { with_data: bool },
}

/// Response of `POST stack-updates/NAMESPACE/STACK`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PlannedUpdate {
    /// `None` if there is nothing to do. After a dry run, it is what would have started.
    pub update: Option<StackUpdate>,
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateKind {
    #[default]
    Images,
    Deploy,
    Undo,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdatePhase {
    #[default]
    Pulling,
    /// A first backup, while the pods run.
    Copying,
    Stopping,
    /// The backup that a rollback restores.
    Saving,
    Starting,
    /// The pods of a revision that has failed stop.
    Discarding,
    SavingDiscarded,
    Restoring,
    /// The revision from before the request starts again.
    Reverting,
    /// A recovery from quorum loss has made its state uncertain. Only an operator ends it.
    Halted,

    Admitted,
    Undone,
    RolledBack,
    /// It has failed before it changed anything.
    Aborted,
    Abandoned,
}

impl UpdatePhase {
    pub fn has_ended(self) -> bool {
        use UpdatePhase::{Abandoned, Aborted, Admitted, RolledBack, Undone};

        matches!(self, Admitted | Undone | RolledBack | Aborted | Abandoned)
    }

    pub fn is_success(self) -> bool {
        matches!(self, UpdatePhase::Admitted | UpdatePhase::Undone)
    }
}

impl fmt::Display for UpdatePhase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            UpdatePhase::Pulling => "pulling the images",
            UpdatePhase::Copying => "copying the volumes while the services run",
            UpdatePhase::Stopping => "stopping the services",
            UpdatePhase::Saving => "backing up the volumes",
            UpdatePhase::Starting => "starting the services",
            UpdatePhase::Discarding => "stopping the failed revision",
            UpdatePhase::SavingDiscarded => "backing up the failed state",
            UpdatePhase::Restoring => "restoring the volumes",
            UpdatePhase::Reverting => "starting the previous revision",
            UpdatePhase::Halted => "halted",
            UpdatePhase::Admitted => "updated",
            UpdatePhase::Undone => "undone",
            UpdatePhase::RolledBack => "rolled back",
            UpdatePhase::Aborted => "aborted",
            UpdatePhase::Abandoned => "abandoned",
        })
    }
}

/// An update or an undo. The store holds it in this form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StackUpdate {
    pub id: String,
    pub namespace: String,
    pub stack: String,
    pub kind: UpdateKind,
    /// `None` for an automatic update.
    pub requested_by: Option<String>,
    pub timeout_seconds: u64,
    /// The cluster epoch in which it began.
    pub epoch: u64,
    pub images: Vec<NewerImage>,
    /// The claims that it backs up. Without any, the services are replaced while they run.
    pub claims: BTreeSet<String>,

    pub phase: UpdatePhase,
    pub started_at: Timestamp,
    pub stopped_at: Option<Timestamp>,
    pub ended_at: Option<Timestamp>,
    /// The backup that was read after the services had stopped.
    pub backup: Option<String>,
    /// The backup of what a failed revision has written.
    pub discarded_backup: Option<String>,
    /// The backup that it restores.
    pub restored_backup: Option<String>,
    /// The claims that are still to be restored.
    pub unrestored: BTreeSet<String>,
    /// The services that have the revision which is starting.
    pub released: BTreeSet<String>,
    /// What delays the phase.
    pub waiting_for: Option<String>,
    /// Why it is rolled back or aborted.
    pub failure: Option<String>,
    pub cancelled_by: Option<String>,
}

impl StackUpdate {
    pub fn is_of(&self, namespace: &str, stack: &str) -> bool {
        self.namespace == namespace && self.stack == stack
    }

    /// `NAMESPACE/STACK`.
    pub fn subject(&self) -> String {
        format!("{}/{}", self.namespace, self.stack)
    }

    pub fn noun(&self) -> &'static str {
        if self.kind == UpdateKind::Undo { "undo" } else { "update" }
    }

    /// The phase, and what delays it.
    pub fn progress(&self) -> String {
        match &self.waiting_for {
            Some(reason) => format!("{}: {reason}", self.phase),
            None => self.phase.to_string(),
        }
    }

    /// Says how it has ended.
    pub fn outcome(&self) -> String {
        let subject = format!("The {} of stack {}", self.noun(), self.subject());
        let failure = self.failure.as_deref().unwrap_or_default();

        match (self.phase, &self.restored_backup) {
            (UpdatePhase::Admitted | UpdatePhase::Undone, _) if self.failure.is_none() => {
                format!("{subject} has succeeded.")
            }
            (UpdatePhase::Undone, _) => {
                format!("{subject} is complete, but {failure}: see 'skein why stack/{}'.", self.stack)
            }
            (UpdatePhase::RolledBack, Some(backup)) => {
                format!(
                    "{subject} was rolled back, and its volumes were restored from backup {backup}: {failure}."
                )
            }
            (UpdatePhase::RolledBack, None) => format!("{subject} was rolled back: {failure}."),
            (UpdatePhase::Aborted, _) => {
                format!("{subject} was aborted, and has changed nothing: {failure}.")
            }
            (UpdatePhase::Abandoned, _) => format!("{subject} was abandoned, and nothing more is restored."),
            _ => format!("{subject} is {}.", self.progress()),
        }
    }
}

/// An image whose tag names another digest than a stack runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NewerImage {
    /// As the services name it.
    pub image: String,
    pub services: Vec<String>,
    pub running: String,
    pub newest: String,
    /// When the cluster first saw the digest. Only a stack with an [`UpdatePolicy`] records that.
    pub first_seen: Option<Timestamp>,
    /// An update to it has failed or was undone, so no automatic update tries it.
    pub is_rejected: bool,
}

/// An image that an update or its rollback has left a stack with, although the cluster's tag names another one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KeptImage {
    /// The digest that the tag names.
    pub tag: String,
    pub running: String,
    /// An update to the tag's digest has failed or was undone.
    pub is_tag_rejected: bool,
}

/// Request of `POST stack-checks/NAMESPACE/STACK`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageCheckRequest {
    /// As in [`UpdateGoal::Images`].
    pub logins: String,
}

/// Response of `POST stack-checks/NAMESPACE/STACK`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageCheck {
    pub newer: Vec<NewerImage>,
    /// The images whose registries gave no answer, each with the reason.
    pub errors: Vec<String>,
    /// The images that follow no tag of a registry, each with the reason.
    pub skipped: Vec<String>,
}

/// With it, the leader checks a stack's tags once a day.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpdatePolicy {
    /// When it is updated. Without a window, newer images are only announced.
    pub window: Option<RebootWindow>,
    pub minimum_age_seconds: u64,
    pub timeout_seconds: u64,
}

/// Request of `PUT stack-updates/NAMESPACE/STACK/policy`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UpdatePolicySetting {
    pub policy: Option<UpdatePolicy>,
}

/// Response of `GET stack-updates/NAMESPACE/STACK`. It causes no request to a registry.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StackUpdateStatus {
    /// The one in progress, or else the last one.
    pub update: Option<StackUpdate>,
    /// The update that an undo would reverse.
    pub undoable: Option<StackUpdate>,
    pub policy: Option<UpdatePolicy>,
    /// The result of the last check, for a stack with a policy.
    pub check: ImageCheck,
    /// By the names that the services give them.
    pub kept_images: BTreeMap<String, KeptImage>,
}
