//! Reads and writes the Secrets that hold ACME accounts and certificates.

use api::Object;
use api::document::Document;
use api::errors::ApiError;
use api::typed::{Map, Opaque, Read, Secret};
use ingress::acme::SERVER;
use ingress::signing::SPEC_DIGEST;
use serde_json::{Value, json};

use crate::objects::{Freshness, Objects, Target, WriteOptions};

pub fn secret<'a>(namespace: &'a str, name: &'a str) -> Target<'a> {
    Target { kind: Secret::KIND, namespace, name }
}

pub async fn read(objects: &Objects, target: Target<'_>) -> Result<Option<Object>, ApiError> {
    match objects.get(target, Freshness::Linearizable).await {
        Err(ApiError::NotFound { .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// Writes an ACME account or certificate.
pub async fn write_acme(
    objects: &Objects,
    target: Target<'_>,
    server: &str,
    data: &Value,
    dry_run: bool,
) -> Result<(), ApiError> {
    let describe = |secret: &mut Object| {
        secret.set_annotation(SERVER, server);
        if secret.edit_meta().annotations().key(SPEC_DIGEST).remove() {
            Secret::edit(secret).data().key("ca.crt").remove();
        }
    };

    write(objects, target, data, dry_run, describe).await.map(drop)
}

/// Other keys of the Secret are kept. `describe` sets its metadata.
pub async fn write(
    objects: &Objects,
    target: Target<'_>,
    data: &Value,
    dry_run: bool,
    describe: impl Fn(&mut Object),
) -> Result<Object, ApiError> {
    let options = WriteOptions { dry_run, ..WriteOptions::default() };
    let data = Map::<Opaque<'_>>::read(data);
    let filled = |mut secret: Object| {
        describe(&mut secret);
        for (key, value) in data.iter() {
            Secret::edit(&mut secret).data().key(key).set_json(value);
        }
        secret
    };

    match objects.change(target, options, |old| Ok(filled(old.clone()))).await {
        Err(ApiError::NotFound { .. }) if !data.is_empty() => {
            let secret_type = if data.get("tls.crt").is_none() { "Opaque" } else { "kubernetes.io/tls" };
            let value = filled(Object(json!({"metadata": {"name": target.name}, "type": secret_type}))).0;
            Ok(objects.create(target.kind, target.namespace, Document::from(value), options).await?.object)
        }
        changed => changed,
    }
}
