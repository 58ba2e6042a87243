//! Resolves a container's volume mounts, and generates the files of volumes that are projected from other
//! objects.
//!
//! An unsupported volume type is reported as an error.

use std::collections::{BTreeMap, BTreeSet};

use agent_cores::pods::fields::non_empty;
use api::data_references::{self, DataKind, Reference};
use api::typed::{
    ConfigMap, Container, HostPathType, KeyToPath, List, MountPropagation, PersistentVolume,
    PersistentVolumeSpec, Pod, Secret, StorageMedium, Volume, VolumeProjection,
};
use api::{Object, nfs, service_accounts, tmpfs};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use runtime::ids::VolumeName;
use runtime::spec::{
    HostPathKind, Mount, MountSource, NfsExport, Propagation, TmpfsOptions, TmpfsVolume, VolumeFile,
};
use serde_json::{Value, json};

use super::allowance::Allowance;
use super::environment::{downward_api_value, expand_variables};
use super::spec::{PodContext, SpecError};

pub type Files = BTreeMap<String, VolumeFile>;
/// The entries of a ConfigMap or Secret.
type Data = BTreeMap<String, Vec<u8>>;

const DEFAULT_MODE: u32 = 0o644;
/// The field of a resolved pod volume that stands for a tmpfs volume.
const TMPFS_FIELD: &str = "tmpfsVolume";

pub fn mounts(
    pod: &Object,
    container: Container<'_>,
    env: &[(String, String)],
    context: &PodContext<'_>,
) -> Result<Vec<Mount>, SpecError> {
    let is_privileged = container.security_context().privileged() == Some(true);
    let mut allowance = Allowance::for_files();
    let mounts = container.volume_mounts().map(|mount| {
        let name = mount.name();
        let volume =
            find_volume(pod, name).ok_or_else(|| SpecError::Invalid(format!("volume {name} not found")))?;

        let expression = non_empty(mount.sub_path_expr());
        let sub_path = expression.map(|path| expand_variables(path, env, &mut allowance)).transpose()?;
        if let Some(path) =
            sub_path.as_ref().filter(|path| path.starts_with('/') || path.split('/').any(|part| part == ".."))
        {
            let rule = "which must be a relative path without '..'";
            return Err(SpecError::Invalid(format!(
                "the subPathExpr of volume {name} expands to {path:?}, {rule}"
            )));
        }

        let root = if mount.mount_path().starts_with('/') { "" } else { "/" };
        let source = mount_source(volume, pod, context, &mut allowance)?;
        Ok(Mount {
            read_only: mount.read_only()
                || matches!(source, MountSource::Image { .. })
                || matches!(&source, MountSource::Nfs { export, .. } if export.has_option("ro")),
            source,
            target: format!("{root}{}", mount.mount_path()),
            sub_path: sub_path.or_else(|| non_empty(mount.sub_path()).map(String::from)),
            propagation: match mount.mount_propagation() {
                MountPropagation::None => Propagation::Private,
                // Older releases accepted it for unprivileged containers too.
                MountPropagation::Bidirectional if is_privileged => Propagation::Bidirectional,
                _ => Propagation::HostToContainer,
            },
        })
    });

    mounts.collect()
}

fn find_volume<'a>(pod: &'a Object, name: &str) -> Option<Volume<'a>> {
    Pod::of(pod).spec().volumes().find(|volume| volume.name() == name)
}

fn mount_source(
    volume: Volume<'_>,
    pod: &Object,
    context: &PodContext<'_>,
    allowance: &mut Allowance,
) -> Result<MountSource, SpecError> {
    let name = VolumeName::new(volume.name()).map_err(|error| SpecError::Invalid(error.to_string()))?;
    let empty_dir = volume.empty_dir();
    let host_path = volume.host_path();

    if empty_dir.exists() {
        let memory = match empty_dir.medium() {
            StorageMedium::Memory => true,
            StorageMedium::Unset | StorageMedium::Other("") => false,
            StorageMedium::Other(medium) => {
                return Err(SpecError::Unsupported { what: format!("an emptyDir of medium {medium}") });
            }
        };

        let size_bytes = empty_dir.size_limit().quantity().and_then(|size| u64::try_from(size.units()).ok());
        return Ok(MountSource::EmptyDir { name, memory, size_bytes });
    }

    if host_path.exists() {
        let kind = match host_path.type_() {
            HostPathType::Unset | HostPathType::Other("") => HostPathKind::Any,
            HostPathType::Directory => HostPathKind::Directory,
            HostPathType::DirectoryOrCreate => HostPathKind::DirectoryOrCreate,
            HostPathType::File => HostPathKind::File,
            HostPathType::FileOrCreate => HostPathKind::FileOrCreate,
            HostPathType::Socket | HostPathType::CharDevice | HostPathType::BlockDevice => {
                HostPathKind::Special
            }
            HostPathType::Other(other) => {
                return Err(SpecError::Unsupported { what: format!("hostPath type {other}") });
            }
        };

        return Ok(MountSource::HostPath { path: host_path.path().into(), kind });
    }

    if let Some(image) = (context.volume_image)(volume.name())
        && volume.image().exists()
    {
        return Ok(MountSource::Image { name, image });
    }

    if volume.nfs().exists() {
        return Ok(MountSource::Nfs { name, export: nfs_export(volume.json()).map_err(SpecError::Invalid)? });
    }

    if let Some(source) = volume.json().get(TMPFS_FIELD) {
        let tmpfs = serde_json::from_value(source.clone());
        return tmpfs.map(MountSource::Tmpfs).map_err(|error| SpecError::Invalid(error.to_string()));
    }

    let files = match files(volume, pod, context, allowance) {
        // Most containers never read the token that they did not ask for. It appears once it is issued.
        Err(SpecError::Token(_)) if service_accounts::is_automounted(volume) => {
            files(volume, pod, &PodContext { token: &|_| Ok(None), ..*context }, allowance)
        }
        result => result,
    };

    let files = files?.ok_or_else(|| unsupported("a volume of type", volume.json()))?;
    Ok(MountSource::Files { name, files, memory: holds_secrets(volume) })
}

/// The pod volume that stands for a PersistentVolume, if that is an NFS export. It has the extra field `mountOptions`.
pub fn of_nfs_volume(name: &str, volume: &Object) -> Option<Value> {
    let spec = PersistentVolume::of(volume).spec();
    let source = spec.nfs();
    let options = spec.mount_options();
    source.exists().then(|| json!({"name": name, "nfs": source.json(), "mountOptions": options.json()}))
}

/// The pod volume that stands for the PersistentVolume of a tmpfs volume.
pub fn of_tmpfs_volume(name: &str, volume: &Object, settings: tmpfs::Settings) -> Result<Value, String> {
    let tmpfs::Settings { size_bytes, mode, uid, gid, flags } = settings;
    let id = VolumeName::new(volume.uid()).map_err(|error| error.to_string())?;

    let source = TmpfsVolume { id, size_bytes, options: TmpfsOptions { mode, uid, gid, flags } };
    Ok(json!({"name": name, TMPFS_FIELD: source}))
}

/// Whether a pod volume has the form that only [`of_tmpfs_volume`] may give it.
pub fn is_resolved_tmpfs(volume: Volume<'_>) -> bool {
    volume.json().get(TMPFS_FIELD).is_some()
}

/// This validates again, because older releases stored pods with any `nfs` source.
fn nfs_export(volume: &Value) -> Result<NfsExport, String> {
    let volume = PersistentVolumeSpec::new(volume);
    let server = volume.nfs().server();
    let path = volume.nfs().path();
    nfs::check_path(path).map_err(|cause| format!("the NFS path {path:?} {cause}"))?;

    Ok(NfsExport {
        server: nfs::server(server).map_err(|cause| format!("the NFS server {server:?} {cause}"))?.into(),
        path: path.into(),
        options: nfs::mount_options(volume.mount_options().chain(volume.nfs().read_only().then_some("ro")))?,
    })
}

fn unsupported(what: &str, document: &Value) -> SpecError {
    let mut kinds = document.as_object().into_iter().flatten().map(|(key, _)| key.as_str());
    let kind = kinds.find(|key| *key != "name").unwrap_or("nothing");
    SpecError::Unsupported { what: format!("{what} {kind}") }
}

/// Such a volume is kept in memory, so that no secret is written to disk.
fn holds_secrets(volume: Volume<'_>) -> bool {
    data_references::sources(volume)
        .any(|source| source.secret().exists() || source.service_account_token().exists())
}

/// The files of a volume that is generated from other objects or from the pod; `None` for other volumes.
fn files(
    volume: Volume<'_>,
    pod: &Object,
    context: &PodContext<'_>,
    allowance: &mut Allowance,
) -> Result<Option<Files>, SpecError> {
    if volume.projected().exists() {
        let mode = mode(volume.projected().default_mode(), DEFAULT_MODE);
        let mut projected_files = Files::new();
        for source in volume.projected().sources() {
            let files = project_source(source, mode, pod, context, allowance)?;
            projected_files.extend(files.ok_or_else(|| unsupported("a projected", source.json()))?);
        }

        return Ok(Some(projected_files));
    }

    let source_mode = volume.config_map().default_mode().or(volume.secret().default_mode());
    let mode = mode(source_mode.or(volume.downward_api().default_mode()), DEFAULT_MODE);
    project_source(VolumeProjection::new(volume.json()), mode, pod, context, allowance)
}

fn mode(mode: Option<i64>, default: u32) -> u32 {
    mode.and_then(|mode| u32::try_from(mode).ok()).unwrap_or(default)
}

fn project_source(
    source: VolumeProjection<'_>,
    default_mode: u32,
    pod: &Object,
    context: &PodContext<'_>,
    allowance: &mut Allowance,
) -> Result<Option<Files>, SpecError> {
    if let Some((reference, items)) = data_references::of_files(source) {
        let data = match reference.kind {
            DataKind::ConfigMap => (context.config_map)(reference.name)
                .map(|data_object| config_map_data(&data_object))
                .transpose()?,
            DataKind::Secret => (context.secret)(reference.name).map(|data_object| secret_data(&data_object)),
        };

        let data = empty_if_optional(data, reference)?;
        return select_files(reference, data, items, default_mode, allowance).map(Some);
    }

    let projection = source.service_account_token();
    if projection.exists() {
        let token = (context.token)(projection).map_err(SpecError::Token)?;
        let file = |token: String| {
            (projection.path().into(), VolumeFile { bytes: token.into(), mode: default_mode, owner: None })
        };
        return Ok(Some(token.map(file).into_iter().collect()));
    }

    // No trust bundles exist, so an optional one is empty.
    if source.cluster_trust_bundle().optional() == Some(true) {
        return Ok(Some(Files::new()));
    }
    if !source.downward_api().exists() {
        return Ok(None);
    }

    let files = source.downward_api().items().map(|item| {
        let value = downward_api_value(pod, None, item.field_ref(), item.resource_field_ref(), context)?;
        let value = value.unwrap_or_default();
        allowance.take(value.len())?;

        let file = VolumeFile { bytes: value.into(), mode: mode(item.mode(), default_mode), owner: None };
        Ok((item.path().to_string(), file))
    });

    files.collect::<Result<Files, SpecError>>().map(Some)
}

/// A missing object is empty if the reference is optional, and an error otherwise.
pub fn empty_if_optional(data: Option<Data>, reference: Reference<'_>) -> Result<Data, SpecError> {
    let missing = || SpecError::Missing { kind: reference.kind.as_str(), name: reference.name.into() };
    data.or_else(|| reference.is_optional.then(Data::new)).ok_or_else(missing)
}

/// A ConfigMap's entries without its `binaryData`.
pub fn text_data(config_map: &Object) -> Data {
    ConfigMap::of(config_map).data().iter().map(|(key, value)| (key.into(), value.into())).collect()
}

fn config_map_data(config_map: &Object) -> Result<Data, SpecError> {
    let mut entries = text_data(config_map);
    for (key, value) in ConfigMap::of(config_map).binary_data().iter() {
        let invalid = |error| SpecError::Invalid(format!("binaryData {key}: {error}"));
        entries.insert(key.into(), STANDARD.decode(value).map_err(invalid)?);
    }
    Ok(entries)
}

/// A Secret's decoded entries. The API accepts only valid base64.
pub fn secret_data(secret: &Object) -> Data {
    let data = Secret::of(secret).data().iter();
    data.map(|(key, value)| (key.into(), STANDARD.decode(value).unwrap_or_default())).collect()
}

/// The files for an object's entries: those in `items`, or all if it is empty.
fn select_files(
    reference: Reference<'_>,
    data: Data,
    items: List<'_, KeyToPath<'_>>,
    default_mode: u32,
    allowance: &mut Allowance,
) -> Result<Files, SpecError> {
    if items.is_empty() {
        allowance.take(data.iter().map(|(key, bytes)| key.len() + bytes.len()).sum())?;
        return Ok(data
            .into_iter()
            .map(|(key, bytes)| (key, VolumeFile { bytes, mode: default_mode, owner: None }))
            .collect());
    }

    let mut files = Files::new();
    for item in items {
        if let Some(bytes) = data.get(item.key()).cloned() {
            allowance.take(bytes.len())?;
            files.insert(
                item.path().into(),
                VolumeFile { bytes, mode: mode(item.mode(), default_mode), owner: None },
            );
        } else if !reference.is_optional {
            let kind = reference.kind.as_str();
            let name = reference.name.into();
            return Err(SpecError::NoKey { kind, name, key: item.key().into() });
        }
    }

    Ok(files)
}

/// The current files of a container's generated volumes. A volume that cannot be generated is left out. So is one that
/// is mounted only with a subPath: such a mount never sees new files, and a mounted directory would lose its old ones.
pub fn generated_files(
    pod: &Object,
    container: Container<'_>,
    context: &PodContext<'_>,
) -> Vec<(VolumeName, Files)> {
    let whole_mounts = container.volume_mounts().filter(|mount| mount.sub_path().is_empty());
    let names: BTreeSet<&str> = whole_mounts.map(|mount| mount.name()).collect();
    let mut allowance = Allowance::for_files();
    let volumes = names.into_iter().filter_map(|name| {
        let files = files(find_volume(pod, name)?, pod, context, &mut allowance).ok()??;
        Some((VolumeName::new(name).ok()?, files))
    });
    volumes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files_of(volume: Value) -> Result<Option<Files>, SpecError> {
        let pod = Object(json!({"metadata": {"name": "p", "labels": {"b": "2", "a": "1"}}, "spec": {}}));
        context(|context| files(Volume::new(&volume), &pod, context, &mut Allowance::for_files()))
    }

    #[test]
    fn volume_that_is_mounted_only_in_parts_is_not_updated() {
        let volumes = ["whole", "part"].map(|name| json!({"name": name, "configMap": {"name": "c"}}));
        let container = json!({"volumeMounts": [{"name": "whole"}, {"name": "part", "subPath": "k"}]});
        let pod = Object(json!({"spec": {"volumes": volumes}}));

        let updates = context(|context| generated_files(&pod, Container::new(&container), context));
        assert_eq!(Vec::from_iter(updates.iter().map(|(name, _)| name.as_str())), ["whole"]);
    }

    fn context<T>(read: impl FnOnce(&PodContext<'_>) -> T) -> T {
        let config = |name: &str| (name == "c").then(|| Object(json!({"data": {"k": "v", "l": "w"}})));
        read(&PodContext {
            config_map: &config,
            secret: &|name| (name == "s").then(|| Object(json!({"data": {"p": "aHVudGVyMg=="}}))),
            token: &|_| Err("no voter".into()),
            services: &|_| Vec::new(),
            volume_image: &|_| None,
            pod_ip: "10.42.0.2",
            host_ip: "10.0.0.1",
            node: "host1",
            memory_bytes: 1 << 30,
            cpus: 4,
        })
    }

    fn file(text: &str, mode: u32) -> VolumeFile {
        VolumeFile { bytes: text.into(), mode, owner: None }
    }

    #[test]
    fn items_have_paths_and_modes_of_their_own() {
        let items = json!([{"key": "k", "path": "conf.d/k.conf", "mode": 0o550}, {"key": "l", "path": "l"}]);
        let found = files_of(json!({"configMap": {"name": "c", "defaultMode": 0o400, "items": items}}));
        let wanted =
            Files::from([("conf.d/k.conf".into(), file("v", 0o550)), ("l".into(), file("w", 0o400))]);
        assert_eq!(found, Ok(Some(wanted)));

        let missing = files_of(json!({"configMap": {"name": "c", "items": [{"key": "x", "path": "x"}]}}));
        assert_eq!(missing, Err(SpecError::NoKey { kind: "configmap", name: "c".into(), key: "x".into() }));
    }

    #[test]
    fn repeated_mounts_and_items_of_a_config_map_are_limited() {
        let large = |_: &str| Some(Object(json!({"data": {"k": "x".repeat(1 << 20)}})));
        let mount = |item_count: usize, mount_count: usize| {
            let items = vec![json!({"key": "k", "path": "k"}); item_count];
            let volume = json!({"name": "v", "configMap": {"name": "c", "items": items}});
            let pod = Object(json!({"spec": {"volumes": [volume]}}));
            let container =
                json!({"volumeMounts": vec![json!({"name": "v", "mountPath": "/v"}); mount_count]});

            context(|context| {
                let context = PodContext { config_map: &large, ..*context };
                mounts(&pod, Container::new(&container), &[], &context).map(|mounts| mounts.len())
            })
        };

        assert_eq!(mount(0, 100), Ok(100));
        for (item_count, mount_count) in [(0, 257), (257, 1)] {
            assert!(matches!(mount(item_count, mount_count), Err(SpecError::TooLarge { .. })));
        }
    }

    #[test]
    fn an_empty_dir_of_huge_pages_is_rejected() {
        let mount_of = |medium: &str| {
            let volumes = json!([{"name": "v", "emptyDir": {"medium": medium}}]);
            let pod = Object(json!({"spec": {"volumes": volumes}}));
            let mount = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
            context(|context| mounts(&pod, Container::new(&mount), &[], context)).map(|mounts| mounts.len())
        };
        assert_eq!((mount_of(""), mount_of("Memory")), (Ok(1), Ok(1)));

        let message = mount_of("HugePages-2Mi").unwrap_err().to_string();
        assert_eq!(message, "an emptyDir of medium HugePages-2Mi is not supported in this release");
    }

    #[test]
    fn a_read_only_export_is_mounted_read_only_with_its_options() {
        let source = json!({"server": "nas", "path": "/a", "readOnly": true});
        let stored = Object(json!({"spec": {"nfs": source, "mountOptions": ["soft,nfsvers=3"]}}));
        let pod = Object(json!({"spec": {"volumes": [of_nfs_volume("v", &stored)]}}));
        let container = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        let found = context(|context| mounts(&pod, Container::new(&container), &[], context)).unwrap();
        let MountSource::Nfs { export, .. } = &found[0].source else { panic!("{found:?}") };

        assert_eq!(
            (export.to_string(), export.options.join(",")),
            ("nas:/a".into(), "soft,vers=3,ro".into())
        );
        assert!(found[0].read_only);
    }

    #[test]
    fn a_projected_volume_joins_its_sources() {
        let downward_api =
            json!({"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]});
        let sources = json!([{"configMap": {"name": "c"}}, {"downwardAPI": downward_api}]);
        let found = files_of(json!({"projected": {"sources": sources}})).unwrap().unwrap();
        assert_eq!(found["labels"].bytes, b"a=\"1\"\nb=\"2\"");
        assert_eq!(found.len(), 3);
    }

    #[test]
    fn only_an_automounted_volume_does_without_its_token() {
        let sources = json!([{"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "c"}}]);
        let source_of = |name: &str| {
            let volume = json!({"name": name, "projected": {"sources": sources}});
            let pod = Object(json!({}));
            context(|context| mount_source(Volume::new(&volume), &pod, context, &mut Allowance::for_files()))
        };
        assert_eq!(source_of("own"), Err(SpecError::Token("no voter".into())));

        let automounted = source_of("kube-api-access-x");
        assert!(
            matches!(automounted, Ok(MountSource::Files { files, memory: true, .. }) if files.len() == 2)
        );
    }

    #[test]
    fn a_secret_volume_is_kept_in_memory() {
        let secret = |name: &str, optional: bool| json!({"secretName": name, "optional": optional});
        let plain = files_of(json!({"secret": secret("s", false)}));
        assert_eq!(plain, Ok(Some(Files::from([("p".into(), file("hunter2", 0o644))]))));

        let missing = files_of(json!({"secret": secret("t", false)})).unwrap_err();
        assert_eq!(missing.to_string(), "secret \"t\" not found");
        assert_eq!(files_of(json!({"secret": secret("t", true)})), Ok(Some(Files::new())));

        let projected =
            json!({"projected": {"sources": [{"secret": {"name": "s"}}, {"configMap": {"name": "c"}}]}});
        assert_eq!(files_of(projected.clone()).unwrap().unwrap().len(), 3);
        assert!(holds_secrets(Volume::new(&projected)));
        assert!(!holds_secrets(Volume::new(&json!({"configMap": {"name": "c"}}))));
    }
}
