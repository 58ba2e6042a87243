//! NFS exports, as Kubernetes volumes and Docker's volume options describe them.

mod options;

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};

use crate::Object;
pub use options::mount_options;

/// The annotation of a claim with Docker's volume options, as a JSON object. The claim is bound to a new
/// PersistentVolume for that export.
pub const ANNOTATION: &str = "skein.dev/nfs";

const MAX_PATH_BYTES: usize = 1024;

/// The options of Docker's `local` volume driver: `type`, `o` and `device`.
pub type DriverOptions = BTreeMap<String, String>;

fn contains_word(list: &str, word: &str) -> bool {
    list.split(' ').any(|entry| entry == word)
}

/// Parses a server's name or address. Brackets around an IPv6 address are stripped.
pub fn server(text: &str) -> Result<&str, &'static str> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let is_name = text.len() <= 253
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    (is_name || bare.parse::<IpAddr>().is_ok()).then_some(bare).ok_or("must be a host name or an IP address")
}

pub fn check_path(path: &str) -> Result<(), &'static str> {
    if !path.starts_with('/') {
        return Err("must be an absolute path");
    }
    if path.len() > MAX_PATH_BYTES || path.contains(char::is_control) {
        return Err("must have at most 1024 bytes and no control characters");
    }

    Ok(())
}

/// The fields `nfs` and `mountOptions` of the PersistentVolume for Docker's options.
pub fn volume_spec(options: &DriverOptions) -> Result<Value, String> {
    let example = "use the options type=nfs, o=addr=SERVER and device=:/PATH";
    if let Some(key) = options.keys().find(|key| !contains_word("type o device", key)) {
        return Err(format!("the volume option {key:?} is not supported: {example}"));
    }

    let get = |key: &str| options.get(key).map_or("", String::as_str);
    if !contains_word("nfs nfs4", get("type")) {
        return Err(format!(
            "volume options of type {:?} are not supported: for NFS, {example}; for memory, {}; mount anything else on the node, and use a bind mount of that directory: {}",
            get("type"),
            crate::tmpfs::EXAMPLE,
            crate::bind::EXAMPLE
        ));
    }

    let Some((host, path)) = get("device").find(":/").map(|colon| get("device").split_at(colon)) else {
        return Err(format!("invalid NFS device {:?}: use :/PATH or SERVER:/PATH", get("device")));
    };

    let (addresses, other_options): (Vec<_>, Vec<_>) =
        get("o").split(',').map(str::trim).partition(|option| option.starts_with("addr="));

    let host = addresses.last().and_then(|option| option.strip_prefix("addr=")).unwrap_or(host);
    if host.is_empty() {
        return Err(format!("the volume options name no NFS server: {example}"));
    }

    let host = server(host).map_err(|why| format!("the NFS server {host:?} {why}"))?;
    // Drop the colon.
    let path = &path[1..];
    check_path(path).map_err(|why| format!("the NFS path {path:?} {why}"))?;

    let mut flags = mount_options(other_options)?;
    let version = flags.iter().rev().find_map(|option| option.strip_prefix("vers="));
    match (get("type"), version) {
        ("nfs4", None) => flags.push("vers=4".into()),
        ("nfs4", Some("3")) => return Err("type=nfs4 contradicts nfsvers=3: use type=nfs".into()),
        _ => {}
    }

    let mut spec = json!({"nfs": {"server": host, "path": path}});
    if !flags.is_empty() {
        spec["mountOptions"] = json!(flags);
    }

    Ok(spec)
}

/// Docker's options from `KEY=VALUE` items.
pub fn driver_options(items: &[String]) -> DriverOptions {
    let pairs = items.iter().map(|item| item.split_once('=').unwrap_or((item, "")));
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

/// Makes the claim of a new Docker volume ask for the export that these options name, if there are any.
pub fn request(claim: &mut Object, options: &DriverOptions) -> Result<(), String> {
    if !options.is_empty() {
        volume_spec(options)?;
        claim.set_annotation(ANNOTATION, &json!(options).to_string());
        claim.set(&["spec", "accessModes"], json!(["ReadWriteMany"]));
        claim.set(&["spec", "storageClassName"], json!(""));
    }

    Ok(())
}

/// The Docker options of a claim, if it has valid JSON in [`ANNOTATION`].
pub fn options_of(claim: &Value) -> Option<DriverOptions> {
    serde_json::from_str(claim["metadata"]["annotations"][ANNOTATION].as_str()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(options: &str) -> Result<Value, String> {
        volume_spec(&driver_options(&options.split(' ').map(String::from).collect::<Vec<_>>()))
    }

    #[test]
    fn a_server_is_a_name_or_an_address() {
        for (text, bare) in [("nas.lan", "nas.lan"), ("10.0.0.1", "10.0.0.1"), ("[fd00::1]", "fd00::1")] {
            assert_eq!(server(text), Ok(bare));
        }

        for text in ["", "-o", "a,suid", "a:/b", "a b", "[nas]", "a\n"] {
            assert!(server(text).is_err(), "{text}");
        }
    }

    #[test]
    fn dockers_options_become_a_persistent_volume() {
        let export = |server: &str| json!({"server": server, "path": "/a:/b"});
        assert_eq!(spec("type=nfs device=[fd00::1]:/a:/b"), Ok(json!({"nfs": export("fd00::1")})));
        assert_eq!(
            spec("type=nfs4 o=rw,addr=nas,soft device=other:/a:/b"),
            Ok(json!({"nfs": export("nas"), "mountOptions": ["rw", "soft", "vers=4"]}))
        );

        for (options, words) in [
            ("type=cifs device=//nas/a", "use a bind mount"),
            ("type=ext4 device=/dev/sdb1", "o=bind"),
            ("type=nfs o=addr=nas device=/a", "use :/PATH"),
            ("type=nfs device=:/a", "no NFS server"),
            ("type=nfs o=addr=-x device=:/a", "must be a host name"),
            ("type=nfs o=addr=nas,bind device=:/a", "\"bind\""),
            ("type=nfs device=nas:/a\0", "control characters"),
            ("type=nfs4 o=nfsvers=3 device=nas:/a", "contradicts"),
            ("type=nfs size=1g device=nas:/a", "\"size\""),
        ] {
            let error = spec(options).unwrap_err();
            assert!(error.contains(words), "{options}: {error}");
        }
    }
}
