//! The tables of admission policies and their bindings.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{AGE, NAME, age_cell, column, number};
use crate::kinds::Column;
use crate::object::Object;
use crate::typed::{ParamRef, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding};

pub const POLICY: &[Column] = &[NAME, number("Validations"), column("ParamKind"), AGE];
pub const BINDING: &[Column] = &[NAME, column("PolicyName"), column("ParamRef"), AGE];
pub const MUTATING: &[Column] = &[NAME, AGE];

const UNSET: &str = "<unset>";

pub fn policy(object: &Object, now: Timestamp) -> Vec<Value> {
    let spec = ValidatingAdmissionPolicy::of(object).spec();
    let kind = spec.param_kind();
    let params = if kind.exists() { format!("{}/{}", kind.api_version(), kind.kind()) } else { UNSET.into() };

    vec![json!(object.name()), json!(spec.validations().len()), json!(params), age_cell(object, now)]
}

pub fn binding(object: &Object, now: Timestamp) -> Vec<Value> {
    let spec = ValidatingAdmissionPolicyBinding::of(object).spec();
    let params = describe_params(spec.param_ref());

    vec![json!(object.name()), json!(spec.policy_name()), json!(params), age_cell(object, now)]
}

fn describe_params(reference: ParamRef<'_>) -> String {
    if !reference.exists() {
        return UNSET.into();
    }

    let namespace = if reference.namespace().is_empty() { "*" } else { reference.namespace() };
    if reference.name().is_empty() {
        format!("{namespace}/<selector>")
    } else {
        format!("{namespace}/{}", reference.name())
    }
}
