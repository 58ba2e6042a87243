//! How image names and digests select image records, and the credentials in pull secrets. Admission and the nodes
//! must agree on both.

use agent_cluster::store::read_object;
use api::reference::Reference;
use api::typed::{Image, Secret};
use api::{Object, keys};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub use control::revision_images::has_digest;
use images::registry::Credential;
use raft_store::View;
use sha2::{Digest, Sha256};

/// Followed by a digest, the name of an image that was deleted from the cluster's registry but is still in use.
pub const UNTAGGED_PREFIX: &str = "localhost/untagged@";

/// The annotation of an image that was pulled with a pull secret: the comma-separated namespaces that its registry
/// has served it to.
pub const PULLED_BY: &str = "skein.dev/pulled-by";

/// Whether the image needed no pull secret, or this namespace had one.
pub fn is_open_to(image: &Object, namespace: &str) -> bool {
    image.annotation(PULLED_BY).is_none_or(|names| names.split(',').any(|name| name == namespace))
}

/// The record that is stored under this name.
pub fn record_by_name(view: &View, reference: &str) -> Option<Object> {
    let keys = object_names(reference).map(|name| keys::object(Image::KIND, "", &name));
    let record = read_object(keys.iter().find_map(|key| view.get(key.as_bytes()))?)?;

    // The hash in a name is short enough for someone to craft a reference with the same name.
    let recorded_forms = reference_forms(Image::of(&record).spec().reference());
    let requested_forms = reference_forms(reference);

    recorded_forms.iter().any(|form| requested_forms.contains(form)).then_some(record)
}

/// The possible names of a reference's Image object, best first. Each is readable and ends in a hash of the
/// reference. The second is for records created before references were validated.
pub fn object_names(reference: &str) -> [String; 2] {
    reference_forms(reference).map(|form| object_name(&form))
}

fn reference_forms(reference: &str) -> [String; 2] {
    let lenient_name = lenient_form(reference);
    let full_name =
        Reference::parse(reference).map_or_else(|_| lenient_name.clone(), |reference| reference.to_string());
    [full_name, lenient_name]
}

fn lenient_form(reference: &str) -> String {
    let (name, digest) =
        reference.split_once('@').map_or((reference, None), |(name, digest)| (name, Some(digest)));
    let (host, rest) = match name.split_once('/') {
        Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => {
            (host.to_string(), rest.to_string())
        }
        Some(_) => ("docker.io".into(), name.to_string()),
        None => ("docker.io".into(), format!("library/{name}")),
    };

    let last_segment = rest.rsplit('/').next().unwrap_or("");
    match digest {
        Some(digest) => format!("{host}/{rest}@{digest}"),
        None if last_segment.contains(':') => format!("{host}/{rest}"),
        None => format!("{host}/{rest}:latest"),
    }
}

fn object_name(full_name: &str) -> String {
    let short_name = full_name
        .strip_prefix("docker.io/library/")
        .or_else(|| full_name.strip_prefix("docker.io/"))
        .unwrap_or(full_name);
    let readable_part: String = short_name
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' })
        .take(60)
        .collect();

    format!(
        "{readable_part}-{}",
        agent_cluster::identity::pki::hex(&Sha256::digest(full_name.as_bytes())[..4])
    )
}

/// The registry credentials in a Secret, in either of the two formats.
pub fn credentials_of_secret(secret: &Object) -> Option<Vec<Credential>> {
    let read = |name: &str| STANDARD.decode(Secret::of(secret).data().get(name)?).ok();
    match read(".dockerconfigjson") {
        Some(config) => Credential::from_docker_config(&config).ok(),
        None => Credential::from_dockercfg(&read(".dockercfg")?).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_another_reference_under_the_same_name_is_not_found() {
        let key = keys::object(Image::KIND, "", &object_names("app:1")[0]);
        let is_found = ["docker.io/library/app:1", "docker.io/eve/app:1"].map(|reference| {
            let record = serde_json::json!({"spec": {"reference": reference}}).to_string();
            record_by_name(&agent_cluster::testing::view(&[(key.clone(), record.into_bytes())]), "app:1")
                .is_some()
        });
        assert_eq!(is_found, [true, false]);
    }
}
