//! A BackendTLSPolicy: how the proxy verifies the certificates of a Service's pods.

use serde::Deserialize;
use serde_json::Value;

use super::{CURRENT_BEHAVIOR, Identity, Reference, read_spec};
use crate::Object;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TlsPolicy {
    #[serde(skip)]
    pub identity: Identity,
    #[serde(skip)]
    pub has_current_behavior: bool,
    pub target_refs: Vec<PolicyTarget>,
    /// Parsed separately, so that an invalid policy still has its targets, and fails closed.
    pub validation: Value,
    pub options: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicyTarget {
    #[serde(flatten)]
    pub reference: Reference,
    /// The name of one of the Service's ports.
    pub section_name: Option<String>,
}

impl TlsPolicy {
    pub fn of(object: &Object) -> Option<TlsPolicy> {
        Some(TlsPolicy {
            identity: Identity::of(object),
            has_current_behavior: object.annotation_is_true(CURRENT_BEHAVIOR),
            ..read_spec(object)?
        })
    }
}
