//! Checks NFS mount options, and does the part of `mount(8)` and `mount.nfs` in them: the result holds only what the
//! kernel understands.
//!
//! The options reach the kernel as one comma-separated string, so only known options with plain values pass.

use std::net::IpAddr;

use super::contains_word;

const FLAGS: &str = "ro rw noexec nosuid nodev noatime nodiratime relatime strictatime lazytime sync async dirsync \
    hard soft softerr softreval nosoftreval intr nointr lock nolock ac noac cto nocto acl noacl rdirplus nordirplus \
    resvport noresvport tcp udp rdma fsc nofsc nosharecache migration nomigration trunkdiscovery notrunkdiscovery \
    alignwrite noalignwrite posix noposix";
/// Options for behavior that skein already has, such as retrying in the background, and those that mean nothing
/// outside `/etc/fstab` or on NFS.
const WITHOUT_EFFECT: &str = "defaults auto noauto nofail _netdev bg fg nouser nousers owner noowner group nogroup \
    iversion noiversion mand nomand silent loud symfollow";
/// Options that only undo an earlier one.
const NEGATIONS: [(&str, &str); 6] = [
    ("exec", "noexec"),
    ("atime", "noatime"),
    ("diratime", "nodiratime"),
    ("norelatime", "relatime"),
    ("nostrictatime", "strictatime"),
    ("nolazytime", "lazytime"),
];
const NUMERIC_OPTIONS: &str = "port mountport mountvers minorversion timeo retrans rsize wsize bsize acregmin acregmax \
    acdirmin acdirmax actimeo namlen nconnect max_connect";
const TEXT_OPTIONS: &str =
    "proto mountproto sec lookupcache local_lock clientaddr write xprtsec rdirplus fsc fatal_neterrors";
const VERSIONS: &str = "3 4 4.0 4.1 4.2";
/// The kernel reads one page of options.
const MAX_OPTIONS_BYTES: usize = 2048;

/// What one option does to the list for the kernel.
enum Effect {
    None,
    Append(String),
    Prepend(&'static str),
    Remove(&'static str),
}

/// The options that take effect, one in each item. A given item may contain several, separated by commas.
pub fn mount_options<'a>(items: impl IntoIterator<Item = &'a str>) -> Result<Vec<String>, String> {
    let mut options: Vec<String> = Vec::new();
    for option in items.into_iter().flat_map(|item| item.split(',')).map(str::trim) {
        let Some(effect) = effect(option) else {
            return Err(format!("invalid NFS mount option {option:?}: {}", remedy(option)));
        };

        match effect {
            Effect::None => {}
            Effect::Append(text) => options.push(text),
            Effect::Prepend(text) => options.insert(0, text.into()),
            Effect::Remove(text) => options.retain(|earlier| earlier != text),
        }
    }

    let length: usize = options.iter().map(|option| option.len() + 1).sum();
    if length > MAX_OPTIONS_BYTES {
        return Err(format!("the NFS mount options are longer than {MAX_OPTIONS_BYTES} bytes"));
    }
    Ok(options)
}

/// `None` if the option is not supported.
fn effect(option: &str) -> Option<Effect> {
    if option.is_empty() || is_comment(option) {
        return Some(Effect::None);
    }

    match option.split_once('=') {
        None => effect_of_flag(option),
        Some((key, value)) => effect_of_value(key, value),
    }
}

/// Whether the option is a note for another program, such as `x-systemd.automount`.
fn is_comment(option: &str) -> bool {
    let key = option.split('=').next().unwrap_or_default();
    let Some(name) = key.strip_prefix("x-").or(key.strip_prefix("X-")) else {
        return key == "comment";
    };

    // mount(8) acts on these. skein always creates the mount point, but does none of the rest.
    name == "mount.mkdir" || !name.starts_with("mount.")
}

fn effect_of_flag(flag: &str) -> Option<Effect> {
    if let Some((_, undone)) = NEGATIONS.into_iter().find(|(negation, _)| *negation == flag) {
        return Some(Effect::Remove(undone));
    }
    if let Some(version) = flag.strip_prefix('v') {
        return effect_of_value("vers", version);
    }

    match flag {
        // It covers only the options that follow it.
        "sloppy" => Some(Effect::Prepend("sloppy")),
        // They also imply nosuid and nodev, which are always set.
        "user" | "users" => Some(Effect::Append("noexec".into())),
        _ if contains_word(WITHOUT_EFFECT, flag) => Some(Effect::None),
        _ if contains_word(FLAGS, flag) => Some(Effect::Append(flag.into())),
        _ => None,
    }
}

fn effect_of_value(key: &str, value: &str) -> Option<Effect> {
    let is_word = !value.is_empty() && value.chars().all(|c| c.is_ascii_alphanumeric() || ".:_-".contains(c));
    let is_number = is_word && value.parse::<u32>().is_ok();

    let text = match key {
        "retry" if is_number => return Some(Effect::None),
        "vers" | "nfsvers" if contains_word(VERSIONS, value) => format!("vers={value}"),
        // The kernel resolves no names, and takes the address from the second option.
        "mounthost" | "mountaddr" if value.parse::<IpAddr>().is_ok() => format!("mountaddr={value}"),
        _ if contains_word(NUMERIC_OPTIONS, key) && is_number => format!("{key}={value}"),
        _ if contains_word(TEXT_OPTIONS, key) && is_word => format!("{key}={value}"),
        _ => return None,
    };
    Some(Effect::Append(text))
}

fn remedy(option: &str) -> &'static str {
    match option.split('=').next().unwrap_or_default() {
        "suid" | "dev" | "sharecache" => {
            "remove it, because volumes always have nosuid, nodev and nosharecache"
        }
        "mounthost" | "mountaddr" => "give an IP address",
        "X-mount.subdir" => "add the directory to the export's path, or use a subPath",
        _ => "use client options such as nfsvers=4.1, hard, soft, timeo=600, nolock, ro or noatime",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_mount_options_with_plain_values_pass() {
        let given = ["hard, nfsvers=4.1", "_netdev,bg,retry=2", "sec=krb5:sys", "", "timeo=600"];
        assert_eq!(mount_options(given).unwrap(), ["hard", "vers=4.1", "sec=krb5:sys", "timeo=600"]);

        let invalid_options = "bind remount suid dev sharecache -o addr=10.0.0.1 context=x vers=2 timeo= timeo=+1 timeo=x \
            hard=1 port sec=\"a proto=tcp\0 = v2 v mounthost=nas X-mount.subdir=a X-mount.owner=a nosymfollow";
        for option in invalid_options.split(' ') {
            let error = mount_options([format!("ro,{option}").as_str()]).unwrap_err();
            assert!(error.contains(&format!("{option:?}")), "{error}");
        }

        assert!(mount_options(["hard"; 500]).unwrap_err().contains("longer"));
    }

    #[test]
    fn options_of_an_fstab_line_become_those_of_the_kernel() {
        for (given, expected) in [
            ("v3,v4,v4.1", "vers=3,vers=4,vers=4.1"),
            ("nomigration,notrunkdiscovery,sloppy", "sloppy,nomigration,notrunkdiscovery"),
            ("rdirplus=force,fsc=my-cache,lazytime,dirsync", "rdirplus=force,fsc=my-cache,lazytime,dirsync"),
            ("x-systemd.automount,x-systemd.idle-timeout=1min,X-mount.mkdir=0700,comment=nas,nouser", ""),
            ("users", "noexec"),
            ("user,exec,noatime,atime", ""),
            ("exec,noexec", "noexec"),
            ("mounthost=192.0.2.1", "mountaddr=192.0.2.1"),
        ] {
            assert_eq!(mount_options([given]).unwrap().join(","), expected);

            // Docker's options are checked again as those of a PersistentVolume.
            assert_eq!(mount_options([expected]).unwrap().join(","), expected);
        }
    }
}
