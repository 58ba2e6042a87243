//! Connects to all machines of a document, and collects the facts for their plan. It changes none of them.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use api::skein_v1::{AuthenticationStatus, Endpoint};
use futures_util::{StreamExt, stream};
use serde_json::Value;
use tokio::time::timeout;

use super::local_files::Kubeconfig;
use super::machines::{self, Agent, Facts, Plan, Probe, Refusal, Roster, Step, System};
use super::model::{Document, Machine};
use super::packages::Package;
use super::ssh::{self, Session};
use crate::client::{Client, ClientError};
use crate::commands::CommandError;
use crate::commands::cluster::ClusterStatus;
use crate::output;

/// By default, sshd on a jump host drops connections beyond ten that are logging in.
pub const MAX_CONCURRENT_MACHINES: usize = 8;
const AGENT_TIMEOUT: Duration = Duration::from_secs(45);

pub struct Survey<'a> {
    pub document: &'a Document,
    pub kubeconfig: Kubeconfig,
    pub probes: Vec<Probe>,
    sessions: Vec<Option<Session>>,
}

impl<'a> Survey<'a> {
    pub async fn take(
        document: &'a Document,
        kubeconfig: Kubeconfig,
        options: ssh::Options<'_>,
    ) -> Survey<'a> {
        // Prompts must not overlap.
        let concurrency = if options.may_prompt { 1 } else { MAX_CONCURRENT_MACHINES };
        let results = stream::iter(document.machines()).map(|machine| probe(machine, &kubeconfig, options));
        let (probes, sessions) = results.buffered(concurrency).unzip().await;

        Survey { document, kubeconfig, probes, sessions }
    }

    pub fn facts<'b>(&'b self, packages: Option<&'b [Package]>, rejoin: &'b [String]) -> Facts<'b> {
        let is_name_taken = self.kubeconfig.is_name_taken();
        Facts { document: self.document, probes: &self.probes, packages, rejoin, is_name_taken }
    }

    pub fn plan(&self, packages: Option<&[Package]>, rejoin: &[String]) -> Result<Plan, CommandError> {
        let plan =
            machines::plan(&self.facts(packages, rejoin)).map_err(|refusals| refusal_error(&refusals))?;

        for (index, step) in plan.steps.iter().enumerate() {
            let reason = match (step, &self.probes[index]) {
                (Step::Skip, Probe::Unreachable(error)) => error.as_str(),
                (Step::Skip, _) => "its agent does not respond, or is older than 0.4.0",
                _ => continue,
            };
            output::warn(&format!("{} is a member, but was not checked: {reason}", self.machine(index).name));
        }

        Ok(plan)
    }

    pub fn machine(&self, index: usize) -> &'a Machine {
        &self.document.machines()[index]
    }

    /// Fails if the connection has ended, because the machine's lock ends with it.
    pub fn session(&self, index: usize) -> Result<&Session, CommandError> {
        let session = self.sessions[index].as_ref().filter(|session| session.is_open());
        session.ok_or_else(|| {
            CommandError::Failed(format!("lost the connection to {}", self.machine(index).name))
        })
    }

    /// `None` if the cluster does not exist yet.
    pub fn cluster_client(&self, plan: &Plan) -> Result<Option<Client>, CommandError> {
        let session = self.session(plan.gateway)?;
        Ok(plan.cluster.is_some().then(|| session.client()))
    }

    /// `None` if the machine is unreachable.
    pub fn system(&self, index: usize) -> Option<&System> {
        match &self.probes[index] {
            Probe::Reached(system, _) => Some(system),
            Probe::Unreachable(_) | Probe::Locked => None,
        }
    }

    /// Prints a line about a machine.
    pub fn report(&self, index: usize, progress: &str) {
        println!("{}: {progress}", self.machine(index).name);
    }

    pub fn failure(&self, index: usize, error: &dyn std::fmt::Display) -> CommandError {
        CommandError::Failed(format!("{}: {error}", self.machine(index).name))
    }

    pub fn was_creating(&self, index: usize) -> bool {
        self.system(index).is_some_and(|system| system.is_creating)
    }
}

pub fn refusal_error(refusals: &[Refusal]) -> CommandError {
    let lines: String = refusals.iter().map(|refusal| format!("\n  {refusal}")).collect();
    CommandError::Failed(format!("nothing was changed:{lines}"))
}

async fn probe(
    machine: &Machine,
    kubeconfig: &Kubeconfig,
    options: ssh::Options<'_>,
) -> (Probe, Option<Session>) {
    eprintln!("{}: checking", machine.name);
    let (session, system) = match Session::open(machine, options).await {
        Ok(Some(opened)) => opened,
        Ok(None) => return (Probe::Locked, None),
        Err(error) => return (Probe::Unreachable(error.to_string()), None),
    };

    let agent = if system.is_recent { ask_agent(&session.client(), kubeconfig).await } else { Agent::Silent };
    if machine.interface.is_some()
        && matches!(agent, Agent::Member { .. })
        && let Some(address) = node_address(&session.client()).await
        && let Some(interface) = system.other_interface(machine, address)
    {
        let name = &machine.name;
        output::warn(&format!(
            "node {name} keeps the interface {interface}: see 'skein node set-address --help'"
        ));
    }

    (Probe::Reached(Box::new(system), agent), Some(session))
}

async fn node_address(client: &Client) -> Option<Ipv4Addr> {
    let status = timeout(AGENT_TIMEOUT, membership(client)).await.ok()?.ok()??;
    let member = status.members.iter().find(|member| member.name == status.node)?;

    Some(*member.address.parse::<SocketAddrV4>().ok()?.ip())
}

async fn ask_agent(client: &Client, kubeconfig: &Kubeconfig) -> Agent {
    match timeout(AGENT_TIMEOUT, membership(client)).await {
        Ok(Ok(None)) => Agent::Unjoined,
        Ok(Ok(Some(ClusterStatus { cluster, node, members, .. }))) => {
            let id = members.into_iter().find(|member| member.name == node).map(|member| member.id);
            let roster = timeout(AGENT_TIMEOUT, roster(client, kubeconfig)).await;
            Agent::Member {
                cluster,
                name: node,
                id: id.unwrap_or_default(),
                roster: roster.ok().and_then(Result::ok),
            }
        }
        _ => Agent::Silent,
    }
}

/// `None` from an agent that is waiting for `skein init` or `skein join`.
pub async fn membership(client: &Client) -> Result<Option<ClusterStatus>, ClientError> {
    match client.get(&Endpoint::CheckUnjoined.path()).await {
        Ok(_) => Ok(None),
        Err(ClientError::Api { .. }) => client.fetch(&Endpoint::ClusterStatus.path()).await.map(Some),
        Err(error) => Err(error),
    }
}

async fn roster(client: &Client, kubeconfig: &Kubeconfig) -> Result<Roster, ClientError> {
    // The entry needs a quorum, so the status is current after it. A node that is removed meanwhile is in both lists.
    let is_in_kubeconfig = kubeconfig.describes(&kubeconfig_entry(client).await?);
    let status: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await?;
    let removed = client.fetch(&Endpoint::RemovedNodes.path()).await?;

    let members = status.members.into_iter().map(|member| (member.name, member.id)).collect();
    Ok(Roster { members, removed, is_in_kubeconfig })
}

/// The cluster as an entry of a kubeconfig's `clusters`. This issues no credential.
pub async fn kubeconfig_entry(client: &Client) -> Result<Value, ClientError> {
    Ok(client.fetch::<AuthenticationStatus>(&Endpoint::GetAuthentication.path()).await?.cluster)
}
