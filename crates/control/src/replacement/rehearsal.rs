//! Checks the replacements of some pods outside the leader, on a private copy of the state.
//!
//! The driver calls [`Rehearsal::advance`], sends the requests to the webhooks as dry runs, records their responses,
//! and repeats this until the rehearsal is finished.

use std::collections::{BTreeMap, BTreeSet};

use api::network::ClusterNetwork;
use api::typed::{Pod, Service};
use api::{Object, keys};
use raft_store::View;

use super::Obstacle;
use crate::admission::{Request, availability};
use crate::key::ObjectKey;
use crate::queue::Work;
use crate::step::{Context, Step};
use crate::{Control, Now};

/// A dry run of deleting some pods at the same time.
pub struct Rehearsal {
    control: Control,
    view: View,
    now: Now,
    pods: Vec<ObjectKey>,
}

#[derive(Debug)]
pub enum Progress {
    /// The webhooks must answer these first.
    Asking(Vec<Request>),
    /// The pods that would not be recreated, by UID.
    Finished(BTreeMap<String, Obstacle>),
}

impl Rehearsal {
    /// Takes time proportional to the size of the cluster. `seed` determines the names of the replacement pods.
    pub fn new(view: View, now: Now, network: ClusterNetwork, seed: u64, pods: &[Object]) -> Rehearsal {
        // Loading a pod matches it against all Services of its namespace, which would take most of the time.
        let service_prefix = keys::prefix(Service::KIND, None);
        let control = Control::load(&view, seed, "", network, |entry| {
            !entry.key().starts_with(service_prefix.as_bytes())
        });
        let pods = pods.iter().map(|pod| ObjectKey::new(Pod::KIND, pod.namespace(), pod.name())).collect();

        Rehearsal { control, view, now, pods }
    }

    pub fn advance(&mut self) -> Progress {
        let mut obstacles = BTreeMap::new();

        for key in &self.pods {
            let work = Work::Collect(key.clone());
            let mut step = Step::default();
            let tickets = self.control.admissions.tickets_of(&work);
            let cx = Context { tickets, ..self.control.context(&self.view, self.now) };

            obstacles.extend(self.obstacle(&cx, key, &mut step));
            self.control.admissions.collect_notes(&work, &mut step.admission);
        }

        let (requests, _) = self.control.take_admissions();
        if requests.is_empty() { Progress::Finished(obstacles) } else { Progress::Asking(requests) }
    }

    /// Records the object that the webhooks admitted, or why they did not.
    pub fn record_admission(&mut self, id: u64, result: Result<Object, String>) {
        self.control.record_admission(id, result, self.now.millis);
    }

    fn obstacle(&self, cx: &Context<'_>, key: &ObjectKey, step: &mut Step) -> Option<(String, Obstacle)> {
        let pod = cx.cached(key)?;

        // A webhook that answers now may run in one of the pods that are about to stop.
        let stopping_uids: BTreeSet<&str> =
            self.pods.iter().filter_map(|key| Some(cx.cached(key)?.uid())).collect();
        let obstacle = match availability::refusal(cx, Pod::KIND, pod.object(), &stopping_uids) {
            Some(why) => Obstacle::Refused(why),
            None => super::check(cx, (key, pod, pod.pod.as_ref()?), step).err()?,
        };

        Some((pod.uid().into(), obstacle))
    }
}
