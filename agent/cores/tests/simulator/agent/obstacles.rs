//! Asks whether a node may go. The overlay is not simulated, so its reports of broken links come from the true network.

use std::sync::Arc;

use api::skein_v1::obstacles::{Absence, BrokenLinks, Operation};
use api::typed::Node;
use control::health::Health;
use control::obstacles::{Member, NodeObservations, Observations, Survey};

use super::Agent;
use super::store::ReadSource;
use crate::bug::Bug;
use crate::objects::{self, node_name};

impl Agent {
    /// False also without a quorum.
    pub async fn permits(&self, operation: Operation, node: &str) -> bool {
        let Some(view) = self.read(ReadSource::Memory).await else { return false };

        let mut observations = Observations { broken_links: self.broken_links(), ..Observations::default() };
        for id in objects::members(&view) {
            let name = node_name(id);
            let is_silent = id != self.id && self.request(id, async |_| ()).await.is_none();
            let is_stale =
                objects::get(&view, Node::KIND, &name).is_some_and(|node| Health::of(&node) == Health::Stale);

            if is_silent {
                observations.unavailable.insert(name.clone(), Absence::Silent);
            } else if is_stale {
                observations.unavailable.insert(name.clone(), Absence::CannotWrite);
            }
            observations.members.push(Member { name, id, may_vote: true });
        }

        let list = |kind: &api::Kind| objects::list(&view, kind).into_iter().map(Arc::new).collect();
        let survey = Survey::new(operation, &view, &list, observations, self.agreed_time());

        // Every flag is given that does not name the quorum.
        let obstacles = survey.obstacles(node, &NodeObservations::default());
        !obstacles
            .iter()
            .any(|obstacle| obstacle.kind.ends_quorum() && operation.is_stopped_by(obstacle.kind))
    }

    fn broken_links(&self) -> BrokenLinks {
        if self.world.has(Bug::IgnoredLinks) {
            return BrokenLinks::new();
        }

        let network = self.world.network.borrow();
        network.broken_links.iter().map(|(from, to)| (node_name(*from), node_name(*to))).collect()
    }
}
