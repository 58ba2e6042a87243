//! The rows of quotas, limit ranges, admission webhooks and aggregated APIs.

use super::{BASE, Kind};
use crate::names::NameForm;
use crate::{tables, validate};

pub const RESOURCE_QUOTA: Kind = Kind {
    kind: "ResourceQuota",
    plural: "resourcequotas",
    singular: "resourcequota",
    short_names: &["quota"],
    subresources: &["status"],
    type_name: "core.v1.ResourceQuota",
    columns: tables::admission::RESOURCE_QUOTA,
    cells: tables::admission::resource_quota,
    validate: validate::quota::check,
    validate_update: validate::quota::check_update,
    ..BASE
};

pub const LIMIT_RANGE: Kind = Kind {
    kind: "LimitRange",
    plural: "limitranges",
    singular: "limitrange",
    short_names: &["limits"],
    type_name: "core.v1.LimitRange",
    columns: tables::ROLE,
    cells: tables::rest::role,
    validate: validate::quota::check_limit_range,
    ..BASE
};

const WEBHOOKS: Kind = Kind {
    group: "admissionregistration.k8s.io",
    categories: &["api-extensions"],
    namespaced: false,
    counts_generation: true,
    columns: tables::admission::WEBHOOKS,
    cells: tables::admission::webhooks,
    validate: validate::webhooks::check,
    ..BASE
};

pub const MUTATING_WEBHOOKS: Kind = Kind {
    kind: "MutatingWebhookConfiguration",
    plural: "mutatingwebhookconfigurations",
    singular: "mutatingwebhookconfiguration",
    type_name: "admissionregistration.v1.MutatingWebhookConfiguration",
    ..WEBHOOKS
};

pub const VALIDATING_WEBHOOKS: Kind = Kind {
    kind: "ValidatingWebhookConfiguration",
    plural: "validatingwebhookconfigurations",
    singular: "validatingwebhookconfiguration",
    type_name: "admissionregistration.v1.ValidatingWebhookConfiguration",
    ..WEBHOOKS
};

pub const API_SERVICE: Kind = Kind {
    group: "apiregistration.k8s.io",
    kind: "APIService",
    plural: "apiservices",
    singular: "apiservice",
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &["status"],
    name_form: NameForm::PathSegment,
    type_name: "apiregistration.v1.APIService",
    columns: tables::admission::API_SERVICE,
    cells: tables::admission::api_service,
    validate: validate::webhooks::check_api_service,
    ..BASE
};
