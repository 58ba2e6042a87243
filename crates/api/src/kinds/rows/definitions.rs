//! The row of CustomResourceDefinitions. The `custom` crate validates them.

use serde_json::json;

use super::BASE;
use crate::kinds::{Column, Kind};

const fn column(name: &'static str, format: &'static str, kind: &'static str) -> Column {
    Column { name, format, kind, wide: false }
}

pub const DEFINITION: Kind = Kind {
    group: "apiextensions.k8s.io",
    kind: "CustomResourceDefinition",
    plural: "customresourcedefinitions",
    singular: "customresourcedefinition",
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &["status"],
    type_name: "apiextensions.v1.CustomResourceDefinition",
    counts_generation: true,
    columns: &[column("Name", "name", "string"), column("Created At", "", "date")],
    cells: |object, _| vec![json!(object.name()), json!(object.text("/metadata/creationTimestamp"))],
    ..BASE
};
