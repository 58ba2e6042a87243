//! Plans the rolling update of a DaemonSet from a summary of each node's pods.
//!
//! Old pods that are unavailable are replaced immediately, the others within the update's limits.

/// Whether a node's pods of the current and of an older revision are available; `None` if there is no such pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeState {
    pub new: Option<bool>,
    pub old: Option<bool>,
}

/// How many nodes may have two pods, or no available pod, because of an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub surge: usize,
    pub unavailable: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    CreateNew,
    DeleteOld,
}

/// The next actions, each with the index of its node.
pub fn next_actions(states: &[NodeState], bounds: Bounds) -> Vec<(usize, Action)> {
    let uses_surge = bounds.surge > 0;
    let action = if uses_surge { Action::CreateNew } else { Action::DeleteOld };

    let is_in_progress = |state: &&NodeState| match state.new {
        Some(is_available) => !is_available && (state.old.is_some() || !uses_surge),
        None => state.old.is_none() && !uses_surge,
    };
    let in_progress = states.iter().filter(is_in_progress).count();
    let limit = if uses_surge { bounds.surge } else { bounds.unavailable };
    let mut allowance = limit.saturating_sub(in_progress);

    let mut actions = Vec::new();
    for (index, state) in states.iter().enumerate() {
        match (state.new, state.old) {
            (None, Some(false)) => actions.push((index, action)),
            (None, Some(true)) if allowance > 0 => {
                allowance -= 1;
                actions.push((index, action));
            }
            (Some(is_available), Some(_)) if is_available || !uses_surge => {
                actions.push((index, Action::DeleteOld))
            }
            _ => {}
        }
    }

    actions
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One token for each node: `n` new pod, `o` old pod, capitals are available, `-` none. In the result, `+` creates a new pod and
    /// `x` deletes the old one.
    fn actions(nodes: &str, surge: usize, unavailable: usize) -> String {
        let availability = |word: &str, letter: char| {
            if word.contains(letter.to_ascii_uppercase()) {
                Some(true)
            } else if word.contains(letter) {
                Some(false)
            } else {
                None
            }
        };

        let states: Vec<NodeState> = nodes
            .split(' ')
            .map(|word| NodeState { new: availability(word, 'n'), old: availability(word, 'o') })
            .collect();
        let actions = next_actions(&states, Bounds { surge, unavailable });
        let word = |index| match actions.iter().find(|(node, _)| *node == index) {
            Some((_, Action::CreateNew)) => "+",
            Some((_, Action::DeleteOld)) => "x",
            None => ".",
        };

        (0..states.len()).map(word).collect()
    }

    #[test]
    fn update_without_surge_obeys_max_unavailable() {
        for (nodes, unavailable, expected) in [
            ("O O O", 1, "x.."),
            ("O O O", 2, "xx."),
            ("- O O", 1, "..."),
            ("n O O", 1, "..."),
            ("N O O", 1, ".x."),
            ("n O o", 1, "..x"),
            ("N NO N", 1, ".x."),
        ] {
            assert_eq!(actions(nodes, 0, unavailable), expected, "{nodes}");
        }
    }

    #[test]
    fn update_with_surge_creates_the_new_pod_first() {
        for (nodes, surge, expected) in [
            ("O O O", 1, "+.."),
            ("nO O O", 1, "..."),
            ("NO O O", 1, "x+."),
            ("nO O o", 1, "..+"),
            ("- O N", 2, ".+."),
        ] {
            assert_eq!(actions(nodes, surge, 0), expected, "{nodes}");
        }
    }
}
