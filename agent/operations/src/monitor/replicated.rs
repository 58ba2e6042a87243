//! The metrics of replicated volumes that come from their records.

use api::replication::{Replica, ReplicaState, Status};
use api::skein_v1::ReplicatedVolume;

use super::page::{Labels, Page, labels};

/// Adds nothing if there is no such volume.
pub fn add_status(page: &mut Page, volumes: &[ReplicatedVolume]) {
    if volumes.is_empty() {
        return;
    }

    let mut add = |name: &str, help: &str, value: fn(&ReplicatedVolume) -> Option<f64>| {
        let rows = volumes.iter().filter_map(|volume| Some((volume_labels(volume), value(volume)?)));
        page.add(
            &format!("skein_replicated_volume_{name}"),
            &format!("{help}. Reported by the leader"),
            rows,
        );
    };

    add("healthy", "Whether the volume is healthy", |volume| {
        Some(f64::from(volume.status() == Status::Healthy))
    });
    add(
        "copies_in_sync",
        "Usable copies that have every write",
        |volume| Some(copies_in_sync(volume) as f64),
    );
    add("sync_ratio", "The progress of a resynchronization", sync_ratio);
}

fn volume_labels(volume: &ReplicatedVolume) -> Labels {
    let claim = volume.claim.as_ref();
    labels([
        ("persistentvolume", volume.volume.as_str()),
        ("namespace", claim.map_or("", |claim| claim.namespace.as_str())),
        ("persistentvolumeclaim", claim.map_or("", |claim| claim.name.as_str())),
    ])
}

fn copies_in_sync(volume: &ReplicatedVolume) -> usize {
    let is_in_sync = |replica: &&Replica| {
        replica.state == ReplicaState::InSync && replica.problem.is_none() && !volume.is_down(&replica.node)
    };

    volume.record.replicas().into_iter().filter(is_in_sync).count()
}

fn sync_ratio(volume: &ReplicatedVolume) -> Option<f64> {
    match volume.status() {
        Status::Syncing(percent) => Some(f64::from(percent) / 100.0),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use api::replication::Record;

    use super::*;

    /// The values of a volume's samples, in the order of the page.
    fn values(volume: &ReplicatedVolume) -> Vec<f64> {
        let mut page = Page::default();
        add_status(&mut page, std::slice::from_ref(volume));

        let text = page.text();
        let samples = text.lines().filter(|line| line.contains("persistentvolume=\"db\""));
        samples.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect()
    }

    #[test]
    fn copies_that_are_down_or_syncing_do_not_count() {
        let mut record = Record::new(0, 1, "a", "b");
        record.file_system_size = 1;
        record.primary.state = ReplicaState::InSync;
        record.secondary.state = ReplicaState::InSync;

        let mut volume = ReplicatedVolume::new("db", record, |_| api::replication::NodeState::Working);
        assert_eq!(values(&volume), [1.0, 2.0]);

        volume.down_nodes.push("b".into());
        assert_eq!(values(&volume), [0.0, 1.0]);

        volume.down_nodes.clear();
        volume.record.secondary.state = ReplicaState::Joining;
        volume.record.sync_percent = Some(50);
        assert_eq!(values(&volume), [0.0, 1.0, 0.5]);
    }
}
