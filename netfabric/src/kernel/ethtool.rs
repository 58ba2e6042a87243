//! Reads the drivers of interfaces, and reads and sets TX checksum offload.

use std::collections::BTreeSet;
use std::io;

use super::rtnl::links::LinkInfo;
use crate::sys::{Ethtool, ethtool};

pub fn has_tx_checksum(link: &str) -> io::Result<bool> {
    // Word 0 repeats the command, and word 1 is the value.
    Ok(ethtool(link, Ethtool::GetTxChecksum, 0)?[1] != 0)
}

pub fn set_tx_checksum(link: &str, on: bool) -> io::Result<()> {
    ethtool(link, Ethtool::SetTxChecksum, on.into()).map(drop)
}

/// The drivers of an interface and of those that it sends through: a VLAN's parent, and the ports of a bond
/// or bridge.
pub fn drivers(links: &[LinkInfo], name: &str) -> BTreeSet<String> {
    let mut stack: Vec<&LinkInfo> = links.iter().filter(|link| link.name == name).collect();
    let mut cursor = 0;
    while let Some(upper) = stack.get(cursor).copied() {
        for link in links {
            let is_below =
                link.controller == Some(upper.index) || !upper.is_veth && upper.peer == Some(link.index);
            if is_below && stack.iter().all(|member| member.index != link.index) {
                stack.push(link);
            }
        }

        cursor += 1;
    }

    stack.into_iter().filter_map(|link| driver(&link.name).ok()).collect()
}

fn driver(link: &str) -> io::Result<String> {
    let words = ethtool(link, Ethtool::GetDriverInfo, 0)?;
    // The driver's name fills the 32 bytes after the command.
    let name = words[1..9].iter().flat_map(|word| word.to_ne_bytes());
    Ok(name.take_while(|byte| *byte != 0).map(char::from).collect())
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::kernel::rtnl::{Routing, links};

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the namespace ends with this thread")]
    fn the_driver_below_a_bridge_is_found() {
        let result = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).ok()?;
            let script = "ip link add br0 type bridge; ip link add port master br0 type veth peer name far; \
                          ip link add other type vxlan id 1 dstport 4789";
            assert!(std::process::Command::new("sh").args(["-ec", script]).status().unwrap().success());
            Some(drivers(&links::list(&Routing::open().unwrap()).unwrap(), "br0"))
        });

        // Unit tests also run without root, and then cannot create a namespace.
        if let Some(result) = result.join().unwrap() {
            assert_eq!(Vec::from_iter(result), ["bridge", "veth"]);
        }
    }
}
