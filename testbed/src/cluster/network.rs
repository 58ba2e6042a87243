//! Network faults, as nftables rules on the testbed's switch. Every change replaces all rules atomically.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::sync::Arc;

use parking_lot::Mutex;
use scenario::fault::{Percent, Port, Span};

use super::delay::DelayLine;
use super::error::ClusterError;
use crate::namespace;
use crate::testbed::Testbed;
use crate::testbed::switch::OUTSIDE_PORT;

/// A partition.
#[derive(Debug, Clone, PartialEq)]
pub struct Partition {
    /// Node names. A single group is cut off from all other nodes, including those added later.
    pub groups: Vec<Vec<String>>,
    pub one_way: bool,
    pub port: Option<Port>,
    pub description: String,
}

impl Partition {
    fn drops_packets(&self, from: &str, to: &str) -> bool {
        let side = |name: &str| {
            let group_index = self.groups.iter().position(|group| group.iter().any(|node| node == name));
            // With a single group, all unlisted nodes form the second.
            group_index.or((self.groups.len() == 1).then_some(1))
        };
        side(from).zip(side(to)).is_some_and(|(from, to)| from != to && (from == 0 || !self.one_way))
    }
}

#[derive(Default, Clone)]
struct Faults {
    partitions: Vec<Partition>,
    loss: BTreeMap<String, Percent>,
    delays: BTreeMap<String, Span>,
    /// Paused nodes: their kernel must not answer for them.
    silent_nodes: BTreeSet<String>,
}

pub struct Network {
    testbed: Arc<Testbed>,
    faults: Mutex<Faults>,
    /// By port. Held while the rules are replaced.
    delay_lines: Mutex<BTreeMap<String, DelayLine>>,
}

impl Network {
    pub fn new(testbed: Arc<Testbed>) -> Network {
        Network { testbed, faults: Mutex::default(), delay_lines: Mutex::default() }
    }

    pub fn add_partition(&self, partition: Partition) -> Result<(), ClusterError> {
        self.update(|faults| {
            faults.partitions.retain(|existing| *existing != partition);
            faults.partitions.push(partition);
        })
    }

    pub fn set_loss(&self, node: &str, share: Percent) -> Result<(), ClusterError> {
        self.update(|faults| {
            faults.loss.insert(node.to_owned(), share);
            faults.loss.retain(|_, share| share.0 > 0.0);
        })
    }

    pub fn set_delay(&self, node: &str, time: Span) -> Result<(), ClusterError> {
        self.update(|faults| {
            faults.delays.insert(node.to_owned(), time);
            faults.delays.retain(|_, time| !time.0.is_zero());
        })
    }

    pub fn set_silent(&self, node: &str, silent: bool) -> Result<(), ClusterError> {
        self.update(|faults| {
            if silent {
                faults.silent_nodes.insert(node.to_owned());
            } else {
                faults.silent_nodes.remove(node);
            }
        })
    }

    /// Ends the loss and delay of a removed node.
    pub fn forget(&self, node: &str) -> Result<(), ClusterError> {
        self.update(|faults| {
            faults.loss.remove(node);
            faults.delays.remove(node);
        })
    }

    pub fn heal(&self) -> Result<(), ClusterError> {
        self.update(|faults| {
            *faults = Faults { silent_nodes: faults.silent_nodes.clone(), ..Faults::default() }
        })
    }

    /// Must follow a boot: a delay is bound to the node's port, which is new.
    pub fn reapply(&self) -> Result<(), ClusterError> {
        self.update(|_| {})
    }

    pub fn describe(&self) -> Vec<String> {
        let faults = self.faults.lock();
        let partitions = faults.partitions.iter().map(|partition| partition.description.clone());
        let loss = faults.loss.iter().map(|(node, share)| format!("loss {node} {share}"));
        let delays = faults.delays.iter().map(|(node, time)| format!("delay {node} {time}"));
        partitions.chain(loss).chain(delays).collect()
    }

    /// How many of `peers` a node is cut off from, and whether its link is bad.
    pub fn impairment(&self, node: &str, peers: &[&str]) -> (usize, bool) {
        let faults = self.faults.lock();
        let is_cut = |peer: &str| {
            faults
                .partitions
                .iter()
                .any(|partition| partition.drops_packets(node, peer) || partition.drops_packets(peer, node))
        };
        let is_bad = faults.loss.contains_key(node) || faults.delays.contains_key(node);
        (peers.iter().filter(|peer| is_cut(peer)).count(), is_bad)
    }

    /// Records the change only if the kernel accepts it.
    fn update(&self, action: impl FnOnce(&mut Faults)) -> Result<(), ClusterError> {
        let mut lines = self.delay_lines.lock();
        let mut faults = self.faults.lock().clone();
        action(&mut faults);

        let switch = self.testbed.switch().namespace();
        let mut script = String::new();
        for family in ["bridge", "netdev"] {
            script += &format!("add table {family} faults\ndelete table {family} faults\n");
        }

        script += &self.drop_rules(&faults);

        let delays = self.by_port(&faults.delays);
        for (port, time) in &delays {
            if !lines.contains_key(port) {
                lines.insert(port.clone(), DelayLine::create(switch, port)?);
            }

            let has_port = namespace::ip(switch, &format!("link show {port}\n")).is_ok();
            if has_port && let Some(line) = lines.get(port) {
                line.set_delay(time.0);
                script += &line.rules();
            }
        }

        namespace::run_tool(switch.as_fd(), "nft", &["-f", "-"], &script)?;
        lines.retain(|port, _| delays.contains_key(port));
        *self.faults.lock() = faults;

        Ok(())
    }

    fn drop_rules(&self, faults: &Faults) -> String {
        let mut rules = Vec::new();
        for port in faults.silent_nodes.iter().flat_map(|node| self.ports(node)) {
            rules.extend(["iifname", "oifname"].map(|side| format!("{side} {port} drop")));
        }

        for partition in &faults.partitions {
            let hosts = self.testbed.hosts();
            let pairs = hosts.iter().flat_map(|from| hosts.iter().map(move |to| (from, to)));
            let pairs = pairs.filter(|(from, to)| partition.drops_packets(from.name(), to.name()));
            let pairs = pairs.flat_map(|(from, to)| from.ports().into_iter().zip(to.ports()));
            let pairs: Vec<String> = pairs.map(|(from, to)| format!("{from} . {to}")).collect();
            let links = format!("iifname . oifname {{ {} }}", pairs.join(", "));

            match partition.port {
                None => rules.push(format!("{links} drop")),
                Some(Port { number, protocol }) => rules.extend(["sport", "dport"].map(|end| {
                    format!(
                        "{links} meta l4proto {{ {} }} th {end} {number} drop",
                        protocol.unwrap_or("tcp, udp")
                    )
                })),
            }
        }

        // The qemu driver controls its nodes over ssh, which must survive any loss.
        for (side, end) in [("iifname", "dport"), ("oifname", "sport")] {
            rules.push(format!("{side} {OUTSIDE_PORT} tcp {end} 22 accept"));
            rules.push(format!("{side} {OUTSIDE_PORT} ether type arp accept"));
        }

        for (port, share) in self.by_port(&faults.loss) {
            // A percentage of a million, less one because the random numbers start at 0.
            let threshold = ((share.0 * 10_000.0) as u32).max(1) - 1;
            let drop = |side| format!("{side} {port} numgen random mod 1000000 <= {threshold} drop");
            rules.extend(["iifname", "oifname"].map(drop));
        }

        let hook = "type filter hook forward priority 0;";
        format!("table bridge faults {{\nchain forward {{\n{hook}\n{}\n}}\n}}\n", rules.join("\n"))
    }

    /// A fault applies to all interfaces of its node.
    fn by_port<T: Copy>(&self, by_node: &BTreeMap<String, T>) -> BTreeMap<String, T> {
        by_node
            .iter()
            .flat_map(|(node, value)| self.ports(node).into_iter().map(|port| (port, *value)))
            .collect()
    }

    fn ports(&self, node: &str) -> Vec<String> {
        self.testbed.host(node).map(crate::Host::ports).unwrap_or_default()
    }
}
