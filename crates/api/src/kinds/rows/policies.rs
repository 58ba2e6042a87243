//! The rows of admission policies and their bindings.

use super::{BASE, Kind};
use crate::{tables, validate};

const REGISTRATION: Kind = Kind {
    group: "admissionregistration.k8s.io",
    categories: &["api-extensions"],
    namespaced: false,
    counts_generation: true,
    ..BASE
};

pub const VALIDATING_POLICY: Kind = Kind {
    kind: "ValidatingAdmissionPolicy",
    plural: "validatingadmissionpolicies",
    singular: "validatingadmissionpolicy",
    subresources: &["status"],
    type_name: "admissionregistration.v1.ValidatingAdmissionPolicy",
    columns: tables::policies::POLICY,
    cells: tables::policies::policy,
    validate: validate::policies::check,
    ..REGISTRATION
};

pub const VALIDATING_BINDING: Kind = Kind {
    kind: "ValidatingAdmissionPolicyBinding",
    plural: "validatingadmissionpolicybindings",
    singular: "validatingadmissionpolicybinding",
    type_name: "admissionregistration.v1.ValidatingAdmissionPolicyBinding",
    columns: tables::policies::BINDING,
    cells: tables::policies::binding,
    validate: validate::policies::check_binding,
    ..REGISTRATION
};

/// Served only for programs that list or watch them. The API server refuses to create one.
const MUTATING: Kind =
    Kind { verbs: &["get", "list", "watch"], columns: tables::policies::MUTATING, ..REGISTRATION };

pub const MUTATING_POLICY: Kind = Kind {
    kind: "MutatingAdmissionPolicy",
    plural: "mutatingadmissionpolicies",
    singular: "mutatingadmissionpolicy",
    type_name: "admissionregistration.v1.MutatingAdmissionPolicy",
    ..MUTATING
};

pub const MUTATING_BINDING: Kind = Kind {
    kind: "MutatingAdmissionPolicyBinding",
    plural: "mutatingadmissionpolicybindings",
    singular: "mutatingadmissionpolicybinding",
    type_name: "admissionregistration.v1.MutatingAdmissionPolicyBinding",
    ..MUTATING
};
