//! Finds the ConfigMaps and Secrets that a pod refers to.

use crate::Object;
use crate::pod_security::all_containers;
use crate::typed::{
    EnvFromSource, EnvVarSource, KeyToPath, List, PodTemplateSpec, SecretVolumeSource, Volume,
    VolumeProjection,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataKind {
    ConfigMap,
    Secret,
}

impl DataKind {
    /// The name in messages.
    pub fn as_str(self) -> &'static str {
        match self {
            DataKind::ConfigMap => "configmap",
            DataKind::Secret => "secret",
        }
    }

    fn reference(self, name: &str, optional: Option<bool>) -> Reference<'_> {
        Reference { kind: self, name, is_optional: optional == Some(true) }
    }
}

/// A ConfigMap or Secret in the pod's namespace.
#[derive(Debug, Clone, Copy)]
pub struct Reference<'a> {
    pub kind: DataKind,
    pub name: &'a str,
    pub is_optional: bool,
}

/// The references of all volumes and variables, without image pull secrets.
pub fn of_pod(pod: &Object) -> impl Iterator<Item = Reference<'_>> {
    of_template(PodTemplateSpec::of(pod))
}

/// Like [`of_pod`].
pub fn of_template(pod: PodTemplateSpec<'_>) -> impl Iterator<Item = Reference<'_>> {
    let volume_references =
        pod.spec().volumes().flat_map(sources).filter_map(of_files).map(|(reference, _)| reference);
    volume_references.chain(all_containers(pod).flat_map(|container| {
        let variable_references =
            container.env().filter_map(|variable| Some(of_variable(variable.value_from())?.0));
        container.env_from().filter_map(of_env_from).chain(variable_references)
    }))
}

pub fn of_env_from(source: EnvFromSource<'_>) -> Option<Reference<'_>> {
    match (source.config_map_ref(), source.secret_ref()) {
        (config_map, _) if config_map.exists() => {
            Some(DataKind::ConfigMap.reference(config_map.name(), config_map.optional()))
        }
        (_, secret) => secret.exists().then(|| DataKind::Secret.reference(secret.name(), secret.optional())),
    }
}

/// The object and the key that a variable reads.
pub fn of_variable(source: EnvVarSource<'_>) -> Option<(Reference<'_>, &str)> {
    let config_map = source.config_map_key_ref();
    let secret = source.secret_key_ref();

    if config_map.exists() {
        return Some((
            DataKind::ConfigMap.reference(config_map.name(), config_map.optional()),
            config_map.key(),
        ));
    }
    secret.exists().then(|| (DataKind::Secret.reference(secret.name(), secret.optional()), secret.key()))
}

/// The volume itself, which has the fields of a projection, and then its projected sources.
pub fn sources(volume: Volume<'_>) -> impl Iterator<Item = VolumeProjection<'_>> {
    std::iter::once(VolumeProjection::new(volume.json())).chain(volume.projected().sources())
}

/// The object behind one of a volume's [`sources`], and the selected keys.
pub fn of_files(source: VolumeProjection<'_>) -> Option<(Reference<'_>, List<'_, KeyToPath<'_>>)> {
    let config_map = source.config_map();
    let secret = source.secret();

    if config_map.exists() {
        return Some((
            DataKind::ConfigMap.reference(config_map.name(), config_map.optional()),
            config_map.items(),
        ));
    }

    // A volume has `secretName` where a projection has `name`.
    let name = Some(SecretVolumeSource::new(secret.json()).secret_name()).filter(|name| !name.is_empty());
    let name = name.unwrap_or(secret.name());
    secret.exists().then(|| (DataKind::Secret.reference(name, secret.optional()), secret.items()))
}
