//! The order in which a StatefulSet's pods are created, deleted and updated.
//!
//! Works on a summary of each pod's state, and never creates a pod while the previous one of that name
//! exists.

/// The state of the pod of one ordinal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Absent,
    /// Being deleted, or on a lost node. It must be gone before it can be replaced.
    Terminating,
    /// On a lost node, and kept only until its replacement can be created. It does not hold up the repair of others.
    Lost,
    Terminated,
    Unready,
    /// Ready for less than `minReadySeconds`.
    Ready,
    Available,
}

/// An ordinal at which the set has or needs a pod.
#[derive(Debug, Clone, Copy)]
pub struct Slot {
    pub ordinal: i64,
    pub state: State,
    pub is_desired: bool,
    /// Its pod has a different revision than a new pod would get.
    pub is_stale: bool,
    /// An update may delete its pod even if that is available.
    pub may_update: bool,
    /// Its pod has worked with the revision from before the update, so it may only be busy while it is unready.
    pub is_established: bool,
}

/// The settings from `podManagementPolicy` and `maxUnavailable`.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    pub is_ordered: bool,
    pub max_unavailable: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Create(i64),
    Delete(i64),
}

/// The next actions. `slots` is sorted by ordinal. Later actions are planned once these are done.
pub fn next_actions(slots: &[Slot], rules: Rules) -> Vec<Action> {
    let (desired_slots, surplus_slots): (Vec<Slot>, Vec<Slot>) =
        slots.iter().partition(|slot| slot.is_desired);
    let first_unavailable = desired_slots.iter().position(|slot| slot.state != State::Available);

    // With `OrderedReady`, ordinals after the first unavailable pod are not considered.
    let considered_slots = match first_unavailable {
        Some(index) if rules.is_ordered => &desired_slots[..=index],
        _ => &desired_slots[..],
    };
    let steps =
        [create_missing(considered_slots), replace_unready_stale(considered_slots, &desired_slots, rules)];

    if let Some(actions) = steps.into_iter().find(|actions| !actions.is_empty()) {
        return actions;
    }
    if rules.is_ordered && first_unavailable.is_some() {
        return Vec::new();
    }

    // Scale down from the highest ordinal. With `OrderedReady`, one pod goes at a time.
    let deletable = surplus_slots.iter().rev().filter(|slot| slot.state != State::Terminating);
    let mut actions: Vec<Action> = deletable.map(|slot| Action::Delete(slot.ordinal)).collect();
    if rules.is_ordered && !surplus_slots.is_empty() {
        let any_terminating = surplus_slots.iter().any(|slot| slot.state == State::Terminating);
        // An unready pod is removed only if no lower ordinal is unready too.
        let mut unready = surplus_slots.iter().rev().map(|slot| slot.state == State::Unready);
        let is_blocked = unready.next() == Some(true) && unready.any(|is_unready| is_unready);
        actions.truncate(usize::from(!any_terminating && !is_blocked));
        return actions;
    }

    actions.extend(rolling_update(&desired_slots, rules));
    actions
}

/// Creates missing pods and deletes terminated ones.
fn create_missing(considered: &[Slot]) -> Vec<Action> {
    let actions = considered.iter().filter_map(|slot| match slot.state {
        State::Absent => Some(Action::Create(slot.ordinal)),
        State::Terminated => Some(Action::Delete(slot.ordinal)),
        _ => None,
    });
    actions.collect()
}

/// Replaces outdated pods that are not ready, because they might never become ready. An established pod is
/// not replaced out of order, and with `OrderedReady` the update waits for it.
fn replace_unready_stale(considered: &[Slot], desired: &[Slot], rules: Rules) -> Vec<Action> {
    let next_in_order = desired.iter().rfind(|slot| slot.may_update).map(|slot| slot.ordinal);
    let is_broken = |slot: &&Slot| {
        let is_due = !rules.is_ordered && next_in_order == Some(slot.ordinal);
        slot.state == State::Unready && slot.is_stale && (is_due || !slot.is_established)
    };
    let is_being_replaced = |slot: &&Slot| match slot.state {
        State::Terminating => true,
        State::Unready | State::Ready => !slot.is_stale,
        _ => false,
    };

    let allowance = rules.max_unavailable.saturating_sub(desired.iter().filter(is_being_replaced).count());
    considered.iter().filter(is_broken).take(allowance).map(|slot| Action::Delete(slot.ordinal)).collect()
}

/// Deletes outdated pods from the highest ordinal down.
fn rolling_update(desired: &[Slot], rules: Rules) -> Vec<Action> {
    let unavailable = desired.iter().filter(|slot| slot.state != State::Available).count();
    let outdated_slots =
        desired.iter().rev().filter(|slot| slot.may_update && slot.state == State::Available);
    let allowance = rules.max_unavailable.saturating_sub(unavailable);
    outdated_slots.take(allowance).map(|slot| Action::Delete(slot.ordinal)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter for each ordinal: `-` absent, `l` terminating, `k` lost, `e` terminated, `u` unready, `r` ready, `a` available. Capitals
    /// are stale, and `B` is unready but established. Ordinals after `|` are removed by a scale-down.
    fn actions(slots: &str, is_ordered: bool, max_unavailable: usize) -> String {
        let desired = slots.find('|').unwrap_or(slots.len());
        let slots = slots.replace('|', "");
        let slots = slots.chars().enumerate().map(|(index, letter)| Slot {
            ordinal: index as i64,
            state: match letter.to_ascii_lowercase() {
                '-' => State::Absent,
                'l' => State::Terminating,
                'k' => State::Lost,
                'e' => State::Terminated,
                'u' | 'b' => State::Unready,
                'r' => State::Ready,
                _ => State::Available,
            },
            is_desired: index < desired,
            is_stale: letter.is_ascii_uppercase(),
            may_update: letter.is_ascii_uppercase(),
            is_established: letter == 'B',
        });

        let actions = next_actions(&slots.collect::<Vec<_>>(), Rules { is_ordered, max_unavailable });
        let words = actions.iter().map(|action| match action {
            Action::Create(ordinal) => format!("+{ordinal}"),
            Action::Delete(ordinal) => format!("-{ordinal}"),
        });

        words.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn ordered_pods_wait_for_lower_ordinals() {
        for (slots, expected) in [
            ("---", "+0"),
            ("u--", ""),
            ("r--", ""),
            ("a--", "+1"),
            ("ale", ""),
            ("aea", "-1"),
            ("a|aa", "-2"),
            ("a|al", ""),
            ("u|aa", ""),
            ("|au", "-1"),
            ("|uuu", ""),
            ("|uau", ""),
            ("|uua", "-2"),
            ("|u", "-0"),
            ("AAA", "-2"),
            ("AAl", ""),
            ("AAu", ""),
            ("AAa", "-1"),
            ("AA|a", "-2"),
        ] {
            assert_eq!(actions(slots, true, 1), expected, "{slots}");
        }
    }

    #[test]
    fn parallel_pods_wait_only_during_updates() {
        for (slots, max_unavailable, expected) in [
            ("---", 1, "+0 +1 +2"),
            ("u-e", 1, "+1 -2"),
            ("u|aal", 1, "-2 -1"),
            ("AAAA", 2, "-3 -2"),
            ("AAAl", 2, "-2"),
            ("AAAu", 1, ""),
        ] {
            assert_eq!(actions(slots, false, max_unavailable), expected, "{slots}");
        }
    }

    #[test]
    fn established_pod_is_not_replaced_out_of_order() {
        for (slots, is_ordered, expected) in [
            ("BAA", true, ""),
            ("AAB", true, ""),
            ("BAA", false, ""),
            ("BBB", false, "-2"),
            ("BBu", false, ""),
            ("BBa", false, "-1"),
        ] {
            assert_eq!(actions(slots, is_ordered, 1), expected, "{slots}");
        }
    }

    #[test]
    fn stale_unready_pod_is_replaced() {
        for (slots, is_ordered, expected) in [
            ("U--", true, "-0"),
            ("aaU", true, "-2"),
            ("aUU", true, "-1"),
            ("alU", true, ""),
            ("auU", true, ""),
            ("Uak", true, "-0"),
            ("UUU", false, "-0"),
            ("uUU", false, ""),
            ("RAA", true, ""),
        ] {
            assert_eq!(actions(slots, is_ordered, 1), expected, "{slots}");
        }
    }
}
