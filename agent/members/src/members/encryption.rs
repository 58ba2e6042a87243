//! The cluster's encryption setting and the nodes' reports in the store, and the leader's task that advances the
//! [`phases`] of a change.

pub mod phases;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};

use agent_cluster::clock::blocking;
use agent_cluster::identity::roster;
use agent_cluster::store::{self, Store, TransactionBuilder, read_json};
use agent_cores::timing;
use api::network::ClusterNetwork;
use api::skein_v1::{EncryptionStatus, EncryptionWait};
use raft_store::{Epoch, View};
use serde::{Deserialize, Serialize};
use tracing::info;

use phases::{Phase, Setting, Transport};

/// The key of the [`Setting`].
pub const SETTING_KEY: &str = "s/encryption";
/// The prefix of the nodes' [`Report`]s; the name follows. A restored cluster does not inherit them.
pub const REPORT_PREFIX: &str = "c/encryption/";

/// What a node has done about the setting. It is deleted with the node's membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Its public keys in hex, by generation.
    pub keys: BTreeMap<u64, String>,
    /// The setting that the other fields refer to.
    pub serial: u64,
    /// Why it could not apply the setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The nodes whose probes have not arrived on the new transport.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unheard: Vec<String>,
}

pub fn report_key(node: &str) -> String {
    format!("{REPORT_PREFIX}{node}")
}

pub fn report(view: &View, node: &str) -> Option<Report> {
    read_json(view.get(report_key(node).as_bytes())?)
}

pub fn setting(view: &View) -> Setting {
    store::get_json(view, SETTING_KEY).unwrap_or_default()
}

/// Replaces the setting, unless it has changed since `view`.
pub fn replace_setting(view: &View, new: &Setting) -> raft_store::Transaction {
    let builder = TransactionBuilder::new().expect_unchanged(SETTING_KEY, view.get(SETTING_KEY.as_bytes()));
    builder.put(SETTING_KEY, serde_json::to_vec(new).unwrap_or_default()).build()
}

fn port_of(transport: Transport, network: &ClusterNetwork) -> u16 {
    transport.map_or(network.vxlan_port, |generation| generation.port())
}

/// The UDP port on which pod traffic crosses the network.
pub fn overlay_port(view: &View, network: &ClusterNetwork) -> u16 {
    port_of(setting(view).sending_transport(), network)
}

pub fn status(view: &View, network: &ClusterNetwork) -> EncryptionStatus {
    let setting = setting(view);
    let members = if setting.serial == 0 { Vec::new() } else { roster::read_members(view) };
    let reports = members
        .into_iter()
        .map(|member| (member.name.clone(), report(view, &member.name).unwrap_or_default()));
    let waits_for = pending_nodes(&setting, &reports.collect(), port_of(setting.target(), network));

    // A transport of `None` is clear text. During a change, the old transport comes first.
    let state = match setting.accepted_transports().as_slice() {
        [None] => "off",
        [_] => "on",
        [None, _] => "turning on",
        [_, None] => "turning off",
        _ => "rotating keys",
    };

    let phase = match setting.phase {
        Phase::Prepare { .. } => Some(1),
        Phase::Switch { .. } => Some(2),
        Phase::Only { .. } => (!waits_for.is_empty()).then_some(3),
    };

    let generation = setting.target().map(|generation| generation.id);
    EncryptionStatus { state: state.into(), phase, generation, ports: setting.ports(), waits_for }
}

/// Why the setting is not confirmed. Missing probes are mentioned only if their sender is ready to send them.
fn pending_nodes(setting: &Setting, reports: &BTreeMap<String, Report>, port: u16) -> Vec<EncryptionWait> {
    let is_ready = |node: &&String| {
        reports.get(*node).is_some_and(|report| report.serial == setting.serial && report.problem.is_none())
    };
    let wait = |(node, report): (&String, &Report)| {
        let unheard: Vec<&str> = report.unheard.iter().filter(is_ready).map(String::as_str).collect();
        let (reason, has_failed) = match &report.problem {
            _ if report.serial != setting.serial => (
                format!("has not responded: start its agent, or remove it with 'skein node rm {node}'"),
                false,
            ),
            Some(problem) => (problem.clone(), true),
            None if unheard.is_empty() => return None,
            None => {
                let from = unheard.join(", ");
                (
                    format!("receives no test packets from {from}: open port {port}/udp in both directions"),
                    false,
                )
            }
        };

        Some(EncryptionWait { node: node.clone(), reason, has_failed })
    };

    reports.iter().filter_map(wait).collect()
}

/// Begins the next phase whenever every node has confirmed the current one. Runs while this node is the leader.
pub async fn lead(store: &Store, network: &ClusterNetwork, epoch: Epoch) {
    let mut changes = store.subscribe().key(SETTING_KEY).prefix(REPORT_PREFIX).prefix(roster::MEMBER_PREFIX);
    loop {
        let view = changes.view();
        if let Some(next) = setting(&view).next()
            && status(&view, network).waits_for.is_empty()
        {
            if store.transact(replace_setting(&view, &next), Some(epoch)).await.is_err() {
                tokio::time::sleep(timing::RETRY_PAUSE).await;
                continue;
            }
            info!(phase = ?next.phase, "encryption: every node has confirmed, so the next phase begins");
        }

        drop(view);
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Checks that this machine could run WireGuard on these ports.
pub async fn check_machine(ports: &[u16]) -> Result<(), String> {
    blocking(netfabric::check_wireguard).await.map_err(|error| error.to_string())??;
    match ports.iter().find(|port| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, **port)).is_err()) {
        Some(port) => {
            Err(format!("WireGuard's port {port}/udp is in use: find the user with 'ss -lunp' and stop it"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_names_the_cause_and_not_its_consequences() {
        let report = |serial, problem: Option<&str>, unheard: &[&str]| Report {
            serial,
            problem: problem.map(String::from),
            unheard: unheard.iter().map(|node| node.to_string()).collect(),
            ..Report::default()
        };

        let reports = [
            ("a", report(1, None, &["broken", "removed", "silent"])),
            ("b", report(1, None, &["a", "broken"])),
            ("broken", report(1, Some("no module"), &["a"])),
            ("silent", report(0, Some("outdated"), &[])),
        ];

        let waits = pending_nodes(
            &Setting::encrypted(),
            &reports.map(|(node, report)| (node.into(), report)).into(),
            7444,
        );
        assert_eq!(
            Vec::from_iter(
                waits.iter().map(|wait| format!("{} {} {}", wait.node, wait.reason, wait.has_failed))
            ),
            [
                "b receives no test packets from a: open port 7444/udp in both directions false",
                "broken no module true",
                "silent has not responded: start its agent, or remove it with 'skein node rm silent' false",
            ]
        );
    }
}
