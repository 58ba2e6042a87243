//! Removes unused images from the cluster, as [`plan`] decides. Each node then deletes their data.
//!
//! A removal commits only if the record and the setting are unchanged, and nothing has started to refer to the image.
//! A pod that is created after it pulls the image again.

mod plan;
mod source;
mod usage;

use std::collections::BTreeSet;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::clock::comparison::Verdict;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::full_disks::DISK_PRESSURE;
use agent_cluster::store::{TransactionBuilder, get_json, list_shared};
use agent_objects::objects::references;
use api::skein_v1::ImageRetention;
use api::typed::{ConditionStatus, Image, Node};
use api::{Object, keys};
use control::features;
use raft_store::{Epoch, Transaction, View};
use tracing::{debug, info};

use super::Images;
use plan::{Action, Cause, Inputs, SteadyClock};
use source::SourceChecks;
use usage::Usage;

pub const SETTING_KEY: &str = "s/image-retention";

const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// A large cluster waits this many times as long as planning took.
const PAUSE_FACTOR: u32 = 50;

pub fn setting(view: &View) -> ImageRetention {
    get_json(view, SETTING_KEY).unwrap_or_default()
}

/// Runs while this node is the leader.
pub async fn lead(images: &Images, epoch: Epoch) {
    let cluster = &images.cluster;
    let mut steady_clock = SteadyClock::new(clock::millis(), clock::agreed());
    let mut sources = SourceChecks::default();
    let mut usage = Usage::starting_at(&cluster.store.view());
    let mut pause = MIN_INTERVAL;

    loop {
        tokio::time::sleep(pause).await;

        let view = cluster.store.view();
        if view.version() < features::RELEASE_0_4 || clock::verdict() != Verdict::Trusted {
            continue;
        }

        let started_ms = clock::millis();
        let now = clock::agreed();
        let steady_seconds = steady_clock.observe(started_ms, now);
        let planned_view = view.clone();
        let planning = clock::blocking(move || {
            let actions = plan_pass(&planned_view, &mut usage, now, steady_seconds);
            (usage, actions)
        });

        let (advanced_usage, actions) =
            planning.await.unwrap_or_else(|_| (Usage::starting_at(&view), Vec::new()));
        usage = advanced_usage;
        pause = MIN_INTERVAL.max(Duration::from_millis(clock::millis() - started_ms) * PAUSE_FACTOR);

        sources.begin_pass(&view);
        for action in actions {
            match action {
                Action::Annotate(image) => annotate(cluster, &view, image, epoch).await,
                Action::Remove(image, cause) => {
                    if !cause.needs_source() || sources.confirm(images, &view, &image, &cause).await {
                        remove(cluster, &view, &image, &cause, epoch).await;
                    }
                }
            }
        }
    }
}

fn plan_pass(view: &View, usage: &mut Usage, now: jiff::Timestamp, steady_seconds: u64) -> Vec<Action> {
    let setting = setting(view);
    let records = list_shared(view, Image::KIND, None);

    // Finding the users decodes every pod.
    if !records.iter().any(|image| plan::is_watched(image, &setting)) {
        *usage = Usage::starting_at(view);
        return Vec::new();
    }

    usage.advance_to(view);
    plan::plan(
        &records,
        &Inputs { setting, usage, full_nodes: &nodes_under_pressure(view), now, steady_seconds },
    )
}

fn nodes_under_pressure(view: &View) -> BTreeSet<String> {
    let has_pressure = |node: &Object| {
        let mut conditions = Node::of(node).status().conditions();
        conditions.any(|condition| {
            condition.type_() == DISK_PRESSURE && condition.status() == ConditionStatus::True
        })
    };

    let nodes = list_shared(view, Node::KIND, None);
    nodes.iter().filter(|node| has_pressure(node)).map(|node| node.name().into()).collect()
}

/// After a conflict, the next pass decides again.
async fn annotate(cluster: &Cluster, view: &View, image: Object, epoch: Epoch) {
    let key = keys::object(Image::KIND, "", image.name());
    let write = TransactionBuilder::new().expect_unchanged(&key, view.get(key.as_bytes()));
    let write = write.put(&key, image.without_resource_version().to_vec());

    if let Err(error) = cluster.store.transact(write.build(), Some(epoch)).await {
        debug!(key, %error, "cannot record whether an image is in use");
    }
}

async fn remove(cluster: &Cluster, view: &View, image: &Object, cause: &Cause, epoch: Epoch) {
    let spec = Image::of(image).spec();
    if let Err(error) = cluster.store.transact(removal(view, image), Some(epoch)).await {
        debug!(image = spec.reference(), %error, "an unused image was not removed");
        return;
    }

    info!(image = spec.reference(), digest = spec.digest(), %cause, "removed an unused image");
    let message = format!("Removed the unused image {} ({}): {cause}", spec.reference(), spec.digest());
    Report::normal(Image::KIND, image, "ImageRemoved", &message).send(cluster).await;
}

/// `view` is the one in which the image was unused.
fn removal(view: &View, image: &Object) -> Transaction {
    let key = keys::object(Image::KIND, "", image.name());
    let deletion = TransactionBuilder::new()
        .expect_unchanged(SETTING_KEY, view.get(SETTING_KEY.as_bytes()))
        .expect_unchanged(&key, view.get(key.as_bytes()))
        .delete(&key);

    references::expect_no_new_users(deletion, view, &references::to_image(image)).build()
}

#[cfg(test)]
mod tests {
    use agent_cluster::testing::Bed;
    use api::typed::Pod;
    use serde_json::json;

    use super::*;

    #[test]
    fn removal_fails_after_a_new_user_a_new_record_or_a_new_setting() {
        let other_platform = images::Digest::of(b"arm64");
        let new_pod = |name: String| {
            let pod = Object(json!({"spec": {"containers": [{"image": name}]}}));
            references::mark_added(TransactionBuilder::new(), &Bed::upgraded().view(), Pod::KIND, None, &pod)
        };
        let write = |key: &str| TransactionBuilder::new().put(key, "{}");

        for (case, concurrent_write, is_removed) in [
            ("an unrelated write", write("c/other"), true),
            ("a pod", new_pod("app:1".into()), false),
            ("a pod by digest", new_pod(format!("app@{other_platform}")), false),
            ("a load", write(&keys::object(Image::KIND, "", "app")), false),
            ("the setting", write(SETTING_KEY), false),
        ] {
            let mut bed = Bed::upgraded();
            let platforms = json!([{"architecture": "arm64", "digest": other_platform}]);
            let spec = json!({"reference": "docker.io/library/app:1", "digest": "d", "platforms": platforms});
            let image = bed.create("Image", json!({"metadata": {"name": "app"}, "spec": spec}));

            let planned_removal = removal(&bed.view(), &image);
            assert!(bed.commit(concurrent_write.build()));
            assert_eq!(bed.commit(planned_removal), is_removed, "{case}");
        }
    }
}
