//! Applies JSON patches, merge patches and strategic merge patches. The caller validates the result.

pub mod fuzzing;
mod json;
pub(crate) mod strategic;
pub mod three_way;

use serde::Deserialize;
use serde_json::Value;

use crate::errors::{ApiError, Cause};
use crate::kinds::Kind;

/// The supported patch formats, by media type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PatchFormat {
    /// RFC 6902, with the additions of kube-apiserver.
    Json,
    /// RFC 7386.
    Merge,
    /// Kubernetes' own: lists with keys are merged.
    Strategic,
}

/// The media types that PATCH accepts, as listed in the error message.
pub const ACCEPTED_MEDIA_TYPES: &str = "application/json-patch+json, application/merge-patch+json, \
    application/strategic-merge-patch+json, application/apply-patch+yaml";

impl PatchFormat {
    pub fn from_media_type(media_type: &str) -> Result<PatchFormat, ApiError> {
        match media_type.split(';').next().unwrap_or("").trim() {
            "application/json-patch+json" => Ok(PatchFormat::Json),
            "application/merge-patch+json" => Ok(PatchFormat::Merge),
            "application/strategic-merge-patch+json" => Ok(PatchFormat::Strategic),
            _ => Err(ApiError::UnsupportedMediaType { accepted: ACCEPTED_MEDIA_TYPES.into() }),
        }
    }
}

/// Applies a patch to a document of some kind, in place.
pub fn apply(
    kind: &Kind,
    name: &str,
    format: PatchFormat,
    patch: &Value,
    document: &mut Value,
) -> Result<(), ApiError> {
    match format {
        PatchFormat::Json => apply_operations(kind, name, patch, document),
        PatchFormat::Merge => {
            require_object(patch)?;
            json_patch::merge(document, patch);
            Ok(())
        }
        PatchFormat::Strategic if kind.is_custom() => Err(ApiError::UnsupportedMediaType {
            accepted:
                "application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml"
                    .into(),
        }),
        PatchFormat::Strategic => {
            require_object(patch)?;
            let corrected_patch = three_way::fix_same_port_patch(kind.type_name, document, patch);
            strategic::merge(kind.type_name, document, corrected_patch.as_ref().unwrap_or(patch))
                .map_err(|error| ApiError::BadRequest(error.to_string()))
        }
    }
}

fn apply_operations(kind: &Kind, name: &str, patch: &Value, document: &mut Value) -> Result<(), ApiError> {
    // Go clients encode an empty list as null.
    let operations = Option::<Vec<json::Operation>>::deserialize(patch)
        .map_err(|error| ApiError::BadRequest(format!("invalid JSON patch: {error}")))?
        .unwrap_or_default();
    if operations.len() > json::MAX_OPERATIONS {
        return Err(ApiError::TooManyOperations { limit: json::MAX_OPERATIONS, count: operations.len() });
    }

    *document = json::apply(document.clone(), operations).map_err(|failure| ApiError::Invalid {
        kind: kind.kind.into(),
        group: kind.group.into(),
        name: name.into(),
        causes: vec![Cause {
            reason: "FieldValueInvalid",
            message: failure.to_string(),
            field: "patch".into(),
        }],
    })?;

    Ok(())
}

fn require_object(patch: &Value) -> Result<(), ApiError> {
    if patch.is_object() {
        Ok(())
    } else {
        Err(ApiError::BadRequest("the patch must be a JSON object".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn deployments() -> &'static Kind {
        Kind::by_name("Deployment").unwrap()
    }

    #[test]
    fn a_failed_json_patch_test_is_invalid_and_changes_nothing() {
        let mut document = json!({"spec": {"replicas": 1}});
        let patch = json!([
            {"op": "replace", "path": "/spec/replicas", "value": 5}, {"op": "test", "path": "/spec/replicas", "value": 9},
        ]);
        let error = apply(deployments(), "web", PatchFormat::Json, &patch, &mut document).unwrap_err();
        assert_eq!(error.code_and_reason().0, 422);
        assert_eq!(document, json!({"spec": {"replicas": 1}}));
    }

    #[test]
    fn null_in_a_merge_patch_deletes() {
        let mut document = json!({"metadata": {"labels": {"a": "1", "b": "2"}}});
        apply(
            deployments(),
            "web",
            PatchFormat::Merge,
            &json!({"metadata": {"labels": {"a": null}}}),
            &mut document,
        )
        .unwrap();

        assert_eq!(document, json!({"metadata": {"labels": {"b": "2"}}}));
    }

    #[test]
    fn an_unknown_format_names_the_known_ones() {
        let error = PatchFormat::from_media_type("text/plain").unwrap_err();
        assert!(error.to_string().contains("strategic-merge-patch"));
    }
}
