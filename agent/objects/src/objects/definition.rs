//! The API rules of CustomResourceDefinitions. A definition is established by the write that creates it, unless its names are taken.
//!
//! There is no registry to keep in step: routing reads a definition from the store and caches it by revision.
//! A write, or a path with an unknown kind, first waits for the leader's commit index. A later write of the
//! conditions, as in Kubernetes, would put another copy of the schema into the log. Two definitions that are
//! created at once can both get a name; the later one then reports the conflict.
//!
//! A JSON tree is about ten times the size of its text, so the leader caches only the metadata of custom
//! objects and the names of definitions. Schemas are compiled on first use, and OpenAPI documents for each
//! request.

use agent_cluster::clock;
use api::definitions::{self, CERT_MANAGER, status, summary};
use api::typed::CustomResourceDefinition;
use api::{Object, duration, keys};
use raft_store::View;

pub fn prepare(definition: &mut Object) {
    CustomResourceDefinition::edit(definition).status().remove();
}

pub fn establish(old: Option<&Object>, new: &mut Object, view: &View) {
    // A write to the status, which may remove stored versions, is taken as it is.
    if old.is_some_and(|old| old.generation() == new.generation()) {
        return;
    }

    status::record_storage_version(new);

    let prefix = keys::prefix(CustomResourceDefinition::KIND, None);
    let group_name = CustomResourceDefinition::of(new).spec().group();
    let suffix = format!(".{group_name}");
    let entries =
        view.prefix(prefix.as_bytes(), None).filter(|entry| entry.key().ends_with(suffix.as_bytes()));
    let summaries: Vec<Object> = entries.filter_map(|entry| summary::of_definition(entry.value())).collect();
    let group_definitions: Vec<&Object> = summaries
        .iter()
        .filter(|other| CustomResourceDefinition::of(other).spec().group() == group_name)
        .collect();
    status::accept_names(new, &group_definitions, &duration::rfc3339(clock::agreed()));
}

pub fn warnings(definition: &Object, view: &View) -> Vec<String> {
    let spec = CustomResourceDefinition::of(definition).spec();
    let group = spec.group();
    let plural = spec.names().plural();
    let builtin_kind =
        api::kinds::Registry::builtin().by_plural(group, plural).filter(|_| group == CERT_MANAGER);
    let is_new = view.get(definitions::key(group, plural).as_bytes()).is_none();
    let replaced_kind = builtin_kind
        .filter(|kind| is_new && view.prefix(keys::prefix(kind, None).as_bytes(), None).next().is_some());

    let warning = |kind: &api::Kind| {
        format!("skein no longer acts on {}: cert-manager must now renew their certificates", kind.plural)
    };
    let alternative = api::alternatives::warning(group, spec.names().kind());

    replaced_kind.map(warning).into_iter().chain(alternative).collect()
}
