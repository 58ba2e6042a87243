//! Keeps the agent from starting while a `kill` or `stop-agent` drill runs on this node.
//!
//! The process stays alive, so a service manager has nothing to restart. An agent that is restarted anyway
//! waits for the same deadline.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::Ipv4Addr;

use agent_cluster::config::Config;
use agent_cores::timing;
use agent_operations::drills::local::{self, LocalDrill};
use agent_pods::pods::processes;
use api::skein_v1::DrillKind;
use netfabric::drill::StopToken;
use tokio::net::UdpSocket;
use tracing::{debug, error, info, warn};

use super::{reset, wiring};

/// Returns when the agent may start. It must hold the agent's lock, and must not have opened anything else.
pub(super) async fn wait_for_end(config: &Config) {
    if let Some(local_drill) = local::running(&config.run) {
        let drill = local_drill.current();
        // An isolated node's agent runs, but must not answer ARP requests.
        if drill.kind == DrillKind::Isolate {
            return netfabric::arp::set_silent(true);
        }

        warn!(kind = %drill.kind, remaining_s = drill.remaining_seconds, "the agent is stopped for a drill; 'skein chaos stop' ends it early");
        if drill.kind == DrillKind::Kill
            && let Err(error) = kill_pods(config).await
        {
            error!(%error, "cannot kill all pods for the drill");
        }

        let deadline = async {
            while local::running(&config.run).is_some() {
                tokio::time::sleep(timing::DRILL_CHECK).await;
            }
        };

        tokio::select! {
            () = deadline => {}
            Ok(()) = receive_stop_token(&local_drill) => {}
        }

        info!("the drill has ended");
    }

    if let Err(error) = local::end(&config.run) {
        warn!(%error, "cannot remove the rules of a drill");
    }

    // Rules that were saved during a drill return at boot, without its record.
    if let Err(error) = netfabric::drill::remove() {
        debug!(%error, "cannot remove saved rules of a drill");
    }
}

/// Leaves the pods as a power failure would: without shims, processes and leases.
async fn kill_pods(config: &Config) -> Result<(), Box<dyn Error>> {
    let uids = processes::pod_uids(&config.data, &config.run);
    let mut victims = processes::of_pods(&uids);
    // Shims come first.
    victims.sort_by_key(|process| !process.is_shim);
    for process in &victims {
        process.kill();
    }
    reset::kill_all(&uids, |process| process.is_shim).await?;

    // The runtime kills what is left of a pod without a shim, also if it is frozen, and records the exits.
    let (runtime, _events) = wiring::open_runtime(config).await?;
    reset::kill_all(&uids, |_| true).await?;

    Ok(runtime.set_deadlines(BTreeMap::new()).await?)
}

/// Waits for another node to stop the drill. The other nodes' mesh traffic gets no response.
async fn receive_stop_token(local_drill: &LocalDrill) -> std::io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, local_drill.mesh_port)).await?;
    let mut token = StopToken::default();
    while socket.recv(&mut token).await? < token.len() || token != local_drill.record.stop_token {}
    Ok(())
}
