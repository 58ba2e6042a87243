//! Decides which volumes of a node are saved together, and whether their pods are paused for that.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Volumes of one node, and the pods whose hooks run around them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    pub volumes: BTreeSet<String>,
    /// Their keys in the store.
    pub pods: BTreeSet<String>,
    pub pause: Option<Pause>,
    /// The volumes whose claims accept changes while they are read.
    pub may_change: BTreeSet<String>,
}

/// The volumes to copy as of one instant, and how long their pods may be paused for that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub limit: Duration,
    pub volumes: BTreeSet<String>,
}

/// What a claim's annotation says about pausing its pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PauseChoice {
    Unset,
    Off,
    AtMost(Duration),
}

impl PauseChoice {
    pub fn limit(self) -> Option<Duration> {
        match self {
            PauseChoice::AtMost(limit) => Some(limit),
            PauseChoice::Unset | PauseChoice::Off => None,
        }
    }
}

/// A volume to save. Pods go by their keys in the store.
pub struct Member {
    pub name: String,
    pub choice: PauseChoice,
    /// The pods that mount it, and have not ended.
    pub users: BTreeSet<String>,
    pub pods_with_hooks: BTreeSet<String>,
}

pub fn groups(members: &[Member], cluster_limit: Option<Duration>) -> Vec<Group> {
    let mut groups = Vec::new();
    for related in connected(members, |member| &member.users | &member.pods_with_hooks) {
        let pause = pause_of(&related, cluster_limit);
        if pause.is_some() || related.iter().all(|member| member.pods_with_hooks.is_empty()) {
            groups.push(group_of(related, pause));
        } else {
            // A hook may lock a database, which must not wait for the volumes of other pods.
            let parts = connected(related, |member| member.pods_with_hooks.clone());
            groups.extend(parts.into_iter().map(|part| group_of(part, None)));
        }
    }

    groups
}

/// Splits the volumes into sets that share none of these pods.
fn connected<'a>(
    members: impl IntoIterator<Item = &'a Member>,
    pods_of: impl Fn(&Member) -> BTreeSet<String>,
) -> Vec<Vec<&'a Member>> {
    let mut sets = Vec::<(BTreeSet<String>, Vec<&Member>)>::new();
    for member in members {
        let own_pods = pods_of(member);
        let mut pods = own_pods.clone();
        let mut set = vec![member];

        for (other_pods, others) in sets.extract_if(.., |(other_pods, _)| !other_pods.is_disjoint(&own_pods))
        {
            pods.extend(other_pods);
            set.extend(others);
        }
        sets.push((pods, set));
    }

    sets.into_iter().map(|(_, set)| set).collect()
}

/// One claim turns the pause on for the other volumes of its pods, unless they decline. The shortest limit applies.
fn pause_of(members: &[&Member], cluster_limit: Option<Duration>) -> Option<Pause> {
    // A volume without pods needs no temporary copy.
    let candidates = members
        .iter()
        .copied()
        .filter(|member| member.choice != PauseChoice::Off && !member.users.is_empty());

    let mut limits = Vec::new();
    let mut volumes = BTreeSet::new();
    for related in connected(candidates, |member| member.users.clone()) {
        let claim_limit = related.iter().filter_map(|member| member.choice.limit()).min();
        if let Some(limit) = claim_limit.or(cluster_limit) {
            limits.push(limit);
            volumes.extend(related.iter().map(|member| member.name.clone()));
        }
    }

    Some(Pause { limit: limits.into_iter().min()?, volumes })
}

fn group_of(members: Vec<&Member>, pause: Option<Pause>) -> Group {
    let mut group = Group { pause, ..Group::default() };
    for member in members {
        if member.choice == PauseChoice::Off {
            group.may_change.insert(member.name.clone());
        }
        group.volumes.insert(member.name.clone());
        group.pods.extend(member.pods_with_hooks.iter().cloned());
    }

    group
}

#[cfg(test)]
mod tests {
    use super::PauseChoice::{Off, Unset};
    use super::*;

    fn at_most(seconds: u64) -> PauseChoice {
        PauseChoice::AtMost(Duration::from_secs(seconds))
    }

    /// Each volume has a letter for each of its pods, which is a capital if that has hooks.
    fn plan(cluster_seconds: Option<u64>, volumes: &[(&str, PauseChoice, &str)]) -> Vec<String> {
        let members = volumes.iter().map(|(name, choice, pods)| Member {
            name: name.to_string(),
            choice: *choice,
            users: pods.chars().map(String::from).collect(),
            pods_with_hooks: pods.matches(char::is_uppercase).map(String::from).collect(),
        });
        let describe = |group: Group| {
            let pause =
                group.pause.map(|pause| format!(": {} {:?}", String::from_iter(pause.volumes), pause.limit));
            String::from_iter(group.volumes) + &pause.unwrap_or_default()
        };

        let groups = groups(&members.collect::<Vec<_>>(), cluster_seconds.map(Duration::from_secs));
        let mut lines: Vec<String> = groups.into_iter().map(describe).collect();
        lines.sort();
        lines
    }

    #[test]
    fn nothing_is_paused_unless_somebody_asks() {
        assert_eq!(plan(None, &[("a", Unset, "p"), ("b", Unset, "p"), ("c", Unset, "q")]), ["ab", "c"]);
    }

    #[test]
    fn one_claim_pauses_its_pod_once_for_all_volumes_that_do_not_decline() {
        let volumes = [("a", at_most(5), "p"), ("b", Unset, "p"), ("c", Off, "p"), ("d", Unset, "q")];
        assert_eq!(plan(None, &volumes), ["abc: ab 5s", "d"]);
        assert_eq!(plan(Some(2), &volumes), ["abc: ab 5s", "d: d 2s"]);
    }

    #[test]
    fn shared_volume_joins_its_pods_under_the_shortest_limit() {
        let volumes = [("a", at_most(5), "p"), ("b", at_most(3), "Q"), ("c", Unset, "pQ")];
        assert_eq!(plan(None, &volumes), ["abc: abc 3s"]);
    }

    #[test]
    fn declined_volume_does_not_pass_a_pause_on_to_other_pods() {
        let volumes = [("a", at_most(5), "p"), ("b", Off, "pq"), ("c", Unset, "q")];
        assert_eq!(plan(None, &volumes), ["abc: a 5s"]);
    }

    #[test]
    fn unused_and_declined_volumes_are_read_in_place() {
        assert_eq!(plan(Some(2), &[("a", at_most(5), ""), ("b", Off, "p")]), ["a", "b"]);
    }
}
