//! Runs the leader's tasks, other than the controllers, while this node is the leader.

use std::sync::Arc;

use crate::backups::{self, Backups};
use crate::identity::credential::Credential;
use crate::images;
use crate::images::Images;
use crate::keyring::data_keys::KeyAccess;
use crate::members::failure_detector::lead;
use crate::members::probe::Pings;
use crate::members::{clock_check, fitness, reach, versions, voters};
use crate::monitor::{Monitor, autoscaler, history};
use crate::recovery::{announcement, consistency};
use crate::store::sessions;

/// Runs until the process ends.
pub async fn run(
    keyring: KeyAccess,
    pings: Arc<Pings>,
    images: Arc<Images>,
    monitor: Arc<Monitor>,
    credential: Credential,
    backups: Arc<Backups>,
) {
    let cluster = &keyring.cluster;
    let mut leadership = cluster.store.leadership();
    loop {
        let epoch = leadership.borrow_and_update().epoch;
        if let Some(epoch) = epoch {
            tokio::select! {
                () = lead(cluster, &pings, epoch) => {}
                () = fitness::lead(cluster, epoch) => {}
                () = voters::run(&keyring, epoch) => {}
                () = crate::access::rotation::lead(&keyring, epoch) => {}
                () = crate::keyring::rotation::replace_exposed_data_keys(&keyring, epoch) => {}
                () = reach::run(cluster, &pings) => {}
                () = clock_check::lead(cluster) => {}
                () = announcement::announce(cluster) => {}
                () = images::copies::repair::run_on_leader(&images) => {}
                () = history::run(cluster, epoch) => {}
                () = autoscaler::run(&monitor, &images.objects) => {}
                () = consistency::run(cluster) => {}
                () = crate::members::encryption::lead(&cluster.store, cluster.network(), epoch) => {}
                () = versions::run(&cluster.store, epoch) => {}
                () = crate::access::keeper::run(cluster) => {}
                () = crate::access::oidc::refresh::lead(&cluster.store) => {}
                () = crate::access::credentials::adoption::run(&cluster.store, epoch) => {}
                () = crate::objects::signer::run(&images.objects, epoch) => {}
                () = crate::ingress::gateways::statuses::create_class_on_request(&images.objects, epoch) => {}
                () = crate::server::aggregation::keeper::run(&images.objects, &credential) => {}
                () = images.objects.check_policy_types() => {}
                () = backups::runs::lead(&backups, epoch) => {}
                () = crate::notifications::lead(&images.objects, epoch) => {}
                () = sessions::run(&cluster.store) => {}
                _ = leadership.wait_for(|state| state.epoch != Some(epoch)) => {}
            }
        }

        if leadership.wait_for(|state| state.epoch.is_some()).await.is_err() {
            return;
        }
    }
}
