//! Carries out the plan for the machines: installs them, creates the cluster, joins the others and applies the settings.
//!
//! The recovery key exists only in one response. So the first machine is marked before it creates the cluster, and
//! unmarked once the key is on the operator's disk. An apply that finds the mark generates and saves a new key.

use std::path::Path;
use std::time::Duration;

use api::skein_v1::{Endpoint, InitRequest, JoinRequest, JoinToken, RecoveryKey};
use futures_util::{StreamExt, stream};
use serde_json::Value;

use super::changes::Change;
use super::file::ClusterFile;
use super::local_files::{self, KeyFile};
use super::machines::{Plan, Preparation, Step};
use super::model::{Document, Machine};
use super::packages::Package;
use super::settings;
use super::survey::{self, MAX_CONCURRENT_MACHINES, Survey};
use crate::client::{Client, escape};
use crate::commands::CommandError;
use crate::commands::cluster::{ClusterStatus, SetupResponse, doctor, require_witness_support, tokens};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const AGENT_TIMEOUT: Duration = Duration::from_mins(2);
const READY_TIMEOUT: Duration = Duration::from_mins(5);
const VOTERS_TIMEOUT: Duration = Duration::from_mins(1);

pub struct Installation<'a> {
    pub file: &'a ClusterFile,
    pub survey: &'a Survey<'a>,
    pub plan: &'a Plan,
    pub packages: &'a [Package],
    pub recovery_key: Option<&'a Path>,
    pub replaces_recovery_key: bool,
}

impl Installation<'_> {
    fn needs_recovery_key(&self) -> bool {
        self.plan.cluster.is_none() || !self.plan.unfinished.is_empty() || self.replaces_recovery_key
    }

    fn key_file(&self) -> KeyFile<'_> {
        KeyFile { chosen: self.recovery_key, kubeconfig: &self.survey.kubeconfig.path }
    }

    /// The machines that become nodes.
    fn newcomers(&self) -> Vec<(usize, Preparation)> {
        let newcomers = self.plan.steps.iter().enumerate().filter_map(|(index, step)| match step {
            Step::Init(preparation) | Step::Join(preparation) => Some((index, *preparation)),
            Step::Keep | Step::Skip => None,
        });

        newcomers.collect()
    }

    pub fn is_complete(&self) -> bool {
        self.newcomers().is_empty() && !self.needs_recovery_key() && self.survey.kubeconfig.has_context()
    }

    pub fn check_local_files(&self) -> Result<(), CommandError> {
        if self.needs_recovery_key() {
            self.key_file().check(self.plan.cluster.as_deref())?;
        }

        let kubeconfig = &self.survey.kubeconfig;
        if kubeconfig.has_context() { Ok(()) } else { local_files::check_writable(&kubeconfig.path) }
    }

    /// `changes` are planned again if the cluster is new.
    pub async fn run(&self, mut changes: Vec<Change>) -> Result<(), CommandError> {
        self.prepare_all().await?;

        let gateway = self.plan.gateway;
        let client = self.survey.session(gateway)?.client();
        if let Some(cluster) = &self.plan.cluster {
            self.finish_creation(&client, cluster).await?;
        } else {
            self.create(&client).await.map_err(|error| self.survey.failure(gateway, &error))?;
            changes = settings::plan(self.file, Some(&client)).await?;
        }

        let old_entry = survey::kubeconfig_entry(&client).await?;
        let result = self.join_and_configure(&client, changes).await;

        // Also after a failure, which may have followed a join or a new API address.
        if let Ok(new_entry) = survey::kubeconfig_entry(&client).await {
            self.survey.kubeconfig.update_servers(&old_entry, &new_entry)?;
        }
        result
    }

    async fn join_and_configure(&self, client: &Client, changes: Vec<Change>) -> Result<(), CommandError> {
        let (early, late) = changes.into_iter().partition(|change| change.precedes_joins);
        settings::apply(client, early).await?;

        for (index, step) in self.plan.steps.iter().enumerate() {
            if let Step::Join(_) = step {
                self.join(client, index).await.map_err(|error| self.survey.failure(index, &error))?;
            }
        }

        if !self.newcomers().is_empty() {
            self.wait_for_nodes(client).await?;
        }
        settings::apply(client, late).await
    }

    /// One machine's failure does not interrupt the others.
    async fn prepare_all(&self) -> Result<(), CommandError> {
        let attempts = stream::iter(self.newcomers()).map(|(index, preparation)| async move {
            self.prepare(index, preparation)
                .await
                .err()
                .map(|error| self.survey.failure(index, &error).to_string())
        });
        let results: Vec<_> = attempts.buffer_unordered(MAX_CONCURRENT_MACHINES).collect().await;

        let errors: Vec<String> = results.into_iter().flatten().collect();
        if errors.is_empty() { Ok(()) } else { Err(CommandError::Failed(errors.join("\n"))) }
    }

    async fn prepare(&self, index: usize, preparation: Preparation) -> Result<(), CommandError> {
        let session = self.survey.session(index)?;
        match preparation {
            Preparation::None => return Ok(()),
            Preparation::StartAgent => {
                self.survey.report(index, "starting the agent");
                session.start_agent().await?;
            }
            Preparation::Install(package) => {
                self.survey.report(index, &format!("installing {}", self.packages[package].name));
                session.install(&self.packages[package]).await?;
                // A package that is installed again leaves a disabled service alone.
                session.start_agent().await?;
            }
        }

        let client = session.client();
        match poll(AGENT_TIMEOUT, async || survey::membership(&client).await.ok()).await {
            Some(None) => Ok(()),
            // Starting the service may have mounted its data directory.
            Some(Some(status)) => {
                Err(CommandError::Failed(format!("it belongs to cluster {}", status.cluster)))
            }
            None => {
                Err(CommandError::Timeout("its agent does not start: see 'journalctl -u skein' on it".into()))
            }
        }
    }

    async fn create(&self, client: &Client) -> Result<(), CommandError> {
        // Without all locks, another apply may have created a cluster since the survey.
        for (index, _) in self.newcomers() {
            self.survey.session(index)?;
        }

        let index = self.plan.gateway;
        let session = self.survey.session(index)?;
        self.survey.report(index, "creating the cluster");
        session.set_creating(true).await?;

        let request = init_request(self.survey.document, self.survey.machine(index));
        let result = client.post::<SetupResponse>(&Endpoint::Init.path(), &request).await;
        if result.as_ref().is_err_and(|error| error.code() == Some(400)) && !self.survey.was_creating(index) {
            session.set_creating(false).await?;
        }

        let response = result?;
        self.report_setup(index, &format!("created cluster {}", response.cluster), &response);
        let saved = self.save_recovery_key(&response.cluster, &response.recovery_key);
        revoke(client, &response.token).await;
        saved?;

        self.save_kubeconfig(client).await?;
        Ok(session.set_creating(false).await?)
    }

    async fn finish_creation(&self, client: &Client, cluster: &str) -> Result<(), CommandError> {
        if !self.plan.unfinished.is_empty() {
            output::warn(
                "an earlier apply was interrupted while it created the cluster: replacing the recovery key",
            );
        } else if !self.survey.kubeconfig.has_context() {
            self.advise_on_lost_files(cluster);
        }

        if self.needs_recovery_key() {
            let RecoveryKey { recovery_key } = client.post(&Endpoint::CreateRecoveryKey.path(), &()).await?;
            self.save_recovery_key(cluster, &recovery_key)?;
        }

        self.save_kubeconfig(client).await?;
        for index in &self.plan.unfinished {
            self.survey.session(*index)?.set_creating(false).await?;
        }

        Ok(())
    }

    /// A computer without the cluster's context may replace one that was lost.
    fn advise_on_lost_files(&self, cluster: &str) {
        output::warn(
            "this issues another credential, and the earlier ones stay valid. If a kubeconfig was lost, find it with 'skein credential ls', and revoke it",
        );

        if !self.replaces_recovery_key && !self.key_file().exists(cluster) {
            output::warn(
                "this computer lacks the cluster's recovery key. If that was lost, or others may have it, add --new-recovery-key",
            );
        }
    }

    fn save_recovery_key(&self, cluster: &str, key: &str) -> Result<(), CommandError> {
        let path = self.key_file().save(cluster, key)?;
        println!("Saved the recovery key in {}. Keep a copy in a safe place.", path.display());
        Ok(())
    }

    async fn save_kubeconfig(&self, client: &Client) -> Result<(), CommandError> {
        let Survey { kubeconfig, document, .. } = self.survey;
        if !kubeconfig.has_context() {
            let path = Endpoint::Kubeconfig.with_query(&format!("requestedBy={}", escape(&requester())));
            kubeconfig.merge(client.get(&path).await?)?;
            println!(
                "Updated {}: the current context is now {:?}.",
                kubeconfig.path.display(),
                document.context_name()
            );
        }

        Ok(())
    }

    async fn join(&self, client: &Client, index: usize) -> Result<(), CommandError> {
        let machine = self.survey.machine(index);
        let session = self.survey.session(index)?;
        if self.survey.was_creating(index) {
            session.set_creating(false).await?;
        }

        if machine.is_witness() {
            require_witness_support(&session.client()).await?;
        }
        let status: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await?;

        // Unlike the request's flag, the token's works with members of every release.
        let path = Endpoint::CreateJoinToken.with_query(&format!("noVoter={}", !machine.may_vote()));
        let JoinToken { address, token } = client.post(&path, &()).await?;
        let request = JoinRequest {
            address,
            token,
            name: Some(machine.name.to_string()),
            advertise_address: machine.advertise_address.map(Into::into),
            node_address: machine.selector(),
            no_voter: false,
            witness: machine.is_witness(),
            timeout_factor: Some(status.timeout_factor),
        };

        self.survey.report(index, "joining");
        let result = session.client().post(&Endpoint::Join.path(), &request).await;
        revoke(client, &request.token).await;

        self.report_setup(index, "joined", &result?);
        Ok(())
    }

    fn report_setup(&self, index: usize, outcome: &str, response: &SetupResponse) {
        let address = response.node_address.as_ref().map_or(response.address.clone(), ToString::to_string);
        self.survey.report(index, &format!("{outcome}, with {address}"));

        for warning in &response.warnings {
            output::warn(&format!("{}: {warning}", response.name));
        }
    }

    async fn wait_for_nodes(&self, client: &Client) -> Result<(), CommandError> {
        for (index, _) in self.newcomers() {
            let name = &self.survey.machine(index).name;
            let path = format!("/api/v1/nodes/{name}");
            if poll(READY_TIMEOUT, async || client.poll(&path).await.ok().filter(is_ready)).await.is_none() {
                return Err(self.survey.failure(
                    index,
                    &format!("it has joined, but is not ready: see 'skein why node/{name}'"),
                ));
            }

            self.survey.report(index, "ready");
        }

        let path = Endpoint::ClusterStatus.path();
        let has_voters = |status: &ClusterStatus| status.voters.len() >= status.voters_wanted;
        if poll(VOTERS_TIMEOUT, async || client.fetch(&path).await.ok().filter(has_voters)).await.is_none() {
            output::warn("the cluster has fewer voters than it should: see 'skein cluster status'");
        }

        doctor::warn_after_joining(client).await;
        Ok(())
    }
}

fn init_request(document: &Document, machine: &Machine) -> InitRequest {
    let network = document.network.clone().unwrap_or_default();
    let settings = document.settings();

    InitRequest {
        name: Some(machine.name.to_string()),
        pod_cidr: network.pod_cidr,
        service_cidr: network.service_cidr,
        vxlan_port: network.vxlan_port.map(|port| port.0),
        advertise_address: machine.advertise_address.map(Into::into),
        timeout_factor: settings.timeout_factor.map(|factor| factor.0.into()),
        // A port can be chosen only by the later request.
        encrypt: settings.encryption.is_some_and(|setting| setting.enabled && setting.port.is_none()),
        node_address: machine.selector(),
    }
}

/// This computer's user and name, which tell its credential from others.
fn requester() -> String {
    let user = std::env::var("USER").unwrap_or_default();
    let host = std::process::Command::new("uname").arg("-n").output().map(|output| output.stdout);

    format!("{user}@{}", String::from_utf8_lossy(&host.unwrap_or_default()).trim())
}

async fn revoke(client: &Client, token: &str) {
    let Some(id) = tokens::id_of(token) else { return };
    if let Err(error) = client.delete::<Value>(&Endpoint::RevokeJoinToken(&id).path()).await {
        output::warn(&format!("cannot revoke the join token {id}, which expires in an hour: {error}"));
    }
}

fn is_ready(node: &Value) -> bool {
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// The first result of `attempt`, or `None` after the timeout.
async fn poll<T>(timeout: Duration, attempt: impl AsyncFn() -> Option<T>) -> Option<T> {
    let attempts = async {
        loop {
            if let Some(result) = attempt().await {
                return result;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    tokio::time::timeout(timeout, attempts).await.ok()
}
