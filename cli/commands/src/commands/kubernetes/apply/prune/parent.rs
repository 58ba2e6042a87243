//! An ApplySet's parent: the object that identifies the set, and lists the kinds and namespaces of its members.

use std::collections::BTreeSet;

use api::Object;
use api::kinds::Kind;
use api::names::{self, NameForm};
use api::typed::{ConfigMap, CustomResourceDefinition, Secret};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::Method;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::plan::Live;
use super::{WRITE_ATTEMPTS, get_if_exists};
use crate::client::{Client, ClientError};
use crate::commands::CommandError;
use crate::commands::kubernetes::resources;

const ID_LABEL: &str = "applyset.kubernetes.io/id";
const PARENT_TYPE_LABEL: &str = "applyset.kubernetes.io/is-parent-type";
const TOOLING_ANNOTATION: &str = "applyset.kubernetes.io/tooling";
pub const KINDS_ANNOTATION: &str = "applyset.kubernetes.io/contains-group-kinds";
const NAMESPACES_ANNOTATION: &str = "applyset.kubernetes.io/additional-namespaces";
pub const FIELD_MANAGER: &str = "skein-applyset";
const TOOLING: &str = concat!("skein/v", env!("CARGO_PKG_VERSION"));

/// Where members may be.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Inventory {
    /// As [`qualified_name`] writes them.
    pub kinds: BTreeSet<String>,
    /// Includes the parent's own.
    pub namespaces: BTreeSet<String>,
}

impl Inventory {
    pub fn add(&mut self, kind: &Kind, namespace: &str) {
        self.kinds.insert(qualified_name(kind));
        if kind.namespaced {
            self.namespaces.insert(namespace.into());
        }
    }
}

/// `Deployment.apps`, or `Service` in the core group.
pub fn qualified_name(kind: &Kind) -> String {
    if kind.group.is_empty() { kind.kind.into() } else { format!("{}.{}", kind.kind, kind.group) }
}

/// Why an existing object cannot be the parent.
#[derive(Debug, PartialEq, thiserror::Error)]
enum Unusable {
    #[error("exists, and lacks the annotation {0} of a set: choose another name for --applyset")]
    Missing(&'static str),
    #[error(
        "belongs to {0}: use that tool, or hand the set over by setting the annotation {TOOLING_ANNOTATION}=skein"
    )]
    OtherTool(String),
    #[error(
        "lacks the label {ID_LABEL}={0}, so it may be a copy of another set's: choose another name for --applyset"
    )]
    WrongId(String),
}

pub struct Parent {
    /// Has only a name and a namespace if it did not exist at the start.
    pub live: Live,
    pub id: String,
    /// What this command has last read or recorded.
    pub inventory: Inventory,
    is_dry_run: bool,
}

impl Parent {
    fn new(kind: &'static Kind, namespace: &str, name: &str, is_dry_run: bool) -> Parent {
        let namespace = if kind.namespaced { namespace } else { "" };
        let hash = Sha256::digest([name, namespace, kind.kind, kind.group].join("."));
        let id = format!("applyset-{}-v1", URL_SAFE_NO_PAD.encode(hash));
        let object = Object(json!({"metadata": {"name": name, "namespace": namespace}}));

        Parent { live: Live { kind, object }, id, inventory: Inventory::default(), is_dry_run }
    }

    /// Reads the parent that `[KIND/]NAME` refers to. A Secret or a ConfigMap need not exist yet.
    pub async fn open(
        client: &Client,
        reference: &str,
        namespace: &str,
        is_dry_run: bool,
    ) -> Result<Parent, CommandError> {
        let (word, name) = reference.split_once('/').unwrap_or(("secret", reference));
        if let Some(problem) = names::problem(NameForm::Subdomain, name) {
            return Err(CommandError::InvalidValue(format!(
                "invalid name {name:?} for --applyset: {problem}"
            )));
        }

        let kind = resources::kind_in(&resources::discover(client, &[word.into()]).await?, word)?;
        if !is_parent_kind(client, kind).await? {
            return Err(CommandError::InvalidValue(format!(
                "--applyset must be a Secret, a ConfigMap, or of a custom kind whose definition has the label {PARENT_TYPE_LABEL}"
            )));
        }

        let mut parent = Parent::new(kind, namespace, name, is_dry_run);
        let stored = get_if_exists(client, &parent.live.path()).await?;
        parent.inventory = parent.read(stored.as_ref())?;

        if let Some(object) = stored {
            parent.live.object = object;
        } else if kind.is_custom() {
            return Err(CommandError::NotFound(format!(
                "{} not found: create it with the label {ID_LABEL}={}, and the annotations {TOOLING_ANNOTATION}=skein and {KINDS_ANNOTATION}=\"\"",
                parent.live, parent.id
            )));
        }

        Ok(parent)
    }

    /// The smallest inventory that covers these members.
    pub fn inventory_of<'a>(&self, members: impl IntoIterator<Item = &'a Live>) -> Inventory {
        let mut inventory = Inventory::default();
        if self.live.kind.namespaced {
            inventory.namespaces.insert(self.live.object.namespace().into());
        }

        for member in members {
            inventory.add(member.kind, member.object.namespace());
        }

        inventory
    }

    fn read(&self, stored: Option<&Object>) -> Result<Inventory, CommandError> {
        let Some(stored) = stored else { return Ok(self.inventory_of([])) };
        self.parse(stored).map_err(|reason| CommandError::Failed(format!("{} {reason}", self.live)))
    }

    fn parse(&self, stored: &Object) -> Result<Inventory, Unusable> {
        let required = |name: &'static str| stored.annotation(name).ok_or(Unusable::Missing(name));

        let tooling = required(TOOLING_ANNOTATION)?;
        if tooling.rsplit_once('/').map_or(tooling, |(tool, _)| tool) != "skein" {
            return Err(Unusable::OtherTool(tooling.into()));
        }
        if stored.label(ID_LABEL) != Some(&self.id) {
            return Err(Unusable::WrongId(self.id.clone()));
        }

        let mut inventory = self.inventory_of([]);
        inventory.kinds.extend(split(required(KINDS_ANNOTATION)?));
        inventory.namespaces.extend(split(stored.annotation(NAMESPACES_ANNOTATION).unwrap_or("")));

        Ok(inventory)
    }

    fn document(&self, inventory: &Inventory) -> Value {
        let Live { kind, object } = &self.live;
        let kinds: Vec<&str> = inventory.kinds.iter().map(String::as_str).collect();
        let namespaces = inventory.namespaces.iter().map(String::as_str);
        let other_namespaces: Vec<&str> = namespaces.filter(|name| *name != object.namespace()).collect();

        let annotations = json!({
            TOOLING_ANNOTATION: TOOLING,
            KINDS_ANNOTATION: kinds.join(","),
            NAMESPACES_ANNOTATION: other_namespaces.join(","),
        });
        let metadata =
            json!({"name": object.name(), "labels": {ID_LABEL: self.id}, "annotations": annotations});

        json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": metadata})
    }

    pub async fn reload(&mut self, client: &Client) -> Result<(), CommandError> {
        let stored = get_if_exists(client, &self.live.path()).await?;
        self.inventory = self.read(stored.as_ref())?;

        if let Some(object) = stored {
            self.live.object = object;
        }
        Ok(())
    }

    fn write_error(&self, error: &ClientError) -> CommandError {
        CommandError::Failed(format!("cannot record the set in {}: {error}", self.live))
    }

    /// Fails if another command has changed the inventory. Returns the stored parent.
    pub async fn confirm(&self, client: &Client) -> Result<Option<Object>, CommandError> {
        let stored = get_if_exists(client, &self.live.path()).await?;
        if !self.is_dry_run && self.read(stored.as_ref())? != self.inventory {
            return Err(self.conflict());
        }

        Ok(stored)
    }

    pub async fn record(&mut self, client: &Client, inventory: Inventory) -> Result<(), CommandError> {
        if !self.is_dry_run && inventory != self.inventory {
            self.write(client, self.document(&inventory)).await?;
        }

        self.inventory = inventory;
        Ok(())
    }

    async fn write(&self, client: &Client, document: Value) -> Result<(), CommandError> {
        for _ in 0..WRITE_ATTEMPTS {
            let mut body = document.clone();
            let (method, path, media_type) = match self.confirm(client).await? {
                Some(stored) => {
                    body["metadata"]["resourceVersion"] = json!(stored.resource_version());
                    (Method::PATCH, self.live.path(), "application/merge-patch+json")
                }
                None => (
                    Method::POST,
                    self.live.kind.path(Some(self.live.object.namespace())),
                    "application/json",
                ),
            };

            let path = format!("{path}?fieldManager={FIELD_MANAGER}");
            match client.request_json(method, &path, media_type, body.to_string().into()).await {
                Ok(_) => return Ok(()),
                Err(error) if error.code() == Some(409) => {}
                Err(error) => return Err(self.write_error(&error)),
            }
        }

        Err(self.conflict())
    }

    fn conflict(&self) -> CommandError {
        CommandError::Failed(format!(
            "another command has changed {}: try again when it has finished",
            self.live
        ))
    }
}

fn split(list: &str) -> impl Iterator<Item = String> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(String::from)
}

async fn is_parent_kind(client: &Client, kind: &Kind) -> Result<bool, CommandError> {
    if !kind.is_custom() {
        return Ok(matches!(kind.id(), Secret::ID | ConfigMap::ID));
    }

    let path = resources::path(CustomResourceDefinition::KIND, "", &kind.resource());
    let definition = get_if_exists(client, &path).await?;
    Ok(definition.is_some_and(|definition| definition.label(PARENT_TYPE_LABEL).is_some()))
}

#[cfg(test)]
mod tests {
    use api::typed::{Deployment, Namespace, Service};

    use super::*;

    fn parent(name: &str) -> Parent {
        Parent::new(Secret::KIND, "test", name, false)
    }

    #[test]
    fn id_is_that_of_kubectl() {
        assert_eq!(parent("my-set").id, "applyset-0eFHV8ySqp7XoShsGvyWFQD3s96yqwHmzc4e0HR1dsY-v1");
    }

    #[test]
    fn inventory_is_written_sorted_and_read_back() {
        let parent = parent("shop");
        let mut inventory = parent.inventory_of([]);
        inventory.add(Service::KIND, "b");
        inventory.add(Deployment::KIND, "a");
        inventory.add(Namespace::KIND, "ignored");

        let stored = Object(parent.document(&inventory));
        assert_eq!(stored.annotation(KINDS_ANNOTATION), Some("Deployment.apps,Namespace,Service"));
        assert_eq!(stored.annotation(NAMESPACES_ANNOTATION), Some("a,b"));
        assert_eq!(parent.parse(&stored), Ok(inventory));
    }

    #[test]
    fn ordinary_copied_and_foreign_objects_are_not_parents() {
        let shop = parent("shop");
        assert_eq!(shop.parse(&Object(json!({}))), Err(Unusable::Missing(TOOLING_ANNOTATION)));

        let mut stored = Object(shop.document(&Inventory::default()));
        assert!(matches!(parent("copy").parse(&stored), Err(Unusable::WrongId(_))));

        stored.set_annotation(TOOLING_ANNOTATION, "kubectl/v1.34.0");
        assert_eq!(shop.parse(&stored), Err(Unusable::OtherTool("kubectl/v1.34.0".into())));
    }
}
