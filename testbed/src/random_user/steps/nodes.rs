//! Steps that maintain the cluster, and that no workload may notice.

use rand::RngExt;

use super::{User, bystanders};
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
    let node = user.choose(Vec::from_iter(user.model.nodes.iter().chain(&user.model.witness).cloned()))?;
    user.script.push(Action::Fault(format!("kill {node}")));

    // The user's commands run on the first node.
    if node != user.model.nodes[0] && user.rng.random_bool(0.5) {
        user.script.run_expecting(
            format!("skein wait --timeout 1m --for condition=Ready=Unknown node/{node}"),
            Expected::Anything,
        );
    }

    user.script.push(Action::Fault(format!("start {node}")));
    if node == user.model.nodes[0] {
        bystanders::after_boot_of_first_node(user);
    }
    Some(())
}

pub fn replace(user: &mut User) -> Option<()> {
    let new_node = next_name(user)?;
    user.script.push(Action::Fault("add".into()));

    retire(user)?;
    user.model.nodes.push(new_node);
    Some(())
}

/// Leaves two machines and a witness.
pub fn replace_by_witness(user: &mut User) -> Option<()> {
    if user.model.witness.is_some() {
        return None;
    }

    user.model.witness = Some(next_name(user)?);
    user.script.push(Action::AddWitness);
    retire(user)
}

fn next_name(user: &mut User) -> Option<String> {
    if user.model.added_node_count == MAX_ADDED_NODES {
        return None;
    }

    user.model.added_node_count += 1;
    Some(format!("host{}", NODE_COUNT + user.model.added_node_count))
}

/// The first node stays, because it has the user's files and the backups.
fn retire(user: &mut User) -> Option<()> {
    let node = user.choose(user.model.nodes[1..].to_vec())?;
    user.model.nodes.retain(|other| *other != node);

    user.script.run(format!("skein node drain {node} --move-volumes --timeout 10m"));
    user.script.push(Action::Fault(format!("remove {node}")));
    Some(())
}
