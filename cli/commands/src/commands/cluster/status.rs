//! `skein cluster status`: the cluster as one node sees it, and its problems.

use api::skein_v1::{ClusterReason, Endpoint, MemberStatus, Problems};
use serde_json::Value;

use super::{ClusterStatus, api_address, encryption, node, recovery};
use crate::client::{Client, decode};
use crate::commands::why::report;
use crate::commands::{CommandError, Output};
use crate::output;

const MAX_PROBLEMS: usize = 10;

pub async fn status(client: &Client, output: &Output) -> Result<(), CommandError> {
    let status = client.get(&Endpoint::ClusterStatus.path()).await?;
    // Printed undecoded, to include the fields of a newer agent.
    if let Some(format) = output.format {
        output::raw(&if format == output::Format::Yaml {
            output::yaml(&status)
        } else {
            output::json(&status)
        });
        return Ok(());
    }

    let status: ClusterStatus = decode(status)?;

    let ClusterStatus { objects, version, network, .. } = &status;
    println!("Cluster:   {}", status.cluster);
    println!("Leader:    {}", status.leader.as_deref().unwrap_or("none"));
    println!("Voters:    {}", status.voters.join(", "));
    println!(
        "Network:   pods {}, Services {}, VXLAN port {}",
        network.pod_cidr, network.service_cidr, network.vxlan_port
    );

    if let Some(encryption) = &status.encryption {
        println!("Traffic:   encryption {}", encryption::summary(encryption));
    }
    if status.timeout_factor > 1 {
        println!("Timeouts:  factor {}", status.timeout_factor);
    }
    if let Some(address) = status.api_address.as_ref().and_then(api_address::describe) {
        println!("API:       {address}");
    }
    if let Some(api) = status.api_address.as_ref().filter(|api| !api.names.is_empty()) {
        println!("TLS SANs:  {}", api.names.join(", "));
    }

    println!("Revision:  {}", status.revision);
    let [used_megabytes, allowed_megabytes] =
        [objects.bytes, objects.bytes_allowed].map(|bytes| bytes as f64 / f64::from(1 << 20));
    println!("Objects:   {}, {used_megabytes:.1} MB of {allowed_megabytes:.0}", objects.count);
    println!(
        "Version:   {} (this binary supports {} to {})",
        version.cluster, version.oldest, version.newest
    );
    print_notes(&status);
    // Without a leader, the notes have said what matters, and the rest may be outdated.
    if status.leader.is_some() {
        print_problems(client).await;
    }

    println!();
    output::print(&member_table(&status, None));
    Ok(())
}

/// Prints the entries of the list of problems that the notes have not covered.
async fn print_problems(client: &Client) {
    let list: Problems = match client.fetch(&Endpoint::AllProblems.path()).await {
        Ok(list) => list,
        // The user may not list the cluster's pods, or the agent has no such list.
        Err(error) if matches!(error.code(), Some(403 | 404)) => return,
        Err(error) => {
            return println!(
                "Note:      problems could not be listed: {}",
                output::one_line(&error.to_string())
            );
        }
    };

    // Failing workloads must not displace the cluster's own warnings.
    let mut problems = Vec::from_iter(&list.problems);
    problems.sort_by_key(|problem| !problem.object.namespace.is_empty());

    let mut lines = Vec::new();
    for problem in problems {
        // The notes name an unfit node, but not the workloads that it affects.
        let is_noted = |reason: &str| {
            problem.object.namespace.is_empty()
                && ClusterReason::from_name(reason).is_some_and(ClusterReason::is_noted_in_status)
        };

        if let Some(cause) = report::faults(problem).find(|cause| !is_noted(&cause.reason)) {
            lines.push(output::one_line(&format!("{}: {}", problem.object.path(), cause.message)));
        }
    }

    for line in lines.iter().take(MAX_PROBLEMS) {
        println!("Problem:   {line}");
    }
    if lines.len() > MAX_PROBLEMS {
        println!("Problem:   and {} more: see 'skein why -A'", lines.len() - MAX_PROBLEMS + list.omitted);
    }
}

/// Prints what needs the operator's attention, and the cluster's past recoveries.
fn print_notes(status: &ClusterStatus) {
    let version = &status.version;
    if !version.waits_for.is_empty() {
        println!(
            "Note:      the cluster version rises to {} once these nodes are upgraded: {}",
            version.newest,
            version.waits_for.join(", ")
        );
    }

    if let Some(advice) = &status.advice {
        println!("Note:      {advice}");
    }

    for member in &status.members {
        if let Some(cause) = member.unfit_cause() {
            println!("Note:      {} is unfit: {}", member.name, cause.message());
        }
        if let Some(failure) = &member.start_failure {
            println!("Note:      {} cannot start pods: {}", member.name, output::one_line(failure));
        }
    }

    for MemberStatus { name, .. } in status.members.iter().filter(|member| member.network_blocked) {
        println!(
            "Note:      a firewall on {name} drops pod traffic: 'skein doctor' prints the command that allows it"
        );
    }

    for MemberStatus { name, .. } in status.members.iter().filter(|member| member.peers_unreachable) {
        println!(
            "Note:      {name} cannot reach some nodes: see PeersUnreachable in 'skein describe node {name}'"
        );
    }

    for MemberStatus { name, clock_problem, .. } in &status.members {
        if let Some(problem) = clock_problem {
            println!("Note:      {name}: {}", output::one_line(problem));
        }
    }

    for wait in status.encryption.iter().flat_map(|encryption| &encryption.waits_for) {
        println!("Note:      encryption is waiting for {}: {}", wait.node, wait.reason);
    }

    if status.keyring.rotation.is_some() {
        println!("Note:      a key rotation is unfinished: see 'skein cluster rotate --status'");
    }

    if let Some(note) = &status.keyring.note {
        println!("Note:      {note}");
    }

    for note in status.access_control.iter().flat_map(|access| access.notes()) {
        println!("Note:      {note}");
    }

    for credential in &status.expiring_credentials {
        println!("Note:      {}", output::one_line(&credential.note));
    }

    for note in status.backups.iter().flat_map(|backups| &backups.notes) {
        println!("Note:      {note}");
    }

    for (note, _) in status.images.notes() {
        println!("Note:      {note}");
    }

    for volume in &status.unhealthy_volumes {
        let problems: String = volume.problems.iter().map(|problem| format!("; {problem}")).collect();
        println!("Volume:    {}: {}{}", volume.name, volume.status, output::one_line(&problems));
    }

    for recovery in &status.recoveries {
        println!("Recovered: {}", recovery::format_recovery(recovery));
    }

    if status.eviction_paused {
        println!(
            "Note:      eviction is paused because too many nodes failed at once: pods are not replaced until nodes return or you run 'skein node confirm-dead'"
        );
    }
}

/// The table of members. With the list of Nodes, it also shows the build that each one runs.
pub(super) fn member_table(status: &ClusterStatus, nodes: Option<&Value>) -> String {
    let mut headers = ["NAME", "STATE", "ROLE", "ADDRESS", "PODS"].map(String::from).to_vec();
    if nodes.is_some() {
        headers.extend(["VERSION", "COMMIT"].map(String::from));
    }

    let rows = status.members.iter().map(|member| {
        let mut state =
            format!("{}{}", member.state.as_str(), if member.disk_full { ", disk full" } else { "" });
        if let Some(reason) = &member.unfit {
            state += &format!(", unfit ({reason})");
        }
        if member.start_failure.is_some() {
            state += ", cannot start pods";
        }

        let role = format!("{}{}", member.role.as_str(), if member.witness { ", witness" } else { "" });
        let mut row = [member.name.as_str(), &state, &role, &member.address, &member.pod_cidr]
            .map(String::from)
            .to_vec();
        if let Some(nodes) = nodes {
            row.extend(node::build_of(nodes, &member.name));
        }

        row
    });

    output::layout(&headers, &rows.collect::<Vec<_>>())
}
