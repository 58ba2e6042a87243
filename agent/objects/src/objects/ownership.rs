//! Field ownership in writes: records the manager of every update, and performs server-side applies.

use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::store::Attempts;
use api::document::Document;
use api::errors::ApiError;
use api::kinds::Kind;
use api::managed::{self, Scope, Topology, Writer};
use api::typed::AnyObject;
use api::{Object, unsupported_fields};
use control::features;
use serde_json::{Map, Value};

use super::model::Model;
use super::rules::Rules;
use super::{FieldValidation, Objects, Part, Target, WriteOptions, Written, check_identity};
use crate::access::Attributes;

/// Who owns the fields that a request changes.
#[derive(Debug, Clone)]
pub struct Manager {
    name: Arc<str>,
    /// The version that the client uses.
    kind: &'static Kind,
}

/// A request to the `scale` subresource. A Scale without a count has `None`.
#[derive(Debug, Clone, Copy)]
pub enum Scaling {
    Update(Option<i64>),
    Apply { replicas: Option<i64>, force: bool },
}

impl Objects {
    /// Attributes the writes of objects of this kind to a field manager.
    pub fn managed_by(&self, name: &str, kind: &'static Kind) -> Objects {
        Objects { manager: Some(Manager { name: name.into(), kind }), ..self.clone() }
    }

    /// Older nodes would drop the managed fields.
    fn is_tracking(&self) -> bool {
        self.store.view().version() >= features::EXTENSIONS
    }

    fn require_tracking(&self) -> Result<(), ApiError> {
        let why = "server-side apply is unavailable until every node is upgraded to this release";
        self.is_tracking().then_some(()).ok_or_else(|| ApiError::Unavailable(why.into()))
    }

    fn writer<'a>(&'a self, model: &Model, topology: &'a Topology, part: Part) -> Writer<'a> {
        let (manager, kind) = match &self.manager {
            Some(Manager { name, kind }) => (&**name, *kind),
            None => (managed::system::CONTROLLER, model.kind),
        };

        let scope = match part {
            Part::Main => Scope::Main,
            Part::Status => Scope::Status,
            Part::Approval => Scope::Approval,
            Part::Scale => Scope::Scale,
            Part::EphemeralContainers => Scope::EphemeralContainers,
            Part::Resize => Scope::Resize,
        };

        Writer { kind, topology, manager, scope, now: clock::agreed() }
    }

    /// Sets the managed fields of a requested object. What admission adds later has no owner, as in Kubernetes.
    pub(super) fn track_managed_fields(
        &self,
        model: &Model,
        options: WriteOptions,
        old: Option<&Object>,
        new: &mut Object,
    ) {
        // These have set the managed fields already.
        if options.is_apply || options.part == Part::Scale {
            return;
        }

        let requested_entries = managed::replace(&mut new.0, None);
        let is_tracked =
            requested_entries.is_some() || old.is_none_or(|old| !managed::encoded_entries(old).is_empty());
        if !(is_tracked && self.is_tracking()) {
            return;
        }

        let mut defaulted_object = new.clone();
        match old {
            // Such a write keeps the annotations.
            Some(old) if options.part.is_status() && !new.meta().annotations().exists() => {
                defaulted_object.edit_meta().annotations().set_or_omit(old.meta().annotations());
                model.default_update(old, &mut defaulted_object);
            }
            Some(old) => model.default_update(old, &mut defaulted_object),
            None => model.default(&mut defaulted_object),
        }

        (Rules::of(model.kind).as_requested)(new, &mut defaulted_object);
        managed::replace(&mut defaulted_object.0, requested_entries);

        let entries = self.writer(model, &model.topology(), options.part).update(old, &defaulted_object);
        managed::replace(&mut new.0, entries);
    }

    /// `current` with another replica count, for a change of [`Part::Scale`].
    pub fn scaled(&self, model: &Model, current: &Object, scaling: Scaling) -> Result<Object, ApiError> {
        let topology = model.topology();
        let path = model.replicas_path();
        let writer = self.writer(model, &topology, Part::Scale);
        match scaling {
            Scaling::Update(replicas) => Ok(writer.update_scale(current, &path, replicas.unwrap_or(0))),
            Scaling::Apply { replicas, force } => {
                self.require_tracking()?;
                writer.apply_scale(current, &path, replicas, force)
            }
        }
    }

    /// Server-side apply. Also returns whether it created the object.
    pub async fn apply(
        &self,
        target: Target<'_>,
        body: Document,
        force: bool,
        options: WriteOptions,
    ) -> Result<(Written, bool), ApiError> {
        self.require_tracking()?;
        let model = self.model(target.kind).await?;
        let topology = model.topology();
        let raw_body = body.value.clone();
        let (mut config, mut warnings) = model.decode(body, options.field_validation)?;
        check_identity(target.kind, target.namespace, Some(target.name), &config)?;
        topology.restore_nulls(&raw_body, &mut config.0);

        let options = WriteOptions { is_apply: true, field_validation: FieldValidation::Ignore, ..options };
        let writer = self.writer(&model, &topology, options.part);
        let merge =
            |live: Option<&Object>| writer.apply(live, &config.0, force).map(|new| Document::from(new.0));
        let mut attempts = Attempts::default();
        while attempts.next().await.is_some() {
            let build_object = |live: &Object| {
                let mut new = model.decode(merge(Some(live))?, FieldValidation::Ignore)?.0;
                if options.part.is_status() {
                    // A status write removes the last annotation only if it has an empty map.
                    new.metadata_mut().entry("annotations").or_insert_with(|| Value::Object(Map::new()));
                }
                Ok(new)
            };

            match self.change(target, options, build_object).await {
                Err(error) if options.part == Part::Main && error == target.not_found() => {}
                change_result => {
                    let object = change_result?;
                    let rules = Rules::of(target.kind);
                    if options.part == Part::Main {
                        warnings.extend((rules.warnings)(&object, target.namespace, &self.store.view()));
                        warnings.extend(unsupported_fields::warnings(target.kind.type_name, &config.0));
                        warnings.extend(unsupported_fields::of_dropped_change(
                            target.kind,
                            &config.0,
                            &object.0,
                        ));
                    }

                    return Ok((Written { object, warnings }, false));
                }
            }

            // The object does not exist, so the apply creates it.
            self.check_may_create(target, &config).await?;
            match self.create(target.kind, target.namespace, merge(None)?, options).await {
                Err(ApiError::AlreadyExists { .. }) => {}
                creation => {
                    let creation = creation?;
                    warnings.extend(creation.warnings);
                    return Ok((Written { object: creation.object, warnings }, true));
                }
            }
        }

        Err(target.conflict_because("the object keeps being created and deleted; try again"))
    }

    async fn check_may_create(&self, target: Target<'_>, config: &Object) -> Result<(), ApiError> {
        if config.name().is_empty() {
            return Err(ApiError::BadRequest(format!("metadata.name is required to create {}", target.name)));
        }
        if !config.uid().is_empty() {
            return Err(target.conflict_because(&format!("no object with the uid {} exists", config.uid())));
        }

        let Some(caller) = &self.caller else { return Ok(()) };
        let kind = self.manager.as_ref().map_or(target.kind, |manager| manager.kind);
        let permission = Attributes::kind("create", kind).named(target.namespace, target.name);

        caller.authorizer.require(&caller.user, &permission).await
    }
}

/// An applied configuration must say what it is for.
pub fn check_type(api_version: &str, kind: &str, config: &Value) -> Result<(), ApiError> {
    let config = AnyObject::new(config);
    if config.api_version() == api_version && config.kind() == kind {
        return Ok(());
    }

    let why =
        format!("an apply to this path needs an object with apiVersion: {api_version} and kind: {kind}");
    Err(ApiError::BadRequest(why))
}
