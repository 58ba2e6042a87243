//! Removes and restores the address that a node uses for the cluster.

use super::DriverKind;
use super::error::ClusterError;
use super::nodes::Nodes;
use crate::host::Host;

impl Nodes {
    pub fn remove_address(&self, host: &Host) -> Result<(), ClusterError> {
        if self.driver_kind == DriverKind::Qemu {
            let message = "a virtual machine is controlled through its address: use --driver namespaces";
            return Err(ClusterError::InvalidFault(message.into()));
        }

        if !self.lacks_address(host) {
            host.remove_cluster_address()?;
            self.with_record(host, |node| node.lacks_address = true);
        }
        Ok(())
    }

    pub fn lacks_address(&self, host: &Host) -> bool {
        self.with_record(host, |node| node.lacks_address)
    }

    pub fn restore_addresses(&self) -> Result<(), ClusterError> {
        for host in self.testbed.hosts().iter().filter(|host| self.lacks_address(host)) {
            if host.is_up() {
                host.restore_cluster_address()?;
            }
            self.with_record(host, |node| node.lacks_address = false);
        }

        Ok(())
    }
}
