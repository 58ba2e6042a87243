//! Turns a request into an update and its plan, and stores them unless anything speaks against that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::store::{Attempts, TransactError, TransactionBuilder};
use agent_objects::access::Caller;
use agent_objects::objects::{FieldValidation, Target, WriteOptions, holds, image_pins, write_error};
use api::Object;
use api::errors::ApiError;
use api::skein_v1::obstacles::Operation;
use api::skein_v1::{MoveRequest, NewerImage, PlannedUpdate, StackUpdate, UpdateKind};
use api::stacks::{FIELD_MANAGER, STACK, updates};
use control::revision_images::{pin_key, short_id};
use control::stack_updates::revision::{self, Revision};
use control::stack_updates::{PLAN_KEY, Plan, RUN_KEY, UndoPoint};
use docker_compat::image::registry_digest;
use jiff::Timestamp;
use raft_store::View;
use serde_json::{Value, json};

use super::{StackId, Updater, protection, records, tasks};
use crate::monitor::history;
use crate::{obstacles, reboot_record};

/// Half of what the store takes in one value.
const MAX_PLAN_BYTES: usize = raft_store::limits::VALUE_BYTES / 2;

pub enum Goal {
    Images(Vec<NewerImage>),
    Deploy(Vec<Value>),
    Undo { with_data: bool },
}

pub struct Order<'a> {
    pub stack: StackId<'a>,
    pub goal: Goal,
    /// `None` for an automatic update.
    pub caller: Option<&'a Arc<Caller>>,
    pub timeout_seconds: u64,
    /// The opening of the window that an automatic update uses up.
    pub opening: Option<Timestamp>,
}

struct Prepared {
    update: StackUpdate,
    plan: Plan,
    warnings: Vec<String>,
}

/// The operation in progress that keeps an update from starting.
pub async fn obstacle(updater: &Updater, view: &View) -> Result<Option<String>, ApiError> {
    obstacles::ask(updater.cluster(), &updater.pings, view, Operation::StackUpdate, |survey| {
        survey.other_operations().next().map(|obstacle| obstacle.with_remedy())
    })
    .await
}

impl Order<'_> {
    pub async fn start(&self, updater: &Updater, is_dry_run: bool) -> Result<PlannedUpdate, ApiError> {
        let mut attempts = Attempts::default();
        loop {
            attempts.next().await;

            let view = updater.view().await?;
            if let Some(obstacle) = obstacle(updater, &view).await? {
                return Err(ApiError::BadRequest(format!("no update starts while {obstacle}")));
            }

            let Some(prepared) = self.prepare(updater, &view).await? else {
                return Ok(PlannedUpdate::default());
            };
            let transaction = self.transaction(updater.view().await?, &prepared)?;
            let planned = PlannedUpdate { update: Some(prepared.update), warnings: prepared.warnings };
            if is_dry_run {
                return Ok(planned);
            }

            // What `obstacle` has read. A drill's start writes to the history, as this transaction does.
            let mut transaction = transaction.expect_absent(RUN_KEY);
            transaction =
                transaction.expect_unchanged(reboot_record::KEY, view.get(reboot_record::KEY.as_bytes()));
            let detail = format!("stack {}/{}", self.stack.namespace, self.stack.name);
            transaction = history::append(transaction, &view, "StackUpdateStarted", "", &detail);

            match updater.cluster().store.transact(transaction.build(), None).await {
                Ok(_) => return Ok(planned),
                Err(TransactError::CompareFailed { .. }) if attempts.has_next() => {}
                Err(error) => return Err(write_error(error)),
            }
        }
    }

    /// `None` if the stack is as the goal wants it.
    async fn prepare(&self, updater: &Updater, view: &View) -> Result<Option<Prepared>, ApiError> {
        let StackId { namespace, name } = self.stack;
        let stored = revision::stored_objects(view, namespace, name);
        let current = with_listed_pins(view, Revision::of(view, &stored));

        let update = StackUpdate {
            id: clock::uuid(),
            namespace: namespace.into(),
            stack: name.into(),
            requested_by: self.caller.map(|caller| caller.user.name.clone()),
            timeout_seconds: self.timeout_seconds,
            epoch: updater.cluster().identity.epoch,
            started_at: clock::agreed(),
            ..StackUpdate::default()
        };
        let mut prepared =
            Prepared { update, plan: Plan { current, target: Revision::default() }, warnings: Vec::new() };

        match &self.goal {
            Goal::Images(images) => prepared.replace_images(view, images),
            Goal::Deploy(manifests) => {
                let mut objects = Vec::new();
                for manifest in manifests {
                    objects.push(self.try_out(updater, Object(manifest.clone()), &stored).await?);
                }

                prepared.update.kind = UpdateKind::Deploy;
                prepared.plan.target = with_listed_pins(view, Revision::of(view, &objects));
            }
            Goal::Undo { with_data } => prepared.return_to(view, *with_data)?,
        }

        let restores = prepared.update.restored_backup.is_some();
        if prepared.plan.target.describes(&stored) && !restores {
            return Ok(None);
        }

        if prepared.update.kind != UpdateKind::Undo || restores {
            prepared.protect(updater, view).await?;
        }
        Ok(Some(prepared))
    }

    /// The object that an apply of the manifest would store, if the caller may do that.
    async fn try_out(
        &self,
        updater: &Updater,
        manifest: Object,
        stored: &[Object],
    ) -> Result<Object, ApiError> {
        let StackId { namespace, name } = self.stack;
        let kind = revision::kind_of(&manifest);
        if manifest.kind() != kind.kind || manifest.label(STACK) != Some(name) {
            return Err(ApiError::BadRequest(format!(
                "{:.63} {:.253} is not a Service, Deployment, DaemonSet or Job with the label {STACK}={name}",
                manifest.kind(),
                manifest.name()
            )));
        }

        let objects = updater.objects().managed_by(FIELD_MANAGER, kind);
        let objects = self.caller.map_or(objects.clone(), |caller| objects.on_behalf_of(caller));
        let apply = async |manifest: &Object| {
            let target = Target { kind, namespace, name: manifest.name() };
            let options = WriteOptions {
                dry_run: true,
                field_validation: FieldValidation::Strict,
                ..WriteOptions::default()
            };

            objects.apply(target, manifest.0.clone().into(), true, options).await
        };

        let is_own = revision::find(stored, &manifest).is_some();
        match apply(&manifest).await {
            Ok((written, is_new)) if is_own || is_new => Ok(written.object),
            Ok(_) => Err(ApiError::BadRequest(format!(
                "{} {} exists and is not part of stack {name}: delete it, or choose another name",
                manifest.kind(),
                manifest.name()
            ))),

            // A Job cannot change, so it will be created again.
            Err(ApiError::Invalid { .. }) if is_own && revision::is_job(&manifest) => {
                let mut renamed = manifest.clone();
                renamed.edit_meta().name().set(&clock::uuid());

                let mut job = apply(&renamed).await?.0.object;
                job.edit_meta().name().set(manifest.name());
                Ok(job)
            }
            Err(error) => Err(error),
        }
    }

    /// Fails if a user has changed the stack since it was planned. Its status may change.
    fn transaction(
        &self,
        view: View,
        Prepared { update, plan, .. }: &Prepared,
    ) -> Result<TransactionBuilder, ApiError> {
        let StackId { namespace, name } = self.stack;
        let stored = revision::stored_objects(&view, namespace, name);
        if !plan.current.describes(&stored) {
            return Err(ApiError::BadRequest(format!(
                "another command has just changed stack {name}: try again"
            )));
        }

        let plan = json!(plan).to_string();
        if plan.len() > MAX_PLAN_BYTES {
            return Err(ApiError::BadRequest(format!(
                "the two revisions of stack {name} take more than {} KiB: split the stack",
                MAX_PLAN_BYTES >> 10
            )));
        }

        let mut transaction =
            TransactionBuilder::new().put(RUN_KEY, json!(update).to_string()).put(PLAN_KEY, plan);
        for key in stored.iter().map(revision::key_of) {
            transaction = transaction.expect_unchanged(&key, view.get(key.as_bytes()));
        }

        if self.opening.is_some() {
            let mut state = records::state(&view, self.stack);
            state.used_opening = self.opening;
            transaction = records::put_state(transaction, &view, self.stack, &state);
        }
        Ok(transaction)
    }
}

/// Adds the pins that storing the revision's templates would write now.
fn with_listed_pins(view: &View, mut revision: Revision) -> Revision {
    for workload in revision.workloads() {
        let template = revision::template_of(&workload);

        for image in revision::images(&workload) {
            let digest = image_pins::listed_digest(view, workload.namespace(), template, image);
            if let Some((key, digest)) = pin_key(workload.namespace(), template, image).zip(digest) {
                revision.pins.entry(key).or_insert(digest.into());
            }
        }
    }

    revision
}

impl Prepared {
    fn replace_images(&mut self, view: &View, images: &[NewerImage]) {
        let digests: BTreeMap<&str, &str> =
            images.iter().map(|image| (image.image.as_str(), image.newest.as_str())).collect();
        let mut target = self.plan.current.clone();

        let mut objects = target.objects();
        for workload in objects.iter_mut().filter(|object| revision::is_workload(object)) {
            let own: Vec<&NewerImage> = images
                .iter()
                .filter(|newer| revision::images(workload).any(|image| image == newer.image))
                .collect();
            if !own.is_empty() {
                target.replace_images(workload, &digests);
            }

            for NewerImage { image, newest, .. } in own {
                if let Some(tagged) = image_pins::record_of(view, image) {
                    updates::record_update(workload, image, registry_digest(&tagged.0), newest);
                }
            }
        }

        for NewerImage { image, newest, .. } in images.iter().filter(|image| image.is_rejected) {
            self.warnings.push(format!(
                "an earlier update of {image} to {} has failed or was undone",
                short_id(newest)
            ));
        }

        target.objects = objects.into_iter().map(|object| object.0).collect();
        self.plan.target = target;
        self.update.images = images.to_vec();
    }

    fn return_to(&mut self, view: &View, with_data: bool) -> Result<(), ApiError> {
        let name = self.update.stack.clone();
        let refuse = |why: &str| {
            Err(ApiError::BadRequest(format!("the update of stack {name} cannot be undone: {why}")))
        };

        let point = UndoPoint::of(view, &self.update.namespace, &name)
            .filter(|point| !point.has_expired(clock::agreed()));
        let Some(UndoPoint { update, earlier, .. }) = point else {
            return Err(ApiError::BadRequest(format!(
                "stack {name} has no protected update from the last 7 days to undo: see 'skein rollout undo' and 'skein volume restore'"
            )));
        };

        if let Some(key) = earlier.file_copies.iter().find(|key| view.get(key.as_bytes()).is_none()) {
            let file = key.rsplit('/').next().unwrap_or(key);
            return refuse(&format!(
                "{file}, the earlier content of a secret or config, has been deleted. Deploy the earlier file instead"
            ));
        }
        if let Some(digest) = earlier.pins.values().find(|digest| holds::record(view, digest).is_none()) {
            return refuse(&format!("its earlier image {} has been deleted", short_id(digest)));
        }

        if with_data && update.backup.is_some() {
            self.update.restored_backup = update.backup;
            self.update.unrestored = update.claims;
        }
        self.update.kind = UpdateKind::Undo;
        self.plan.target = earlier;
        Ok(())
    }

    /// Fails unless the volumes can be backed up and restored.
    async fn protect(&mut self, updater: &Updater, view: &View) -> Result<(), ApiError> {
        let stack = StackId::of(&self.update);
        let protection = protection::examine(view, stack, tasks::workloads_of(&self.plan)).await?;

        let is_undo = self.update.kind == UpdateKind::Undo;
        if let Some(claim) = self.update.unrestored.difference(&protection.claims).next() {
            return Err(ApiError::BadRequest(format!(
                "volume {claim} has been deleted or emptied: restore it with 'skein volume restore', and undo with --keep-data"
            )));
        }
        if let Some(backup) = &self.update.restored_backup {
            updater.backups.inspect(backup).await?;
        }

        check_restorable(updater, view, stack, &protection.claims).await?;
        self.update.claims = protection.claims;

        if !is_undo {
            self.warnings.extend(protection.warnings);
            self.warnings.extend(protection::health_check_warning(&self.plan.target.workloads()));
        }
        Ok(())
    }
}

/// Rehearses the moves that a restore consists of.
async fn check_restorable(
    updater: &Updater,
    view: &View,
    stack: StackId<'_>,
    claims: &BTreeSet<String>,
) -> Result<(), ApiError> {
    for claims in tasks::claims_by_node(view, stack.namespace, claims).into_values() {
        let request = MoveRequest {
            namespace: stack.namespace.into(),
            claims,
            dry_run: true,
            ..MoveRequest::default()
        };

        updater.mover.start(request, Some(json!({}))).await.map_err(|error| match error {
            ApiError::BadRequest(why) => ApiError::BadRequest(format!(
                "the volumes of stack {} could not be restored now: {why}",
                stack.name
            )),
            error => error,
        })?;
    }

    Ok(())
}
