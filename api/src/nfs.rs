//! NFS exports, as Kubernetes volumes and Docker's volume options describe them.
//!
//! Mount options reach the kernel as one comma-separated string, so only known options with plain values pass.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};

use crate::Object;

/// The annotation of a claim with Docker's volume options, as a JSON object. The claim is bound to a new
/// PersistentVolume for that export.
pub const ANNOTATION: &str = "skein.dev/nfs";

const FLAGS: &str = "ro rw noexec nosuid nodev noatime nodiratime relatime strictatime sync async hard soft softerr \
    softreval nosoftreval intr nointr lock nolock ac noac cto nocto acl noacl rdirplus nordirplus resvport noresvport \
    tcp udp rdma fsc nofsc nosharecache";
/// Options for behavior that skein already has, such as retrying in the background.
const IMPLIED: &str = "defaults exec atime auto noauto nofail _netdev bg fg";
const NUMBERS: &str = "port mountport mountvers minorversion timeo retrans rsize wsize acregmin acregmax acdirmin \
    acdirmax actimeo namlen nconnect max_connect";
const WORDS: &str = "proto mountproto sec lookupcache local_lock clientaddr write xprtsec";
const VERSIONS: &str = "3 4 4.0 4.1 4.2";
const PATH_MAX: usize = 1024;
/// The kernel reads one page of options.
const OPTIONS_MAX: usize = 2048;

/// The options of Docker's `local` volume driver: `type`, `o` and `device`.
pub type DriverOptions = BTreeMap<String, String>;

fn has(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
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
    match path.starts_with('/') {
        false => Err("must be an absolute path"),
        true if path.len() > PATH_MAX || path.contains(char::is_control) => {
            Err("must have at most 1024 bytes and no control characters")
        }
        true => Ok(()),
    }
}

/// The options that take effect, one in each item. A given item may contain several, separated by commas.
pub fn mount_options<'a>(items: impl IntoIterator<Item = &'a str>) -> Result<Vec<String>, String> {
    let mut all = Vec::new();
    for option in items.into_iter().flat_map(|item| item.split(',')).map(str::trim) {
        let is_word = |text: &str| {
            !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || ".:".contains(c))
        };
        let is_number = |text: &str| is_word(text) && text.parse::<u32>().is_ok();
        match option.split_once('=') {
            None if option.is_empty() || has(IMPLIED, option) => {}
            None if has(FLAGS, option) => all.push(option.into()),
            Some(("retry", minutes)) if is_number(minutes) => {}
            Some(("vers" | "nfsvers", version)) if has(VERSIONS, version) => {
                all.push(format!("vers={version}"))
            }
            Some((key, value)) if has(NUMBERS, key) && is_number(value) => all.push(option.into()),
            Some((key, value)) if has(WORDS, key) && is_word(value) => all.push(option.into()),
            _ => {
                return Err(format!(
                    "invalid NFS mount option {option:?}: use client options such as nfsvers=4.1, hard, soft, timeo=600, nolock, ro or noatime"
                ));
            }
        }
    }
    match all.iter().map(|option: &String| option.len() + 1).sum::<usize>() > OPTIONS_MAX {
        true => Err(format!("the NFS mount options are longer than {OPTIONS_MAX} bytes")),
        false => Ok(all),
    }
}

/// The fields `nfs` and `mountOptions` of the PersistentVolume for Docker's options.
pub fn volume_spec(options: &DriverOptions) -> Result<Value, String> {
    let example = "use the options type=nfs, o=addr=SERVER and device=:/PATH";
    if let Some(key) = options.keys().find(|key| !has("type o device", key)) {
        return Err(format!("the volume option {key:?} is not supported: {example}"));
    }
    let get = |key: &str| options.get(key).map_or("", String::as_str);
    if !has("nfs nfs4", get("type")) {
        return Err(format!(
            "volume options of type {:?} are not supported: for NFS, {example}; mount anything else on the node, and use a bind mount",
            get("type")
        ));
    }
    let Some((host, path)) = get("device").find(":/").map(|colon| get("device").split_at(colon)) else {
        return Err(format!("invalid NFS device {:?}: use :/PATH or SERVER:/PATH", get("device")));
    };
    let (addresses, rest): (Vec<_>, Vec<_>) =
        get("o").split(',').map(str::trim).partition(|option| option.starts_with("addr="));
    let host = addresses.last().and_then(|option| option.strip_prefix("addr=")).unwrap_or(host);
    if host.is_empty() {
        return Err(format!("the volume options name no NFS server: {example}"));
    }
    let (host, path) = (server(host).map_err(|why| format!("the NFS server {host:?} {why}"))?, &path[1..]);
    check_path(path).map_err(|why| format!("the NFS path {path:?} {why}"))?;
    let mut all = mount_options(rest)?;
    let version = all.iter().rev().find_map(|option| option.strip_prefix("vers="));
    match (get("type"), version) {
        ("nfs4", None) => all.push("vers=4".into()),
        ("nfs4", Some("3")) => return Err("type=nfs4 contradicts nfsvers=3: use type=nfs".into()),
        _ => {}
    }
    let mut spec = json!({"nfs": {"server": host, "path": path}});
    if !all.is_empty() {
        spec["mountOptions"] = json!(all);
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

/// Fails if the volume already exists with different options: its data would not be where the user expects it.
pub fn check_existing(name: &str, claim: &Value, options: &DriverOptions) -> Result<(), String> {
    match options.is_empty() || options_of(claim).as_ref() == Some(options) {
        true => Ok(()),
        false => Err(format!(
            "volume {name} exists with other options: use another name, or remove it with 'skein volume rm {name}'"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(options: &str) -> Result<Value, String> {
        volume_spec(&driver_options(&options.split(' ').map(String::from).collect::<Vec<_>>()))
    }

    #[test]
    fn only_known_mount_options_with_plain_values_pass() {
        let given = ["hard, nfsvers=4.1", "_netdev,bg,retry=2", "sec=krb5:sys", "", "timeo=600"];
        assert_eq!(mount_options(given).unwrap(), ["hard", "vers=4.1", "sec=krb5:sys", "timeo=600"]);
        let refused = "bind remount suid dev sharecache -o addr=10.0.0.1 context=x vers=2 timeo= timeo=+1 timeo=x \
            hard=1 port sec=\"a proto=tcp\0 =";
        for option in refused.split(' ') {
            let error = mount_options([format!("ro,{option}").as_str()]).unwrap_err();
            assert!(error.contains(&format!("{option:?}")), "{error}");
        }
        assert!(mount_options(["hard"; 500]).unwrap_err().contains("longer"));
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
            ("type=none o=bind device=/etc", "use a bind mount"),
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
