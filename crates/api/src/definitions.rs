//! CustomResourceDefinitions: the kinds that they declare, their defaults and their deletion.
//!
//! Everything here works on a [`summary`], which omits the schemas. The `custom-resources` crate handles those.

pub mod keywords;
pub mod status;
pub mod summary;

use std::cmp::Reverse;

use serde_json::{Map, Value, json};

use crate::kinds::custom::Names;
use crate::typed::{
    CustomResourceDefinition, CustomResourceDefinitionNames, CustomResourceDefinitionSpec,
    CustomResourceDefinitionVersion,
};
use crate::{Kind, Object, keys};

/// Keeps a deleted definition until its objects are gone. If a user removes it, their finalizers are not awaited.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// The group whose built-in kinds a definition may replace.
pub const CERT_MANAGER: &str = "cert-manager.io";

/// The store key of the definition of a resource.
pub fn key(group: &str, plural: &str) -> String {
    keys::object(CustomResourceDefinition::KIND, "", &format!("{plural}.{group}"))
}

/// Whether a definition may exist for a resource.
pub fn may_define(group: &str, plural: &str) -> bool {
    let is_built_in = || crate::kinds::builtin().any(|kind| (kind.group, kind.plural) == (group, plural));
    group == CERT_MANAGER || (group.contains('.') && group != "skein.dev" && !is_built_in())
}

pub fn version<'a>(definition: &'a Object, name: &str) -> Option<CustomResourceDefinitionVersion<'a>> {
    CustomResourceDefinition::of(definition).spec().versions().find(|version| version.name() == name)
}

pub fn storage_version(definition: &Object) -> Option<CustomResourceDefinitionVersion<'_>> {
    CustomResourceDefinition::of(definition).spec().versions().find(|version| version.storage())
}

/// The kind of each served version, with the accepted names. Empty until the definition is established.
pub fn served_kinds(definition: &Object) -> Vec<&'static Kind> {
    let view = CustomResourceDefinition::of(definition);
    let names = view.status().accepted_names();

    // A user can write the status, but must not redirect a definition to another resource with it.
    let is_served = status::is_condition_true(definition, status::ESTABLISHED)
        && names.plural() == view.spec().names().plural();
    let versions = view.spec().versions().filter(|version| is_served && version.served());

    versions.map(|version| kind(view.spec(), names, version)).collect()
}

/// The kind of the storage version.
pub fn stored_kind(definition: &Object) -> Option<&'static Kind> {
    let spec = CustomResourceDefinition::of(definition).spec();
    Some(kind(spec, spec.names(), storage_version(definition)?))
}

fn kind(
    spec: CustomResourceDefinitionSpec<'_>,
    names: CustomResourceDefinitionNames<'_>,
    version: CustomResourceDefinitionVersion<'_>,
) -> &'static Kind {
    let declared_subresources = version.subresources();
    let subresources = [
        ("status", declared_subresources.status().exists()),
        ("scale", declared_subresources.scale().exists()),
    ];
    let fields = version.selectable_fields().map(|field| field.json_path().trim_start_matches('.').into());
    let names = Names {
        group: spec.group().into(),
        version: version.name().into(),
        kind: names.kind().into(),
        plural: names.plural().into(),
        singular: names.singular().into(),
        short_names: names.short_names().map(String::from).collect(),
        categories: names.categories().map(String::from).collect(),
        namespaced: spec.scope() == "Namespaced",
        subresources: subresources
            .iter()
            .filter(|(_, is_on)| *is_on)
            .map(|(name, _)| (*name).into())
            .collect(),
        selectable_fields: fields.collect(),
    };

    names.intern()
}

/// Sorts version names by preference: stable, beta, alpha, each newest first, and then all others.
pub fn preference(version: &str) -> impl Ord + use<'_> {
    let rank = || {
        let rest = version.strip_prefix('v')?;
        let split_at_stage =
            |(stage, word)| rest.split_once(word).map(|(major, minor)| (stage, major, minor));
        // The stage is 3 for stable, 2 for beta and 1 for alpha.
        let (stage, major, minor) =
            [(2, "beta"), (1, "alpha")].into_iter().find_map(split_at_stage).unwrap_or((3, rest, "0"));
        Some((stage, major.parse::<u64>().ok()?, minor.parse::<u64>().ok()?))
    };

    (Reverse(rank()), version)
}

/// Derives the singular and the list kind of `spec.names`.
pub(crate) fn default_names(spec: &mut Map<String, Value>) {
    spec.retain(|key, value| key != "preserveUnknownFields" || *value != false);
    let Some(names) = spec.get_mut("names").and_then(Value::as_object_mut) else { return };
    let Some(kind) = names.get("kind").and_then(Value::as_str).filter(|kind| !kind.is_empty()) else {
        return;
    };

    for (field, value) in [("singular", kind.to_lowercase()), ("listKind", format!("{kind}List"))] {
        if names.get(field).is_none_or(|current_value| current_value == "") {
            names.insert(field.into(), json!(value));
        }
    }
}

/// Starts the deletion. Has no effect if it has started already.
pub fn mark_terminating(definition: &mut Object, time: &str) {
    if status::is_condition_true(definition, status::TERMINATING) {
        return;
    }
    if !definition.finalizers().contains(&CLEANUP_FINALIZER) {
        definition.edit_meta().finalizers().push(CLEANUP_FINALIZER);
    }

    let message = "its custom resources are being deleted";
    status::set_condition(definition, (status::TERMINATING, true, "InstanceDeletionPending", message), time);
}

#[cfg(test)]
mod tests;
