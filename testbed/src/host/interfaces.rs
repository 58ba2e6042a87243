//! A host's interfaces: `eth0`, which has the default route, and optionally `eth1` in a network of the hosts alone.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use super::{Host, HostError};
use crate::namespace::{self, ToolError};
use crate::testbed::OUTSIDE_ADDRESS;
use crate::testbed::switch::Segment;

impl Host {
    /// Its ports on the switch, beginning with that of `eth0`.
    pub(crate) fn ports(&self) -> Vec<String> {
        self.segments().map(|segment| self.port_in(segment)).collect()
    }

    /// Where a cluster that the testbed forms has its traffic.
    pub(crate) fn cluster_segment(&self) -> Segment {
        self.segments().last().unwrap_or(Segment::First)
    }

    /// Removes the address of the last interface, and with it the routes through that interface.
    pub fn remove_cluster_address(&self) -> Result<(), HostError> {
        let segment = self.cluster_segment();
        self.run_ip(&format!("addr del {}/24 dev {}\n", self.address_in(segment), segment.interface()))
    }

    pub fn restore_cluster_address(&self) -> Result<(), HostError> {
        self.run_ip(&self.address_commands(self.cluster_segment()))
    }

    pub(super) fn connect_to_switch(&self, network: &OwnedFd) -> Result<(), ToolError> {
        let mut lines = String::from("link set lo up\n");
        for segment in self.segments() {
            self.shared.switch.plug(&self.port_in(segment), segment, network)?;

            // A machine keeps its MAC address when it reboots. With a new one, its peers would use a stale ARP entry for seconds.
            let octets = self.address_in(segment).octets().map(|octet| hex::encode([octet]));
            lines += &format!("link set {} address 02:77:{} up\n", segment.interface(), octets.join(":"));
            lines += &self.address_commands(segment);
        }

        namespace::ip(network, &lines)
    }

    fn segments(&self) -> impl Iterator<Item = Segment> {
        let second = self.shared.config.has_second_interface.then_some(Segment::Second);
        [Segment::First].into_iter().chain(second)
    }

    fn port_in(&self, segment: Segment) -> String {
        match segment {
            Segment::First => self.port(),
            Segment::Second => format!("s{}", self.port),
        }
    }

    fn address_in(&self, segment: Segment) -> Ipv4Addr {
        match segment {
            Segment::First => self.address,
            Segment::Second => Ipv4Addr::new(10, 78, 0, self.address.octets()[3]),
        }
    }

    fn address_commands(&self, segment: Segment) -> String {
        let address = format!("addr replace {}/24 dev {}\n", self.address_in(segment), segment.interface());
        match segment {
            Segment::First => format!("{address}route replace default via {OUTSIDE_ADDRESS}\n"),
            Segment::Second => address,
        }
    }

    /// Also works while the host's processes are stopped.
    fn run_ip(&self, lines: &str) -> Result<(), HostError> {
        Ok(self.with_running(|running| namespace::ip(&running.network, lines))??)
    }
}
