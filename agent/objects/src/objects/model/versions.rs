//! Converts custom objects between the version of a request and the version in which they are stored.
//!
//! Objects of built-in kinds pass through unchanged.

use std::borrow::Cow;
use std::time::Duration;

use agent_cluster::clock;
use api::errors::ApiError;
use api::typed::{AnyObject, CustomResourceDefinition, WebhookConversion};
use api::{Object, definitions};
use custom_resources::conversion;

use super::{Custom, Model};

const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);

impl Model {
    /// Applies the current schema to a stored object, and converts it unless that needs the webhook.
    pub fn read(&self, mut object: Object) -> Object {
        if let Some(custom) = &self.custom {
            custom.conform(&mut object, true);
            if custom.webhook().is_none() {
                custom.relabel(&mut object, &self.kind.api_version());
            }
        }

        object
    }

    /// Whether [`Model::read`] has left an object for [`Model::convert`].
    pub fn is_unconverted(&self, object: &Object) -> bool {
        self.custom.is_some() && object.api_version() != self.kind.api_version()
    }

    /// Converts the objects that need the webhook, in one call.
    pub async fn convert(&self, mut objects: Vec<&mut Object>) -> Result<(), ApiError> {
        let Some(custom) = &self.custom else { return Ok(()) };
        objects.retain(|object| self.is_unconverted(object));
        custom.call_webhook(objects, &self.kind.api_version()).await
    }

    /// A stored object as a client of this version sees it.
    pub async fn present(&self, stored_object: Object) -> Result<Object, ApiError> {
        let mut object = self.read(stored_object);
        self.convert(vec![&mut object]).await?;
        Ok(object)
    }

    /// The object in the storage version.
    pub async fn in_storage_version<'a>(&self, object: &'a Object) -> Result<Cow<'a, Object>, ApiError> {
        let Some(custom) = &self.custom else { return Ok(Cow::Borrowed(object)) };
        let version =
            definitions::storage_version(&custom.definition.summary).map_or("", |version| version.name());
        if version == self.kind.version {
            return Ok(Cow::Borrowed(object));
        }

        let mut object = object.clone();
        let target_version = format!("{}/{version}", self.kind.group);
        match custom.webhook() {
            Some(_) => custom.call_webhook(vec![&mut object], &target_version).await?,
            None => custom.relabel(&mut object, &target_version),
        }

        Ok(Cow::Owned(object))
    }
}

impl Custom {
    fn webhook(&self) -> Option<WebhookConversion<'_>> {
        let conversion = CustomResourceDefinition::of(&self.definition.summary).spec().conversion();
        (conversion.strategy() == "Webhook").then(|| conversion.webhook())
    }

    /// Prunes an object by the schema of its own version.
    fn conform(&self, object: &mut Object, with_defaults: bool) {
        let Some(version) = object.api_version().rsplit('/').next().and_then(|name| self.versions.get(name))
        else {
            return;
        };

        version.schema.prune(&mut object.0);
        if with_defaults {
            version.schema.default(&mut object.0);
        }
    }

    fn relabel(&self, object: &mut Object, target_version: &str) {
        if object.api_version() != target_version {
            AnyObject::edit(object).api_version().set(target_version);
            self.conform(object, false);
        }
    }

    async fn call_webhook(
        &self,
        mut objects: Vec<&mut Object>,
        target_version: &str,
    ) -> Result<(), ApiError> {
        let Some(webhook) = self.webhook().filter(|_| !objects.is_empty()) else { return Ok(()) };
        let version =
            webhook.conversion_review_versions().find(|version| ["v1", "v1beta1"].contains(version));
        let uid = clock::uuid();
        let request = conversion::request(version.unwrap_or("v1"), &uid, target_version, &objects);
        let review =
            crate::webhooks::call(&self.store, webhook.client_config().json(), &request, WEBHOOK_TIMEOUT)
                .await;

        review.and_then(|review| conversion::accept(review, &uid, target_version, &mut objects)).map_err(
            |why| {
                ApiError::Internal(format!(
                    "conversion webhook for {} failed: {why}",
                    self.definition.summary.name()
                ))
            },
        )?;

        for object in objects {
            self.conform(object, false);
        }

        Ok(())
    }
}
