//! `skein cluster rotate`, and the part of `skein node rm --stolen` that replaces the keys.

use std::time::Duration;

use api::skein_v1::{
    Endpoint, MemberState, MemberStatus, Predating, RotationAccepted, RotationAction, RotationPhase,
    RotationRequest, RotationStatus,
};
use clap::Args;

use super::{ClusterStatus, authentication, member_table, print_recovery_key};
use crate::client::{Client, ClientError};
use crate::commands::CommandError;
use crate::commands::durations::seconds;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the removal of a stolen node waits for the others.
const DEFAULT_TIMEOUT_S: u64 = 120;

#[derive(Debug, Args)]
pub struct Rotate {
    /// Stop accepting the old keys. Kubeconfigs and tokens from before the rotation stop working.
    #[arg(long, group = "rotation_step")]
    finish: bool,
    /// Replace leaked keys and the recovery key at once, and revoke all credentials. Without --yes, only shows the plan.
    #[arg(long, group = "rotation_step")]
    compromised: bool,
    /// Show the phase, and what still depends on the old keys.
    #[arg(long, group = "rotation_step", conflicts_with = "timeout")]
    status: bool,
    /// Replace the compromised keys.
    #[arg(long, requires = "compromised", conflicts_with_all = ["finish", "status"])]
    yes: bool,
    /// How long to wait for the nodes, such as 30s or 5m; 0 does not wait. The rotation continues afterwards.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = seconds)]
    timeout: u64,
}

impl Rotate {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if self.compromised {
            confirm_replacement(client, None, self.yes).await?;
            let accepted = send(client, RotationAction::Replace).await?;
            return follow_replacement(client, accepted, self.timeout).await;
        }

        let before = fetch(client).await?;
        if self.status {
            println!("{}", summary(&before));
            print_details(client, &before).await;
            return Ok(());
        }

        if !self.finish {
            send(client, RotationAction::Start).await?;
            return wait(client, self.timeout).await;
        }

        send(client, RotationAction::Finish).await?;
        if let (Some(RotationPhase::Overlap), Some(predating)) = (before.phase, &before.predating) {
            print_ended(predating);
            print_shared_kubeconfig(client).await;
        }

        wait(client, self.timeout).await
    }
}

async fn fetch(client: &Client) -> Result<RotationStatus, CommandError> {
    Ok(client.fetch(&Endpoint::GetRotation.path()).await?)
}

async fn send(client: &Client, action: RotationAction) -> Result<RotationAccepted, CommandError> {
    Ok(client.post(&Endpoint::Rotate.path(), &RotationRequest { action }).await?)
}

/// Checks that the keys can be replaced, and shows who would get the new ones. Fails unless `is_confirmed`.
pub(super) async fn confirm_replacement(
    client: &Client,
    stolen_node: Option<&str>,
    is_confirmed: bool,
) -> Result<(), CommandError> {
    // This fails for a user or a cluster that cannot rotate, before any node is removed.
    client.fetch::<RotationStatus>(&Endpoint::GetRotation.path()).await.map_err(explain_no_quorum)?;

    let mut status: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await?;
    if let Some(name) = stolen_node {
        check_stolen_node(&status, name)?;
        status.members.retain(|member| member.name != name);
    }

    println!("These nodes can obtain the new keys:\n");
    output::print(&member_table(&status, None));
    println!();

    if is_confirmed {
        return Ok(());
    }

    Err(CommandError::Failed(
        "nothing was changed. First remove every node above that is not yours. Replacing the keys revokes all kubeconfigs, \
         service account tokens and join tokens, and replaces the recovery key. Pods keep running, but those that use the \
         API may need a restart. To proceed, add --yes"
            .into(),
    ))
}

fn explain_no_quorum(error: ClientError) -> CommandError {
    if error.code() != Some(503) {
        return error.into();
    }

    CommandError::Failed(format!(
        "{error}\nNothing was changed. If the quorum is lost for good, run 'skein cluster recover'. Then, once \
         'skein node ls' lists no stolen node, run 'skein cluster rotate --compromised'"
    ))
}

fn check_stolen_node(status: &ClusterStatus, name: &str) -> Result<(), CommandError> {
    if status.node == name {
        return Err(CommandError::Failed(format!(
            "this is \"{name}\", which must not see the new keys: run the command on another node"
        )));
    }

    if status.members.iter().all(|member| member.name != name) {
        return Err(CommandError::Failed(format!(
            "node \"{name}\" not found: check the name with 'skein node ls'. A stolen node that is still listed would get \
             the new keys, so run 'skein cluster rotate --compromised' only if it is not"
        )));
    }

    Ok(())
}

/// Replaces the keys after a stolen node's removal.
pub(super) async fn replace_after_removal(client: &Client) -> Result<(), CommandError> {
    let accepted = send(client, RotationAction::Replace).await.map_err(|error| {
        CommandError::Failed(format!(
            "the node was removed, but its keys may still work: {error}\nRun 'skein cluster rotate --compromised --yes'"
        ))
    })?;

    follow_replacement(client, accepted, DEFAULT_TIMEOUT_S).await
}

async fn follow_replacement(
    client: &Client,
    accepted: RotationAccepted,
    timeout_s: u64,
) -> Result<(), CommandError> {
    // It comes first, because the wait may be interrupted.
    if let Some(key) = accepted.recovery_key {
        print_recovery_key(&key);
        println!("Snapshots from before now need the previous recovery key.");
    }

    wait(client, timeout_s).await
}

/// Prints each phase until the rotation rests, and then what is left for the operator.
async fn wait(client: &Client, timeout_s: u64) -> Result<(), CommandError> {
    if timeout_s == 0 {
        println!("The rotation continues in the background: see 'skein cluster rotate --status'.");
        return Ok(());
    }

    let mut status = RotationStatus::default();
    let result = tokio::time::timeout(Duration::from_secs(timeout_s), poll(client, &mut status)).await;
    print_details(client, &status).await;

    result.map_err(|_| {
        CommandError::Failed(
            "timed out waiting for the nodes. The rotation continues: see 'skein cluster rotate --status'"
                .into(),
        )
    })
}

async fn poll(client: &Client, status: &mut RotationStatus) {
    loop {
        // The rotation survives an election or a restart of this node's agent.
        if let Ok(new_status) = fetch(client).await {
            if new_status.phase != status.phase {
                println!("{}", summary(&new_status));
            }
            *status = new_status;
        }

        if matches!(status.phase, Some(RotationPhase::Overlap | RotationPhase::Done)) {
            return;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn summary(status: &RotationStatus) -> &'static str {
    match (status.phase, status.compromised) {
        (None, _) => "The keys have never been rotated.",
        (Some(RotationPhase::Publish), _) => "Phase 1 of 3: publishing the new CA and token key.",
        (Some(RotationPhase::Renew), _) => {
            "Phase 2 of 3: renewing certificates and tokens, and encrypting Secrets again."
        }
        (Some(RotationPhase::Overlap), _) => "The new keys are in use, and the old ones are still accepted.",
        (Some(RotationPhase::Retire), false) => "Phase 3 of 3: dropping the old keys.",
        (Some(RotationPhase::Retire), true) => "Dropping the compromised keys, and encrypting Secrets again.",
        (Some(RotationPhase::Done), _) => "The rotation is complete: the old keys are no longer accepted.",
    }
}

async fn print_details(client: &Client, status: &RotationStatus) {
    print_list("Waiting for these nodes; see their agents' logs", &status.pending_nodes);
    print_list("Waiting for the ConfigMap kube-root-ca.crt in these namespaces", &status.pending_namespaces);

    if !status.absent_nodes.is_empty() {
        let cluster: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await.unwrap_or_default();
        output::warn(&skipped_nodes_warning(status, &cluster.members));
    }

    let Some(predating) = &status.predating else { return };
    if status.compromised {
        print_exposed(predating);
        print_shared_kubeconfig(client).await;
    } else {
        print_dependents(predating);
        print_shared_kubeconfig(client).await;
        println!("\nWhen nothing needs the old keys any more, run 'skein cluster rotate --finish'.");
    }
}

/// Names the nodes that no phase waits for, each with the reason and the remedy.
fn skipped_nodes_warning(status: &RotationStatus, members: &[MemberStatus]) -> String {
    let mut warning = String::from(if status.compromised {
        "these nodes were skipped, and trust the old keys and removed nodes until they catch up. Keep untrusted machines \
         away from them until then, or remove and reset them:"
    } else {
        "these nodes were skipped, and get the new keys when they catch up:"
    });

    for name in &status.absent_nodes {
        let member = members.iter().find(|member| member.name == *name);
        let reason = match member.map(|member| (&member.state, member.unfit_cause())) {
            Some((MemberState::Alive, Some(cause))) => format!("is unfit: {}", cause.message()),
            Some((MemberState::Alive, None)) | None => "is down or unfit: see 'skein cluster status'".into(),
            Some(_) => "is down or cut off: start it and its agent, or reconnect it".into(),
        };
        warning += &format!("\n  {name} {reason}");
    }

    warning
}

async fn print_shared_kubeconfig(client: &Client) {
    if authentication::has_provider(client).await {
        println!(
            "People who sign in with a provider need the new CA too: distribute the output of 'skein kubeconfig --oidc' again."
        );
    }
}

fn credential_lines(predating: &Predating) -> Vec<String> {
    let mut credentials: Vec<String> = predating
        .credentials
        .iter()
        .map(|credential| format!("{}  {}", credential.id, credential.user))
        .collect();
    if predating.legacy_credentials {
        credentials.push("legacy  skein-admin".into());
    }

    credentials
}

/// What will stop working without the old keys.
fn print_dependents(predating: &Predating) {
    print_list(
        "Credentials that end with the old keys; issue new ones with 'skein kubeconfig'",
        &credential_lines(predating),
    );
    print_list(
        "Secrets whose token is replaced when the old keys end; update its copies",
        &predating.token_secrets,
    );
    print_pods(predating);
    println!(
        "\nClients of the registry need the new CA: see 'skein registry trust' and 'skein registry ca'."
    );
}

/// What has stopped working with the end of the overlap.
fn print_ended(predating: &Predating) {
    print_list(
        "Credentials that no longer work; 'skein kubeconfig' issues new ones",
        &credential_lines(predating),
    );
    print_list(
        "Secrets whose old token no longer works; its copies need the new one",
        &predating.token_secrets,
    );
    print_list(
        "Pods that started with the old CA; those that read it only once have lost the API until they are restarted",
        &predating.pods,
    );
    println!(
        "\nClients of the registry that have only the old CA no longer connect: see 'skein registry trust' and 'skein registry ca'."
    );
}

/// What the holder of the old keys may know, and only the operator can change.
fn print_exposed(predating: &Predating) {
    // Neither a new revision nor a new ciphertext proves that a value is another.
    if !predating.secrets.is_empty() || !predating.password_users.is_empty() {
        println!(
            "\nSecrets and users are listed if they existed when the keys were replaced, even if you have changed them since."
        );
    }

    print_list("Secrets that were readable; change each at its source", &predating.secrets);
    print_list("Secrets that have a new token; update its copies", &predating.token_secrets);
    print_list("Users whose password hash was readable; change their passwords", &predating.password_users);
    print_list(
        "The backup repository, whose password and credentials were readable; backups fail until you configure a new one",
        predating.backup_repository.as_slice(),
    );
    print_list(
        "Receivers of notifications whose URL and token were readable; revoke these, then remove each receiver and add it again",
        &predating.notification_receivers,
    );
    print_list(
        "The heartbeat, whose URL was readable; revoke it, then turn the heartbeat off and set a new one",
        predating.heartbeat.as_slice(),
    );
    print_pods(predating);

    println!(
        "\nIssue new kubeconfigs with 'skein kubeconfig', and give clients of the registry the new CA with 'skein registry trust'.\n\
         If the old keys may have been used, check the audit logs, role bindings, webhooks and workloads for changes."
    );
}

fn print_pods(predating: &Predating) {
    print_list(
        "Pods that started with the old CA; restart those that use the API and read it only once",
        &predating.pods,
    );
}

fn print_list(title: &str, items: &[String]) {
    if items.is_empty() {
        return;
    }

    println!("\n{title}:");
    for item in items {
        println!("  {item}");
    }
}

#[cfg(test)]
mod tests {
    use api::fitness::Cause;

    use super::*;

    #[test]
    fn a_skipped_node_is_named_with_its_reason() {
        let member = |name: &str, state| MemberStatus {
            name: name.into(),
            state,
            unfit: Some(Cause::StoreFull.reason().into()),
            ..MemberStatus::default()
        };
        let members = [member("full", MemberState::Alive), member("off", MemberState::Dead)];
        let absent_nodes = vec!["full".into(), "off".into()];

        let warning = skipped_nodes_warning(&RotationStatus { absent_nodes, ..Default::default() }, &members);
        assert!(warning.contains("full is unfit: its store's disk is full"), "{warning}");
        assert!(warning.contains("off is down or cut off"), "{warning}");
    }
}
