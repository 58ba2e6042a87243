//! Resolves the objects of custom kinds in manifests, including kinds that the same manifests define.

use std::time::Duration;

use api::Object as ApiObject;
use api::kinds::Kind;
use api::typed::CustomResourceDefinition;
use serde_json::Value;

use super::{ManifestError, Object, ParsedObject};
use crate::client::{Client, ClientError};
use crate::commands::Scope;
use crate::commands::kubernetes::discovery::Discovered;
use crate::commands::kubernetes::resources;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLLS: usize = 100;

/// Use one for all objects of a command, in their order.
pub struct Resolver<'a> {
    client: &'a Client,
    scope: &'a Scope,
    is_dry_run: bool,
    /// Fetched for the first object that needs it.
    discovered: Option<Discovered>,
    /// The kinds of the definitions that were seen so far.
    declared: Vec<&'static Kind>,
    /// The kinds that did not become available, with the reason.
    unavailable: Vec<(&'static Kind, String)>,
}

impl<'a> Resolver<'a> {
    /// With `is_dry_run`, the definitions are not written, so their kinds are not waited for.
    pub fn new(client: &'a Client, scope: &'a Scope, is_dry_run: bool) -> Resolver<'a> {
        Resolver {
            client,
            scope,
            is_dry_run,
            discovered: None,
            declared: Vec::new(),
            unavailable: Vec::new(),
        }
    }

    pub async fn resolve(&mut self, parsed_object: ParsedObject) -> Result<ParsedObject, ClientError> {
        let mut error = match parsed_object {
            Ok(object) => {
                if object.kind == CustomResourceDefinition::KIND {
                    self.declared.extend(api::definitions::served_kinds(&declared(&object.value)));
                }
                return Ok(Ok(object));
            }
            Err(error) => error,
        };

        let Some(unknown) = error.unknown_kind.take() else { return Ok(Err(error)) };
        let (file, manifest) = *unknown;
        let text = |field: &str| manifest.value[field].as_str().unwrap_or_default();
        let version = text("apiVersion");
        let name = text("kind");

        if self.discovered.is_none() {
            self.discovered = Some(Discovered::fetch(self.client).await?);
        }

        let served_kind =
            self.discovered.as_ref().and_then(|discovered| discovered.by_version_and_kind(version, name));
        let declared = self.declared.iter().find(|kind| kind.kind == name && kind.api_version() == version);
        let Some(kind) = served_kind.or(declared.copied()) else {
            let mut kinds = self.discovered.iter().flat_map(Discovered::custom);
            let other_version =
                kinds.find(|kind| kind.kind == name && version.starts_with(&format!("{}/", kind.group)));
            return Ok(Err(other_version
                .map_or(error, |other_version| super::unknown_kind(&file, manifest, Some(other_version)))));
        };

        if served_kind.is_none()
            && !self.is_dry_run
            && let Some(reason) = self.wait_for(kind).await?
        {
            let message = format!("the kind {} is not available: {reason}", kind.kind);
            return Ok(Err(ManifestError { message, ..error }));
        }

        let is_served = served_kind.is_some() || !self.is_dry_run;
        Ok(super::object(&file, manifest, self.scope, Some(kind))
            .map(|object| Object { is_served, ..object }))
    }

    /// Waits until a declared kind is served. Returns the reason if it is not going to be.
    async fn wait_for(&mut self, kind: &'static Kind) -> Result<Option<String>, ClientError> {
        if let Some((_, reason)) = self.unavailable.iter().find(|(other, _)| *other == kind) {
            return Ok(Some(reason.clone()));
        }

        let name = kind.resource();
        let mut reason = format!("its definition is not established; see 'skein describe crd {name}'");
        for _ in 0..MAX_POLLS {
            let definition =
                match self.client.get(&resources::path(CustomResourceDefinition::KIND, "", &name)).await {
                    Err(error) if error.code().is_some() => Value::Null,
                    response => response?,
                };

            let mut conditions = definition["status"]["conditions"].as_array().into_iter().flatten();
            let conflict = conditions
                .find(|condition| condition["type"] == "NamesAccepted" && condition["status"] == "False");
            if let Some(conflict) = conflict {
                reason = format!(
                    "its definition's names conflict: {}",
                    conflict["message"].as_str().unwrap_or_default()
                );
                break;
            } else if !api::definitions::served_kinds(&declared(&definition)).contains(&kind) {
                reason = "its definition was not applied".into();
                break;
            }

            let discovered = self.discovered.insert(Discovered::fetch(self.client).await?);
            if discovered.by_version_and_kind(&kind.api_version(), kind.kind).is_some() {
                return Ok(None);
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }

        self.unavailable.push((kind, reason.clone()));
        Ok(Some(reason))
    }
}

/// A definition as if its names had been accepted.
fn declared(definition: &Value) -> ApiObject {
    let mut names = ApiObject(definition["spec"]["names"].clone());
    if names.text("/singular").is_empty() {
        names.set(&["singular"], names.text("/kind").to_lowercase().into());
    }

    let mut declared = ApiObject(definition.clone());
    declared.set(&["status"], serde_json::json!({"acceptedNames": names.0, "conditions": [{"type": "Established", "status": "True"}]}));
    declared
}
