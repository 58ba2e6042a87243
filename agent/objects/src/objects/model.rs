//! The schema of a kind, built in or custom: decodes, defaults and validates its objects.

mod scale;
mod versions;

use std::sync::Arc;

use agent_cluster::store::{Store, TransactionBuilder};
use api::decode::{self, Decoded};
use api::definitions::{self, keywords};
use api::document::Document;
use api::errors::{ApiError, Cause};
use api::kinds::Kind;
use api::managed::Topology;
use api::typed::{AnyObject, CustomResourceDefinition, CustomResourceDefinitionVersion};
use api::{Object, canonical, defaults, tables, validate};
use control::features;
use jiff::Timestamp;
use raft_store::View;
use serde_json::{Value, json};

use super::catalog::{self, Definition, Version, Versions};
use super::{FieldValidation, Objects, Part};

/// A kind with its schema, as of one request.
#[derive(Clone)]
pub struct Model {
    pub kind: &'static Kind,
    /// Whether nodes of an earlier release may remain, which expect objects in the form that it stored.
    pub is_legacy: bool,
    custom: Option<Custom>,
}

#[derive(Clone)]
struct Custom {
    definition: Arc<Definition>,
    versions: Arc<Versions>,
    /// To find a conversion webhook's endpoints.
    store: Store,
}

impl Objects {
    /// The model by this node's current state. Fails if the kind is no longer served.
    pub async fn model(&self, kind: &'static Kind) -> Result<Model, ApiError> {
        if !kind.is_custom() {
            return Ok(Model {
                is_legacy: self.store.view().version() < features::EXTENSIONS,
                ..Model::builtin(kind)
            });
        }

        let definition = self.catalog.get(&self.store.view(), kind.group, kind.plural);
        let is_served = |candidate: &Arc<Definition>| {
            candidate
                .kinds
                .iter()
                .any(|served_kind| *served_kind == kind && served_kind.namespaced == kind.namespaced)
        };
        let definition = definition.filter(is_served).ok_or(ApiError::NoSuchPath)?;
        let versions = definition.versions().await?;

        Ok(Model {
            kind,
            is_legacy: false,
            custom: Some(Custom { definition, versions, store: self.store.clone() }),
        })
    }
}

impl Model {
    pub fn builtin(kind: &'static Kind) -> Model {
        Model { kind, is_legacy: false, custom: None }
    }

    fn version(&self) -> Option<&Version> {
        self.custom.as_ref()?.versions.get(self.kind.version)
    }

    fn declaration(&self) -> Option<CustomResourceDefinitionVersion<'_>> {
        definitions::version(&self.custom.as_ref()?.definition.summary, self.kind.version)
    }

    /// Whether the kind's definition differs in this view.
    pub fn is_outdated(&self, view: &View) -> bool {
        self.custom.as_ref().map(|custom| &custom.definition.entry).is_some_and(|entry| {
            view.revision() > entry.mod_revision()
                && view
                    .get(entry.key())
                    .is_none_or(|current_entry| current_entry.mod_revision() != entry.mod_revision())
        })
    }

    /// Returns the object without its unknown fields, and the warnings.
    pub fn decode(
        &self,
        document: Document,
        validation: FieldValidation,
    ) -> Result<(Object, Vec<String>), ApiError> {
        let Some(version) = self.version() else { return decoded(self.kind, document, validation) };
        decode_with(self.kind, document, validation, |object| {
            let prune_report = version.schema.prune(&mut object.0);
            Decoded { unknown: prune_report.unknown, report_mistyped: prune_report.mistyped }
        })
    }

    pub fn topology(&self) -> Topology {
        self.version().map_or_else(|| Topology::of(self.kind), |version| version.topology.clone())
    }

    pub fn default(&self, object: &mut Object) {
        match self.version() {
            Some(version) => {
                version.schema.default(&mut object.0);
                canonical::omit_empty_metadata(&mut object.0);
            }
            None if self.is_legacy => defaults::apply_legacy(self.kind.type_name, &mut object.0),
            None => canonical::apply(self.kind.type_name, &mut object.0),
        }
    }

    /// Like `default`, for an object that replaces `old`. A mere change of spelling is undone.
    pub fn default_update(&self, old: &Object, new: &mut Object) {
        if self.is_legacy || self.custom.is_some() {
            self.default(new)
        } else {
            canonical::apply_to_update(self.kind.type_name, &old.0, &mut new.0)
        }
    }

    /// Whether a change increments `metadata.generation`.
    pub fn is_new_generation(&self, old: &Object, new: &Object) -> bool {
        if self.custom.is_none() {
            return ["spec", "template", "endpoints", "ports", "webhooks"]
                .iter()
                .any(|part| old.0.get(part) != new.0.get(part));
        }

        let fields =
            [old, new].into_iter().filter_map(|object| object.0.as_object()).flat_map(|map| map.keys());
        let is_counted =
            |field: &&String| *field != "metadata" && !(*field == "status" && self.kind.has_status());

        fields.filter(is_counted).any(|field| old.0.get(field) != new.0.get(field))
    }

    pub async fn validate(&self, old: Option<&Object>, new: &Object, part: Part) -> Result<(), ApiError> {
        if let (Part::Resize, Some(old)) = (part, old) {
            return api::resize::validate(old, new);
        }

        let mut causes = match old
            .map_or_else(|| validate::create(self.kind, new), |old| validate::update(self.kind, old, new))
        {
            Err(ApiError::Invalid { causes, .. }) if self.custom.is_some() => causes,
            result => result.map(|()| Vec::new())?,
        };

        if self.custom.is_some() || self.kind == CustomResourceDefinition::KIND {
            let model = self.clone();
            let old = old.cloned();
            let new = new.clone();
            let check = move || match model.version() {
                Some(version) => Ok([
                    version.schema.validate(old.as_ref().map(|old| &old.0), &new.0),
                    model.check_scale(&new),
                ]
                .concat()),
                None => Ok(custom_resources::definition::check(old.as_ref(), &new)),
            };

            causes.extend(catalog::run_cpu_bound(check).await?);
        }

        if causes.is_empty() { Ok(()) } else { Err(self.invalid(new, causes)) }
    }

    fn invalid(&self, object: &Object, causes: Vec<Cause>) -> ApiError {
        ApiError::Invalid {
            kind: self.kind.kind.into(),
            group: self.kind.group.into(),
            name: object.name().into(),
            causes,
        }
    }

    /// A PUT of a definition or a custom object must name the revision that it replaces.
    pub fn check_is_conditional(&self, object: &Object) -> Result<(), ApiError> {
        if object.resource_version().is_some()
            || !(self.custom.is_some() || self.kind == CustomResourceDefinition::KIND)
        {
            return Ok(());
        }

        Err(self.invalid(
            object,
            vec![Cause::invalid("metadata.resourceVersion", &json!(0), "must be specified for an update")],
        ))
    }

    /// Makes the creation of a custom object fail unless its definition still exists and is not being deleted.
    pub fn expect_open(&self, view: &View, plan: TransactionBuilder) -> Result<TransactionBuilder, ApiError> {
        let Some(Custom { definition, .. }) = &self.custom else { return Ok(plan) };
        let key = definitions::key(self.kind.group, self.kind.plural);
        let entry = view
            .get(key.as_bytes())
            .filter(|current| current.create_revision() == definition.entry.create_revision());
        let entry = entry.ok_or(ApiError::NoSuchPath)?;
        let is_deleting = if self.is_outdated(view) {
            definitions::summary::of_definition(entry.value()).is_none_or(|current| current.is_deleting())
        } else {
            definition.summary.is_deleting()
        };

        if is_deleting {
            let why = "create not allowed while custom resource definition is terminating".into();
            return Err(ApiError::Denied { resource: self.kind.resource(), name: String::new(), why });
        }

        Ok(plan.expect_unchanged(&key, Some(entry)))
    }

    /// The warning for every request to a deprecated version.
    pub fn deprecation(&self) -> Option<String> {
        let version = self.declaration().filter(|version| version.deprecated())?;
        let Kind { group, version: name, kind, .. } = self.kind;

        let summary = &self.custom.as_ref()?.definition.summary;
        let current_versions = CustomResourceDefinition::of(summary)
            .spec()
            .versions()
            .filter(|other| other.served() && !other.deprecated());
        let preferred_version =
            current_versions.map(|other| other.name()).min_by_key(|other| definitions::preference(other));
        let successor = preferred_version.filter(|preferred_version| {
            definitions::preference(preferred_version) < definitions::preference(name)
        });
        let advice =
            successor.map(|successor| format!("; use {group}/{successor} {kind}")).unwrap_or_default();

        Some(
            version
                .deprecation_warning()
                .map_or_else(|| format!("{group}/{name} {kind} is deprecated{advice}"), String::from),
        )
    }

    pub fn list_kind(&self) -> String {
        match &self.custom {
            Some(custom) => CustomResourceDefinition::of(&custom.definition.summary)
                .status()
                .accepted_names()
                .list_kind()
                .into(),
            None => format!("{}List", self.kind.kind),
        }
    }

    pub fn columns(&self) -> Value {
        self.version().map_or_else(|| tables::definitions(self.kind), |version| version.columns.definitions())
    }

    pub fn row(&self, object: &Object, now: Timestamp, include: tables::Include) -> Value {
        let cells = self
            .version()
            .map_or_else(|| (self.kind.cells)(object, now), |version| version.columns.cells(object, now));
        tables::row(self.kind, cells, object, include)
    }
}

/// Decodes a body strictly, treating unknown and duplicate fields according to `validation`.
pub fn decoded(
    kind: &Kind,
    document: Document,
    validation: FieldValidation,
) -> Result<(Object, Vec<String>), ApiError> {
    decode_with(kind, document, validation, |object| {
        let mut findings = decode::decode(kind.type_name, &mut object.0);
        if kind == CustomResourceDefinition::KIND {
            keywords::decode(object, &mut findings);
        }
        findings
    })
}

fn decode_with(
    kind: &Kind,
    mut document: Document,
    validation: FieldValidation,
    decode: impl FnOnce(&mut Object) -> Decoded,
) -> Result<(Object, Vec<String>), ApiError> {
    let mut body = document.value.take();
    if !body.is_object() {
        return Err(ApiError::BadRequest("the body must be a JSON object".into()));
    }

    let version = AnyObject::new(&body).api_version();
    let name = AnyObject::new(&body).kind();
    if (!version.is_empty() && version != kind.api_version()) || (!name.is_empty() && name != kind.kind) {
        return Err(ApiError::BadRequest(format!(
            "{name} in version \"{version}\" cannot be handled as a {}: this path accepts {} {}",
            kind.kind,
            kind.api_version(),
            kind.kind
        )));
    }

    AnyObject::edit_json(&mut body).api_version().set(&kind.api_version());
    AnyObject::edit_json(&mut body).kind().set(kind.kind);

    let mut object = Object(body);
    let findings = decode(&mut object);
    let subject =
        || format!("{} in version \"{}\" cannot be handled as a {}", kind.kind, kind.version, kind.kind);

    if !findings.report_mistyped.is_empty() {
        return Err(ApiError::BadRequest(format!("{}: {}", subject(), findings.report_mistyped.join(", "))));
    }

    let problems = document.field_problems(&findings.unknown);
    match validation {
        FieldValidation::Strict if !problems.is_empty() => Err(ApiError::BadRequest(format!(
            "{}: strict decoding error: {}",
            subject(),
            problems.join(", ")
        ))),
        FieldValidation::Warn => Ok((object, problems)),
        _ => Ok((object, Vec::new())),
    }
}
