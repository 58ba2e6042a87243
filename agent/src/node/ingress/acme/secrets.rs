//! Reads and writes the Secrets that hold ACME accounts and certificates.

use api::Object;
use api::document::Document;
use api::errors::ApiError;
use api::typed::{Map, Opaque, Read, Secret};
use ingress::acme::SERVER;
use serde_json::{Value, json};

use crate::objects::{Freshness, Objects, Target, WriteOptions};

pub fn secret<'a>(namespace: &'a str, name: &'a str) -> Target<'a> {
    Target { kind: Secret::KIND, namespace, name }
}

pub async fn read(objects: &Objects, place: Target<'_>) -> Result<Option<Object>, ApiError> {
    match objects.get(place, Freshness::Linearizable).await {
        Err(ApiError::NotFound { .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// Other keys of the Secret are kept.
pub async fn write(
    objects: &Objects,
    place: Target<'_>,
    server: &str,
    data: &Value,
    dry_run: bool,
) -> Result<(), ApiError> {
    let options = WriteOptions { dry_run, ..WriteOptions::default() };
    let data = Map::<Opaque<'_>>::read(data);
    let filled = |mut secret: Object| {
        secret.set_annotation(SERVER, server);
        data.iter().for_each(|(key, value)| Secret::edit(&mut secret).data().key(key).set_json(value));
        secret
    };
    match objects.change(place, options, |old| Ok(filled(old.clone()))).await {
        Err(ApiError::NotFound { .. }) => {
            let of = if data.get("tls.crt").is_none() { "Opaque" } else { "kubernetes.io/tls" };
            let value = filled(Object(json!({"metadata": {"name": place.name}, "type": of}))).0;
            objects.create(place.kind, place.namespace, Document::from(value), options).await.map(drop)
        }
        changed => changed.map(drop),
    }
}
