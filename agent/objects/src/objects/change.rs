//! Updates and patches an object, retrying after conflicts.

use agent_cluster::clock;
use agent_cluster::store::{Attempts, TransactError};
use api::document::Document;
use api::errors::ApiError;
use api::patch::PatchFormat;
use api::webhooks::Operation;
use api::{Object, managed, patch, unsupported_fields};

use super::guards::WriteAttempt;
use super::rules::Rules;
use super::{Objects, Part, Target, WriteOptions, Written};
use super::{admission, check_identity, commit, delete, write_error};

impl Objects {
    /// PUT: replaces the object, or its status. A `resourceVersion` in the body must be the current one.
    pub async fn update(
        &self,
        target: Target<'_>,
        body: Document,
        options: WriteOptions,
    ) -> Result<Written, ApiError> {
        let model = self.model(target.kind).await?;
        let (object, mut warnings) = model.decode(body, options.field_validation)?;

        if options.part == Part::Main {
            warnings.extend(unsupported_fields::warnings(target.kind.type_name, &object.0));
            warnings.extend((Rules::of(target.kind).warnings)(&object, target.namespace, &self.store.view()));
        }

        check_identity(target.kind, target.namespace, Some(target.name), &object)?;

        // A missing object is reported before a missing resourceVersion.
        let replacement = |_: &Object| model.check_is_conditional(&object).map(|()| object.clone());
        let written_object = self.change(target, options, replacement).await?;
        warnings.extend(unsupported_fields::of_dropped_change(target.kind, &object.0, &written_object.0));
        Ok(Written { object: written_object, warnings })
    }

    pub async fn patch(
        &self,
        target: Target<'_>,
        format: PatchFormat,
        patch: &Document,
        options: WriteOptions,
    ) -> Result<Written, ApiError> {
        let model = self.model(target.kind).await?;
        let mut warnings = Vec::new();
        let object = self
            .change(target, options, |current| {
                let mut document = patch.with_value(current.0.clone());
                patch::apply(target.kind, target.name, format, &patch.value, &mut document.value)?;

                let decode_result = model.decode(document, options.field_validation);
                let (object, decode_warnings) =
                    decode_result.map_err(|error| error.of_patched(target.kind, target.name))?;
                warnings = decode_warnings;

                // A list of operations does not have the object's shape.
                if patch.value.is_array() {
                    let [old_warnings, new_warnings] = [current, &object]
                        .map(|version| unsupported_fields::warnings(target.kind.type_name, &version.0));
                    warnings
                        .extend(new_warnings.into_iter().filter(|warning| !old_warnings.contains(warning)));
                }

                if options.part == Part::Main {
                    warnings.extend(unsupported_fields::of_dropped_change(
                        target.kind,
                        &object.0,
                        &current.0,
                    ));
                }

                check_identity(target.kind, target.namespace, Some(target.name), &object)?;
                Ok(object)
            })
            .await?;

        warnings.extend((Rules::of(target.kind).warnings)(&object, target.namespace, &self.store.view()));

        // Warns about the fields in the patch, not those that were already set.
        warnings.extend(unsupported_fields::warnings(target.kind.type_name, &patch.value));
        Ok(Written { object, warnings })
    }

    /// Reads the object, computes the new one with `build_object`, then admits, validates and writes it. Retries
    /// after a conflict, unless the new object requires a specific revision.
    pub async fn change(
        &self,
        target: Target<'_>,
        options: WriteOptions,
        mut build_object: impl FnMut(&Object) -> Result<Object, ApiError>,
    ) -> Result<Object, ApiError> {
        let model = self.model(target.kind).await?;
        let rules = Rules::of(target.kind);
        let cipher = self.cipher(target.kind).await?;
        let webhooks = self.admission(&model, Operation::Update, target.namespace, options);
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

            let old = model.present(cipher.read(entry)?).await?;
            // A rejection must not rest on a stale view: a patch's test or a rule may pass on the newest state.
            let requested_object = match build_object(&old) {
                Err(_) if attempt == 0 => continue,
                build_result => build_result?,
            };

            if let Some(required_version) = requested_object.resource_version()
                && old.resource_version() != Some(required_version)
            {
                if attempt == 0 {
                    continue;
                }
                return Err(target.conflict());
            }

            // The client read an earlier object of this name, which has been deleted.
            if !requested_object.uid().is_empty() && requested_object.uid() != old.uid() {
                if attempt == 0 {
                    continue;
                }

                let why = format!(
                    "the object's uid is {}, not {}: it was deleted and recreated",
                    old.uid(),
                    requested_object.uid()
                );

                return Err(target.conflict_because(&why));
            }

            // Admission: mutate, restore the server's fields, allocate and validate.
            let mut new = requested_object;
            self.track_managed_fields(&model, options, Some(&old), &mut new);
            webhooks.mutate(&view, Some(&old), &mut new).await?;

            let owners = managed::replace(&mut new.0, None);
            admission::prepare_update(&model, options.part, &old, &mut new);
            managed::replace(&mut new.0, owners);

            let allocation = (rules.allocate)(Some(&old), &mut new, &view, &clock::random_u64);
            let write = WriteAttempt {
                view: &view,
                kind: target.kind,
                part: options.part,
                old: Some(&old),
                new: &new,
            };
            let admission_result = async {
                let checked_plan = allocation?;
                model.validate(Some(&old), &new, options.part).await?;
                self.check(&webhooks, write, checked_plan).await
            };

            let checked_plan = match admission_result.await {
                Err(_) if attempt == 0 => continue,
                admission_result => admission_result?,
            };
            managed::discard_time_changes(&old, &mut new);

            let new = new.without_resource_version();
            let stored_form = model.in_storage_version(&new).await?;

            // An unchanged custom object is rewritten if it lacks a default or is in an earlier storage version.
            let is_unchanged = if target.kind.is_custom() {
                stored_form.to_vec() == entry.value()
            } else {
                new == old.clone().without_resource_version()
            };

            // A no-op must not be reported from a view that may lag behind an acknowledged write.
            if is_unchanged && attempt == 0 {
                continue;
            }
            if is_unchanged {
                return Ok(new.with_resource_version(entry.mod_revision().0));
            }

            // Removing the last finalizer of a terminating object completes its deletion.
            let is_finished =
                new.is_deleting() && new.finalizers().is_empty() && !(rules.outlives_finalizers)(&new);
            let plan = checked_plan.expect_revision(&target.key(), entry.mod_revision().0);
            let plan = if is_finished {
                delete::remove_with_allocations(target, &new, &view, plan)
            } else {
                plan.put(&target.key(), commit::encode(&cipher, &stored_form, options)?)
            };

            match webhooks.commit((&view, attempt), plan, Some(&old), Some(&new)).await? {
                // The response shows the object as it was last stored.
                Ok(_) if is_finished => return Ok(new.with_resource_version(entry.mod_revision().0)),
                Ok(revision) => {
                    return Ok(new.with_resource_version(revision.unwrap_or(entry.mod_revision()).0));
                }
                Err(TransactError::CompareFailed { .. }) => {}
                Err(error) => return Err(write_error(error)),
            }
        }

        Err(target.conflict_because("the write conflicted with other writes eight times in a row; try again"))
    }
}
