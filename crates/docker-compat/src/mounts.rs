//! Parses the values of `-v`, `--mount` and `--tmpfs`, and converts mounts to and from their form in a request.
//!
//! An unsupported option causes an error or a warning that names it.

use std::path::{Component, Path, PathBuf};

use api::containers::names;
use bollard_stubs::models;
use serde_json::{Value, json};

use crate::driver::Driver;
use crate::size::bytes;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Host { path: String, must_exist: bool },
    Named(String),
    Anonymous,
    Memory,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    pub source: Source,
    pub target: String,
    pub read_only: bool,
    /// An empty volume is not seeded from the image.
    pub no_copy: bool,
    /// The part of a volume that is mounted.
    pub sub_path: Option<String>,
    /// `KEY=VALUE`, for a volume that is created.
    pub labels: Vec<String>,
    /// The driver of a volume that is created.
    pub driver: Driver,
    /// The driver's options, for a volume that is created.
    pub options: api::nfs::DriverOptions,
    /// The size of a tmpfs in bytes.
    pub tmpfs_size: Option<u64>,
    /// The other options of a tmpfs, as in [`api::containers::TMPFS`].
    pub tmpfs: Vec<String>,
    /// Its `mountPropagation`.
    pub propagation: Option<&'static str>,
    pub warning: Option<String>,
}

pub const BIDIRECTIONAL: &str = "Bidirectional";
const PROPAGATIONS: [&str; 6] = ["rslave", "slave", "rprivate", "private", "rshared", "shared"];

impl Mount {
    pub fn new(source: Source, target: &str) -> Result<Mount, String> {
        let normalized_target = absolute(target, "/");
        if !target.starts_with('/') || normalized_target == "/" {
            return Err(format!("invalid mount target {target:?}: it must be an absolute path below /"));
        }

        Ok(Mount {
            source,
            target: normalized_target,
            read_only: false,
            no_copy: false,
            sub_path: None,
            labels: Vec::new(),
            driver: Driver::Local,
            options: Default::default(),
            tmpfs_size: None,
            tmpfs: Vec::new(),
            propagation: None,
            warning: None,
        })
    }

    /// Takes one of [`PROPAGATIONS`]. Each applies to submounts too.
    fn set_propagation(&mut self, mode: &str) {
        self.propagation = Some(match mode.trim_start_matches('r') {
            "shared" => BIDIRECTIONAL,
            "private" => "None",
            _ => "HostToContainer",
        });
    }

    /// Applies one option of `--mount`, other than type, source and target.
    fn apply_option(&mut self, kind: &str, key: &str, value: Option<&str>) -> Result<(), String> {
        if let Some((required_type @ ("bind" | "volume" | "tmpfs"), _)) = key.split_once('-')
            && required_type != kind
        {
            return Err(format!("{key} needs type={required_type}"));
        }

        let text = || value.filter(|text| !text.is_empty()).ok_or_else(|| format!("{key} needs a value"));
        let invalid = |valid: &str| format!("{key}={} is not supported: use {valid}", value.unwrap_or(""));
        let boolean = || match value {
            None | Some("1" | "t" | "T" | "true" | "True" | "TRUE") => Ok(true),
            Some("0" | "f" | "F" | "false" | "False" | "FALSE") => Ok(false),
            _ => Err(invalid("true or false")),
        };
        let one_of = |valid: &[&str]| match text()? {
            text if valid.contains(&text) => Ok(text),
            _ => Err(invalid(&valid.join(" or "))),
        };

        match key {
            "readonly" | "ro" => self.read_only = boolean()?,
            // A hint for Docker Desktop; on Linux every mount is consistent.
            "consistency" => _ = one_of(&["default", "consistent", "cached", "delegated"])?,
            "bind-propagation" => self.set_propagation(one_of(&PROPAGATIONS)?),
            "bind-recursive" => _ = one_of(&["enabled"])?,
            "bind-nonrecursive" if !boolean()? => {}
            "bind-nonrecursive" => {
                return Err(format!("{key} is not supported: submounts are always included"));
            }
            "bind-create-src" => {
                if let Source::Host { must_exist, .. } = &mut self.source {
                    *must_exist = !boolean()?;
                }
            }
            "volume-nocopy" => self.no_copy = boolean()?,
            "volume-driver" => self.driver = Driver::parse(one_of(&Driver::NAMES)?)?,
            "volume-label" => self.labels.push(text()?.into()),
            "volume-subpath" | "volume-opt" if self.source == Source::Anonymous => {
                return Err(format!("{key} needs a named volume: add source=NAME"));
            }
            "volume-subpath" => {
                let parts = Path::new(text()?).components().filter(|part| *part != Component::CurDir);
                if parts.clone().any(|part| !matches!(part, Component::Normal(_))) {
                    return Err(invalid("a relative path without '..'"));
                }
                self.sub_path = Some(parts.collect::<PathBuf>().to_string_lossy().into_owned());
            }
            "volume-opt" => self.options.extend(api::nfs::driver_options(&[text()?.into()])),
            "tmpfs-size" => self.tmpfs_size = tmpfs_size(text()?)?,
            "tmpfs-mode" => self
                .tmpfs
                .push(tmpfs_mode_option(text()?).ok_or_else(|| invalid("an octal mode such as 1770"))?),
            _ => {
                return Err(format!(
                    "unknown option {key:?}: use type, source, target, readonly, bind-propagation, bind-create-src, volume-subpath, volume-nocopy, volume-label, volume-driver, volume-opt, tmpfs-size or tmpfs-mode"
                ));
            }
        }

        Ok(())
    }
}

/// `SOURCE:TARGET[:OPTIONS]` or `TARGET`; a source that begins with `/` or `.` is a path.
pub fn volume(text: &str, directory: &str) -> Result<Mount, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts.as_slice() {
        [target] => (None, *target, ""),
        [source, target] => (Some(*source), *target, ""),
        [source, target, options] => (Some(*source), *target, *options),
        _ => return Err(format!("-v {text:?} is not a valid volume: use SOURCE:TARGET or SOURCE:TARGET:ro")),
    };

    let source = match source {
        None => Source::Anonymous,
        Some(path) if path.starts_with(['/', '.', '~']) => {
            Source::Host { path: absolute(path, directory), must_exist: false }
        }
        Some(name) => Source::Named(volume_name(name)?),
    };

    let mut mount = Mount::new(source, target)?;
    for option in options.split(',') {
        match option {
            "ro" => mount.read_only = true,
            "nocopy" => mount.no_copy = true,
            _ if PROPAGATIONS.contains(&option) => mount.set_propagation(option),
            // Containers have no SELinux label, and every mount is consistent.
            "" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" => {}
            _ => {
                return Err(format!(
                    "-v {text:?}: unknown option {option:?}: use ro, rw, nocopy, rslave, rshared or rprivate"
                ));
            }
        }
    }

    Ok(mount)
}

/// `type=bind,source=/a,target=/b,readonly`
pub fn mount(text: &str, directory: &str) -> Result<Mount, String> {
    of_fields(text, directory).map_err(|why| format!("--mount {text:?}: {why}"))
}

fn of_fields(text: &str, directory: &str) -> Result<Mount, String> {
    let mut kind = "volume".to_string();
    let mut source = None;
    let mut target = None;

    let mut options = Vec::new();
    let fields = split_fields(text)?;
    for field in fields.iter().map(|field| field.trim()).filter(|field| !field.is_empty()) {
        let (key, value) =
            field.split_once('=').map_or((field, None), |(key, value)| (key, Some(value.trim())));
        match (key.trim().to_lowercase().as_str(), value) {
            ("type", Some(value)) => kind = value.to_lowercase(),
            ("source" | "src", Some(value)) => source = Some(value),
            ("target" | "destination" | "dst", Some(value)) => target = Some(value),
            (key @ ("type" | "source" | "src" | "target" | "destination" | "dst"), None) => {
                return Err(format!("{key} needs a value"));
            }
            (key, _) => options.push((key.to_string(), value)),
        }
    }

    of_parts(&kind, source, target, &options, directory)
}

fn of_parts(
    kind: &str,
    source: Option<&str>,
    target: Option<&str>,
    options: &[(String, Option<&str>)],
    directory: &str,
) -> Result<Mount, String> {
    let source = match (kind, source.filter(|source| !source.is_empty())) {
        ("bind", Some(path)) => Source::Host { path: absolute(path, directory), must_exist: true },
        ("bind", None) => return Err("type=bind needs source=/PATH".into()),
        ("volume", Some(name)) => Source::Named(volume_name(name)?),
        ("volume", None) => Source::Anonymous,
        ("tmpfs", None) => Source::Memory,
        ("tmpfs", Some(_)) => return Err("type=tmpfs takes no source".into()),
        _ => return Err(format!("type={kind} is not supported: use bind, volume or tmpfs")),
    };

    let mut mount = Mount::new(source, target.ok_or("target=/PATH is missing")?)?;
    for (key, value) in options {
        mount.apply_option(kind, key, *value)?;
    }

    if !mount.options.is_empty() {
        mount.driver.check_options(&mount.options)?;
    }
    if mount.driver == Driver::Replicated && mount.source == Source::Anonymous {
        return Err("volume-driver=replicated needs a named volume: add source=NAME".into());
    }

    Ok(mount)
}

/// An item of a request's `Mounts`. Its fields are checked as the options of `--mount` that they stand for.
pub(crate) fn of_request(mount: &models::Mount) -> Result<Mount, String> {
    let fields = json!(mount);
    let mut options = Vec::new();
    for (pointer, key) in REQUEST_FIELD_OPTIONS {
        let text = |value: &Value| value.as_str().map_or(value.to_string(), String::from);
        let values = match fields.pointer(pointer) {
            None => Vec::new(),
            Some(Value::Object(pairs)) => {
                pairs.iter().map(|(name, value)| format!("{name}={}", text(value))).collect()
            }
            Some(mode) if key == "tmpfs-mode" => vec![format!("{:o}", mode.as_i64().unwrap_or(0))],
            Some(value) => vec![text(value)],
        };

        let values = values.into_iter().filter(|value| !matches!(value.as_str(), "" | "0" | "false" | "[]"));
        options.extend(values.map(|value| (key, value)));
    }

    let options: Vec<_> =
        options.iter().map(|(key, value)| (key.to_string(), Some(value.as_str()))).collect();
    let kind = fields["Type"].as_str().unwrap_or("volume");
    let source = mount.source.as_deref();
    let parsed = if kind == "bind" && !source.unwrap_or("/").starts_with('/') {
        Err("the source must be an absolute path".into())
    } else {
        of_parts(kind, source, mount.target.as_deref(), &options, "/")
    };

    parsed.map_err(|why| format!("mount at {:?}: {why}", mount.target.as_deref().unwrap_or("")))
}

/// The fields of a mount in a request, each with its option of `--mount`.
const REQUEST_FIELD_OPTIONS: [(&str, &str); 15] = [
    ("/ReadOnly", "readonly"),
    ("/Consistency", "consistency"),
    ("/BindOptions/Propagation", "bind-propagation"),
    ("/BindOptions/NonRecursive", "bind-nonrecursive"),
    ("/BindOptions/CreateMountpoint", "bind-create-src"),
    ("/BindOptions/ReadOnlyNonRecursive", "bind-recursive"),
    ("/BindOptions/ReadOnlyForceRecursive", "bind-recursive"),
    ("/VolumeOptions/NoCopy", "volume-nocopy"),
    ("/VolumeOptions/Labels", "volume-label"),
    ("/VolumeOptions/Subpath", "volume-subpath"),
    ("/VolumeOptions/DriverConfig/Name", "volume-driver"),
    ("/VolumeOptions/DriverConfig/Options", "volume-opt"),
    ("/TmpfsOptions/SizeBytes", "tmpfs-size"),
    ("/TmpfsOptions/Mode", "tmpfs-mode"),
    ("/TmpfsOptions/Options", "tmpfs-options"),
];

impl Mount {
    /// The item of a request's `Mounts` for a value of `--mount`.
    pub fn to_request(&self) -> models::Mount {
        let mut mount = models::Mount {
            target: Some(self.target.clone()),
            read_only: Some(self.read_only),
            ..Default::default()
        };

        match &self.source {
            Source::Host { path, must_exist } => {
                mount.typ = Some(models::MountType::BIND);
                mount.source = Some(path.clone());
                mount.bind_options = Some(models::MountBindOptions {
                    create_mountpoint: Some(!must_exist),
                    propagation: self.propagation.and_then(|mode| propagation_name(mode).parse().ok()),
                    ..Default::default()
                });
            }
            Source::Memory => {
                let mut options = self.tmpfs.iter().rev();
                mount.typ = Some(models::MountType::TMPFS);
                mount.tmpfs_options = Some(models::MountTmpfsOptions {
                    size_bytes: self.tmpfs_size.map(u64::cast_signed),
                    mode: options
                        .find_map(|option| i64::from_str_radix(option.strip_prefix("mode=")?, 8).ok()),
                    options: None,
                });
            }
            Source::Named(_) | Source::Anonymous => {
                mount.typ = Some(models::MountType::VOLUME);
                mount.volume_options = Some(self.volume_options());
            }
        }

        if let Source::Named(name) = &self.source {
            mount.source = Some(name.clone());
        }

        mount
    }

    fn volume_options(&self) -> models::MountVolumeOptions {
        let has_driver = self.driver != Driver::Local || !self.options.is_empty();
        let driver_config = has_driver.then(|| models::MountVolumeOptionsDriverConfig {
            name: Some(self.driver.name().into()),
            options: Some(self.options.clone().into_iter().collect()),
        });

        models::MountVolumeOptions {
            no_copy: Some(self.no_copy),
            labels: Some(crate::labels::parse(&self.labels).into_iter().collect()),
            subpath: self.sub_path.clone(),
            driver_config,
        }
    }
}

/// The path and the options in the value of `--tmpfs`.
pub fn split_tmpfs(text: &str) -> (String, String) {
    let (path, options) = text.split_once(':').unwrap_or((text, ""));
    (path.into(), options.into())
}

/// Docker's name for a `mountPropagation`.
pub(crate) fn propagation_name(mode: &str) -> &'static str {
    match mode {
        BIDIRECTIONAL => "rshared",
        "None" => "rprivate",
        _ => "rslave",
    }
}

/// Splits at commas, except between double quotes.
pub(crate) fn split_fields(text: &str) -> Result<Vec<String>, String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut is_quoted = false;
    for letter in text.chars() {
        match letter {
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => fields.push(std::mem::take(&mut field)),
            _ => field.push(letter),
        }
    }

    fields.push(field);
    if is_quoted { Err("a quote is not closed".into()) } else { Ok(fields) }
}

/// `/PATH[:OPTIONS]`
pub fn tmpfs(text: &str) -> Result<Mount, String> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let mut mount = Mount::new(Source::Memory, target)?;
    for option in options.split(',') {
        match option.split_once('=').unwrap_or((option, "")) {
            ("ro", "") => mount.read_only = true,
            ("size", value) => mount.tmpfs_size = tmpfs_size(value)?,
            ("mode", value) if let Some(mode) = tmpfs_mode_option(value) => mount.tmpfs.push(mode),
            ("uid" | "gid", value) if value.parse::<u32>().is_ok() => mount.tmpfs.push(option.into()),
            ("noexec" | "noatime" | "nodiratime" | "strictatime", "") => mount.tmpfs.push(option.into()),
            ("" | "rw" | "exec" | "nosuid" | "nodev" | "relatime" | "defaults", "") => {}
            ("suid" | "dev", "") => {
                mount.warning = Some(format!("{target}: {option} is not supported, no{option} is used"));
            }
            _ => {
                return Err(format!(
                    "--tmpfs {text:?}: invalid option {option:?}: use ro, noexec, size=64m, mode=1770, uid=NUMBER or gid=NUMBER"
                ));
            }
        }
    }

    Ok(mount)
}

/// Zero is the kernel's default size.
fn tmpfs_size(text: &str) -> Result<Option<u64>, String> {
    (text != "0").then(|| bytes(text)).transpose()
}

fn tmpfs_mode_option(text: &str) -> Option<String> {
    u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777).map(|mode| format!("mode={mode:o}"))
}

fn volume_name(name: &str) -> Result<String, String> {
    names::of_object(name).map(|_| name.into()).map_err(|why| format!("{why}; a path begins with / or ./"))
}

/// The path, resolved in `directory`, without `.` and `..`.
pub fn absolute(path: &str, directory: &str) -> String {
    let mut resolved = PathBuf::from(directory);
    for part in Path::new(path).components() {
        match part {
            Component::ParentDir => _ = resolved.pop(),
            Component::CurDir => {}
            part => resolved.push(part),
        }
    }

    resolved.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volumes_source_is_a_path_or_a_name() {
        let host = |path: &str| Source::Host { path: path.into(), must_exist: false };
        for (text, source, read_only) in [
            ("/a:/b", host("/a"), false),
            ("./a:/b/:ro", host("/home/a"), true),
            ("../a:/b:z", host("/a"), false),
            ("data:/b:rw", Source::Named("data".into()), false),
            ("/b", Source::Anonymous, false),
        ] {
            assert_eq!(
                volume(text, "/home"),
                Ok(Mount { read_only, ..Mount::new(source, "/b").unwrap() }),
                "{text}"
            );
        }

        for bad in ["data:b", "My Data:/b", "a:/b:x", "a:/b:ro:c", "data:/", "data:/a/..", ""] {
            assert!(volume(bad, "/home").is_err(), "{bad}");
        }

        for (mode, wanted) in [("rshared", BIDIRECTIONAL), ("slave", "HostToContainer"), ("rprivate", "None")]
        {
            assert_eq!(volume(&format!("/a:/b:ro,{mode}"), "/").unwrap().propagation, Some(wanted));
        }
    }

    #[test]
    fn mount_options_are_honoured() {
        let parsed = |text: &str| {
            let parsed = mount(&format!("dst=/b,{text}"), "/home").unwrap();
            assert_eq!(of_request(&parsed.to_request()).as_ref(), Ok(&parsed));

            parsed
        };

        for text in ["ro", "readonly", "ReadOnly=True", "ro=1", "readonly=t", "ro=0,readonly"] {
            assert!(parsed(text).read_only, "{text}");
        }

        assert!(["ro=0", "readonly=False", "src=a"].iter().all(|text| !parsed(text).read_only));
        let part = parsed("src=s,volume-subpath=./a/b/,volume-nocopy,volume-label=k=v,volume-driver=local");
        assert_eq!((part.sub_path.as_deref(), part.no_copy), (Some("a/b"), true));
        assert_eq!(part.labels, ["k=v"]);

        let nfs = parsed(r#"src=s,volume-opt=type=nfs,volume-opt=device=:/a,"volume-opt=o=addr=nas,soft""#);
        assert_eq!(nfs.options["o"], "addr=nas,soft");

        let replicated = parsed("src=s,volume-opt=size=1g,volume-driver=replicated");
        assert_eq!(replicated.driver, Driver::Replicated);

        let bind = |must_exist| Source::Host { path: "/a,b".into(), must_exist };
        assert_eq!(parsed(r#"type=bind,"src=/a,b",bind-propagation=rslave"#).source, bind(true));
        assert_eq!(parsed(r#"type=bind,"src=/a,b",bind-create-src"#).source, bind(false));

        let memory = parsed("type=tmpfs,tmpfs-size=1m,tmpfs-mode=0700");
        assert_eq!((memory.tmpfs_size, &memory.tmpfs), (Some(1 << 20), &vec!["mode=700".to_string()]));
        assert_eq!(tmpfs("/b:size=1m,mode=700,nosuid"), Ok(memory));
    }

    #[test]
    fn other_mount_options_are_refused_by_name() {
        for (text, words) in [
            ("readonyl", r#"unknown option "readonyl""#),
            ("readonly=yes", "readonly=yes is not supported: use true or false"),
            ("src=n,volume-opt=type=none", "use a bind mount"),
            ("volume-opt=type=nfs", "needs a named volume"),
            ("src=n,volume-driver=nfs", "volume-driver=nfs is not supported"),
            ("src=n,volume-driver=replicated,volume-opt=type=nfs", "its only option is size"),
            ("volume-driver=replicated", "needs a named volume"),
            ("src=n,volume-subpath=../a", "without '..'"),
            ("src=n,volume-subpath", "volume-subpath needs a value"),
            ("volume-subpath=a", "needs a named volume"),
            ("src=n,tmpfs-size=1m", "tmpfs-size needs type=tmpfs"),
            ("type=bind,src=/a,volume-nocopy", "volume-nocopy needs type=volume"),
            ("type=bind,src=/a,bind-propagation=both", "bind-propagation=both is not supported"),
            ("type=bind,src=/a,bind-recursive=disabled", "bind-recursive=disabled is not supported"),
            ("type=bind", "needs source"),
            ("type=tmpfs,src=a", "takes no source"),
            ("type=tmpfs,tmpfs-mode=999", "octal"),
            ("type=image,src=a", "type=image is not supported"),
            ("src", "src needs a value"),
            ("\"src=a", "not closed"),
        ] {
            let error = mount(&format!("dst=/b,{text}"), "/").unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }

        assert!(mount("source=a", "/").unwrap_err().contains("target=/PATH"));
        assert!(tmpfs("/b:uid=x").unwrap_err().contains(r#""uid=x""#));
    }
}
