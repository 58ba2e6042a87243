//! Converts objects to the API version that a webhook's rules name, and its patched objects back.

use api::document::Document;
use api::errors::ApiError;
use api::kinds::{Kind, OLDER};
use api::{Object, conversion};
use serde_json::Value;

use super::{Admission, Payload};
use crate::objects::{FieldValidation, Objects};

impl Objects {
    /// All served versions of a kind.
    pub(super) fn versions_of(&self, kind: &'static Kind) -> Vec<&'static Kind> {
        if kind.is_custom() {
            let definition = self.catalog.get(&self.store.view(), kind.group, kind.plural);
            return definition.map(|definition| definition.kinds.clone()).unwrap_or_default();
        }

        let older_versions =
            OLDER.iter().filter(|older_versions| older_versions.storage_version() == Some(kind));
        [kind].into_iter().chain(older_versions).collect()
    }
}

impl Admission<'_> {
    pub(super) async fn in_version(
        &self,
        version: &'static Kind,
        object: Option<&Object>,
    ) -> Result<Value, ApiError> {
        let Some(object) = object.cloned() else { return Ok(Value::Null) };
        Ok(if self.payload != Payload::Object || version == self.model.kind {
            object.0
        } else if version.is_custom() {
            self.objects.model(version).await?.present(object).await?.0
        } else {
            conversion::in_version_of(version, object).0
        })
    }

    /// Decodes what a webhook made of `current`.
    pub(super) async fn accept_patched(
        &self,
        version: &'static Kind,
        patched_object: Object,
        current: &Object,
    ) -> Result<Object, ApiError> {
        let value = if self.payload != Payload::Object {
            return Ok(patched_object);
        } else if version == self.model.kind {
            patched_object.0
        } else if version.is_custom() {
            self.model.present(patched_object).await?.0
        } else {
            conversion::to_storage_version(version, patched_object.0, Some(&current.0))?
        };

        let (mut object, _) = self.model.decode(Document::from(value), FieldValidation::Ignore)?;
        self.model.default(&mut object);
        Ok(object)
    }
}
