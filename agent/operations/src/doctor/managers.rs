//! Finds network managers that have taken over skein's interfaces, and may remove their addresses and routes.
//!
//! Both keep a state file for each interface index, so no D-Bus client is needed.

use std::path::Path;

use super::Finding;

struct Manager {
    name: &'static str,
    /// The directory of its state files, relative to /run.
    directory: &'static str,
    /// The lines of a state file that mean that it manages the interface.
    managed: &'static [&'static str],
    /// The command that excludes skein's interfaces.
    command: &'static str,
}

const MANAGERS: [Manager; 2] = [
    Manager {
        name: "NetworkManager",
        directory: "NetworkManager/devices",
        managed: &["managed=true"],
        command: r"printf '[device-skein]\nmatch-device=interface-name:skp*;interface-name:skx*;interface-name:skr-*\nmanaged=0\n' > /etc/NetworkManager/conf.d/skein.conf; systemctl restart NetworkManager",
    },
    Manager {
        name: "systemd-networkd",
        directory: "systemd/netif/links",
        managed: &["ADMIN_STATE=configuring", "ADMIN_STATE=configured", "ADMIN_STATE=failed"],
        command: r"printf '[Match]\nName=skp* skx* skr-*\n[Link]\nUnmanaged=yes\n' > /etc/systemd/network/00-skein.network; networkctl reload",
    },
];

/// `run` is the machine's /run.
pub fn examine(run: &Path) -> Vec<Finding> {
    let Ok(links) = nix::net::if_::if_nameindex() else { return Vec::new() };
    let our_links: Vec<_> = links
        .iter()
        .map(|link| (link.index(), link.name().to_string_lossy()))
        .filter(|(_, name)| netfabric::is_our_link(name))
        .collect();

    let notes = MANAGERS.into_iter().filter_map(|Manager { name: manager, directory, managed, command }| {
        let (_, link) = our_links.iter().find(|(index, _)| {
            let state = std::fs::read_to_string(run.join(directory).join(index.to_string()));
            state.is_ok_and(|state| state.lines().any(|line| managed.contains(&line)))
        })?;
        let text = format!(
            "{manager} manages {link} and may remove its addresses and routes; exclude skein's interfaces with: {command}"
        );

        Some(Finding::note("manager", text))
    });

    notes.collect()
}
