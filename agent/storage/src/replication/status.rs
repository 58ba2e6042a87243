//! Parses the output of `drbdsetup events2`.

use std::collections::BTreeMap;
use std::io;

use control::replication::{Device, Disk, Link, Peer, Role};

/// The `key:value` words of one line.
type Fields<'a> = BTreeMap<&'a str, &'a str>;

/// The resource that a line is about.
pub fn resource_of(line: &str) -> Option<&str> {
    line.split_whitespace().find_map(|word| word.strip_prefix("name:"))
}

/// The state of a resource in the output of `--now --statistics`. A state that is unknown or only transitional is an
/// error.
pub fn parse(output: &str, resource: &str) -> io::Result<Option<Device>> {
    if !output.lines().any(|line| line.trim() == "exists -") {
        return Err(io::Error::other("the status of DRBD is incomplete"));
    }

    let object = |kind| fields(output, kind, resource);
    let Some(resource_fields) = object("resource") else { return Ok(None) };
    let device = object("device");

    let disk = match &device {
        Some(device) => disk(required(device, "disk")?)?,
        None => Disk::Diskless,
    };
    let size_kib = device.as_ref().and_then(|device| number(device, "size")).unwrap_or(0);
    let link = match object("connection") {
        Some(connection) => link(&connection, object("peer-device"), size_kib)?,
        None => Link::StandAlone,
    };

    Ok(Some(Device {
        role: role(required(&resource_fields, "role")?)?,
        disk,
        link,
        is_suspended: required(&resource_fields, "suspended")? != "no",
        size: size_kib.saturating_mul(1024),
        writes: device.and_then(|device| number(&device, "written")),
    }))
}

fn fields<'a>(output: &'a str, kind: &str, resource: &str) -> Option<Fields<'a>> {
    let mut lines = output.lines().filter(|line| resource_of(line) == Some(resource));
    let line = lines.find(|line| line.split_whitespace().nth(1) == Some(kind))?;
    Some(line.split_whitespace().filter_map(|word| word.split_once(':')).collect())
}

fn required<'a>(fields: &Fields<'a>, key: &str) -> io::Result<&'a str> {
    fields.get(key).copied().ok_or_else(|| io::Error::other(format!("the status of DRBD lacks '{key}'")))
}

fn number(fields: &Fields<'_>, key: &str) -> Option<u64> {
    fields.get(key)?.parse().ok()
}

fn link(connection: &Fields<'_>, peer: Option<Fields<'_>>, size: u64) -> io::Result<Link> {
    if required(connection, "connection")? == "StandAlone" {
        return Ok(Link::StandAlone);
    }

    let Some(peer) = peer else { return Ok(Link::Connecting) };
    let replication = required(&peer, "replication")?;
    if replication == "Off" {
        return Ok(Link::Connecting);
    }

    let missing = number(&peer, "out-of-sync").unwrap_or(size);
    let synced = u128::from(size.saturating_sub(missing));
    let percent = (synced * 100).checked_div(u128::from(size)).unwrap_or(0).min(99);

    Ok(Link::Connected(Peer {
        role: role(required(connection, "role")?)?,
        disk: disk(required(&peer, "peer-disk")?)?,
        sync_percent: (replication != "Established").then_some(percent as u8),
    }))
}

fn role(text: &str) -> io::Result<Role> {
    match text {
        "Primary" => Ok(Role::Primary),
        "Secondary" => Ok(Role::Secondary),
        _ => Err(io::Error::other(format!("DRBD reports the role {text}"))),
    }
}

fn disk(text: &str) -> io::Result<Disk> {
    match text {
        "Diskless" | "Failed" => Ok(Disk::Diskless),
        "Inconsistent" => Ok(Disk::Inconsistent),
        "Outdated" => Ok(Disk::Outdated),
        "Consistent" => Ok(Disk::Consistent),
        "UpToDate" => Ok(Disk::UpToDate),
        _ => Err(io::Error::other(format!("DRBD reports the disk state {text}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNCING: &str = "\
exists resource name:v role:Primary suspended:no write-ordering:flush
exists connection name:v conn-name:peer connection:Connected role:Secondary congested:no
exists device name:v volume:0 minor:29000 disk:UpToDate size:65536 read:0 written:0
exists peer-device name:v conn-name:peer volume:0 replication:SyncSource peer-disk:Inconsistent out-of-sync:16384
exists -
";

    #[test]
    fn resynchronization_has_its_progress() {
        let peer = Peer { role: Role::Secondary, disk: Disk::Inconsistent, sync_percent: Some(75) };
        let expected = Device {
            role: Role::Primary,
            disk: Disk::UpToDate,
            link: Link::Connected(peer),
            is_suspended: false,
            size: 64 << 20,
            writes: Some(0),
        };

        assert_eq!(parse(SYNCING, "v").unwrap(), Some(expected));
        assert_eq!(parse(SYNCING, "other").unwrap(), None);
    }

    #[test]
    fn progress_of_the_largest_size_does_not_overflow() {
        let output = SYNCING.replace("65536", &u64::MAX.to_string());
        let link = parse(&output, "v").unwrap().unwrap().link;

        assert!(matches!(link, Link::Connected(Peer { sync_percent: Some(99), .. })));
    }

    #[test]
    fn lost_peer_is_not_connected() {
        let output = SYNCING.replace("suspended:no", "suspended:fencing").replace("SyncSource", "Off");
        let device = parse(&output, "v").unwrap().unwrap();

        assert_eq!((device.link, device.is_suspended), (Link::Connecting, true));
    }

    #[test]
    fn truncated_or_transitional_status_is_an_error() {
        assert!(parse("", "v").is_err());
        assert!(parse(&SYNCING.replace("exists -", ""), "v").is_err());
        assert!(parse(&SYNCING.replace("disk:UpToDate", "disk:Attaching"), "v").is_err());
    }
}
