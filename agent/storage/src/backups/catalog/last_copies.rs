//! Finds the backups with each claim's last copy, and with its last one that is not torn. No retention removes those.

use std::collections::{BTreeMap, BTreeSet};

use api::skein_v1::Consistency;

use super::Manifest;

/// Is given manifests from the newest to the oldest, until it is complete.
pub struct Search {
    /// The UIDs of the claims whose consistent copy is still missing, and whether any copy of each was found.
    open_claims: BTreeMap<String, bool>,
    /// The IDs of the backups.
    pub found: BTreeSet<String>,
}

impl Search {
    pub fn new(claim_uids: impl IntoIterator<Item = String>) -> Search {
        Search {
            open_claims: claim_uids.into_iter().map(|uid| (uid, false)).collect(),
            found: BTreeSet::new(),
        }
    }

    pub fn is_complete(&self) -> bool {
        self.open_claims.is_empty()
    }

    pub fn add(&mut self, manifest: &Manifest) {
        for volume in &manifest.contents.volumes {
            let Some((copy, uid)) = volume.copy.as_ref().zip(manifest.claim_uid(volume)) else { continue };
            let Some(has_copy) = self.open_claims.get_mut(uid) else { continue };

            let is_last = !std::mem::replace(has_copy, true);
            let is_consistent = copy.consistency != Some(Consistency::Changed);
            if is_last || is_consistent {
                self.found.insert(manifest.contents.id.clone());
            }
            if is_consistent {
                self.open_claims.remove(uid);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use api::skein_v1::{BackupContents, BackupVolume, VolumeCopy};
    use serde_json::{Value, json};

    use super::*;
    use Consistency::{Changed, Instant};

    /// Each backup has one claim, with this UID, and perhaps a copy. Returns the positions of those that are found.
    fn search(backups: &[(&str, Option<Consistency>)]) -> String {
        let mut search = Search::new(["db".into()]);
        for (index, (uid, consistency)) in backups.iter().enumerate() {
            let copy = consistency.map(|_| VolumeCopy { consistency: *consistency, ..VolumeCopy::default() });
            let volumes = vec![BackupVolume { copy, ..BackupVolume::default() }];
            let contents = BackupContents { id: index.to_string(), volumes, ..Default::default() };
            let objects = [(String::new(), [Value::Null, json!({"metadata": {"uid": uid}})])].into();

            search.add(&Manifest { contents, objects, ..Manifest::default() });
        }

        String::from_iter(search.found)
    }

    #[test]
    fn last_copy_and_last_consistent_copy_are_found() {
        let [torn, good, missing] =
            [Some(Changed), Some(Instant), None].map(|consistency| ("db", consistency));

        assert_eq!(search(&[good, good]), "0");
        assert_eq!(search(&[torn, torn, good, good]), "02");
        assert_eq!(search(&[missing, torn, torn]), "1");
        assert_eq!(search(&[torn, ("earlier claim", Some(Instant))]), "0");
    }
}
