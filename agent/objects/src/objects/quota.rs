//! Charges a write to its namespace's ResourceQuotas, in the write's own transaction (see [`control::quota`]).

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{Attempts, TransactError, TransactionBuilder, decode_object};
use api::errors::ApiError;
use api::kinds::Kind;
use api::typed::{LimitRange, ResourceQuota};
use api::{Object, keys};
use control::features;
use control::quota::{self, Census, Transition};
use raft_store::{Revision, View};
use tokio::sync::Mutex;

use super::Objects;

pub const KINDS: [&Kind; 2] = [ResourceQuota::KIND, LimitRange::KIND];
/// Each node has one charge of a namespace in flight, so few writers compete.
const MAX_CHARGE_ATTEMPTS: usize = 48;
/// Short, because the other writers of the namespace on this node wait meanwhile.
const MAX_BACKOFF: Duration = Duration::from_millis(32);

/// A quota's key, its revision, and its new content.
type Charge = (String, u64, Object);

/// Warns about a quota or LimitRange that older nodes would not enforce.
pub fn warnings(object: &Object, _namespace: &str, view: &View) -> Vec<String> {
    let why = "has no effect until all nodes are upgraded: see 'skein cluster status'";
    Vec::from_iter((view.version() < features::EXTENSIONS).then(|| format!("{} {why}", object.kind())))
}

fn charges(view: &View, write: Transition<'_>) -> Result<Vec<Charge>, ApiError> {
    let Some(new) = write.new.filter(|_| write.kind.namespaced && view.version() >= features::EXTENSIONS)
    else {
        return Ok(Vec::new());
    };

    let prefix = keys::prefix(ResourceQuota::KIND, Some(new.namespace()));
    let mut entries = view.prefix(prefix.as_bytes(), None).peekable();
    if entries.peek().is_none() {
        return Ok(Vec::new());
    }

    let meter = quota::meter(view, clock::agreed());
    let mut census = Census::new(view, &meter, new.namespace());
    let mut charges = Vec::new();
    for entry in entries {
        let stored_quota = decode_object(entry)?.without_resource_version();
        // The status may still include objects that were just deleted.
        let charged_quota =
            quota::charge(&meter, &stored_quota, &[write], |name, _| census.usage(&stored_quota, name));
        let denied = |why| ApiError::Denied { resource: write.kind.resource(), name: new.name().into(), why };
        let key = String::from_utf8_lossy(entry.key()).into_owned();
        charges.extend(
            charged_quota.map_err(denied)?.map(|charged_quota| (key, entry.mod_revision().0, charged_quota)),
        );
    }

    Ok(charges)
}

fn namespace_lock(namespace: &str) -> &'static Mutex<()> {
    static NAMESPACE_LOCKS: [Mutex<()>; 64] = [const { Mutex::const_new(()) }; 64];
    let mut hasher = DefaultHasher::new();
    namespace.hash(&mut hasher);
    &NAMESPACE_LOCKS[hasher.finish() as usize % NAMESPACE_LOCKS.len()]
}

/// Fails if the write would exceed a quota.
pub fn check(view: &View, write: Transition<'_>) -> Result<(), ApiError> {
    charges(view, write).map(drop)
}

impl Objects {
    /// Proposes a transaction together with its charges. Conflicts over a quota are resolved here, so that they do
    /// not repeat the rest of admission.
    pub(crate) async fn transact_charged(
        &self,
        plan: TransactionBuilder,
        write: Transition<'_>,
    ) -> Result<Result<Revision, TransactError>, ApiError> {
        if charges(&self.store.view(), write).is_ok_and(|charges| charges.is_empty()) {
            return Ok(self.transact_in_turn(plan).await);
        }

        let lock = namespace_lock(write.new.map_or("", Object::namespace)).lock();
        let Ok(_guard) = tokio::time::timeout(Duration::from_secs(10), lock).await else {
            return Err(contention_error());
        };

        let mut attempts = Attempts::up_to(MAX_CHARGE_ATTEMPTS).with_max_backoff(MAX_BACKOFF);
        while let Some(attempt) = attempts.next().await {
            let view = self.view_for_attempt(attempt).await?;
            let charges = match charges(&view, write) {
                Err(_) if attempt == 0 => continue,
                charges => charges?,
            };
            let charged_plan = charges.iter().fold(plan.clone(), |plan, (key, revision, quota)| {
                plan.expect_revision(key, *revision).put(key, quota.to_vec())
            });

            match self.transact_in_turn(charged_plan).await {
                Err(TransactError::CompareFailed { key, .. })
                    if charges.iter().any(|(quota_key, ..)| key.0.as_ref() == quota_key.as_bytes()) => {}
                outcome => return Ok(outcome),
            }
        }

        Err(contention_error())
    }

    /// Admission is over, so no webhook is called while the slot is held.
    async fn transact_in_turn(&self, plan: TransactionBuilder) -> Result<Revision, TransactError> {
        let share = self.share();
        let _slot = share.write_slot().await;
        self.store.transact(plan.build(), None).await
    }
}

fn contention_error() -> ApiError {
    ApiError::Unavailable("too many writes compete for the namespace's quota; try again".into())
}
