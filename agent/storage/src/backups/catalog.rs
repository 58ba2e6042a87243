//! Decides which snapshots of a repository form a backup, and which may be removed (docs/formats/backups.md).
//!
//! A backup is several snapshots with the same tags. The one with its [`Manifest`] is written last, and only that one makes
//! it a backup. What a backup could not save, it takes over from the previous one.

mod expiry;
pub mod last_copies;

use std::collections::{BTreeMap, BTreeSet};

use api::skein_v1::{
    BackupContents, BackupPurpose, BackupResult, BackupRetention, BackupSummary, BackupVolume,
};
use api::typed::PersistentVolumeClaim;
use images::Digest;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::BackupError;
use super::settings::Scope;

/// The tag of every snapshot that skein writes.
pub const SKEIN_TAG: &str = "skein";
/// The kinds of snapshots. The first two are also the names of their only files.
pub const MANIFEST_KIND: &str = "manifest";
pub const STATE_KIND: &str = "state";
pub const VOLUME_KIND: &str = "volume";
pub const IMAGES_KIND: &str = "images";
/// The manifest of a backup of selected volumes. Releases before 0.4.0 ignore it, so they restore no cluster from it.
const VOLUME_MANIFEST_KIND: &str = "volume-manifest";
/// The version of the manifest's format.
pub const MANIFEST_FORMAT: u32 = 1;

/// An item of `restic snapshots --json`.
#[derive(Debug, Clone, Deserialize)]
pub struct Snapshot {
    pub id: String,
    time: Timestamp,
    #[serde(default)]
    tags: Vec<String>,
}

impl Snapshot {
    pub fn is_ours(&self) -> bool {
        self.tags.iter().any(|tag| tag == SKEIN_TAG)
    }

    fn tag_values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.tags.iter().filter_map(move |tag| tag.strip_prefix(name)?.strip_prefix('='))
    }

    pub fn tag<'a>(&'a self, name: &'a str) -> &'a str {
        self.tag_values(name).next().unwrap_or("")
    }

    /// `None` unless it is a manifest.
    fn scope(&self) -> Option<Scope> {
        match self.tag("kind") {
            MANIFEST_KIND => Some(Scope::Cluster),
            VOLUME_MANIFEST_KIND if self.purpose().is_some() => Some(Scope::Update),
            VOLUME_MANIFEST_KIND => Some(Scope::Volumes),
            _ => None,
        }
    }

    /// A backup that has one may hold data that was discarded, so it is restored only by its ID.
    pub fn purpose(&self) -> Option<BackupPurpose> {
        BackupPurpose::parse(self.tag("purpose"))
    }

    /// The cluster and the backup that wrote it.
    fn owner(&self) -> (&str, &str) {
        (self.tag("cluster"), self.tag("backup"))
    }

    pub fn summary(&self) -> BackupSummary {
        let is_partial = self.tag("result") == BackupResult::Partial.as_str();
        BackupSummary {
            id: self.tag("backup").into(),
            cluster: self.tag("cluster").into(),
            time: self.time,
            result: if is_partial { BackupResult::Partial } else { BackupResult::Complete },
            bytes: self.tag("bytes").parse().unwrap_or(0),
            volumes: self.tag_values("volume").map(String::from).collect(),
            purpose: self.purpose(),
        }
    }
}

pub fn tags(cluster: &str, backup: &str, kind: &str) -> Vec<String> {
    vec![SKEIN_TAG.into(), format!("cluster={cluster}"), format!("backup={backup}"), format!("kind={kind}")]
}

/// Everything that a backup consists of.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    pub format: u32,
    pub contents: BackupContents,
    /// The snapshot of the cluster state.
    pub state: String,
    /// The snapshots of images, each with the blobs to take from it.
    pub blobs: BTreeMap<String, BTreeSet<Digest>>,
    /// Each PersistentVolume and its claim, by the volume's name.
    pub objects: BTreeMap<String, [Value; 2]>,
}

impl Manifest {
    /// Fills the gaps from the previous backup, as far as its snapshots exist. Removes the blobs that it finds from `missing`.
    pub fn inherit_missing(
        &mut self,
        previous: &Manifest,
        snapshots: &[Snapshot],
        missing: &mut BTreeSet<Digest>,
    ) {
        let exists = |id: &str| snapshots.iter().any(|snapshot| snapshot.id.starts_with(id));
        for index in 0..self.contents.volumes.len() {
            let volume = &self.contents.volumes[index];
            if volume.copy.is_some() {
                continue;
            }

            // A conversion or a restore gives a claim another PersistentVolume.
            let claim_uid = self.claim_uid(volume);
            let is_same = |other: &&BackupVolume| {
                other.name == volume.name || (claim_uid.is_some() && previous.claim_uid(other) == claim_uid)
            };
            let copy = previous.contents.volumes.iter().filter(is_same).find_map(|other| other.copy.clone());
            self.contents.volumes[index].copy = copy.filter(|copy| exists(&copy.snapshot));
        }

        for (snapshot, blobs) in previous.blobs.iter().filter(|(snapshot, _)| exists(snapshot)) {
            let inherited_blobs: BTreeSet<Digest> =
                blobs.iter().copied().filter(|blob| missing.remove(blob)).collect();
            if !inherited_blobs.is_empty() {
                self.blobs.insert(snapshot.clone(), inherited_blobs);
            }
        }
    }

    /// Tells a volume's claim from a later one with the same name.
    pub fn claim_uid(&self, volume: &BackupVolume) -> Option<&str> {
        let [_, claim] = self.objects.get(&volume.name)?;
        Some(PersistentVolumeClaim::new(claim).metadata().uid()).filter(|uid| !uid.is_empty())
    }

    pub fn result(&self) -> BackupResult {
        if self.contents.problems().is_empty() { BackupResult::Complete } else { BackupResult::Partial }
    }

    /// The tags of its own snapshot. They name all that it uses, so that retention has to read no manifest.
    pub fn tags(&self, bytes: u64) -> Vec<String> {
        let copies = self.contents.volumes.iter().filter_map(|volume| Some(&volume.copy.as_ref()?.snapshot));
        let state = Some(&self.state).filter(|state| !state.is_empty());
        let used_snapshots = copies.chain(self.blobs.keys()).chain(state);

        let BackupContents { cluster, id, volumes_only, volumes, .. } = &self.contents;
        let mut tags = tags(cluster, id, if *volumes_only { VOLUME_MANIFEST_KIND } else { MANIFEST_KIND });
        if *volumes_only {
            let saved = volumes.iter().filter(|volume| volume.copy.is_some());
            tags.extend(saved.map(|volume| format!("volume={}", volume.claim)));
        }

        tags.extend(self.contents.purpose.map(|purpose| format!("purpose={}", purpose.as_str())));
        tags.extend([format!("result={}", self.result().as_str()), format!("bytes={bytes}")]);
        tags.extend(used_snapshots.map(|snapshot| format!("uses={}", short_id(snapshot))));
        tags
    }
}

/// restic 0.14 reports only these digits of a new snapshot.
fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// The snapshots of all manifests, oldest first.
pub fn backups(snapshots: &[Snapshot]) -> Vec<&Snapshot> {
    let mut manifests: Vec<_> = snapshots.iter().filter(|snapshot| snapshot.scope().is_some()).collect();
    manifests.sort_by_key(|snapshot| snapshot.time);
    manifests
}

pub fn find<'a>(snapshots: &'a [Snapshot], id: &str) -> Result<&'a Snapshot, BackupError> {
    let found = backups(snapshots).into_iter().find(|backup| backup.tag("backup") == id);
    found.ok_or_else(|| BackupError::NoSuchBackup(id.chars().take(60).collect()))
}

/// Like [`find`], for a restore of the cluster.
pub fn find_full<'a>(snapshots: &'a [Snapshot], id: &str) -> Result<&'a Snapshot, BackupError> {
    let backup = find(snapshots, id)?;
    if backup.scope() != Some(Scope::Cluster) {
        return Err(BackupError::Invalid(format!(
            "backup {id} holds only volumes: restore the cluster from another backup, and then run 'skein volume \
             restore NAME --backup {id}'"
        )));
    }

    Ok(backup)
}

/// The backups from which a partial one fills its gaps, newest first: the last full one, and later ones of the volumes
/// that it lacks.
pub fn predecessors<'a>(snapshots: &'a [Snapshot], contents: &BackupContents) -> Vec<&'a Snapshot> {
    let is_missing =
        |claim: &str| contents.volumes.iter().any(|volume| volume.claim == claim && volume.copy.is_none());
    let mut found = Vec::new();

    for backup in
        backups(snapshots).into_iter().rev().filter(|backup| backup.tag("cluster") == contents.cluster)
    {
        if backup.scope() == Some(Scope::Cluster) {
            found.push(backup);
            break;
        }
        if backup.purpose().is_none() && backup.tag_values("volume").any(is_missing) {
            found.push(backup);
        }
    }

    found
}

/// The claims that the same cluster has saved by themselves since this backup.
///
/// Each comes with the ID of the newest such backup.
pub fn claims_saved_after(snapshots: &[Snapshot], backup: &Snapshot) -> BTreeMap<String, String> {
    let is_later =
        |other: &&Snapshot| other.time > backup.time && other.tag("cluster") == backup.tag("cluster");
    backups(snapshots)
        .into_iter()
        .filter(is_later)
        .filter(|later| later.purpose().is_none())
        .flat_map(|later| later.tag_values("volume").map(move |claim| (claim.into(), later.summary().id)))
        .collect()
}

/// The newest full backup, if all are of one cluster.
pub fn newest_of_only_cluster(snapshots: &[Snapshot]) -> Result<&Snapshot, BackupError> {
    let full_backups = backups(snapshots).into_iter().filter(|backup| backup.scope() == Some(Scope::Cluster));
    let newest: BTreeMap<&str, &Snapshot> =
        full_backups.map(|backup| (backup.tag("cluster"), backup)).collect();
    match newest.values().collect::<Vec<_>>().as_slice() {
        [] => Err(BackupError::Invalid("the repository holds no backup of a cluster".into())),
        [only] => Ok(only),
        several => {
            let descriptions = several
                .iter()
                .map(|backup| format!("{} (cluster {})", backup.tag("backup"), backup.tag("cluster")));
            Err(BackupError::Invalid(format!(
                "the repository holds backups of several clusters: name one. The newest of each: {}",
                descriptions.collect::<Vec<_>>().join(", ")
            )))
        }
    }
}

/// The newest backup of these clusters that has a copy of the claim (`NAMESPACE/NAME`).
pub fn newest_with_claim<'a>(
    snapshots: &'a [Snapshot],
    clusters: &[String],
    claim: &str,
) -> Option<&'a Snapshot> {
    let copies: BTreeSet<&str> = snapshots
        .iter()
        .filter(|snapshot| snapshot.tag("claim") == claim)
        .map(|copy| short_id(&copy.id))
        .collect();

    backups(snapshots).into_iter().rfind(|backup| {
        clusters.iter().any(|cluster| cluster == backup.tag("cluster"))
            && backup.purpose().is_none()
            && backup.tag_values("uses").any(|used| copies.contains(used))
    })
}

/// The snapshots to forget. The manifests go first, so that a backup that is half removed is not offered.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Removal {
    pub manifests: Vec<String>,
    pub data: Vec<String>,
}

/// Removes these backups, and the removable snapshots that neither another backup nor a restore (`in_use`) needs.
fn removal(
    snapshots: &[Snapshot],
    backups_to_remove: &[&Snapshot],
    in_use: &[String],
    is_removable: impl Fn(&Snapshot) -> bool,
) -> Removal {
    let manifests: Vec<String> = backups_to_remove.iter().map(|backup| backup.id.clone()).collect();
    let kept_backups = backups(snapshots).into_iter().filter(|backup| !manifests.contains(&backup.id));
    let used_ids: BTreeSet<&str> = kept_backups
        .flat_map(|backup| backup.tag_values("uses"))
        .chain(in_use.iter().map(|id| short_id(id)))
        .collect();
    let is_data =
        |snapshot: &Snapshot| [STATE_KIND, VOLUME_KIND, IMAGES_KIND].contains(&snapshot.tag("kind"));
    let data = snapshots.iter().filter(|snapshot| {
        is_data(snapshot) && is_removable(snapshot) && !used_ids.contains(short_id(&snapshot.id))
    });

    Removal { data: data.map(|snapshot| snapshot.id.clone()).collect(), manifests }
}

/// Which backups outlive a new one.
#[derive(Clone, Copy)]
pub struct Keep {
    pub last: usize,
    pub calendar: BackupRetention,
}

/// A cluster's backups, newest first. `current` is the newest, whatever the clocks say.
pub fn newest_first<'a>(snapshots: &'a [Snapshot], (cluster, current): (&str, &str)) -> Vec<&'a Snapshot> {
    let mut own: Vec<_> =
        backups(snapshots).into_iter().filter(|backup| backup.tag("cluster") == cluster).collect();

    // A backup that is dated after the current one comes from a clock that was ahead, and must not displace newer ones.
    let current_time = own.iter().find(|backup| backup.tag("backup") == current).map(|backup| backup.time);
    own.sort_by_key(|backup| {
        (backup.tag("backup") == current, current_time.is_none_or(|current_time| backup.time <= current_time))
    });
    own.reverse();

    own
}

/// Removes the cluster's expired backups, but never `current`, or one whose ID is `protected`. Also removes the
/// leftovers of its unfinished backups, so none may be running.
pub fn retention(
    snapshots: &[Snapshot],
    (cluster, current): (&str, &str),
    keep: Keep,
    protected: &BTreeSet<String>,
    in_use: &[String],
) -> Removal {
    let mut expired = expiry::expired(&newest_first(snapshots, (cluster, current)), keep);
    expired.retain(|backup| !protected.contains(backup.tag("backup")));

    removal(snapshots, &expired, in_use, |snapshot| snapshot.tag("cluster") == cluster)
}

/// Removes one backup of any cluster.
pub fn removal_of(snapshots: &[Snapshot], backup: &Snapshot, in_use: &[String]) -> Removal {
    let is_part = |snapshot: &Snapshot| {
        snapshot.owner() == backup.owner()
            || backup.tag_values("uses").any(|used| used == short_id(&snapshot.id))
    };
    removal(snapshots, &[backup], in_use, is_part)
}

#[cfg(test)]
mod tests {
    use api::skein_v1::VolumeCopy;

    use super::*;

    /// Runs backups of one volume, whose snapshots are named `vN`, `sN` and `mN`.
    #[derive(Default)]
    struct Repository {
        snapshots: Vec<Snapshot>,
        previous: Manifest,
    }

    impl Repository {
        fn add(&mut self, id: String, mut tags: Vec<String>) -> String {
            tags.extend(id.starts_with('v').then(|| "claim=default/db".into()));
            let time = Timestamp::from_second(id[1..].parse().unwrap()).unwrap();
            self.snapshots.push(Snapshot { id: id.clone(), time, tags });
            id
        }

        fn back_up(&mut self, cluster: &str, number: u32, has_volume: bool) -> BackupResult {
            let id = number.to_string();
            let state = self.add(format!("s{number}"), tags(cluster, &id, STATE_KIND));
            let snapshot =
                has_volume.then(|| self.add(format!("v{number}"), tags(cluster, &id, VOLUME_KIND)));
            let volume = BackupVolume {
                copy: snapshot.map(|snapshot| VolumeCopy { snapshot, ..VolumeCopy::default() }),
                problem: (!has_volume).then(|| "its node is down".into()),
                ..BackupVolume::default()
            };

            let contents =
                BackupContents { id, cluster: cluster.into(), volumes: vec![volume], ..Default::default() };
            let mut manifest = Manifest { contents, state, ..Manifest::default() };
            manifest.inherit_missing(&self.previous, &self.snapshots, &mut BTreeSet::new());
            self.add(format!("m{number}"), manifest.tags(0));
            self.previous = manifest;

            self.previous.result()
        }

        fn apply(&mut self, Removal { manifests, data }: Removal) -> String {
            self.snapshots
                .retain(|snapshot| !manifests.contains(&snapshot.id) && !data.contains(&snapshot.id));
            self.snapshots.iter().map(|snapshot| snapshot.id.as_str()).collect::<Vec<_>>().join(" ")
        }

        fn retain(&mut self, current: &str, keep: usize, in_use: &[String]) -> String {
            let keep = Keep { last: keep, calendar: BackupRetention::default() };
            let remaining =
                self.apply(retention(&self.snapshots, ("a", current), keep, &BTreeSet::new(), in_use));
            assert_eq!(
                retention(&self.snapshots, ("a", current), keep, &BTreeSet::new(), in_use),
                Removal::default()
            );
            remaining
        }
    }

    #[test]
    fn last_volume_copy_outlives_partial_backups() {
        let mut repository = Repository::default();
        assert_eq!(repository.back_up("a", 1, true), BackupResult::Complete);

        for number in 2..9 {
            assert_eq!(repository.back_up("a", number, false), BackupResult::Partial);
            assert_eq!(repository.retain("", 1, &[]), format!("v1 s{number} m{number}"));
        }

        assert_eq!(newest_with_claim(&repository.snapshots, &["a".into()], "default/db").unwrap().id, "m8");
        repository.back_up("a", 9, true);
        assert_eq!(repository.retain("9", 1, &[]), "s9 v9 m9");
    }

    #[test]
    fn last_copy_follows_its_claim_to_another_volume() {
        let mut repository = Repository::default();
        let snapshot = repository.add("v1".into(), tags("a", "1", VOLUME_KIND));
        let manifest = |name: &str, claim_uid: &str, copy: Option<VolumeCopy>| {
            let volumes = vec![BackupVolume { name: name.into(), copy, ..BackupVolume::default() }];
            let objects = [Value::Null, serde_json::json!({"metadata": {"uid": claim_uid}})];
            let contents = BackupContents { volumes, ..Default::default() };

            Manifest { contents, objects: [(name.into(), objects)].into(), ..Manifest::default() }
        };
        let previous = manifest("local", "1", Some(VolumeCopy { snapshot, ..VolumeCopy::default() }));

        for (claim_uid, is_inherited) in [("1", true), ("2", false)] {
            let mut next = manifest("replicated", claim_uid, None);
            next.inherit_missing(&previous, &repository.snapshots, &mut BTreeSet::new());
            assert_eq!(next.contents.volumes[0].copy.is_some(), is_inherited);
        }
    }

    #[test]
    fn protected_backup_outlives_the_retention() {
        let mut repository = Repository::default();
        for number in 1..=3 {
            repository.back_up("a", number, true);
        }

        let keep = Keep { last: 1, calendar: BackupRetention::default() };
        let removal = retention(&repository.snapshots, ("a", "3"), keep, &["1".into()].into(), &[]);
        assert_eq!(repository.apply(removal), "s1 v1 m1 s3 v3 m3");
    }

    #[test]
    fn a_backup_from_the_future_does_not_displace_newer_ones() {
        let mut repository = Repository::default();
        for number in [900, 1, 2] {
            repository.back_up("a", number, true);
        }
        assert_eq!(repository.retain("2", 2, &[]), "s1 v1 m1 s2 v2 m2");
    }

    #[test]
    fn an_unfinished_backup_is_not_offered_and_is_removed() {
        let mut repository = Repository::default();
        repository.back_up("a", 1, true);
        repository.add("v2".into(), tags("a", "2", VOLUME_KIND));
        assert!(find(&repository.snapshots, "2").is_err());
        assert_eq!(newest_with_claim(&repository.snapshots, &["a".into()], "default/db").unwrap().id, "m1");
        assert_eq!(repository.retain("2", 5, &[]), "s1 v1 m1");
    }

    #[test]
    fn retention_spares_foreign_and_used_snapshots() {
        let mut repository = Repository::default();
        repository.back_up("a", 1, true);
        repository.back_up("b", 2, false);
        repository.add("v3".into(), tags("b", "3", VOLUME_KIND));
        repository.add("x4".into(), tags("a", "4", "future"));
        repository.back_up("a", 5, true);
        repository.back_up("a", 6, true);
        assert_eq!(repository.retain("6", 1, &["v5".into()]), "v1 s2 m2 v3 x4 v5 s6 v6 m6");

        assert!(
            newest_of_only_cluster(&repository.snapshots)
                .unwrap_err()
                .to_string()
                .contains("6 (cluster a), 2 (cluster b)")
        );

        assert!(newest_with_claim(&repository.snapshots, &["c".into()], "default/db").is_none());
    }

    #[test]
    fn current_backup_is_kept_despite_later_dates() {
        let mut repository = Repository::default();
        repository.back_up("a", 9, true);
        repository.back_up("a", 1, true);
        assert_eq!(repository.retain("1", 1, &[]), "s1 v1 m1");
    }

    #[test]
    fn removing_a_backup_keeps_what_another_one_took_over() {
        let mut repository = Repository::default();
        repository.back_up("a", 1, true);
        repository.back_up("a", 2, false);

        for (id, remaining) in [("1", "v1 s2 m2"), ("2", "")] {
            let removal = removal_of(&repository.snapshots, find(&repository.snapshots, id).unwrap(), &[]);
            assert_eq!(repository.apply(removal), remaining);
        }
    }

    #[test]
    fn missing_blobs_come_from_existing_snapshots() {
        let [a, b, c] = [b"a", b"b", b"c"].map(|bytes| Digest::of(bytes));
        let mut repository = Repository::default();
        repository.add("i1".into(), tags("a", "1", IMAGES_KIND));
        repository.previous.blobs = BTreeMap::from([("i1".into(), [a, b].into()), ("i2".into(), [c].into())]);

        let mut manifest = Manifest::default();
        let mut missing = BTreeSet::from([b, c]);
        manifest.inherit_missing(&repository.previous, &repository.snapshots, &mut missing);
        assert_eq!((manifest.blobs, missing), (BTreeMap::from([("i1".into(), [b].into())]), [c].into()));
    }

    #[test]
    fn volume_backup_restores_a_volume_but_no_cluster() {
        let mut repository = Repository::default();
        repository.back_up("a", 1, true);

        let snapshot = repository.add("v2".into(), tags("a", "2", VOLUME_KIND));
        let copy = Some(VolumeCopy { snapshot, ..VolumeCopy::default() });
        let volumes = vec![BackupVolume { claim: "default/db".into(), copy, ..BackupVolume::default() }];
        let mut contents = BackupContents {
            id: "2".into(),
            cluster: "a".into(),
            volumes_only: true,
            volumes,
            ..Default::default()
        };
        repository.add("m2".into(), Manifest { contents: contents.clone(), ..Manifest::default() }.tags(0));
        assert_eq!(repository.retain("2", 1, &[]), "s1 v1 m1 v2 m2");

        let snapshots = &repository.snapshots;
        assert_eq!(newest_with_claim(snapshots, &["a".into()], "default/db").unwrap().id, "m2");
        assert_eq!(newest_of_only_cluster(snapshots).unwrap().id, "m1");
        assert!(find_full(snapshots, "2").is_err());

        let newer_copies = claims_saved_after(snapshots, find_full(snapshots, "1").unwrap());
        assert_eq!(newer_copies, [("default/db".into(), "2".into())].into());

        contents.volumes[0].copy = None;
        assert_eq!(
            Vec::from_iter(predecessors(snapshots, &contents).iter().map(|backup| &backup.id)),
            ["m2", "m1"]
        );
    }
}
