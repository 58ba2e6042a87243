//! Creates an object: admits, validates and stores it.

use agent_cluster::clock;
use agent_cluster::store::{Attempts, TransactError};
use api::document::Document;
use api::errors::ApiError;
use api::kinds::Kind;
use api::webhooks::Operation;
use api::{Object, keys, unsupported_fields};
use raft_store::View;

use super::container_claims::Locks;
use super::guards::WriteAttempt;
use super::rules::Rules;
use super::{Freshness, Objects, Part, WriteOptions, Written};
use super::{admission, check_identity, commit, namespace, write_error};

impl Objects {
    pub async fn create(
        &self,
        kind: &'static Kind,
        namespace: &str,
        body: Document,
        options: WriteOptions,
    ) -> Result<Written, ApiError> {
        self.create_with(kind, namespace, body, options, |_, _| Ok(Locks::default())).await
    }

    /// At each attempt, `complete` fills in what depends on other objects, and names the locks that keep it valid.
    pub async fn create_with(
        &self,
        kind: &'static Kind,
        namespace: &str,
        body: Document,
        options: WriteOptions,
        complete: impl Fn(&mut Object, &View) -> Result<Locks, ApiError>,
    ) -> Result<Written, ApiError> {
        let model = self.model(kind).await?;
        let (mut object, mut warnings) = model.decode(body, options.field_validation)?;
        warnings.extend(unsupported_fields::of_new(kind, &object.0));
        warnings.extend((Rules::of(kind).warnings)(&object, namespace, &self.store.view()));
        check_identity(kind, namespace, None, &object)?;
        self.track_managed_fields(&model, options, None, &mut object);

        // If both are set, the name takes precedence.
        let name_prefix = match object.name() {
            "" => object.meta().generate_name().to_string(),
            _ => String::new(),
        };
        let cipher = self.cipher(kind).await?;
        let webhooks = self.admission(&model, Operation::Create, namespace, options);

        let mut attempts = Attempts::default().starting_at(webhooks.first_attempt().await?);
        while let Some(attempt) = attempts.next().await {
            if object.name().is_empty() && !name_prefix.is_empty() {
                object.edit_meta().name().set(&api::names::generate(&name_prefix, clock::random_u64()));
            }

            // Admission: complete, mutate, allocate and validate.
            let view = self.view_with_namespace(kind, namespace).await?;
            let mut new = object.clone();
            let locks = complete(&mut new, &view)?;
            webhooks.mutate(&view, None, &mut new).await?;
            admission::prepare_create(kind, namespace, &mut new, clock::agreed(), &clock::uuid());
            if let Some(caller) = &self.caller {
                (Rules::of(kind).record_creator)(&mut new, &caller.user);
            }
            model.default(&mut new);

            let allocations = match (Rules::of(kind).allocate)(None, &mut new, &view, &clock::random_u64) {
                Err(_) if attempt == 0 => {
                    // What is allocated in the local view may have been released since.
                    self.view(Freshness::Linearizable).await?;
                    continue;
                }
                allocation => allocation?,
            };

            model.validate(None, &new, Part::Main).await?;
            if let Some(caller) = &self.caller {
                caller.notes().created_name = Some(new.name().into());
            }

            let write = WriteAttempt { view: &view, kind, part: Part::Main, old: None, new: &new };
            let checked_plan = match self.check(&webhooks, write, allocations).await {
                // A rejection must not rest on a stale view.
                Err(_) if attempt == 0 => {
                    self.view(Freshness::Linearizable).await?;
                    continue;
                }
                result => result?,
            };

            // Build the transaction.
            let locked_plan = model.expect_open(&view, locks.add_to_plan(&view, checked_plan))?;
            let stored_bytes = commit::encode(&cipher, &*model.in_storage_version(&new).await?, options)?;
            let key = keys::object(kind, namespace, new.name());

            let mut plan = locked_plan.expect_absent(&key).put(&key, stored_bytes);
            if kind.namespaced {
                // Fails if the namespace has changed, because a terminating one accepts no new objects.
                let key = keys::object(namespace::kind(), "", namespace);
                let namespace_revision = view.get(key.as_bytes()).map_or(0, |entry| entry.mod_revision().0);
                plan = plan.expect_revision(&key, namespace_revision);
            }

            match webhooks.commit((&view, attempt), plan, None, Some(&new)).await? {
                Ok(None) => return Ok(Written { object: new, warnings }),
                Ok(Some(revision)) => {
                    return Ok(Written { object: new.with_resource_version(revision.0), warnings });
                }
                // The name is taken. A generated one is replaced in the next attempt.
                Err(TransactError::CompareFailed { key: failed_key, .. })
                    if failed_key.0.as_ref() == key.as_bytes() =>
                {
                    if name_prefix.is_empty() {
                        return Err(ApiError::AlreadyExists {
                            resource: kind.resource(),
                            name: new.name().into(),
                        });
                    }

                    object.edit_meta().name().remove();
                }
                // The namespace is gone, or an address was allocated concurrently. Retry with a newer view.
                Err(TransactError::CompareFailed { .. }) => {
                    self.view(Freshness::Linearizable).await?;
                }
                Err(error) => return Err(write_error(error)),
            }
        }

        Err(ApiError::Unavailable(
            "the write conflicted with other writes eight times in a row; try again".into(),
        ))
    }

    /// A view in which objects can be created in the namespace. The local view may lag behind another node's.
    async fn view_with_namespace(&self, kind: &Kind, namespace: &str) -> Result<View, ApiError> {
        let local_view = self.store.view();
        if !kind.namespaced || namespace::check_open(&local_view, namespace, kind).is_ok() {
            return Ok(local_view);
        }

        let newest_view = self.view(Freshness::Linearizable).await?;
        namespace::check_open(&newest_view, namespace, kind).map(|()| newest_view)
    }
}
