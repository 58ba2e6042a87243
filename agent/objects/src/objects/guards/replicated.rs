//! Keeps every user, also an administrator, from writing the record of a replicated volume.
//!
//! The record decides which copy may be written, so a wrong one loses data. The nodes and the leader write it
//! directly to the store. Validation already keeps a volume's source and node affinity from changing.

use api::Object;
use api::errors::ApiError;
use api::replication::{self, CLASS, RECORD_ANNOTATION};
use api::typed::PersistentVolume;

use super::WriteAttempt;

pub(super) fn check(write: WriteAttempt<'_>) -> Result<(), ApiError> {
    if write.kind != PersistentVolume::KIND {
        return Ok(());
    }

    match refusal(write.old, write.new) {
        Some(why) => Err(write.denied(why)),
        None => Ok(()),
    }
}

fn refusal(old: Option<&Object>, new: &Object) -> Option<String> {
    let record = new.annotation(RECORD_ANNOTATION);

    match old {
        None if replication::is_replicated(new) || record.is_some() => Some(format!(
            "only skein creates replicated PersistentVolumes: create a PersistentVolumeClaim of the class {CLASS}"
        )),
        Some(old) if old.annotation(RECORD_ANNOTATION) != record => Some(format!(
            "only skein changes the annotation {RECORD_ANNOTATION}: use 'skein volume move', 'resize' or 'promote'"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn volume(driver: &str, record: Option<&str>) -> Object {
        let mut volume = Object(json!({"metadata": {"name": "pv"}, "spec": {"csi": {"driver": driver}}}));
        if let Some(record) = record {
            volume.set_annotation(RECORD_ANNOTATION, record);
        }
        volume
    }

    #[test]
    fn nobody_creates_a_volume_with_the_driver_or_a_record() {
        assert!(refusal(None, &volume(replication::PROVISIONER, None)).is_some());
        assert!(refusal(None, &volume("other", Some("{}"))).is_some());
        assert_eq!(refusal(None, &volume("other", None)), None);
    }

    #[test]
    fn an_update_must_leave_the_record_alone() {
        let stored = volume(replication::PROVISIONER, Some("1"));
        let mut labelled = stored.clone();
        labelled.set_label("team", "a");

        assert_eq!(refusal(Some(&stored), &labelled), None);
        assert!(refusal(Some(&stored), &volume(replication::PROVISIONER, Some("2"))).is_some());
        assert!(refusal(Some(&volume("other", None)), &volume("other", Some("1"))).is_some());
    }
}
