//! What a pod's spec means where that takes more than one field: its images, and its host name.

use crate::names::{self, NameForm};
use crate::typed::PodSpec;

/// The kernel's limit.
const MAX_HOSTNAME_BYTES: usize = 64;

/// The names of the images that a pod's volumes and containers use.
pub fn images(spec: PodSpec<'_>) -> impl Iterator<Item = &str> {
    let containers = spec.init_containers().chain(spec.containers()).map(|container| container.image());
    let ephemeral = spec.ephemeral_containers().map(|container| container.image());
    let volumes = spec.volumes().map(|volume| volume.image().reference()).filter(|name| !name.is_empty());

    containers.chain(ephemeral).chain(volumes)
}

/// The pod's `hostnameOverride`, or why it has no effect. Earlier releases accepted any value, so none is rejected.
pub fn hostname_override(spec: PodSpec<'_>) -> Result<Option<&str>, &'static str> {
    let Some(name) = spec.hostname_override().filter(|name| !name.is_empty()) else { return Ok(None) };

    if spec.host_network() {
        Err("a pod with hostNetwork has its node's name")
    } else if spec.set_hostname_as_fqdn() == Some(true) {
        Err("setHostnameAsFQDN takes precedence")
    } else if name.len() > MAX_HOSTNAME_BYTES || names::problem(NameForm::Subdomain, name).is_some() {
        Err("it must be a lowercase DNS name of at most 64 characters")
    } else {
        Ok(Some(name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hostname_override_needs_a_valid_name_and_no_competing_field() {
        let valid = json!({"hostnameOverride": "a.example.test", "hostname": "b"});
        assert_eq!(hostname_override(PodSpec::new(&valid)), Ok(Some("a.example.test")));

        for spec in [
            json!({"hostnameOverride": "a", "hostNetwork": true}),
            json!({"hostnameOverride": "a", "setHostnameAsFQDN": true}),
            json!({"hostnameOverride": "a\nb"}),
            json!({"hostnameOverride": format!("{0}.{0}", "a".repeat(32))}),
        ] {
            assert!(hostname_override(PodSpec::new(&spec)).is_err(), "{spec}");
        }
    }
}
