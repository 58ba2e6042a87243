//! Breaks a guarantee on purpose, to show that its checker notices on a real cluster.

use super::checks::{Barrier, Histories};
use super::session::{COMMAND_LIMIT, OnNodes, RunError, Session};
use super::workloads::Workloads;
use super::{freshness, pushes};
use crate::cluster::NodeState;

const ORPHAN_SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: orphan, namespace: chaos}
spec: {selector: {app: none}, ports: [{port: 80}]}";

/// Each variant has the name of the checker that must fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Sabotage {
    /// Empty the database's file.
    Writes,
    /// Delete a pushed image's layer on all nodes.
    Images,
    /// Turn fencing off before a fenced pod's node is isolated.
    Fencing,
    /// Give the database's address to all nodes.
    Addresses,
    /// Delete the NetworkPolicy.
    Policy,
    /// Move the private server to the default network.
    Network,
    /// Keep allowing what the next change of a policy denies.
    Freshness,
    /// Make a Deployment unschedulable.
    Convergence,
    /// Leave a stray interface.
    Leaks,
    /// Leave a Service that selects no pod, which no other checker looks at.
    Diagnosis,
}

impl Sabotage {
    /// Fencing is sabotaged before the first episode, everything else after the last.
    pub fn comes_first(self) -> bool {
        self == Sabotage::Fencing
    }

    pub fn apply(self, session: &Session, workloads: &Workloads) -> Result<(), RunError> {
        session.note(format!("sabotage: {self:?}"));
        let skein = |line: &str| {
            let args: Vec<&str> = ["-n", "chaos"].into_iter().chain(line.split(' ')).collect();
            session.skein(&args, b"", COMMAND_LIMIT).map(drop)
        };
        let run_on_all_nodes = |script: &str| {
            let nodes = session.nodes_in(&[NodeState::Running]);
            nodes.iter().try_for_each(|node| session.ok(node, &["sh", "-c", script]).map(drop))
        };
        let wait_for_record = |what: &str, is_recorded: &dyn Fn(&Histories) -> bool| {
            let check = || {
                Ok(if is_recorded(&workloads.histories.lock()) { Ok(()) } else { Err("none yet".to_owned()) })
            };
            session.wait(what, COMMAND_LIMIT, check)
        };

        let wait_for_breach = |barrier| {
            wait_for_record("a breach", &|histories| {
                histories.isolation.iter().any(|attempt| attempt.crossed && attempt.barrier == barrier)
            })
        };

        match self {
            Sabotage::Writes => skein("exec database-0 -- busybox truncate -s 0 /data/log"),
            Sabotage::Images => {
                wait_for_record("a push", &|histories| !histories.pushes.acknowledged.is_empty())?;
                let number =
                    workloads.histories.lock().pushes.acknowledged.keys().next().copied().unwrap_or(0);
                let digest = pushes::digest(&pushes::image(number)?[0]);

                run_on_all_nodes(&format!(
                    "find /var/lib/skein/blobs -name '*{}' -delete",
                    digest.trim_start_matches("sha256:")
                ))
            }
            Sabotage::Fencing => skein("annotate statefulset fenced skein.dev/fencing=false"),
            Sabotage::Addresses => {
                run_on_all_nodes(&format!("ip address add {}/32 dev lo", workloads.database_address()))
            }
            Sabotage::Policy => {
                skein("delete networkpolicy guarded").and_then(|()| wait_for_breach(Barrier::Policy))
            }
            Sabotage::Network => {
                skein(
                    r#"patch deployment private -p {"spec":{"template":{"metadata":{"annotations":null}}}}"#,
                )?;
                wait_for_breach(Barrier::Network)
            }
            Sabotage::Freshness => freshness::open_all_gates(session),
            Sabotage::Convergence => skein(
                r#"patch deployment guarded -p {"spec":{"template":{"spec":{"nodeSelector":{"no":"node"}}}}}"#,
            ),
            Sabotage::Leaks => run_on_all_nodes("ip link add stray0 type veth peer name stray1"),
            Sabotage::Diagnosis => {
                session.skein(&["apply", "-f", "-"], ORPHAN_SERVICE.as_bytes(), COMMAND_LIMIT).map(drop)
            }
        }
    }
}
