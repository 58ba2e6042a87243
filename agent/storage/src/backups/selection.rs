//! Decides which volumes a backup holds, and which of them are saved together.

mod groups;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_cluster::store::{self, read_object};
use api::replication::{self, Record};
use api::skein_v1::{BACKUP_MAX_PAUSE_ANNOTATION, BackupVolume, parse_max_pause};
use api::typed::{PersistentVolume, PersistentVolumeClaim, Pod};
use api::{Object, keys, tmpfs};
use control::directory::{DIRECTORY_FINALIZER, claim_name, provisioned_path, volume_node};
use control::features;
use control::moves::successor;
use raft_store::View;
use serde_json::Value;

use super::settings::Settings;
use super::{hooks, pending};
pub use groups::{Group, Pause};
use groups::{Member, PauseChoice};

#[derive(Default)]
pub struct Selection {
    /// Only a volume that waits to be restored has a copy already.
    pub volumes: Vec<BackupVolume>,
    /// Each volume and its claim.
    pub objects: BTreeMap<String, [Value; 2]>,
    /// By node.
    pub groups: BTreeMap<String, Vec<Group>>,
    pub left_out: Vec<String>,
    /// About the volumes that are left out although nobody asked for that, and annotations without effect.
    pub warnings: Vec<String>,
}

/// `NAMESPACE/NAME` of the claim that a volume has or had, or else the volume's name.
pub fn claim_label(volume: &Object) -> String {
    let claim = PersistentVolume::of(volume).spec().claim_ref();
    if claim.exists() { format!("{}/{}", claim.namespace(), claim.name()) } else { volume.name().into() }
}

pub fn claim_of(view: &View, volume: &Object) -> Option<Object> {
    let reference = PersistentVolume::of(volume).spec().claim_ref();
    let claim = store::get(view, PersistentVolumeClaim::KIND, reference.namespace(), reference.name())?;
    ["", claim.uid()].contains(&reference.uid()).then_some(claim)
}

/// What the pods that use a claim ask for.
#[derive(Default)]
struct ClaimOptions {
    is_excluded: bool,
    /// The pods that have not ended.
    users: BTreeSet<String>,
    pods_with_hooks: BTreeSet<String>,
}

fn claim_options(view: &View) -> BTreeMap<String, ClaimOptions> {
    let mut by_claim = BTreeMap::<String, ClaimOptions>::new();
    let prefix = keys::prefix(Pod::KIND, None);
    for pod in view.prefix(prefix.as_bytes(), None).filter_map(read_object) {
        let excluded = pod.annotation("backup.velero.io/backup-volumes-excludes").unwrap_or("");
        for volume in Pod::of(&pod).spec().volumes() {
            let Some(claim) = claim_name(&pod, volume.json()) else { continue };
            let options = by_claim.entry(format!("{}/{claim}", pod.namespace())).or_default();
            options.is_excluded |= excluded.split(',').any(|name| name.trim() == volume.name());

            let key = keys::object(Pod::KIND, pod.namespace(), pod.name());
            if hooks::has_any(&pod) {
                options.pods_with_hooks.insert(key.clone());
            }
            if !Pod::of(&pod).has_ended() {
                options.users.insert(key);
            }
        }
    }

    by_claim
}

fn is_excluded(claim: &Object) -> bool {
    claim.annotation("skein.dev/backup") == Some("false")
        || claim.label("velero.io/exclude-from-backup") == Some("true")
}

/// Fails with the reason why the claim's annotation has no effect.
fn pause_choice(view: &View, claim: Option<&Object>) -> Result<PauseChoice, String> {
    let Some(text) = claim.and_then(|claim| claim.annotation(BACKUP_MAX_PAUSE_ANNOTATION)) else {
        return Ok(PauseChoice::Unset);
    };

    match parse_max_pause(text)? {
        None => Ok(PauseChoice::Off),
        Some(_) if view.version() < features::BACKUP_PAUSES => Err("not all nodes are upgraded yet".into()),
        Some(limit) => Ok(PauseChoice::AtMost(limit)),
    }
}

/// False only for a volume that has never been used.
fn may_have_data(volume: &Object) -> bool {
    if replication::is_replicated(volume) {
        // One without a readable record is reported as failed.
        Record::of(volume).is_none_or(|record| record.is_formatted())
    } else {
        volume.finalizers().contains(&DIRECTORY_FINALIZER)
    }
}

pub fn select(view: &View) -> Selection {
    let mut selection = Selection::default();
    let mut options_by_claim = claim_options(view);
    let mut members_by_node = BTreeMap::<String, Vec<Member>>::new();
    let prefix = keys::prefix(PersistentVolume::KIND, None);
    for entry in view.prefix(prefix.as_bytes(), None) {
        let Some(volume) = read_object(entry) else {
            let name = String::from_utf8_lossy(&entry.key()[prefix.len()..]);
            selection.left_out.push(format!("{name}: its PersistentVolume cannot be decoded"));
            selection
                .warnings
                .push(format!("volume {name} is not backed up: its PersistentVolume cannot be decoded"));
            continue;
        };

        // Its claim still has another volume.
        if successor::is_unfinished(&volume) {
            continue;
        }

        let claim = claim_of(view, &volume);
        let label = claim_label(&volume);
        let options = claim.as_ref().and_then(|_| options_by_claim.remove(&label)).unwrap_or_default();
        if tmpfs::is_provisioned(&volume) {
            selection.left_out.push(format!("{label}: it is a tmpfs"));
            continue;
        }

        let is_provisioned = provisioned_path(&volume).is_some() || replication::is_replicated(&volume);
        let node = if is_provisioned { volume_node(&volume) } else { None };
        let Some(node) = node else {
            selection.left_out.push(format!("{label}: it is not a directory that skein provisioned"));
            continue;
        };

        if !may_have_data(&volume) || (volume.is_deleting() && claim.is_none()) {
            continue;
        }

        if options.is_excluded || claim.as_ref().is_some_and(is_excluded) {
            selection.left_out.push(format!("{label}: it is excluded"));
            continue;
        }

        let name = volume.name().to_string();
        let copy = pending::awaited_copy(&volume);
        if copy.is_none() {
            let choice = pause_choice(view, claim.as_ref());
            if let Err(why) = &choice {
                selection
                    .warnings
                    .push(format!("volume {label}: {BACKUP_MAX_PAUSE_ANNOTATION} is ignored: {why:.200}"));
            }

            members_by_node.entry(node.into()).or_default().push(Member {
                name: name.clone(),
                choice: choice.unwrap_or(PauseChoice::Unset),
                users: options.users,
                pods_with_hooks: options.pods_with_hooks,
            });
        }

        let backup_volume =
            BackupVolume { name: name.clone(), claim: label, node: node.into(), copy, problem: None };
        selection.volumes.push(backup_volume);
        selection.objects.insert(name, [volume.0, claim.map_or(Value::Null, |claim| claim.0)]);
    }

    let max_pause_ms = Settings::from_view(view).ok().and_then(|settings| settings.max_pause_ms);
    for (node, members) in members_by_node {
        selection.groups.insert(node, groups::groups(&members, max_pause_ms.map(Duration::from_millis)));
    }

    selection
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn volume(name: &str, claim_metadata: Value, change: impl Fn(&mut Value)) -> [(String, Vec<u8>); 2] {
        let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n"]});
        let mut volume = json!({
            "metadata": {"name": format!("pvc-{name}"), "finalizers": [DIRECTORY_FINALIZER],
                "annotations": {"pv.kubernetes.io/provisioned-by": "skein.dev/local-path"}},
            "spec": {"local": {"path": format!("/v/pvc-{name}_x")}, "claimRef": {"namespace": "x", "name": name},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}},
        });

        change(&mut volume);
        [
            (keys::object(PersistentVolume::KIND, "", &format!("pvc-{name}")), volume),
            (keys::object(PersistentVolumeClaim::KIND, "x", name), json!({"metadata": claim_metadata})),
        ]
        .map(|(key, object)| (key, object.to_string().into_bytes()))
    }

    fn pod(name: &str, annotations: Value, claims: &[&str]) -> (String, Vec<u8>) {
        let volumes =
            claims.iter().map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}));
        let metadata = json!({"namespace": "x", "name": name, "annotations": annotations});
        let pod = json!({"metadata": metadata, "spec": {"volumes": volumes.collect::<Value>()}});
        (keys::object(Pod::KIND, "x", name), pod.to_string().into_bytes())
    }

    #[test]
    fn volumes_that_share_a_pod_with_hooks_are_saved_together() {
        let hook = || json!({"skein.dev/pre-backup": "x"});
        let mut entries: Vec<_> =
            ["a", "b", "c", "d"].iter().flat_map(|name| volume(name, json!({}), |_| {})).collect();
        entries.extend([
            pod("p", hook(), &["a", "c"]),
            pod("q", hook(), &["b", "c"]),
            pod("r", json!({}), &["a", "d"]),
        ]);

        let groups = &select(&agent_cluster::testing::view(&entries)).groups["n"];
        let sizes: BTreeSet<_> = groups.iter().map(|group| (group.volumes.len(), group.pods.len())).collect();
        assert_eq!(sizes, [(3, 2), (1, 0)].into());
    }

    #[test]
    fn formatted_replicated_volume_is_saved_by_its_primary() {
        let replicated = |file_system_size| {
            move |volume: &mut Value| {
                let claim = volume["spec"]["claimRef"].take();
                volume["spec"] = json!({"csi": {"driver": replication::PROVISIONER}, "claimRef": claim});
                volume["metadata"]["finalizers"] = json!([]);

                let mut object = Object(volume.take());
                control::replication::write(
                    &mut object,
                    &Record { file_system_size, ..Record::new(0, 1, "p", "s") },
                );
                *volume = object.0;
            }
        };
        let unfinished =
            |volume: &mut Value| volume["metadata"]["annotations"]["skein.dev/replaces"] = json!("pvc-a");
        let entries = [
            volume("a", json!({}), replicated(1)),
            volume("b", json!({}), replicated(0)),
            volume("c", json!({}), unfinished),
        ];

        let selection = select(&agent_cluster::testing::view(&entries.concat()));
        assert_eq!(selection.volumes.iter().map(|volume| &volume.claim).collect::<Vec<_>>(), ["x/a"]);
        assert_eq!(selection.groups.keys().collect::<Vec<_>>(), ["p"]);
        assert!(selection.left_out.is_empty());
    }

    #[test]
    fn undecodable_volume_causes_a_warning() {
        let mut entries = volume("a", json!({}), |_| {}).to_vec();
        entries.push((keys::object(PersistentVolume::KIND, "", "broken"), b"{".to_vec()));

        let selection = select(&agent_cluster::testing::view(&entries));
        assert_eq!(selection.volumes.len(), 1);
        assert_eq!(selection.left_out, ["broken: its PersistentVolume cannot be decoded"]);
        assert_eq!(
            selection.warnings,
            ["volume broken is not backed up: its PersistentVolume cannot be decoded"]
        );
    }

    #[test]
    fn left_out_lists_excluded_and_foreign_volumes() {
        let mut entries = [
            volume("a", json!({"annotations": {"skein.dev/backup": "false"}}), |_| {}),
            volume("b", json!({"labels": {"velero.io/exclude-from-backup": "true"}}), |_| {}),
            volume("c", json!({}), |_| {}),
            volume("d", json!({}), |volume| volume["spec"]["local"]["path"] = json!("/srv")),
            volume("e", json!({}), |volume| volume["metadata"]["finalizers"] = json!([])),
            volume("f", json!({}), |_| {}),
        ]
        .concat();

        entries.push(pod("p", json!({"backup.velero.io/backup-volumes-excludes": "z, c"}), &["c", "f"]));
        let selection = select(&agent_cluster::testing::view(&entries));
        assert_eq!(
            selection.left_out.iter().map(|line| &line[..3]).collect::<Vec<_>>(),
            ["x/a", "x/b", "x/c", "x/d"]
        );
        assert_eq!(selection.volumes.iter().map(|volume| &volume.claim).collect::<Vec<_>>(), ["x/f"]);
    }
}
