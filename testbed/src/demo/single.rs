//! The demo's last failure: a Service's only pod loses its node, and its clients wait for the replacement.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use scenario::probe::{ANY_NODE, Probe, Prober};

use super::DemoError;
use super::application::print_pods;
use super::cluster::{Cluster, Pod};
use super::failure::{PROBE_MARGIN, check_requests, inject, power_on};
use super::manifests::{self, HOLD_SECONDS, SINGLE_NODE_PORT};
use crate::clock;
use crate::cluster::{Fault, Target};
use crate::scenario::session::StopOnDrop;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const HOLD: Duration = Duration::from_secs(HOLD_SECONDS);

pub fn lose_node(cluster: &Cluster<'_>, node: &str) -> Result<(), DemoError> {
    let probe = Probe::http("single", ANY_NODE, SINGLE_NODE_PORT, "/", cluster.cluster.scaled(HOLD));
    let prober = Prober::new(probe, Some(node.into()));
    let survivor = cluster.node_names().into_iter().find(|name| name != node).unwrap_or_default();

    let old_pod = cluster.transcript.step(
        &format!("skein apply: single ×1, skein.dev/hold: {HOLD_SECONDS}s"),
        || {
            cluster.apply(&survivor, manifests::single(cluster.flavor, node))?;

            let pod = wait_for_pod(cluster, &survivor, "a ready pod", |pod| pod.node == node)?;
            cluster.wait("its responses", START_TIMEOUT, || Ok(prober.check(&cluster.session)))?;
            Ok((format!("it runs on {node}"), pod))
        },
    )?;

    let stop = AtomicBool::new(false);
    let (killed_ms, new_pod) = clock::threads(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| prober.run(&cluster.session, &stop));
        cluster.sleep(PROBE_MARGIN)?;

        let outcome =
            cluster.transcript.step(&format!("{node}: network cut, then SIGKILL of everything"), || {
                prober.wait_for_gap(&cluster.session);
                let killed_ms = cluster.now_ms();
                inject(cluster, &Fault::Kill { target: Target::Name(node.into()) })?;

                let pod =
                    wait_for_pod(cluster, &survivor, "its replacement", |pod| pod.name != old_pod.name)?;
                Ok((format!("its replacement runs on {}", pod.node), (killed_ms, pod)))
            })?;

        cluster.sleep(PROBE_MARGIN).map(|()| outcome)
    })?;

    check_requests(cluster, &prober.samples(), killed_ms, HOLD)?;
    print_pods(cluster, [&new_pod].into_iter());

    power_on(cluster, node)
}

fn wait_for_pod(
    cluster: &Cluster<'_>,
    from: &str,
    what: &str,
    is_wanted: impl Fn(&Pod) -> bool,
) -> Result<Pod, DemoError> {
    cluster.wait(what, START_TIMEOUT, || {
        let pods = cluster.pods(from, "single")?;
        let pod = pods.iter().find(|pod| pod.ready && is_wanted(pod)).cloned();

        Ok(pod.ok_or_else(|| format!("{pods:?}")))
    })
}
