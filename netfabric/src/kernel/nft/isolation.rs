//! Keeps nft from reading other programs' tables.
//!
//! nft loads the sets of all tables before almost any change, and versions up to 1.1.1 crash on a set that a
//! later version created, for example in a container. Only a `list table` as the last command restricts what
//! it loads. That reads all elements of the table, so it is used only after a crash.

use std::io;

use libc::NETLINK_NETFILTER;
use netlink_packet_core::{ErrorBuffer, NLM_F_ACK, NLM_F_REQUEST, NetlinkBuffer};
use netlink_sys::Socket;

use crate::drill;
use crate::table::TABLE_NAME;

/// How to run a script without reading other tables.
#[derive(Debug, PartialEq, Eq)]
pub enum Isolated {
    Script(String),
    /// The script deletes our table of this family, which then cannot be listed.
    Deletion(u8),
}

/// `script` changes one of skein's tables.
pub fn isolate(script: &str) -> Isolated {
    let script = script.trim_end();
    let (family, number) = if script.starts_with("add table arp ") {
        ("arp", libc::NFPROTO_ARP)
    } else if script.starts_with("add table ip ") {
        ("ip", libc::NFPROTO_IPV4)
    } else {
        ("inet", libc::NFPROTO_INET)
    };

    let is_drill = script.starts_with(&format!("add table {family} {}", drill::TABLE));
    let name = if is_drill { drill::TABLE } else { TABLE_NAME };
    if script.ends_with(&format!("delete table {family} {TABLE_NAME}")) {
        Isolated::Deletion(number as u8)
    } else {
        Isolated::Script(format!("{script}; list table {family} {name}"))
    }
}

/// Deletes a table over netlink, if it exists.
pub fn delete_table(family: u8, name: &str) -> io::Result<()> {
    let subsystem = libc::NFNL_SUBSYS_NFTABLES as u16;
    let batch_header = [[0, 0], subsystem.to_be_bytes()].concat();

    // Attribute 1 is the table's name.
    let length = 4 + name.len() as u16 + 1;
    let table = [&[family, 0, 0, 0][..], &length.to_ne_bytes(), &1u16.to_ne_bytes(), name.as_bytes(), &[0]];
    let request = [
        netlink_message(libc::NFNL_MSG_BATCH_BEGIN as u16, 0, &batch_header),
        netlink_message(subsystem << 8 | libc::NFT_MSG_DELTABLE as u16, NLM_F_ACK, &table.concat()),
        netlink_message(libc::NFNL_MSG_BATCH_END as u16, 0, &batch_header),
    ];

    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.send(&request.concat(), 0)?;

    let (response, _) = socket.recv_from_full()?;
    let response = NetlinkBuffer::new_checked(response.as_slice()).map_err(io::Error::other)?;
    match ErrorBuffer::new_checked(response.payload()).map_err(io::Error::other)?.code() {
        Some(code) if code.get() != -libc::ENOENT => Err(io::Error::from_raw_os_error(-code.get())),
        _ => Ok(()),
    }
}

fn netlink_message(kind: u16, flags: u16, payload: &[u8]) -> Vec<u8> {
    // The header has 16 bytes, and ends with a sequence number and a port ID of zero.
    let length = (16 + payload.len()).next_multiple_of(4);
    let flags = NLM_F_REQUEST | flags;
    let mut bytes =
        [&(length as u32).to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], payload]
            .concat();
    bytes.resize(length, 0);

    bytes
}
