//! Validates a CustomResourceDefinition. This compiles all its rules, so it can take a noticeable time.

mod versions;

use api::definitions::status::{self, APPROVAL};
use api::definitions::{self, CERT_MANAGER};
use api::kinds::Registry;
use api::names::{self, NameForm};
use api::typed::{CustomResourceDefinition, CustomResourceDefinitionSpec};
use api::{Cause, Object};
use serde_json::json;

/// The errors in a new or changed definition, apart from those in its metadata.
pub fn check(old: Option<&Object>, new: &Object) -> Vec<Cause> {
    let spec = CustomResourceDefinition::of(new).spec();
    let mut causes = Vec::new();
    if new.name() != format!("{}.{}", spec.names().plural(), spec.group()) {
        causes.push(Cause::invalid(
            "metadata.name",
            &json!(new.name()),
            "must be spec.names.plural+\".\"+spec.group",
        ));
    }

    // A definition stays valid when a later release builds in a kind of its name.
    if old.is_none_or(|old| CustomResourceDefinition::of(old).spec().names().kind() != spec.names().kind()) {
        check_group(spec, &mut causes);
    }
    if !["Cluster", "Namespaced"].contains(&spec.scope()) {
        causes.push(Cause::not_supported("spec.scope", spec.scope(), &["Cluster", "Namespaced"]));
    }

    versions::check(old, new, &mut causes);
    check_names(spec, &mut causes);
    check_conversion(spec, &mut causes);

    if spec.preserve_unknown_fields() {
        let why =
            "cannot be true: set x-kubernetes-preserve-unknown-fields in spec.versions[*].schema instead";
        causes.push(Cause::invalid("spec.preserveUnknownFields", &json!(true), why));
    }

    check_stored_versions(new, &mut causes);
    if old.is_none_or(|old| old.annotation(APPROVAL) != new.annotation(APPROVAL)) {
        causes.extend(check_approval(spec.group(), new.annotation(APPROVAL).unwrap_or("")));
    }

    if let Some(old) = old {
        let is_established = status::is_condition_true(old, status::ESTABLISHED);
        let immutable_fields =
            [("scope", true), ("names.kind", is_established), ("group", true), ("names.plural", true)];
        for (field, _) in immutable_fields.into_iter().filter(|(_, is_fixed)| *is_fixed) {
            let pointer = format!("/spec/{}", field.replace('.', "/"));
            if old.text(&pointer) != new.text(&pointer) {
                causes.push(Cause::invalid(
                    &format!("spec.{field}"),
                    &json!(new.text(&pointer)),
                    "field is immutable",
                ));
            }
        }
    }

    causes
}

fn check_group(spec: CustomResourceDefinitionSpec<'_>, causes: &mut Vec<Cause>) {
    let group = spec.group();
    let names = spec.names();
    let same_resource = Registry::builtin().by_plural(group, names.plural());
    let same_kind = api::kinds::builtin().find(|kind| (kind.group, kind.kind) == (group, names.kind()));

    // cert-manager's definitions take over the stored objects, so they must describe the same kinds.
    let is_compatible = group == CERT_MANAGER
        && same_resource == same_kind
        && same_kind.is_some_and(|kind| kind.namespaced == (spec.scope() == "Namespaced"));
    let problem = match names::problem(NameForm::Subdomain, group) {
        Some(problem) => problem,
        None if !group.contains('.') => "should be a domain with at least one dot",
        None if !definitions::may_define(group, names.plural())
            || (same_resource.or(same_kind).is_some() && !is_compatible) =>
        {
            "the group is reserved or has a built-in kind with these names: choose another group"
        }
        None => return,
    };

    causes.push(Cause::invalid("spec.group", &json!(group), problem));
}

/// Kinds may have upper-case letters; all other names are DNS labels.
fn check_label(field: &str, name: &str, causes: &mut Vec<Cause>) {
    let label = if field.to_lowercase().ends_with("kind") { name.to_lowercase() } else { name.into() };
    match names::problem(NameForm::ServiceLabel, &label) {
        Some(_) if name.is_empty() && !field.ends_with(']') => causes.push(Cause::required(field, "")),
        Some(problem) => causes.push(Cause::invalid(field, &json!(name), problem)),
        None => {}
    }
}

fn check_names(spec: CustomResourceDefinitionSpec<'_>, causes: &mut Vec<Cause>) {
    let names = spec.names();
    let single_names = [
        ("plural", names.plural()),
        ("singular", names.singular()),
        ("kind", names.kind()),
        ("listKind", names.list_kind()),
    ];
    for (field, name) in single_names {
        check_label(&format!("spec.names.{field}"), name, causes);
    }

    for (field, list) in [("shortNames", names.short_names()), ("categories", names.categories())] {
        for (index, name) in list.enumerate() {
            check_label(&format!("spec.names.{field}[{index}]"), name, causes);
        }
    }

    if !names.kind().is_empty() && names.kind() == names.list_kind() {
        causes.push(Cause::invalid("spec.names.listKind", &json!(names.kind()), "must differ from the kind"));
    }
}

fn check_conversion(spec: CustomResourceDefinitionSpec<'_>, causes: &mut Vec<Cause>) {
    // Kubernetes reports these fields under their names in v1beta1.
    const CLIENT: &str = "spec.conversion.webhookClientConfig";
    const VERSIONS: &str = "spec.conversion.conversionReviewVersions";

    let strategy = spec.conversion().strategy();
    let webhook = spec.conversion().webhook();
    let client = webhook.client_config();

    let mut versions = webhook.conversion_review_versions();
    if strategy != "Webhook" {
        if strategy != "None" {
            causes.push(Cause::not_supported("spec.conversion.strategy", strategy, &["None", "Webhook"]));
        }

        for (field, is_set) in [(CLIENT, client.exists()), (VERSIONS, !versions.is_empty())] {
            if is_set {
                causes.push(Cause::forbidden(field, "needs the strategy Webhook"));
            }
        }
        return;
    }

    match client.url() {
        url if url.is_some() == client.service().exists() => {
            causes.push(Cause::required(CLIENT, "exactly one of url or service is required"));
        }
        Some(url) if !url.starts_with("https://") || url.contains(['?', '#', '@']) => {
            let why = "must be an https URL without a user, query or fragment";
            causes.push(Cause::invalid(&format!("{CLIENT}.url"), &json!(url), why));
        }
        None if !(1..=65_535).contains(&client.service().port().unwrap_or(0)) => {
            let port = json!(client.service().port());
            causes.push(Cause::invalid(&format!("{CLIENT}.service.port"), &port, "must be from 1 to 65535"));
        }
        _ => {}
    }

    if versions.is_empty() {
        causes.push(Cause::required(VERSIONS, ""));
    } else if !versions.any(|version| ["v1", "v1beta1"].contains(&version)) {
        causes.push(Cause::invalid(
            VERSIONS,
            webhook.conversion_review_versions().json(),
            "must include v1 or v1beta1",
        ));
    }
}

fn check_stored_versions(definition: &Object, causes: &mut Vec<Cause>) {
    let stored_versions = || CustomResourceDefinition::of(definition).status().stored_versions();
    let storage_version = definitions::storage_version(definition).map(|version| version.name());
    if !stored_versions().any(|name| Some(name) == storage_version) {
        causes.push(Cause::invalid(
            "status.storedVersions",
            stored_versions().json(),
            "must include the storage version",
        ));
    }

    for (index, name) in
        stored_versions().enumerate().filter(|(_, name)| definitions::version(definition, name).is_none())
    {
        let why = "must appear in spec.versions: rewrite the objects that are stored in this version, then remove it from \
            status.storedVersions";
        causes.push(Cause::invalid(&format!("status.storedVersions[{index}]"), &json!(name), why));
    }
}

fn check_approval(group: &str, approval: &str) -> Option<Cause> {
    let field = format!("metadata.annotations[{APPROVAL}]");
    let why = "a definition in a k8s.io or kubernetes.io group needs the URL of its approval, or a reason that starts with \"unapproved\"";
    match approval {
        _ if !status::is_protected(group)
            || approval.starts_with("unapproved")
            || approval.contains("://") =>
        {
            None
        }
        "" => Some(Cause::required(&field, why)),
        _ => Some(Cause::invalid(&field, &json!(approval), why)),
    }
}
