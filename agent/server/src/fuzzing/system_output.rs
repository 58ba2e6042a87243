//! The fuzz target for what a node's kernel and tools print: DRBD's status, socket tables, `iptables-save` and `ps`.
//! Each parser gets every input.

use agent_operations::problems::listeners;
use agent_storage::replication::status;
use control::replication::Link;

use crate::server::docker_api::top;

const DRBD_STATUS: &str = "\
exists resource name:v role:Primary suspended:no
exists connection name:v connection:Connected role:Secondary
exists device name:v disk:UpToDate size:65536
exists peer-device name:v replication:SyncSource peer-disk:Inconsistent out-of-sync:16384
exists -
";
const SOCKET_TABLE: &str = "\
sl local_address rem_address st
0: 0100007F:1F90 00000000:0000 0A 0
1: 0000000000000000FFFF000005002A0A:0051 00000000000000000000000000000000:0000 0A 0
";
const PROCESS_TABLE: &str = "\
USER PID CMD
root   1 init
www   42 sleep 9
www    - -
";

pub fn seeds() -> Vec<Vec<u8>> {
    [DRBD_STATUS, SOCKET_TABLE, netfabric::fuzzing::FILTER_TABLE, PROCESS_TABLE].map(Vec::from).into()
}

pub fn check(bytes: &[u8]) -> Result<bool, String> {
    let text = String::from_utf8_lossy(bytes);

    let is_drbd_status = check_drbd_status(&text)?;
    let is_filter_table = netfabric::fuzzing::check_filter_table(&text)?;
    let is_socket_table = listeners::parse_table(bytes).is_some_and(|sockets| !sockets.is_empty());
    let is_process_table = check_process_table(&text)?;

    Ok(is_drbd_status || is_filter_table || is_socket_table || is_process_table)
}

fn check_process_table(text: &str) -> Result<bool, String> {
    let Ok(table) = top::parse_table(text, &[42]) else { return Ok(false) };

    if table.processes.iter().any(|row| row.len() > table.titles.len()) {
        return Err("a process has more columns than the table has titles".into());
    }
    Ok(true)
}

fn check_drbd_status(text: &str) -> Result<bool, String> {
    let Ok(Some(device)) = status::parse(text, "v") else { return Ok(false) };

    match device.link {
        Link::Connected(peer) if peer.sync_percent >= Some(100) => {
            Err("a running resynchronization is reported as complete".into())
        }
        _ => Ok(true),
    }
}
