//! Reads and writes the Secrets that hold ACME accounts and certificates.

use agent_objects::objects::{Freshness, Objects, Target, WriteOptions};
use api::Object;
use api::document::Document;
use api::errors::ApiError;
use api::typed::{CertificateSpec, Map, Opaque, Read, Secret};
use ingress::acme::SERVER_ANNOTATION;
use ingress::signing::SPEC_DIGEST_ANNOTATION;
use serde_json::{Value, json};

pub fn secret_target<'a>(namespace: &'a str, name: &'a str) -> Target<'a> {
    Target { kind: Secret::KIND, namespace, name }
}

pub async fn read_secret(objects: &Objects, target: Target<'_>) -> Result<Option<Object>, ApiError> {
    match objects.get(target, Freshness::Linearizable).await {
        Err(ApiError::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// Adds the labels and annotations of a Certificate's `secretTemplate`.
pub fn apply_template(secret: &mut Object, spec: CertificateSpec<'_>) {
    for (key, value) in spec.secret_template().labels().iter() {
        secret.set_label(key, value);
    }

    for (key, value) in spec.secret_template().annotations().iter() {
        secret.set_annotation(key, value);
    }
}

/// Writes an ACME account or certificate.
pub async fn write_acme(
    objects: &Objects,
    target: Target<'_>,
    server: &str,
    spec: CertificateSpec<'_>,
    data: &Value,
    dry_run: bool,
) -> Result<(), ApiError> {
    let set_metadata = |secret: &mut Object| {
        apply_template(secret, spec);
        secret.set_annotation(SERVER_ANNOTATION, server);
        if secret.edit_meta().annotations().key(SPEC_DIGEST_ANNOTATION).remove() {
            Secret::edit(secret).data().key("ca.crt").remove();
        }
    };

    write_secret(objects, target, data, dry_run, set_metadata).await.map(drop)
}

/// Other keys of the Secret are kept. `set_metadata` is applied to it first.
pub async fn write_secret(
    objects: &Objects,
    target: Target<'_>,
    data: &Value,
    dry_run: bool,
    set_metadata: impl Fn(&mut Object),
) -> Result<Object, ApiError> {
    let options = WriteOptions { dry_run, ..WriteOptions::default() };
    let data = Map::<Opaque<'_>>::read(data);
    let with_data = |mut secret: Object| {
        set_metadata(&mut secret);
        for (key, value) in data.iter() {
            Secret::edit(&mut secret).data().key(key).set_json(value);
        }
        secret
    };

    match objects.change(target, options, |old| Ok(with_data(old.clone()))).await {
        Err(ApiError::NotFound { .. }) if !data.is_empty() => {
            let secret_type = if data.get("tls.crt").is_none() { "Opaque" } else { "kubernetes.io/tls" };
            let value = with_data(Object(json!({"metadata": {"name": target.name}, "type": secret_type}))).0;
            Ok(objects.create(target.kind, target.namespace, Document::from(value), options).await?.object)
        }
        result => result,
    }
}
