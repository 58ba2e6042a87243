//! Validates the versions of a CustomResourceDefinition: schemas, subresources, columns and selectable fields.

use api::typed::{CustomResourceDefinition, CustomResourceDefinitionVersion as Version};
use api::{Cause, Object};
use serde_json::{Value, json};

use super::check_label;
use crate::schema::Schema;

const MAX_VERSIONS: usize = 64;
const MAX_SELECTABLE_FIELDS: usize = 8;
const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] =
    ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

/// Checks one part of a version, given the part's path.
type Check = fn(Version<'_>, &str, &mut Vec<Cause>);

fn schema(version: Version<'_>) -> &Value {
    &version.schema().json()["openAPIV3Schema"]
}

pub fn check(old: Option<&Object>, new: &Object, causes: &mut Vec<Cause>) {
    let versions: Vec<Version<'_>> = CustomResourceDefinition::of(new).spec().versions().collect();
    let names: Vec<&str> = versions.iter().map(|version| version.name()).collect();

    if versions.len() > MAX_VERSIONS {
        let why = format!("must have at most {MAX_VERSIONS} versions: remove unused ones");
        return causes.push(Cause::invalid("spec.versions", &json!(versions.len()), &why));
    }

    let is_stored = |new_schema: &Value| {
        old.is_some_and(|old| {
            CustomResourceDefinition::of(old).spec().versions().any(|other| schema(other) == new_schema)
        })
    };

    for (index, &version) in versions.iter().enumerate() {
        let version_path = format!("spec.versions[{index}]");
        // As in Kubernetes, what all versions share is checked once and reported directly under `spec`.
        let report_path = |field: &str, shared_name: &str| {
            if versions.iter().all(|other| other.json()[field] == version.json()[field]) {
                (index == 0).then(|| format!("spec.{shared_name}"))
            } else {
                Some(format!("{version_path}.{field}"))
            }
        };

        check_label(&format!("{version_path}.name"), version.name(), causes);

        if version.deprecation_warning().is_some_and(|text| {
            !version.deprecated() || text.is_empty() || text.len() > 256 || text.contains(char::is_control)
        }) {
            let why = "needs deprecated: true, and must have 1 to 256 printable characters";
            causes.push(Cause::invalid(
                &format!("{version_path}.deprecationWarning"),
                &json!(version.deprecation_warning()),
                why,
            ));
        }

        if schema(version).is_null() {
            causes.push(Cause::required(&format!("{version_path}.schema.openAPIV3Schema"), ""));
        } else if let Some(version_path) = report_path("schema", "validation")
            && !is_stored(schema(version))
        {
            causes.extend(Schema::check(schema(version), &format!("{version_path}.openAPIV3Schema")));
        }

        let parts: [(&str, Check); 3] = [
            ("subresources", check_scale),
            ("additionalPrinterColumns", check_columns),
            ("selectableFields", check_fields),
        ];
        for (field, check) in parts {
            if let Some(version_path) = report_path(field, field) {
                check(version, &version_path, causes);
            }
        }
    }

    if names.iter().enumerate().any(|(index, name)| names[..index].contains(name)) {
        causes.push(Cause::invalid("spec.versions", &json!(names), "must contain unique version names"));
    }

    if versions.iter().filter(|version| version.storage()).count() != 1 {
        causes.push(Cause::invalid(
            "spec.versions",
            &json!(names),
            "must have exactly one version marked as storage version",
        ));
    }
}

fn check_scale(version: Version<'_>, at: &str, causes: &mut Vec<Cause>) {
    let scale = version.subresources().scale();
    if !scale.exists() {
        return;
    }

    let paths: [(&str, Option<&str>, &[&str]); 3] = [
        ("specReplicasPath", Some(scale.spec_replicas_path()), &[".spec."]),
        ("statusReplicasPath", Some(scale.status_replicas_path()), &[".status."]),
        (
            "labelSelectorPath",
            scale.label_selector_path().filter(|path| !path.is_empty()),
            &[".spec.", ".status."],
        ),
    ];
    for (field, path, roots) in paths {
        if path.is_some_and(|path| !roots.iter().any(|root| path.starts_with(root))) {
            let why = format!("must start with {}", roots.join(" or "));
            causes.push(Cause::invalid(&format!("{at}.scale.{field}"), &json!(path), &why));
        }
    }
}

fn check_columns(version: Version<'_>, at: &str, causes: &mut Vec<Cause>) {
    for (index, column) in version.additional_printer_columns().enumerate() {
        let mut invalid = |field: &str, value: &str, why: String| {
            causes.push(Cause::invalid(&format!("{at}[{index}].{field}"), &json!(value), &why));
        };
        if !COLUMN_TYPES.contains(&column.type_()) {
            invalid("type", column.type_(), format!("must be one of {}", COLUMN_TYPES.join(",")));
        }
        if !column.format().is_empty() && !COLUMN_FORMATS.contains(&column.format()) {
            invalid("format", column.format(), format!("must be one of {}", COLUMN_FORMATS.join(",")));
        }
        if !column.json_path().starts_with('.') {
            invalid("JSONPath", column.json_path(), "must be a JSON path that starts with a dot".into());
        }
    }
}

fn check_fields(version: Version<'_>, at: &str, causes: &mut Vec<Cause>) {
    let paths: Vec<&str> = version.selectable_fields().map(|field| field.json_path()).collect();
    for (index, path) in paths.iter().enumerate() {
        let field = format!("{at}[{index}].jsonPath");
        // The path starts with a dot, so its first part is empty.
        let field_schema = path.split('.').skip(1).fold(schema(version), |node, name| {
            node["properties"].get(name).unwrap_or(&node["additionalProperties"])
        });
        let is_scalar = matches!(field_schema["type"].as_str(), Some("string" | "boolean" | "integer"));

        if !path.starts_with('.') || path.starts_with(".metadata.") || !is_scalar {
            let why = "must be the path of a declared string, boolean or integer outside metadata, such as .spec.color";
            causes.push(Cause::invalid(&field, &json!(path), why));
        } else if paths[..index].contains(path) {
            causes.push(Cause::duplicate(&field, path));
        }
    }

    if paths.len() > MAX_SELECTABLE_FIELDS {
        let message = format!("Too many: {}: must have at most {MAX_SELECTABLE_FIELDS} items", paths.len());
        causes.push(Cause { reason: "FieldValueTooMany", message, field: at.into() });
    }
}
