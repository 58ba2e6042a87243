//! Steps that maintain the cluster, and that no workload may notice.

use rand::Rng;

use super::User;
use crate::random_user::model::NODE_COUNT;
use crate::random_user::script::{Action, Expected};

/// The testbed has a limited number of names.
const MAX_ADDED_NODES: usize = 20;

pub fn rotate_keys(user: &mut User) -> Option<()> {
    user.script.run("skein cluster rotate");
    user.script.run_expecting("skein cluster rotate --finish", Expected::SuccessOr("no rotation"));
    Some(())
}

pub fn drain(user: &mut User) -> Option<()> {
    let node = user.choose(user.model.nodes.clone())?;

    user.script.run(format!("skein node drain {node} --timeout 5m"));
    user.script.run(format!("skein uncordon {node}"));
    Some(())
}

/// The node returns at once, or after its pods were replaced.
pub fn kill(user: &mut User) -> Option<()> {
    let node = user.choose(user.model.nodes.clone())?;
    user.script.push(Action::Fault(format!("kill {node}")));

    // The user's commands run on the first node.
    if node != user.model.nodes[0] && user.rng.random_bool(0.5) {
        user.script.run_expecting(
            format!("skein wait --timeout 1m --for condition=Ready=Unknown node/{node}"),
            Expected::Anything,
        );
    }

    user.script.push(Action::Fault(format!("start {node}")));
    Some(())
}

/// The first node stays, because it has the user's files and the backups.
pub fn replace(user: &mut User) -> Option<()> {
    if user.model.added_node_count == MAX_ADDED_NODES {
        return None;
    }

    let old_node = user.choose(user.model.nodes[1..].to_vec())?;
    user.model.added_node_count += 1;
    user.model.nodes.retain(|node| *node != old_node);
    user.model.nodes.push(format!("host{}", NODE_COUNT + user.model.added_node_count));

    user.script.push(Action::Fault("add".into()));
    user.script.run(format!("skein node drain {old_node} --move-volumes --timeout 10m"));
    user.script.push(Action::Fault(format!("remove {old_node}")));
    Some(())
}
