//! Decides from the facts about all machines whether a cluster is created, which machines join, or why none may. No I/O.
//!
//! Nothing records the progress of an apply: the next one finds it in these facts.

#[cfg(test)]
pub(super) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::model::{Document, Machine};
use super::packages::{Format, Package};

#[derive(Debug, Clone)]
pub enum Probe {
    /// With the error of ssh or sudo.
    Unreachable(String),
    Locked,
    Reached(Box<System>, Agent),
}

/// What a machine's shell reports.
#[derive(Debug, Clone, Default)]
pub struct System {
    /// As `uname -m` prints it.
    pub architecture: String,
    /// The packages that it can install. None without systemd.
    pub formats: Vec<Format>,
    /// With their interfaces. Empty if they are unknown.
    pub addresses: Vec<(String, Ipv4Addr)>,
    pub has_nft: bool,
    pub is_installed: bool,
    /// Whether the installed release has `skein cluster dial-stdio`.
    pub is_recent: bool,
    pub has_identity: bool,
    /// A join has begun, and can be repeated under the same name.
    pub is_joining: bool,
    /// An apply has begun to create a cluster here, and has not saved its recovery key and kubeconfig.
    pub is_creating: bool,
    /// Those that it has of the programs that some features need.
    pub programs: BTreeSet<String>,
    /// The format of the package that its package manager has installed.
    pub managed_by: Option<Format>,
    /// The checksum of the package from which an apply has installed its current binary.
    pub package: Option<String>,
    /// The cluster and the name under which a removal has verified its identity.
    pub leaving: Option<(String, String)>,
}

#[derive(Debug, Clone)]
pub enum Agent {
    /// Not installed, too old, stopped or hanging.
    Silent,
    Unjoined,
    /// `roster` is missing if no quorum has confirmed it.
    Member {
        cluster: String,
        name: String,
        /// Empty if its own list of members lacks it.
        id: String,
        roster: Option<Roster>,
    },
}

#[derive(Debug, Clone)]
pub struct Roster {
    /// The IDs by name.
    pub members: BTreeMap<String, String>,
    pub removed: BTreeSet<String>,
    /// Whether the kubeconfig has this cluster under the document's name.
    pub is_in_kubeconfig: bool,
}

pub struct Facts<'a> {
    pub document: &'a Document,
    /// One for each of its machines.
    pub probes: &'a [Probe],
    /// `None` for a preview, which needs none.
    pub packages: Option<&'a [Package]>,
    pub rejoin: &'a [String],
    /// Whether the kubeconfig uses the document's name for any cluster.
    pub is_name_taken: bool,
}

/// Machines and packages are named by their indexes.
#[derive(Debug, PartialEq)]
pub struct Plan {
    /// The machine whose agent gets the cluster's requests.
    pub gateway: usize,
    /// `None` if the gateway creates the cluster.
    pub cluster: Option<String>,
    /// The members whose creation of the cluster was interrupted.
    pub unfinished: Vec<usize>,
    pub steps: Vec<Step>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Keep,
    /// A member that cannot be checked.
    Skip,
    Init(Preparation),
    Join(Preparation),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Preparation {
    None,
    StartAgent,
    Install(usize),
}

/// The first field is the machine's name, if there is one.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "{0}: {1}\n    Check that 'ssh' reaches it and knows its host key, and that 'sudo' needs no password"
    )]
    Unreachable(String, String),
    #[error(
        "{0}: another 'skein cluster apply', 'remove' or 'uninstall' is working on it, or the file lists it twice"
    )]
    Locked(String),
    #[error(
        "{0}: it has a member's data, but its agent does not respond: start it, or run 'skein node reset' on it"
    )]
    SilentMember(String),
    #[error("{0}: it is a member with a release before 0.4.0: run 'skein upgrade' there, or use --no-ssh")]
    OldMember(String),
    #[error(
        "{0}: it belongs to another cluster, {1}: delete it from the file, or run 'skein node reset' on it"
    )]
    OtherCluster(String, String),
    #[error(
        "{0}: it already belongs to cluster {1}. If this file describes that cluster, add 'id: {1}' to it"
    )]
    UnknownCluster(String, String),
    #[error("{0}: it is a member under the name {1}: correct its name or its host in the file")]
    OtherName(String, String),
    #[error("{0}: its cluster has no quorum, or has removed it: see 'skein cluster status' on it")]
    NoQuorum(String),
    #[error("{0}: it was removed from the cluster: delete it from the file, or add --rejoin {0}")]
    Removed(String),
    #[error(
        "{0}: it was removed from the cluster: delete it from the file, or stop its agent, run 'skein node reset' on it and add --rejoin {0}"
    )]
    NotReset(String),
    #[error(
        "{0}: the cluster has a node of this name, but this machine lacks its data. If that is lost, run 'skein node rm {0}' and add --rejoin {0}"
    )]
    LostData(String),
    #[error("{0}: skein 0.4.0 or newer is not installed: name a package with --package")]
    NotInstalled(String),
    #[error("{0}: no package fits its architecture ({1}) and its package manager: add one with --package")]
    NoPackage(String, String),
    #[error("{0}: it does not run systemd: install skein there and start 'skein agent' yourself")]
    NoSystemd(String),
    #[error("{0}: it lacks the nft command, and has no apt, dnf or zypper: install nftables there")]
    NoNft(String),
    #[error("{0}: it lacks the address or interface in the file. It has {1}")]
    NoAddress(String, String),
    #[error("no listed machine is a member of cluster {0}: list one, or delete 'id' to create a new cluster")]
    ClusterNotFound(String),
    #[error(
        "the kubeconfig already has a cluster named {0}, and no listed machine is known to belong to it. To extend it, list one of its nodes. For another cluster, change 'name' in the file, or use another --kubeconfig. If the entry is outdated, delete it and its context"
    )]
    NameTaken(String),
    #[error("every machine has noVoter or witness: the first node of a cluster must be an ordinary one")]
    NoVoter,
    #[error(
        "{0}: {1}\n    Its identity cannot be verified. If it will not return, run 'skein node rm {0}' instead"
    )]
    Unverified(String, String),
    #[error(
        "{0}: this machine is not the cluster's node of that name: correct its host in the file. If that node has lost its data, run 'skein node rm {0}'"
    )]
    OtherMachine(String),
    #[error(
        "{0}: no other listed machine is a member with a quorum. To remove the last node, use 'skein cluster uninstall --all'"
    )]
    NoOtherMember(String),
    #[error("the file's id is {0}, but its machines belong to cluster {1}: check the id and the hosts")]
    OtherId(String, String),
    #[error("{0}: it is a node, but the file does not list it: add it, or remove it first")]
    Unlisted(String),
}

/// A machine whose agent belongs to a cluster.
#[derive(Clone, Copy)]
pub struct Member<'a> {
    pub index: usize,
    pub cluster: &'a String,
    pub roster: Option<&'a Roster>,
    is_creating: bool,
}

pub fn plan(facts: &Facts<'_>) -> Result<Plan, Vec<Refusal>> {
    facts.require_unlocked()?;

    let members = facts.members();
    if members.is_empty() {
        return facts.plan_creation();
    }

    let cluster = facts.identify(&members)?;
    let (own, foreign): (Vec<Member<'_>>, Vec<_>) =
        members.iter().partition(|member| *member.cluster == cluster);
    if !foreign.is_empty() {
        return Err(facts.refuse(&foreign, Refusal::OtherCluster));
    }

    let Some((gateway, roster)) = own.iter().find_map(|member| Some((member.index, member.roster?))) else {
        return Err(facts.refuse(&own, |name, _| Refusal::NoQuorum(name)));
    };
    if facts.is_name_taken && !roster.is_in_kubeconfig {
        return Err(vec![Refusal::NameTaken(facts.document.context_name().into())]);
    }

    let unfinished = own.iter().filter(|member| member.is_creating).map(|member| member.index).collect();
    Ok(Plan { gateway, cluster: Some(cluster), unfinished, steps: facts.steps(Some(roster))? })
}

impl Facts<'_> {
    /// The facts of the other machines may be about to change too.
    pub fn require_unlocked(&self) -> Result<(), Vec<Refusal>> {
        match self.probes.iter().position(|probe| matches!(probe, Probe::Locked)) {
            Some(index) => Err(vec![Refusal::Locked(self.document.machines()[index].name.to_string())]),
            None => Ok(()),
        }
    }

    pub fn members(&self) -> Vec<Member<'_>> {
        let members = self.probes.iter().enumerate().filter_map(|(index, probe)| match probe {
            Probe::Reached(system, Agent::Member { cluster, roster, .. }) => {
                Some(Member { index, cluster, roster: roster.as_ref(), is_creating: system.is_creating })
            }
            _ => None,
        });

        members.collect()
    }

    /// `refusal` gets each member's name and cluster.
    fn refuse(&self, members: &[Member<'_>], refusal: fn(String, String) -> Refusal) -> Vec<Refusal> {
        let name = |index: usize| self.document.machines()[index].name.to_string();
        members.iter().map(|member| refusal(name(member.index), member.cluster.clone())).collect()
    }

    /// The cluster that the document describes. That a listed machine belongs to one is not enough: a mistyped host
    /// would hand all other machines, and the secrets, to that cluster.
    pub fn identify(&self, members: &[Member<'_>]) -> Result<String, Vec<Refusal>> {
        if let Some(id) = &self.document.id {
            return Ok(id.to_string());
        }

        let confirmed = || members.iter().filter_map(|member| Some((member, member.roster?)));
        if confirmed().next().is_none() {
            return Err(self.refuse(members, |name, _| Refusal::NoQuorum(name)));
        }

        let has_all_machines =
            |cluster| members.iter().filter(|member| member.cluster == cluster).count() == self.probes.len();
        let known = confirmed()
            .find(|(_, roster)| roster.is_in_kubeconfig)
            .or_else(|| confirmed().find(|(member, roster)| member.is_creating && roster.members.len() == 1))
            .or_else(|| confirmed().find(|(member, _)| has_all_machines(member.cluster)));

        known
            .map(|(member, _)| member.cluster.clone())
            .ok_or_else(|| self.refuse(members, Refusal::UnknownCluster))
    }

    /// Every machine must have shown that it belongs to no cluster.
    fn plan_creation(&self) -> Result<Plan, Vec<Refusal>> {
        let mut steps = self.steps(None)?;
        if let Some(id) = &self.document.id {
            return Err(vec![Refusal::ClusterNotFound(id.to_string())]);
        }
        if self.is_name_taken {
            return Err(vec![Refusal::NameTaken(self.document.context_name().into())]);
        }

        // An interrupted creation may still be running, so it is repeated on the same machine.
        let may_create = |machine: &Machine| machine.may_vote() && !machine.is_witness();
        let voters = || (0..steps.len()).filter(|index| may_create(&self.document.machines()[*index]));
        let is_creating =
            |index: &usize| matches!(&self.probes[*index], Probe::Reached(system, _) if system.is_creating);
        let gateway = voters().find(is_creating).or(voters().next()).ok_or(vec![Refusal::NoVoter])?;

        if let Step::Join(preparation) = steps[gateway] {
            steps[gateway] = Step::Init(preparation);
        }
        Ok(Plan { gateway, cluster: None, unfinished: Vec::new(), steps })
    }

    fn steps(&self, roster: Option<&Roster>) -> Result<Vec<Step>, Vec<Refusal>> {
        let mut steps = Vec::new();
        let mut refusals = Vec::new();
        for (machine, probe) in self.document.machines().iter().zip(self.probes) {
            match self.step(machine, probe, roster) {
                Ok(step) => steps.push(step),
                Err(refusal) => refusals.push(refusal),
            }
        }

        if refusals.is_empty() { Ok(steps) } else { Err(refusals) }
    }

    fn step(&self, machine: &Machine, probe: &Probe, roster: Option<&Roster>) -> Result<Step, Refusal> {
        let name = machine.name.to_string();
        let is_member = roster.is_some_and(|roster| roster.members.contains_key(&name));
        let was_removed = !is_member && roster.is_some_and(|roster| roster.removed.contains(&name));
        let is_barred = was_removed && !self.rejoin.contains(&name);

        let (system, agent) = match probe {
            Probe::Reached(system, agent) => (system, agent),
            Probe::Locked => return Err(Refusal::Locked(name)),
            Probe::Unreachable(_) if is_member => return Ok(Step::Skip),
            Probe::Unreachable(_) if is_barred => return Err(Refusal::Removed(name)),
            Probe::Unreachable(error) => return Err(Refusal::Unreachable(name, error.clone())),
        };

        match agent {
            Agent::Member { name: other, .. } if *other != name => {
                Err(Refusal::OtherName(name, other.clone()))
            }
            Agent::Member { .. } if is_member => Ok(Step::Keep),
            Agent::Member { .. } => Err(Refusal::NotReset(name)),

            _ if system.has_identity && is_member => Ok(Step::Skip),
            _ if system.has_identity && was_removed => Err(Refusal::NotReset(name)),
            _ if system.has_identity && system.is_installed && !system.is_recent => {
                Err(Refusal::OldMember(name))
            }
            _ if system.has_identity => Err(Refusal::SilentMember(name)),

            _ if is_member && !system.is_joining => Err(Refusal::LostData(name)),
            _ if is_barred => Err(Refusal::Removed(name)),
            _ if !system.has_address_of(machine) => {
                Err(Refusal::NoAddress(name, system.describe_addresses()))
            }

            Agent::Unjoined => Ok(Step::Join(Preparation::None)),
            Agent::Silent => self.preparation(name, system).map(Step::Join),
        }
    }

    /// A package is preferred to what is there, because an installation may have been interrupted.
    fn preparation(&self, name: String, system: &System) -> Result<Preparation, Refusal> {
        if system.formats.is_empty() {
            return Err(Refusal::NoSystemd(name));
        }
        if !system.has_nft && system.formats == [Format::Tarball] {
            return Err(Refusal::NoNft(name));
        }

        match self.packages {
            None => Ok(Preparation::None),
            Some([]) if system.is_recent => Ok(Preparation::StartAgent),
            Some([]) => Err(Refusal::NotInstalled(name)),
            Some(packages) => {
                let find = |format: &Format| {
                    packages.iter().position(|file| file.fits(*format, &system.architecture))
                };
                let index = system.formats.iter().find_map(find);
                index.map(Preparation::Install).ok_or(Refusal::NoPackage(name, system.architecture.clone()))
            }
        }
    }
}

impl System {
    /// Reads the output of `ssh/probe.sh`.
    pub fn from_lines(lines: &[String]) -> System {
        let mut system = System::default();
        for fact in lines.iter().filter_map(|line| line.strip_prefix("skein: ")) {
            match fact.split([' ', '/']).collect::<Vec<_>>()[..] {
                ["architecture", name] => system.architecture = name.into(),
                ["format", extension] => system.formats.extend(Format::of(extension)),
                ["address", interface, address, ..] => {
                    system
                        .addresses
                        .extend(address.parse::<Ipv4Addr>().map(|address| (interface.to_string(), address)));
                }
                ["nft"] => system.has_nft = true,
                ["installed"] => system.is_installed = true,
                ["recent"] => system.is_recent = true,
                ["identity"] => system.has_identity = true,
                ["joining"] => system.is_joining = true,
                ["creating"] => system.is_creating = true,
                ["program", name] => system.programs.extend([name.into()]),
                ["managed", extension] => system.managed_by = Format::of(extension),
                ["package", checksum] => system.package = Some(checksum.into()),
                ["leaving", cluster, name] => system.leaving = Some((cluster.into(), name.into())),
                _ => {}
            }
        }

        system
    }

    fn has_address_of(&self, machine: &Machine) -> bool {
        let matches = |(interface, address): &(String, Ipv4Addr)| {
            machine.interface.as_ref().is_none_or(|wanted| wanted == interface)
                && machine.address.is_none_or(|wanted| wanted == *address)
        };

        self.addresses.is_empty() || self.addresses.iter().any(matches)
    }

    /// The interface that has a node's `address`, if the file names another.
    pub fn other_interface(&self, machine: &Machine, address: Ipv4Addr) -> Option<&str> {
        let wanted = machine.interface.as_ref()?;
        let (actual, _) = self.addresses.iter().find(|(_, own)| *own == address)?;

        (actual != wanted).then_some(actual.as_str())
    }

    fn describe_addresses(&self) -> String {
        let addresses = self.addresses.iter().map(|(interface, address)| format!("{address} on {interface}"));
        addresses.collect::<Vec<_>>().join(", ")
    }
}
