//! Tmpfs volumes: Docker volumes in memory, which the running containers of one node share.
//!
//! Such a volume has no lasting data, so its PersistentVolume belongs to no node and only carries the options.

use serde_json::{Value, json};

use crate::Object;
use crate::nfs::DriverOptions;
use crate::typed::{PersistentVolume, PersistentVolumeClaim};

/// The annotation of a claim with Docker's volume options, as a JSON object. It is also the CSI driver of the claim's
/// PersistentVolume, whose attributes are these options.
pub const ANNOTATION: &str = "skein.dev/tmpfs-volume";
pub(crate) const EXAMPLE: &str = "use the options type=tmpfs and device=tmpfs";

const MAX_MODE: u32 = 0o7777;

/// How a tmpfs volume is mounted. What is unset has the kernel's default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    pub size_bytes: Option<u64>,
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// Mount flags such as `noexec`.
    pub flags: Vec<String>,
}

impl Settings {
    /// The value of `device` does not matter, because the kernel ignores it for a tmpfs.
    pub fn parse(options: &DriverOptions) -> Result<Settings, String> {
        if let Some(key) = options.keys().find(|key| !["type", "o", "device"].contains(&key.as_str())) {
            return Err(format!("the volume option {key:?} is not supported: {EXAMPLE}"));
        }
        if !is_requested(options) || !options.contains_key("device") {
            return Err(format!("a tmpfs volume needs a type and a device: {EXAMPLE}"));
        }

        let mut settings = Settings::default();
        for option in options.get("o").map_or("", String::as_str).split(',') {
            settings.add(option.trim())?;
        }

        Ok(settings)
    }

    /// `None` if the PersistentVolume is not that of a tmpfs volume.
    pub fn of_volume(volume: &Object) -> Option<Result<Settings, String>> {
        if !is_provisioned(volume) {
            return None;
        }

        let attributes = PersistentVolume::of(volume).spec().csi().json()["volumeAttributes"].clone();
        Some(Settings::parse(&serde_json::from_value(attributes).unwrap_or_default()))
    }

    fn add(&mut self, option: &str) -> Result<(), String> {
        match option.split_once('=').unwrap_or((option, "")) {
            // The kernel would take zero for no limit.
            ("size", text) if let Some(bytes) = size_bytes(text) => {
                self.size_bytes = (bytes > 0).then_some(bytes)
            }
            ("mode", text) if let Ok(mode @ ..=MAX_MODE) = u32::from_str_radix(text, 8) => {
                self.mode = Some(mode)
            }
            ("uid", text) if let Ok(id) = text.parse() => self.uid = Some(id),
            ("gid", text) if let Ok(id) = text.parse() => self.gid = Some(id),
            (flag @ ("noexec" | "noatime" | "nodiratime" | "strictatime"), "") => {
                self.flags.push(flag.into())
            }
            ("exec", "") => self.flags.retain(|flag| flag != "noexec"),
            ("" | "rw" | "nosuid" | "nodev" | "relatime" | "defaults", "") => {}
            _ => {
                return Err(format!(
                    "invalid mount option {option:?} of a tmpfs volume: use size=64m, mode=1770, uid=NUMBER, gid=NUMBER or noexec"
                ));
            }
        }

        Ok(())
    }
}

/// A size as the kernel reads it: a whole number with an optional binary unit.
fn size_bytes(text: &str) -> Option<u64> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let exponent = ["", "k", "m", "g", "t"].iter().position(|known| unit.eq_ignore_ascii_case(known))?;

    let count: i64 = digits.parse().ok()?;
    count.checked_mul(1 << (10 * exponent)).map(i64::cast_unsigned)
}

/// Whether the options of the `local` driver ask for a tmpfs.
pub fn is_requested(options: &DriverOptions) -> bool {
    options.get("type").is_some_and(|kind| kind == "tmpfs")
}

/// Makes the claim of a new Docker volume ask for a tmpfs with these options.
pub fn request(claim: &mut Object, options: &DriverOptions) -> Result<(), String> {
    Settings::parse(options)?;
    claim.set_annotation(ANNOTATION, &json!(options).to_string());

    PersistentVolumeClaim::edit(claim).spec().storage_class_name().set_json("");
    Ok(())
}

/// The Docker options of a claim, if it has valid JSON in [`ANNOTATION`].
pub fn options_of(claim: &Value) -> Option<DriverOptions> {
    serde_json::from_str(PersistentVolumeClaim::new(claim).metadata().annotations().get(ANNOTATION)?).ok()
}

/// The field `csi` of the PersistentVolume with this name.
pub fn volume_source(name: &str, options: &DriverOptions) -> Value {
    json!({"driver": ANNOTATION, "volumeHandle": name, "volumeAttributes": options})
}

/// Whether a PersistentVolume is that of a tmpfs volume.
pub fn is_provisioned(volume: &Object) -> bool {
    PersistentVolume::of(volume).spec().csi().json()["driver"] == ANNOTATION
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Settings, String> {
        Settings::parse(&crate::nfs::driver_options(&text.split(' ').map(String::from).collect::<Vec<_>>()))
    }

    #[test]
    fn tmpfs_volume_options_are_read_as_the_kernel_reads_them() {
        let expected = Settings {
            size_bytes: Some(64 << 20),
            mode: Some(0o1770),
            uid: Some(5),
            gid: Some(6),
            flags: vec!["noexec".into()],
        };

        assert_eq!(
            parse("type=tmpfs device=tmpfs o=size=64M,mode=1770,uid=5,gid=6,noexec,nodev"),
            Ok(expected)
        );
        assert_eq!(parse("type=tmpfs device=none o=size=0,noexec,exec"), Ok(Settings::default()));
    }

    #[test]
    fn wrong_tmpfs_volume_options_are_refused_by_name() {
        for option in
            ["size=50%", "size=-1", "size=9999999999t", "mode=17777", "uid=me", "suid", "huge=always"]
        {
            let error = parse(&format!("type=tmpfs device=tmpfs o={option}")).unwrap_err();
            assert!(error.contains(option), "{error}");
        }

        assert!(parse("type=tmpfs").unwrap_err().contains("device=tmpfs"));
        assert!(parse("type=tmpfs device=tmpfs path=/a").unwrap_err().contains("\"path\""));
    }
}
