//! Findings about the encryption of pod traffic.

use agent_cluster::cluster::Cluster;
use agent_members::members::encryption;

use super::Finding;

/// The UDP ports that pod traffic needs, beginning with the one in use.
pub fn ports(cluster: &Cluster) -> Vec<u16> {
    let view = cluster.store.view();
    let active_port = encryption::overlay_port(&view, cluster.network());
    let other_ports = encryption::setting(&view).ports().into_iter().chain([cluster.network().vxlan_port]);
    [active_port].into_iter().chain(other_ports.filter(|port| *port != active_port)).collect()
}

/// Waits until a new member has published its key, if it needs one.
pub async fn wait_for_key(cluster: &Cluster) {
    while cluster.store.linearizable_view().await.is_none() {
        tokio::time::sleep(agent_cores::timing::RETRY_PAUSE).await;
    }
    wait_for_key_of(cluster, cluster.name()).await;
}

/// Waits until this node knows a member's key, if that member needs one.
pub async fn wait_for_key_of(cluster: &Cluster, member: &str) {
    let mut changes =
        cluster.store.subscribe().key(encryption::SETTING_KEY).key(encryption::report_key(member));
    let is_ready = |view: &raft_store::View| {
        encryption::setting(view).ports().is_empty() || encryption::report(view, member).is_some()
    };
    let _ = changes.wait_for(is_ready).await;
}

/// This member's state. Nothing if encryption is off.
pub fn examine(cluster: &Cluster) -> Option<Finding> {
    let view = cluster.store.view();
    let status = encryption::status(&view, cluster.network());
    let result = match status.waits_for.iter().find(|wait| wait.node == cluster.name()) {
        Some(wait) => Err(format!("{}, but this node is not ready: {}", status.state, wait.reason)),
        None if status.ports.is_empty() => return None,
        None if status.phase.is_some() => {
            let text = format!(
                "{}, and waiting for other nodes: see 'skein cluster encryption status'",
                status.state
            );
            return Some(Finding::note("encryption", text));
        }
        None => Ok(format!("WireGuard on port {}/udp", encryption::overlay_port(&view, cluster.network()))),
    };

    Some(Finding::of("encryption", result))
}

/// Whether a machine that is not a member could encrypt. That is optional.
pub async fn support() -> Finding {
    let text = match encryption::check_machine(&[]).await {
        Ok(()) => "available".into(),
        Err(why) => format!("not available, which matters only in an encrypted cluster; {why}"),
    };
    Finding::of("encryption", Ok(text))
}
