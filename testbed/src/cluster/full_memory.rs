//! Runs a pod that leaks memory until something stops it.

use std::time::Duration;

use serde_json::json;

use super::error::ClusterError;
use super::nodes::Nodes;
use super::{BUSYBOX, DriverKind, LOAD_TIMEOUT, busybox_archive};
use crate::host::Host;

const LABEL: &str = "testbed-leak";
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

impl Nodes {
    pub fn fill_memory(&self, host: &Host, rate: u16) -> Result<(), ClusterError> {
        if self.driver_kind != DriverKind::Qemu {
            let message =
                "fill-memory would use up this machine's memory: start the cluster with --driver qemu";
            return Err(ClusterError::InvalidFault(message.into()));
        }

        // tail keeps the whole of a line that never ends.
        let line =
            format!("while :; do dd if=/dev/zero bs=1M count={rate} 2>/dev/null; sleep 1; done | tail");
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": format!("leak-{}", host.name()), "labels": {LABEL: "true"}},
            "spec": {
                "nodeName": host.name(), "restartPolicy": "Never", "terminationGracePeriodSeconds": 2,
                "containers": [{"name": "leak", "image": BUSYBOX, "command": ["sh", "-c", line]}],
            },
        });

        self.driver.run_ok(host, &["skein", "image", "load"], &busybox_archive()?, LOAD_TIMEOUT)?;
        self.driver.run_ok(
            host,
            &["skein", "create", "-f", "-"],
            pod.to_string().as_bytes(),
            LOAD_TIMEOUT,
        )?;
        self.with_record(host, |node| node.leak = Some(rate));
        Ok(())
    }

    /// Without a quorum, the pods stay until the next `heal`.
    pub fn end_leaks(&self) {
        if self.records.lock().iter().all(|node| node.leak.is_none()) {
            return;
        }

        let command = ["skein", "delete", "pods", "-l", LABEL, "--wait=false"];
        let delete =
            |host: &Host| self.driver.run_ok(host, &command, b"", self.scaled(DELETE_TIMEOUT)).is_ok();

        if self.serving_hosts().into_iter().any(delete) {
            for node in self.records.lock().iter_mut() {
                node.leak = None;
            }
        }
    }
}
