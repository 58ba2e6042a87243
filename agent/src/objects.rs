//! API objects on top of the store: get, list, create, update, patch and delete, with admission and
//! optimistic concurrency.
//!
//! Turns writes into transactions, and rejected transactions into API errors. Independent of HTTP.

pub(crate) mod admission;
mod budget;
pub(crate) mod delete;
pub(crate) mod guards;
pub(crate) mod holds;
pub(crate) mod image_records;
pub(crate) mod list;
pub(crate) mod namespace;
pub(crate) mod network;
mod pod;
mod priority;
mod rules;
pub(crate) mod sealed;
mod secret;
mod service;
pub(crate) mod token_secrets;

use std::sync::Arc;

use api::document::Document;
use api::errors::ApiError;
use api::kinds::Kind;
use api::patch::PatchFormat;
use api::{Object, decode, defaults, idle, keys, patch, validate};
use raft_store::{Revision, View};
use serde_json::json;

use crate::access::Caller;
use crate::clock;
use crate::keyring::data_keys::KeyAccess;
use crate::store::{Store, TransactError};
use guards::{Repositories, Write};
use rules::Rules;

/// How recent a read must be (the request's `resourceVersion`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Includes every write acknowledged earlier. The default.
    Linearizable,
    /// Whatever state this node has.
    Any,
    AtLeast(u64),
}

/// How to treat unknown and duplicate fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FieldValidation {
    Ignore,
    #[default]
    Warn,
    Strict,
}

/// The part of an object that a write applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Part {
    #[default]
    Main,
    Status,
    Scale,
    /// Containers that are added to a pod while it runs.
    EphemeralContainers,
}

/// Options of a write.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteOptions {
    pub dry_run: bool,
    pub field_validation: FieldValidation,
    pub part: Part,
}

/// A written object, and the warnings for the client.
#[derive(Debug)]
pub struct Written {
    pub object: Object,
    pub warnings: Vec<String>,
}

/// Names one object.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    pub kind: &'static Kind,
    pub namespace: &'a str,
    pub name: &'a str,
}

impl Target<'_> {
    pub fn key(&self) -> String {
        keys::object(self.kind, self.namespace, self.name)
    }

    pub fn not_found(&self) -> ApiError {
        ApiError::NotFound { resource: self.kind.resource(), name: self.name.into() }
    }

    fn conflict(&self) -> ApiError {
        self.conflict_because(
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    fn conflict_because(&self, why: &str) -> ApiError {
        ApiError::Conflict { resource: self.kind.resource(), name: self.name.into(), why: why.into() }
    }
}

/// The maximum number of attempts at a write that conflicts with others.
const MAX_ATTEMPTS: usize = 8;

/// The objects of the cluster as the API sees them.
#[derive(Clone)]
pub struct Objects {
    pub store: Store,
    pub keys: KeyAccess,
    pub repositories: Arc<dyn Repositories>,
    /// On whose behalf it writes. `None` for the agent itself.
    pub caller: Option<Arc<Caller>>,
}

impl Objects {
    pub fn on_behalf_of(&self, caller: &Arc<Caller>) -> Objects {
        Objects { caller: Some(caller.clone()), ..self.clone() }
    }

    /// A view with the requested freshness.
    pub async fn view(&self, freshness: Freshness) -> Result<View, ApiError> {
        match freshness {
            Freshness::Any => self.store.local().await.ok_or_else(no_leader),
            Freshness::Linearizable => self.store.linearizable().await.ok_or_else(|| {
                // With full disks, even a newly elected leader cannot start its epoch.
                self.store.disk_full_error().map_or_else(no_leader, ApiError::Unavailable)
            }),
            Freshness::AtLeast(revision) => self.store.at_least(Revision(revision)).await.ok_or_else(|| {
                ApiError::FutureRevision { asked: revision, current: self.store.view().revision().0 }
            }),
        }
    }

    pub async fn get(&self, target: Target<'_>, freshness: Freshness) -> Result<Object, ApiError> {
        let view = self.view(freshness).await?;
        let entry = view.get(target.key().as_bytes()).ok_or_else(|| target.not_found())?;
        self.opener(target.kind).await?.read(entry)
    }

    pub async fn create(
        &self,
        kind: &'static Kind,
        namespace: &str,
        body: Document,
        options: WriteOptions,
    ) -> Result<Written, ApiError> {
        let (mut object, mut warnings) = decoded(kind, body, options.field_validation)?;
        warnings.extend(idle::of_new(kind, &object.0));
        warnings.extend((Rules::of(kind).warnings)(&object, namespace, &self.store.view()));
        check_identity(kind, namespace, None, &object)?;
        // If both are set, the name takes precedence.
        let prefix = if object.name().is_empty() { object.text("/metadata/generateName") } else { "" };
        let generated = prefix.to_string();
        let opener = self.opener(kind).await?;
        for attempt in 0..MAX_ATTEMPTS {
            if object.name().is_empty() && !generated.is_empty() {
                object
                    .set(&["metadata", "name"], json!(api::names::generate(&generated, clock::random_u64())));
            }
            let view = self.view_with_namespace(kind, namespace).await?;
            let mut new = object.clone();
            admission::prepare_create(kind, namespace, &mut new, clock::wall(), &clock::uuid());
            defaults::apply(kind.type_name, &mut new.0);
            let extra = match (Rules::of(kind).allocate)(None, &mut new, &view, &clock::random_u64) {
                Err(_) if attempt == 0 => {
                    // What is allocated in the local view may have been released since.
                    self.view(Freshness::Linearizable).await?;
                    continue;
                }
                allocated => allocated?,
            };
            validate::create(kind, &new)?;
            self.caller.iter().for_each(|caller| caller.notes().created = Some(new.name().into()));
            let write = Write { view: &view, kind, part: Part::Main, old: None, new: &new };
            let extra = match self.guard(write, extra).await {
                // A rejection must not rest on a stale view.
                Err(_) if attempt == 0 => {
                    self.view(Freshness::Linearizable).await?;
                    continue;
                }
                checked => checked?,
            };
            if options.dry_run {
                return Ok(Written { object: new.with_resource_version(view.revision().0), warnings });
            }
            let key = keys::object(kind, namespace, new.name());
            let mut plan = extra.expect_absent(&key).put(&key, opener.seal(&new));
            if kind.namespaced {
                // Fails if the namespace has changed, because a terminating one accepts no new objects.
                let key = keys::object(namespace::kind(), "", namespace);
                let seen = view.get(key.as_bytes()).map_or(0, |entry| entry.mod_revision().0);
                plan = plan.expect_revision(&key, seen);
            }
            match self.store.transact(plan.build(), None).await {
                Ok(revision) => {
                    return Ok(Written { object: new.with_resource_version(revision.0), warnings });
                }
                Err(TransactError::CompareFailed { key: failed, .. })
                    if failed.0.as_ref() == key.as_bytes() =>
                {
                    if generated.is_empty() {
                        return Err(ApiError::AlreadyExists {
                            resource: kind.resource(),
                            name: new.name().into(),
                        });
                    }
                    object.metadata_mut().remove("name");
                }
                // The namespace is gone, or an address was allocated concurrently. Retry with a newer view.
                Err(TransactError::CompareFailed { .. }) => {
                    // Random backoff spreads out competing writers.
                    tokio::time::sleep(std::time::Duration::from_millis(
                        clock::random_u64() % (16 << attempt),
                    ))
                    .await;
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
        let local = self.store.view();
        if !kind.namespaced || namespace::check_open(&local, namespace, kind).is_ok() {
            return Ok(local);
        }
        let newest = self.view(Freshness::Linearizable).await?;
        namespace::check_open(&newest, namespace, kind).map(|()| newest)
    }

    /// PUT: replaces the object, or its status. A `resourceVersion` in the body must be the current one.
    pub async fn update(
        &self,
        target: Target<'_>,
        body: Document,
        options: WriteOptions,
    ) -> Result<Written, ApiError> {
        let (object, mut warnings) = decoded(target.kind, body, options.field_validation)?;
        if options.part == Part::Main {
            warnings.extend(idle::warnings(target.kind.type_name, &object.0));
            warnings.extend((Rules::of(target.kind).warnings)(&object, target.namespace, &self.store.view()));
        }
        check_identity(target.kind, target.namespace, Some(target.name), &object)?;
        let written = self.change(target, options, |_| Ok(object.clone())).await?;
        Ok(Written { object: written, warnings })
    }

    pub async fn patch(
        &self,
        target: Target<'_>,
        format: PatchFormat,
        patch: &Document,
        options: WriteOptions,
    ) -> Result<Written, ApiError> {
        let mut warnings = Vec::new();
        let object = self
            .change(target, options, |current| {
                let mut document = Document { value: current.0.clone(), repeated: patch.repeated.clone() };
                patch::apply(target.kind, target.name, format, &patch.value, &mut document.value)?;
                let (object, found) = decoded(target.kind, document, options.field_validation)?;
                warnings = found;
                check_identity(target.kind, target.namespace, Some(target.name), &object)?;
                Ok(object)
            })
            .await?;
        warnings.extend((Rules::of(target.kind).warnings)(&object, target.namespace, &self.store.view()));
        // Warns about the fields in the patch, not those that were already set.
        warnings.extend(idle::warnings(target.kind.type_name, &patch.value));
        Ok(Written { object, warnings })
    }

    /// Reads the object, computes the new one with `make`, then admits, validates and writes it. Retries
    /// after a conflict, unless the new object requires a specific revision.
    pub async fn change(
        &self,
        target: Target<'_>,
        options: WriteOptions,
        mut make: impl FnMut(&Object) -> Result<Object, ApiError>,
    ) -> Result<Object, ApiError> {
        let rules = Rules::of(target.kind);
        let opener = self.opener(target.kind).await?;
        for attempt in 0..MAX_ATTEMPTS {
            let view =
                if attempt == 0 { self.store.view() } else { self.view(Freshness::Linearizable).await? };
            let Some(entry) = view.get(target.key().as_bytes()) else {
                if attempt == 0 {
                    continue;
                }
                return Err(target.not_found());
            };
            let old = opener.read(entry)?;
            // A rejection must not rest on a stale view: a patch's test or a rule may pass on the newest state.
            let requested = match make(&old) {
                Err(_) if attempt == 0 => continue,
                made => made?,
            };
            if let Some(wanted) = requested.resource_version()
                && old.resource_version() != Some(wanted)
            {
                if attempt == 0 {
                    continue;
                }
                return Err(target.conflict());
            }
            // The client read an earlier object of this name, which has been deleted.
            if !requested.uid().is_empty() && requested.uid() != old.uid() {
                if attempt == 0 {
                    continue;
                }
                let why = format!(
                    "the object's uid is {}, not {}: it was deleted and recreated",
                    old.uid(),
                    requested.uid()
                );
                return Err(target.conflict_because(&why));
            }
            let mut new = requested;
            admission::prepare_update(target.kind, options.part, &old, &mut new);
            let admitted = (rules.allocate)(Some(&old), &mut new, &view, &clock::random_u64)
                .and_then(|extra| validate::update(target.kind, &old, &new).map(|()| extra));
            let write =
                Write { view: &view, kind: target.kind, part: options.part, old: Some(&old), new: &new };
            let admitted = async { self.guard(write, admitted?).await }.await;
            let extra = match admitted {
                Err(_) if attempt == 0 => continue,
                admitted => admitted?,
            };
            let new = new.without_resource_version();
            let same = new == old.clone().without_resource_version();
            // A no-op must not be reported from a view that may lag behind an acknowledged write.
            if same && attempt == 0 && !options.dry_run {
                continue;
            }
            if same || options.dry_run {
                return Ok(new.with_resource_version(entry.mod_revision().0));
            }
            let finished =
                new.is_deleting() && new.finalizers().is_empty() && !(rules.outlives_finalizers)(&new);
            let plan = extra.expect_revision(&target.key(), entry.mod_revision().0);
            let plan = if finished {
                delete::release(target, &new, plan)
            } else {
                plan.put(&target.key(), opener.seal(&new))
            };
            match self.store.transact(plan.build(), None).await {
                Ok(revision) => return Ok(new.with_resource_version(revision.0)),
                Err(TransactError::CompareFailed { .. }) => {}
                Err(error) => return Err(write_error(error)),
            }
        }
        Err(target.conflict_because("the write conflicted with other writes eight times in a row; try again"))
    }
}

/// Decodes a body strictly, treating unknown and duplicate fields according to `validation`.
pub(crate) fn decoded(
    kind: &Kind,
    document: Document,
    validation: FieldValidation,
) -> Result<(Object, Vec<String>), ApiError> {
    let Document { value: mut body, repeated } = document;
    if !body.is_object() {
        return Err(ApiError::BadRequest("the body must be a JSON object".into()));
    }
    let (version, name) = (body["apiVersion"].as_str().unwrap_or(""), body["kind"].as_str().unwrap_or(""));
    if (!version.is_empty() && version != kind.api_version()) || (!name.is_empty() && name != kind.kind) {
        return Err(ApiError::BadRequest(format!(
            "{name} in version \"{version}\" cannot be handled as a {}: this path accepts {} {}",
            kind.kind,
            kind.api_version(),
            kind.kind
        )));
    }
    body["apiVersion"] = json!(kind.api_version());
    body["kind"] = json!(kind.kind);
    let found = decode::decode(kind.type_name, &mut body);
    let subject =
        || format!("{} in version \"{}\" cannot be handled as a {}", kind.kind, kind.version, kind.kind);
    if !found.mistyped.is_empty() {
        return Err(ApiError::BadRequest(format!("{}: {}", subject(), found.mistyped.join(", "))));
    }
    let mut problems: Vec<String> =
        repeated.iter().map(|path| format!("duplicate field \"{path}\"")).collect();
    problems.extend(found.unknown_messages());
    match validation {
        FieldValidation::Strict if !problems.is_empty() => Err(ApiError::BadRequest(format!(
            "{}: strict decoding error: {}",
            subject(),
            problems.join(", ")
        ))),
        FieldValidation::Warn => Ok((Object(body), problems)),
        _ => Ok((Object(body), Vec::new())),
    }
}

fn check_identity(kind: &Kind, namespace: &str, name: Option<&str>, object: &Object) -> Result<(), ApiError> {
    let given = object.namespace();
    if kind.namespaced && !given.is_empty() && given != namespace {
        return Err(ApiError::BadRequest(format!(
            "the namespace of the provided object does not match the namespace sent on the request ({given} and {namespace})"
        )));
    }
    match name {
        Some(name) if !object.name().is_empty() && object.name() != name => Err(ApiError::BadRequest(
            format!("the name of the object ({}) does not match the name on the URL ({name})", object.name()),
        )),
        _ => Ok(()),
    }
}

pub fn no_leader() -> ApiError {
    ApiError::Unavailable(
        "no leader responded within 3 s: this node may be cut off from the quorum; see 'skein cluster status'".into(),
    )
}

/// Converts a failed transaction to an API error.
pub fn write_error(error: TransactError) -> ApiError {
    match error {
        TransactError::NoLeader | TransactError::StaleEpoch(_) => ApiError::Unavailable(error.to_string()),
        TransactError::Unknown | TransactError::DiskFull(_) => ApiError::OutcomeUnknown(error.to_string()),
        TransactError::Refused(why) => ApiError::Unavailable(why),
        TransactError::CompareFailed { .. } => {
            ApiError::Unavailable("the write conflicted with another write; try again".into())
        }
    }
}
