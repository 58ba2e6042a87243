//! Checks replicated volumes: whether a node can hold copies, which volumes are not healthy, and which copies are
//! left over. A cluster that has never had such a volume gets no finding.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use agent_cluster::cluster::Cluster;
use agent_cluster::store::{self, list_shared};
use agent_disks::volumes;
use agent_disks::volumes::replicated::COPY_SUFFIX;
use agent_objects::objects::replicated;
use agent_storage::replication::capacity::{parent_directory, support_problem};
use api::replication::{self, PROVISIONER, Record, Status};
use api::skein_v1::ReplicatedVolume;
use api::typed::{PersistentVolume, PersistentVolumeClaim, StorageClass};
use futures_util::future::join_all;
use raft_store::View;
use runtime::helper::Job;
use serde::{Deserialize, Serialize};

use super::Finding;

const TOPIC: &str = "replication";

/// The findings about this node.
pub(super) async fn examine_node(cluster: &Cluster) -> Vec<Finding> {
    let need = Need::of(&cluster.store.view(), cluster.name());
    let mut findings = Vec::new();
    if let Some(need) = need {
        findings.push(support_finding(need, support_problem().await));
    }

    let parents = parent_directories(cluster);
    let listings =
        join_all(parents.iter().map(|parent| volumes::run_query_job(ListCopies(parent.clone())))).await;

    // A record exists before its copies, so this view has those of all that were listed.
    let view = cluster.store.view();
    for (parent, listing) in parents.iter().zip(listings) {
        match listing {
            Ok(names) => {
                let leftovers = names.iter().filter(|name| is_left_over(&view, name, cluster.name()));
                findings.extend(leftovers.map(|name| leftover_finding(parent, name)));
            }
            Err(error) if need.is_some() => {
                let text = format!("cannot list the copies in {}: {error}", parent.display());
                findings.push(Finding::note(TOPIC, text));
            }
            Err(_) => {}
        }
    }

    findings
}

/// Why a node should be able to hold copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    HasCopy,
    /// A replicated claim has no volume yet.
    PendingClaim,
    /// Other nodes have the copies, and this one could replace them.
    Spare,
}

impl Need {
    /// `None` if the cluster has no replicated claim or volume.
    fn of(view: &View, node: &str) -> Option<Need> {
        let volumes = replicated::list(view);
        if volumes.iter().any(|volume| volume.record.replica_on(node).is_some()) {
            return Some(Need::HasCopy);
        }

        let is_pending = |claim: &api::Object| {
            let spec = PersistentVolumeClaim::of(claim).spec();
            let class =
                store::get(view, StorageClass::KIND, "", spec.storage_class_name().unwrap_or_default());
            spec.volume_name().is_empty()
                && class.is_some_and(|class| StorageClass::of(&class).provisioner() == PROVISIONER)
        };
        if list_shared(view, PersistentVolumeClaim::KIND, None).iter().any(|claim| is_pending(claim)) {
            return Some(Need::PendingClaim);
        }

        (!volumes.is_empty()).then_some(Need::Spare)
    }
}

/// Not every node has to hold copies, so a problem is a fault only where it has an effect.
fn support_finding(need: Need, problem: Option<String>) -> Finding {
    let Some(problem) = problem else {
        return Finding::of(TOPIC, Ok("the drbd module and its tools are installed".into()));
    };

    match need {
        Need::HasCopy => Finding::of(
            TOPIC,
            Err(format!("this node cannot run its copies of replicated volumes: {problem}")),
        ),
        Need::PendingClaim => Finding::of(
            TOPIC,
            Err(format!("a replicated claim is pending, and this node cannot hold a copy: {problem}")),
        ),
        Need::Spare => {
            Finding::note(TOPIC, format!("this node cannot hold copies of replicated volumes: {problem}"))
        }
    }
}

/// The node's volume directory, and those that replicated classes and volumes name.
fn parent_directories(cluster: &Cluster) -> BTreeSet<PathBuf> {
    let view = cluster.store.view();
    let mut parents = BTreeSet::from([parent_directory(cluster, None)]);

    for class in list_shared(&view, StorageClass::KIND, None) {
        if StorageClass::of(&class).provisioner() == PROVISIONER {
            let directory = control::directory::of_class(StorageClass::of(&class)).unwrap_or_default();
            parents.insert(parent_directory(cluster, Some(&directory)));
        }
    }

    for volume in list_shared(&view, PersistentVolume::KIND, None) {
        if replication::is_replicated(&volume) {
            parents.insert(parent_directory(cluster, replication::class_directory(&volume)));
        }
    }

    parents
}

/// An unreadable record may still mean this node.
fn is_left_over(view: &View, volume_name: &str, node: &str) -> bool {
    match store::get(view, PersistentVolume::KIND, "", volume_name) {
        Some(volume) if replication::is_replicated(&volume) => {
            Record::of(&volume).is_some_and(|record| !record.involves(node))
        }
        _ => true,
    }
}

fn leftover_finding(parent: &Path, volume_name: &str) -> Finding {
    let path = parent.join(format!("{volume_name}{COPY_SUFFIX}"));
    let text = format!(
        "{} is a copy that no replicated volume uses. It is never removed automatically: delete it if you do not need its data",
        path.display()
    );

    Finding::note(TOPIC, text)
}

/// The findings about the cluster's volumes.
pub(super) fn examine_volumes(view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    for volume in list_shared(view, PersistentVolume::KIND, None) {
        if let Some(description) = replicated::describe(view, &volume) {
            findings.extend(volume_finding(&description));
        } else if replication::is_replicated(&volume) {
            let text = format!(
                "the PersistentVolume {} has no valid replication record, so it is never mounted: restore the volume from a backup",
                volume.name()
            );
            findings.push(Finding::of(TOPIC, Err(text)));
        }
    }

    findings
}

/// `None` if all is well. A state that ends by itself is only a note.
fn volume_finding(volume: &ReplicatedVolume) -> Option<Finding> {
    let status = volume.status();
    let problems = volume.all_problems();

    let remedy = match &status {
        Status::Waiting(node) => format!(
            "Bring back the copy on {node}, which may have the newest data. If it is lost, see 'skein volume promote --help'"
        ),
        Status::Degraded => "It has only one good copy: start or repair the other node, or remove it with 'skein node rm' so that its copy is replaced".into(),
        Status::Damaged => "See 'skein volume repair --help'".into(),
        Status::Repairing => "Its pods start again after the repair".into(),
        Status::Stalled => "Its pods hang until the writes complete, or the faulty node is turned off".into(),
        Status::Mismatched => "One copy is corrupted: see 'skein volume verify --help'".into(),
        Status::Full => "Its pods cannot store more data".into(),
        _ if !volume.problems().is_empty() => "Correct this on the node, which keeps retrying".into(),
        _ if !problems.is_empty() => "It can still be used".into(),
        Status::Creating | Status::Syncing(_) | Status::Deleting => "No action is needed".into(),
        Status::Healthy => return None,
    };

    let is_fault =
        matches!(status, Status::Waiting(_) | Status::Degraded | Status::Mismatched | Status::Full)
            || !volume.problems().is_empty();
    let causes = if problems.is_empty() { String::new() } else { format!(" ({})", problems.join("; ")) };
    let text = format!("volume {}: {status}{causes}. {remedy}", volume.title());

    Some(if is_fault { Finding::of(TOPIC, Err(text)) } else { Finding::note(TOPIC, text) })
}

/// Lists the PersistentVolumes that have a copy in a directory.
#[derive(Serialize, Deserialize)]
pub struct ListCopies(PathBuf);

impl Job for ListCopies {
    const NAME: &'static str = "list-copies";
    type Output = BTreeSet<String>;

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<BTreeSet<String>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
            result => result?,
        };

        let mut names = BTreeSet::new();
        for entry in entries {
            let entry = entry?;
            let file_name = entry.file_name();
            let Some(name) = file_name.to_str().and_then(|name| name.strip_suffix(COPY_SUFFIX)) else {
                continue;
            };

            // A local volume's directory ends with the name of its claim, which may have the suffix too. Its parts are
            // joined with underscores, which the name of a PersistentVolume cannot have.
            if !name.contains('_') && entry.file_type()?.is_dir() {
                names.insert(name.to_owned());
            }
        }

        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use api::replication::RECORD_ANNOTATION;
    use api::replication::ReplicaState::{InSync, Stale};
    use serde_json::json;

    use super::*;
    use agent_cluster::testing::Bed;

    #[test]
    fn only_the_record_decides_who_needs_drbd_and_what_is_left_over() {
        let mut bed = Bed::new(&["a", "b", "c"]);
        assert_eq!(Need::of(&bed.view(), "a"), None);
        assert!(examine_volumes(&bed.view()).is_empty());
        assert!(is_left_over(&bed.view(), "data", "a"));

        let annotations = json!({RECORD_ANNOTATION: Record::new(0, 1, "a", "b").to_json()});
        let spec = json!({"csi": {"driver": PROVISIONER, "volumeHandle": "data"}});
        bed.create(
            "PersistentVolume",
            json!({"metadata": {"name": "data", "annotations": annotations}, "spec": spec}),
        );

        let view = bed.view();
        assert_eq!(Need::of(&view, "b"), Some(Need::HasCopy));
        assert_eq!(Need::of(&view, "c"), Some(Need::Spare));
        assert!(!is_left_over(&view, "data", "b"));
        assert!(is_left_over(&view, "data", "c"));
    }

    #[test]
    fn unhealthy_volume_is_reported_with_its_cause_and_remedy() {
        let mut record = Record::new(0, 1, "a", "b");
        record.file_system_size = 1;
        record.primary.state = InSync;
        record.secondary.state = InSync;

        let mut volume = ReplicatedVolume::new("db", record, |_| api::replication::NodeState::Working);
        assert!(volume_finding(&volume).is_none());

        volume.record.secondary.state = Stale;
        volume.record.sync_percent = Some(40);
        assert!(volume_finding(&volume).unwrap().is_note);

        volume.down_nodes.push("a".into());
        let finding = volume_finding(&volume).unwrap();
        assert!(finding.is_fault);
        assert!(
            finding.text.starts_with("volume db: Waiting for a (a is down). Bring back"),
            "{}",
            finding.text
        );
    }

    #[test]
    fn local_volumes_are_not_listed_as_copies() {
        let parent = std::env::temp_dir().join(format!("skein-copies-{}", std::process::id()));
        assert!(ListCopies(parent.clone()).run().unwrap().is_empty());

        for name in ["pvc-1.replica", "pvc-2_default_db.replica", "pvc-3_default_db"] {
            fs::create_dir_all(parent.join(name)).unwrap();
        }

        assert_eq!(ListCopies(parent.clone()).run().unwrap(), BTreeSet::from(["pvc-1".to_owned()]));
        fs::remove_dir_all(parent).unwrap();
    }
}
