//! Deletes an object immediately, after a grace period, or when its last finalizer is removed. Dependents are
//! left to the garbage collector.

use agent_cluster::clock;
use agent_cluster::store::{Attempts, TransactError, TransactionBuilder, decode_object};
use api::errors::{ApiError, deleted_status};
use api::kinds::Kind;
use api::typed::{self, Pod};
use api::webhooks::Operation;
use api::{Object, duration};
use jiff::{SignedDuration, Timestamp};
use raft_store::View;
use serde_json::Value;
use tracing::debug;

use super::rules::Rules;
use super::{Objects, Target, WriteOptions, budget, references, write_error};

/// `DeleteOptions` of a request.
#[derive(Debug, Clone, Default)]
pub struct DeleteOptions {
    pub grace_period_seconds: Option<i64>,
    /// `Background` (default), `Foreground` or `Orphan`.
    pub propagation: Option<String>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
    pub dry_run: bool,
    /// Whether this is an eviction rather than a plain deletion.
    pub evicts: bool,
}

impl DeleteOptions {
    /// Spares a newer object with the same name.
    pub fn with_uid_of(object: &Object) -> DeleteOptions {
        DeleteOptions { uid: Some(object.uid().into()), ..DeleteOptions::default() }
    }

    /// Parses the body of a DELETE. The server overrides the result with the query parameters.
    pub fn from_body(body: &Value) -> DeleteOptions {
        let body = typed::DeleteOptions::new(body);
        let legacy_policy =
            body.orphan_dependents().map(|orphans| if orphans { "Orphan" } else { "Background" });

        DeleteOptions {
            grace_period_seconds: body.grace_period_seconds(),
            propagation: body.propagation_policy().or(legacy_policy).map(String::from),
            uid: body.preconditions().uid().map(String::from),
            resource_version: body.preconditions().resource_version().map(String::from),
            ..DeleteOptions::default()
        }
    }
}

/// What happens to the object.
#[derive(Debug, PartialEq)]
pub enum Verdict {
    /// It is removed immediately.
    Remove,
    /// It is kept for now, in this modified form.
    Keep(Object),
}

/// Decides how to delete one object.
pub fn decide(kind: &Kind, object: &Object, options: &DeleteOptions, now: Timestamp) -> Verdict {
    let mut terminating_object = object.clone();
    let finalizer = match options
        .propagation
        .as_deref()
        .or((!object.is_deleting()).then_some(Rules::of(kind).propagation))
    {
        Some("Foreground") => Some("foregroundDeletion"),
        Some("Orphan") => Some("orphan"),
        _ => None,
    };

    if let Some(name) = finalizer
        && !terminating_object.finalizers().contains(&name)
    {
        terminating_object.edit_meta().finalizers().push(name);
    }

    let rules = Rules::of(kind);
    let grace = (rules.grace)(object, options);
    let earlier_grace = terminating_object.meta().deletion_grace_period_seconds();
    if !terminating_object.is_deleting() || earlier_grace.is_some_and(|earlier_grace| grace < earlier_grace) {
        if !terminating_object.is_deleting() && kind.counts_generation {
            terminating_object.edit_meta().generation().set(object.generation() + 1);
        }

        let deadline = now.checked_add(SignedDuration::from_secs(grace)).unwrap_or(Timestamp::MAX);
        terminating_object.edit_meta().deletion_timestamp().set(&duration::rfc3339(deadline));
        terminating_object.edit_meta().deletion_grace_period_seconds().set(grace);
    }

    if terminating_object.finalizers().is_empty() && !(rules.outlives_finalizers)(&terminating_object) {
        return Verdict::Remove;
    }

    (rules.on_terminating)(&mut terminating_object, options, now);
    Verdict::Keep(terminating_object)
}

/// Adds the operations that remove an object and its allocations.
pub fn remove_with_allocations(
    target: Target<'_>,
    object: &Object,
    view: &View,
    plan: TransactionBuilder,
) -> TransactionBuilder {
    let allocation_keys = (Rules::of(target.kind).allocations)(object, view);
    allocation_keys.iter().fold(plan.delete(&target.key()), |plan, key| plan.delete(key))
}

impl Objects {
    /// Deletes one object. Returns the `Status` of a completed deletion, or the terminating object.
    pub async fn delete(&self, target: Target<'_>, options: &DeleteOptions) -> Result<Value, ApiError> {
        self.delete_if(target, options, |_, _| Ok(())).await
    }

    /// Deletes an object that passes `check`. The check is repeated if the object changes or gains a user before the
    /// deletion commits.
    pub async fn delete_if(
        &self,
        target: Target<'_>,
        options: &DeleteOptions,
        check: impl Fn(&Object, &View) -> Result<(), ApiError>,
    ) -> Result<Value, ApiError> {
        check_deletable(target)?;
        let model = self.model(target.kind).await?;
        let write = WriteOptions { dry_run: options.dry_run, ..WriteOptions::default() };
        let webhooks = self.admission(&model, Operation::Delete, target.namespace, write);
        let mut attempts = Attempts::default().starting_at(webhooks.first_attempt().await?);
        while let Some(attempt) = attempts.next().await {
            // Attempt 0 uses the local state, which may be stale, so its failures are retried instead of
            // reported.
            let view = self.view_for_attempt(attempt).await?;
            let Some(entry) = view.get(target.key().as_bytes()) else {
                if attempt == 0 {
                    continue;
                }
                return Err(target.not_found());
            };

            let object = decode_object(entry)?;
            match check_preconditions(target, &object, options)
                .and_then(|()| self.guard_deletion(&view, target.kind, &object))
                .and_then(|()| check_unused(target, &object, &view))
                .and_then(|()| check(&object, &view))
            {
                Err(_) if attempt == 0 => continue,
                check_result => check_result?,
            }

            // Webhooks have seen an eviction as the creation of a subresource.
            if !options.evicts {
                webhooks.check_deletion(&view, &object).await?;
            }

            let spent_budget =
                if options.evicts { budget::budget_after_eviction(&view, &object) } else { Ok(None) };
            let spent_budget = match spent_budget {
                Err(_) if attempt == 0 => continue,
                spent_budget => spent_budget?,
            };

            let verdict =
                decide(target.kind, &object.clone().without_resource_version(), options, clock::agreed());
            let success_status =
                deleted_status(target.kind.plural, target.kind.group, target.name, object.uid());
            let plan = TransactionBuilder::new().expect_revision(&target.key(), entry.mod_revision().0);
            let plan = spent_budget.into_iter().fold(plan, budget::write);
            let plan = references::expect_no_new_users(
                plan,
                &view,
                &(Rules::of(target.kind).referred_to_as)(&object),
            );

            let (plan, remaining_object) = match verdict {
                Verdict::Remove => {
                    let plan = (Rules::of(target.kind).on_removal)(&object, &view, plan)?;
                    (remove_with_allocations(target, &object, &view, plan), None)
                }
                Verdict::Keep(terminating_object) => {
                    (plan.put(&target.key(), terminating_object.to_vec()), Some(terminating_object))
                }
            };

            match webhooks.commit((&view, attempt), plan, Some(&object), None).await? {
                Ok(revision) => {
                    if revision.is_some() && target.kind == Pod::KIND {
                        let verb = if options.evicts { "evicting" } else { "deleting" };
                        debug!(pod = %format_args!("{}/{}", target.namespace, target.name), "{verb} the pod on request");
                    }

                    let revision = revision.unwrap_or(entry.mod_revision());
                    let Some(terminating_object) = remaining_object else { return Ok(success_status) };
                    return Ok(self
                        .decrypted(target, terminating_object.with_resource_version(revision.0))
                        .await?
                        .0);
                }
                Err(TransactError::CompareFailed { .. }) => {}
                Err(error) => return Err(write_error(error)),
            }
        }

        Err(if options.evicts { budget::contention_error() } else { target.conflict() })
    }

    async fn decrypted(&self, target: Target<'_>, stored_object: Object) -> Result<Object, ApiError> {
        let stored_object = self.cipher(target.kind).await?.open(stored_object)?;
        self.model(target.kind).await?.present(stored_object).await
    }
}

fn check_deletable(target: Target<'_>) -> Result<(), ApiError> {
    if (Rules::of(target.kind).is_deletable)(target.name) {
        return Ok(());
    }

    let why = format!("this {} may not be deleted", target.kind.singular);
    Err(ApiError::Denied { resource: target.kind.resource(), name: target.name.into(), why })
}

fn check_unused(target: Target<'_>, object: &Object, view: &View) -> Result<(), ApiError> {
    let user_list = match (Rules::of(target.kind).users)(object, view).as_slice() {
        [] => return Ok(()),
        [first_user] => first_user.clone(),
        [first_user, other_users @ ..] => format!("{first_user} and {} more", other_users.len()),
    };

    let Target { kind, name, .. } = target;
    Err(ApiError::Forbidden(format!(
        "{} {name} is in use by {user_list}: delete the objects that use it first",
        kind.singular
    )))
}

fn check_preconditions(target: Target<'_>, object: &Object, options: &DeleteOptions) -> Result<(), ApiError> {
    // Unlike other conflicts, these name the kind rather than the resource in Kubernetes.
    let resource = || format!("{}.{}", target.kind.kind, target.kind.group).trim_end_matches('.').into();
    let conflict =
        |why: &str| ApiError::Conflict { resource: resource(), name: target.name.into(), why: why.into() };

    if let Some(uid) = &options.uid
        && uid != object.uid()
    {
        let why =
            format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", object.uid());
        return Err(conflict(&why));
    }

    if let Some(required_version) = &options.resource_version
        && Some(required_version.as_str()) != object.resource_version()
    {
        return Err(conflict("Precondition failed: the object has a different resourceVersion"));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(node: &str, phase: &str) -> Object {
        Object(
            json!({"metadata": {"name": "p", "generation": 1}, "spec": {"nodeName": node, "terminationGracePeriodSeconds": 30}, "status": {"phase": phase}}),
        )
    }

    fn verdict(object: &Object, options: DeleteOptions) -> Verdict {
        decide(Kind::by_name("Pod").unwrap(), object, &options, Timestamp::from_second(100).unwrap())
    }

    #[test]
    fn an_unscheduled_pod_is_removed_immediately_and_a_running_one_after_its_grace_period() {
        assert_eq!(verdict(&pod("", "Pending"), DeleteOptions::default()), Verdict::Remove);
        let Verdict::Keep(terminating_object) = verdict(&pod("a", "Running"), DeleteOptions::default())
        else {
            unreachable!()
        };

        assert_eq!(terminating_object.text("/metadata/deletionTimestamp"), "1970-01-01T00:02:10Z");
        assert_eq!(terminating_object.generation(), 2);
    }

    #[test]
    fn force_removes_immediately_and_a_second_delete_cannot_extend_the_grace_period() {
        let force = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        assert_eq!(verdict(&pod("a", "Running"), force), Verdict::Remove);

        let Verdict::Keep(first) = verdict(&pod("a", "Running"), DeleteOptions::default()) else {
            unreachable!()
        };

        let longer = DeleteOptions { grace_period_seconds: Some(60), ..DeleteOptions::default() };
        assert_eq!(verdict(&first, longer), Verdict::Keep(first));
    }

    #[test]
    fn an_evicted_pod_gets_a_condition_and_keeps_the_others() {
        let mut running = pod("a", "Running");
        running.set(&["status", "conditions"], json!([{"type": "Ready", "status": "True"}]));

        let evicts = DeleteOptions { evicts: true, ..DeleteOptions::default() };
        for (options, reason) in [(DeleteOptions::default(), None), (evicts, Some("EvictionByEvictionAPI"))] {
            let Verdict::Keep(terminating_object) = verdict(&running, options.clone()) else {
                unreachable!()
            };
            let conditions = terminating_object.list("/status/conditions");
            assert_eq!(conditions[0]["type"], "Ready");
            assert_eq!(conditions.get(1).and_then(|condition| condition["reason"].as_str()), reason);
            assert_eq!(
                verdict(&terminating_object, options),
                Verdict::Keep(terminating_object),
                "a second deletion changes nothing"
            );
        }
    }

    #[test]
    fn only_an_unfinished_pod_of_a_job_is_marked_as_interrupted() {
        let evict = DeleteOptions { evicts: true, ..DeleteOptions::default() };
        let force = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        for (phase, options, mark, conditions) in [
            ("Running", DeleteOptions::default(), Some("deleted"), 0),
            ("Running", evict.clone(), Some("deleted"), 1),
            ("Running", force.clone(), Some("forced"), 0),
            ("Succeeded", evict, None, 0),
            ("Succeeded", force, None, 0),
        ] {
            let mut pod = pod("a", phase);
            pod.set(&["metadata", "finalizers"], json!([control::job_tracking::FINALIZER]));
            let Verdict::Keep(terminating_object) = verdict(&pod, options) else { unreachable!() };
            assert_eq!(terminating_object.annotation("skein.dev/interrupted"), mark, "{phase}");
            assert_eq!(terminating_object.list("/status/conditions").len(), conditions, "{phase}");
        }
    }

    #[test]
    fn the_default_namespaces_cannot_be_deleted() {
        let check =
            |kind, name| check_deletable(Target { kind: Kind::by_name(kind).unwrap(), namespace: "", name });

        for name in ["default", "kube-system", "kube-public", "kube-node-lease"] {
            let error = check("Namespace", name).unwrap_err();
            assert_eq!(error.code_and_reason(), (403, "Forbidden"));
            assert_eq!(
                error.to_string(),
                format!("namespaces \"{name}\" is forbidden: this namespace may not be deleted")
            );
        }

        assert!(check("Namespace", "mine").is_ok() && check("Node", "default").is_ok());
    }

    #[test]
    fn foreground_waits_for_dependents() {
        let object = Object(json!({"metadata": {"name": "d"}}));
        let options = DeleteOptions { propagation: Some("Foreground".into()), ..DeleteOptions::default() };
        let Verdict::Keep(terminating_object) =
            decide(Kind::by_name("Deployment").unwrap(), &object, &options, Timestamp::UNIX_EPOCH)
        else {
            unreachable!()
        };

        assert_eq!(terminating_object.finalizers(), ["foregroundDeletion"]);
        assert!(terminating_object.is_deleting());
    }
}
