//! The virtual switch: a bridge in its own network namespace, with a port for each host and one for the
//! external network. A partition drops packets silently, with no reset, ICMP error or link loss.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use parking_lot::Mutex;

use super::TestbedError;
use crate::namespace::{ToolError, ip, new_network, run_tool};

pub const OUTSIDE_PORT: &str = "pout";

const RULES: &str = "
table bridge bed {
  set cut { type ifname . ifname; }
  chain forward { type filter hook forward priority 0; policy accept; iifname . oifname @cut drop; }
}
";

/// Like a provider's, each of two networks carries only its own source addresses.
const SOURCE_RULES: &str = r#"
add rule bridge bed forward iifname "p*" ip saddr 10.78.0.0/24 drop
add rule bridge bed forward iifname "sp*" ip saddr != 10.78.0.0/24 drop
"#;

/// One of the switch's networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segment {
    First,
    /// Only between the hosts.
    Second,
}

impl Segment {
    /// Its name on a host.
    pub fn interface(self) -> &'static str {
        match self {
            Segment::First => "eth0",
            Segment::Second => "eth1",
        }
    }

    fn bridge(self) -> &'static str {
        match self {
            Segment::First => "br0",
            Segment::Second => "br1",
        }
    }
}

/// A bridge and its packet filter rules.
#[derive(Debug)]
pub struct Switch {
    namespace: OwnedFd,
    outside: Arc<OwnedFd>,
    /// The (source port, destination port) pairs whose traffic is dropped.
    cuts: Mutex<BTreeSet<(String, String)>>,
}

impl Switch {
    pub fn create(outside_address: Ipv4Addr) -> Result<Switch, TestbedError> {
        let namespace = new_network().map_err(TestbedError::Namespace)?;
        let outside = Arc::new(new_network().map_err(TestbedError::Namespace)?);
        let switch = Switch { namespace, outside, cuts: Mutex::default() };

        switch.add_bridge(Segment::First)?;
        switch.plug(OUTSIDE_PORT, Segment::First, &switch.outside)?;

        let address = format!("link set lo up\naddr add {outside_address}/24 dev eth0\nlink set eth0 up\n");
        ip(&switch.outside, &address)?;
        run_tool(switch.namespace.as_fd(), "nft", &["-f", "-"], RULES)?;

        Ok(switch)
    }

    pub fn add_second_segment(&self) -> Result<(), ToolError> {
        self.add_bridge(Segment::Second)?;
        run_tool(self.namespace.as_fd(), "nft", &["-f", "-"], SOURCE_RULES)
    }

    fn add_bridge(&self, segment: Segment) -> Result<(), ToolError> {
        let name = segment.bridge();
        let options = "stp_state 0 forward_delay 0 mcast_snooping 0";
        ip(&self.namespace, &format!("link add {name} type bridge {options}\nlink set {name} up\n"))
    }

    pub fn namespace(&self) -> &OwnedFd {
        &self.namespace
    }

    pub fn outside(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.outside)
    }

    /// Connects a new interface of a namespace to a new port.
    pub fn plug(&self, port: &str, segment: Segment, namespace: &OwnedFd) -> Result<(), ToolError> {
        // `ip` accepts the /proc path of our descriptor, so the namespace needs no name and no process.
        let peer = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        let interface = segment.interface();
        let bridge = segment.bridge();

        let lines = format!(
            "link add {port} type veth peer name {interface} netns {peer}\nlink set {port} master {bridge}\nlink set {port} up\n"
        );
        ip(&self.namespace, &lines)
    }

    /// Immediately stops a port's traffic in both directions.
    pub fn silence(&self, ports: &[String]) -> Result<(), ToolError> {
        let lines: Vec<String> =
            ports.iter().map(|port| format!("link set {port} nomaster\nlink set {port} down\n")).collect();
        ip(&self.namespace, &lines.concat())
    }

    /// Deletes a dead host's port. It may already have disappeared with the host's namespace.
    pub fn unplug(&self, port: &str) {
        let _ = ip(&self.namespace, &format!("link del {port}\n"));
    }

    pub fn add_cut(&self, pair: (String, String)) -> Result<(), ToolError> {
        let mut cuts = self.cuts.lock().clone();
        cuts.insert(pair);
        self.set_cuts(cuts)
    }

    pub fn set_cuts(&self, cuts: BTreeSet<(String, String)>) -> Result<(), ToolError> {
        let mut script = String::from("flush set bridge bed cut\n");
        if !cuts.is_empty() {
            let elements: Vec<String> =
                cuts.iter().map(|(from, to)| format!("\"{from}\" . \"{to}\"")).collect();
            script += &format!("add element bridge bed cut {{ {} }}\n", elements.join(", "));
        }

        run_tool(self.namespace.as_fd(), "nft", &["-f", "-"], &script)?;
        *self.cuts.lock() = cuts;
        Ok(())
    }
}
