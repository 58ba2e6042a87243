//! Verifies which machines may be reset, and finds how far an earlier removal has got. No I/O.
//!
//! A node is forgotten before it is reset, so that a blank machine never has to be taken for a member.

use super::super::machines::{Agent, Facts, Probe, Refusal, Roster, System};

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Selection {
    /// The index of a machine.
    One(usize),
    All,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum State {
    Member,
    /// It has the data of a node that the cluster has removed, or of a cluster that is being dissolved.
    Former,
    Blank,
}

#[derive(Debug, PartialEq)]
pub struct Plan {
    /// A machine whose agent has a quorum. It is missing only if all machines leave.
    pub gateway: Option<usize>,
    pub cluster: Option<String>,
    /// The leaving machines, by their indexes.
    pub machines: Vec<(usize, State)>,
}

/// What is known about the file's cluster.
struct Cluster<'a> {
    id: Option<String>,
    roster: Option<&'a Roster>,
    /// All machines leave, and an earlier attempt has verified them.
    is_dissolving: bool,
}

pub fn plan(facts: &Facts<'_>, selection: Selection) -> Result<Plan, Vec<Refusal>> {
    facts.require_unlocked()?;

    let name_of = |index: usize| facts.document.machines()[index].name.to_string();
    let members = facts.members();
    let has_quorum = members.iter().any(|member| member.roster.is_some());
    let id = if has_quorum {
        Some(facts.identify(&members)?)
    } else {
        facts.document.id.as_ref().map(ToString::to_string)
    };

    let gateway = members.iter().find(|member| {
        Some(member.cluster) == id.as_ref()
            && member.roster.is_some()
            && selection != Selection::One(member.index)
    });
    if let Some(id) = &id
        && let Some(member) = members.first()
        && members.iter().all(|member| member.cluster != id)
    {
        return Err(vec![Refusal::OtherId(id.clone(), member.cluster.clone())]);
    }
    if let (Selection::One(index), None) = (selection, gateway) {
        return Err(vec![Refusal::NoOtherMember(name_of(index))]);
    }

    // No machine is reset before all are marked.
    let is_marked_or_blank = |probe: &Probe| match probe {
        Probe::Reached(system, _) => system.leaving.is_some() || !system.has_identity,
        Probe::Unreachable(_) | Probe::Locked => true,
    };
    let is_dissolving = selection == Selection::All && facts.probes.iter().all(is_marked_or_blank);
    let cluster = Cluster { id, roster: gateway.and_then(|member| member.roster), is_dissolving };

    let mut machines = Vec::new();
    let mut refusals = Vec::new();
    for (index, probe) in facts.probes.iter().enumerate() {
        if selection == Selection::All || selection == Selection::One(index) {
            match cluster.verify(name_of(index), probe) {
                Ok(state) => machines.push((index, state)),
                Err(refusal) => refusals.push(refusal),
            }
        }
    }

    if let (Selection::All, Some(roster)) = (selection, cluster.roster) {
        let is_listed =
            |name: &&String| facts.document.machines().iter().any(|machine| machine.name.0 == **name);
        refusals
            .extend(roster.members.keys().filter(|name| !is_listed(name)).cloned().map(Refusal::Unlisted));
    }

    if !refusals.is_empty() {
        return Err(refusals);
    }
    Ok(Plan { gateway: gateway.map(|member| member.index), cluster: cluster.id, machines })
}

impl Cluster<'_> {
    fn verify(&self, name: String, probe: &Probe) -> Result<State, Refusal> {
        let (system, agent) = match probe {
            Probe::Reached(system, agent) => (system, agent),
            Probe::Locked => return Err(Refusal::Locked(name)),
            Probe::Unreachable(error) => return Err(Refusal::Unverified(name, error.clone())),
        };
        let listed_id = self.roster.and_then(|roster| roster.members.get(&name));

        match agent {
            Agent::Member { cluster, name: own_name, id, .. } => {
                self.check_claim(&name, cluster, own_name)?;

                match listed_id {
                    Some(listed_id) if listed_id == id => Ok(State::Member),
                    Some(_) => Err(Refusal::OtherMachine(name)),
                    None if self.roster.is_some() || self.is_dissolving => Ok(State::Former),
                    None => Err(Refusal::NoQuorum(name)),
                }
            }
            _ if system.has_identity => self.verify_stopped(name, system, listed_id.is_some()),
            _ if listed_id.is_some() && !self.is_dissolving => Err(Refusal::OtherMachine(name)),
            _ => Ok(State::Blank),
        }
    }

    /// Only the mark of an earlier attempt tells whose data a machine without an agent has.
    fn verify_stopped(&self, name: String, system: &System, is_listed: bool) -> Result<State, Refusal> {
        let is_forgotten = self.roster.is_some() && !is_listed;

        match &system.leaving {
            Some((cluster, own_name)) if is_forgotten || self.is_dissolving => {
                self.check_claim(&name, cluster, own_name)?;
                Ok(State::Former)
            }
            _ => Err(Refusal::Unverified(name, "its agent does not respond: start it".into())),
        }
    }

    fn check_claim(&self, name: &str, cluster: &str, own_name: &str) -> Result<(), Refusal> {
        if self.id.as_ref().is_some_and(|id| id != cluster) {
            Err(Refusal::OtherCluster(name.into(), cluster.into()))
        } else if own_name != name {
            Err(Refusal::OtherName(name.into(), own_name.into()))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::file::parse;
    use super::super::super::machines::tests::probe;
    use super::*;

    /// `states` are those of the machines `a`, `b` and `c`, with `+` if one is marked. `members` has a letter for each node.
    fn decide(selection: Selection, states: &str, members: &str) -> String {
        let text = "apiVersion: skein.dev/v1\nkind: Cluster\nmachines: [{name: a}, {name: b}, {name: c}]";

        let mut probes = Vec::new();
        for (name, state) in ["a", "b", "c"].into_iter().zip(states.split(' ')) {
            let mut probe = probe(name, state.trim_end_matches('+'), members, &["kubeconfig"]);
            if let Probe::Reached(system, _) = &mut probe {
                system.leaving = state.ends_with('+').then(|| ("one".into(), name.into()));
            }
            probes.push(probe);
        }

        let document = parse(text).unwrap();
        let facts =
            Facts { document: &document, probes: &probes, packages: None, rejoin: &[], is_name_taken: true };
        let words: Vec<String> = match plan(&facts, selection) {
            Ok(plan) => plan.machines.iter().map(|(_, state)| format!("{state:?}")).collect(),
            Err(refusals) => {
                refusals.iter().map(|refusal| format!("{refusal:?}").split('(').take(1).collect()).collect()
            }
        };
        words.join(" ")
    }

    #[test]
    fn only_the_verified_machine_is_removed_and_each_step_resumes() {
        for (states, members, expected) in [
            ("member member member", "abc", "Member"),
            ("unreachable member member+", "abc", "Member"),
            ("member member isolated+", "ab", "Former"),
            ("member member stopped+", "ab", "Former"),
            ("member member reset", "ab", "Blank"),
            ("member member bare", "ab", "Blank"),
            ("member member foreign", "abc", "OtherCluster"),
            ("member member renamed", "abc", "OtherName"),
            ("member member predecessor", "abc", "OtherMachine"),
            ("member member bare", "abc", "OtherMachine"),
            ("member member stopped", "ab", "Unverified"),
            ("member member stopped+", "abc", "Unverified"),
            ("member member unreachable", "abc", "Unverified"),
            ("locked member member", "abc", "Locked"),
            ("bare bare member", "c", "NoOtherMember"),
            ("isolated stopped stopped+", "abc", "NoOtherMember"),
        ] {
            assert_eq!(decide(Selection::One(2), states, members), expected, "{states} in {members}");
        }
    }

    #[test]
    fn a_dissolution_needs_every_node_and_resumes_without_a_quorum() {
        for (states, members, expected) in [
            ("member member member", "abc", "Member Member Member"),
            ("member+ member member", "abc", "Member Member Member"),
            ("bare member+ member+", "abc", "Blank Member Member"),
            ("bare stopped+ isolated+", "abc", "Blank Former Former"),
            ("bare bare bare", "", "Blank Blank Blank"),
            ("bare member member", "abc", "OtherMachine"),
            ("member member member", "abcd", "Unlisted"),
            ("member member foreign", "abc", "OtherCluster"),
            ("bare stopped+ isolated", "abc", "Unverified NoQuorum"),
        ] {
            assert_eq!(decide(Selection::All, states, members), expected, "{states} in {members}");
        }
    }
}
