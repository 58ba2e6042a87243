//! File metadata in a layer: mode, owner, time, and the extended attributes that an image may set. Header
//! values are range-checked.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;

use nix::errno::Errno;
use nix::sys::stat::{FileStat, Mode, fchmod, fstat, futimens};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, fchown};
use tar::Header;
use xattr::FileExt;

use super::pax::Records;

pub(super) struct Meta {
    pub mode: Mode,
    pub owner: (Uid, Gid),
    pub modified: TimeSpec,
    pub xattrs: Vec<(OsString, Vec<u8>)>,
}

impl Meta {
    /// PAX records take precedence over the fixed-size fields of the plain header.
    pub fn from_entry(header: &Header, records: &Records<'_>) -> io::Result<Meta> {
        let old = header.as_old();
        let mode = Mode::from_bits_truncate(numeric_field(&old.mode, header.mode())? & 0o7777);
        let id = |from_pax: Option<u64>, field: &[u8], parsed| match from_pax {
            Some(id) => u32::try_from(id).map_err(io::Error::other),
            None => u32::try_from(numeric_field(field, parsed)?).map_err(io::Error::other),
        };
        let owner = (
            Uid::from_raw(id(records.number("uid"), &old.uid, header.uid())?),
            Gid::from_raw(id(records.number("gid"), &old.gid, header.gid())?),
        );

        let modified = match records.get("mtime").and_then(parse_time) {
            Some(time) => time,
            None => TimeSpec::new(i64::try_from(numeric_field(&old.mtime, header.mtime())?).unwrap_or(0), 0),
        };
        let xattrs =
            records.with_prefix("SCHILY.xattr.").map(|(name, value)| (OsStr::from_bytes(name), value));
        let xattrs = xattrs.filter(|(name, _)| is_allowed_xattr(name));
        let xattrs = xattrs.map(|(name, value)| (name.to_owned(), value.to_vec())).collect();

        Ok(Meta { mode, owner, modified, xattrs })
    }

    /// Reads an open file's metadata. Extended attributes are supported only on directories and regular files.
    pub fn from_file(file: &File) -> io::Result<Meta> {
        let mut meta = Meta::from_stat(&fstat(file)?);
        for name in file.list_xattr()?.filter(|name| is_allowed_xattr(name)) {
            if let Some(value) = file.get_xattr(&name)? {
                meta.xattrs.push((name, value));
            }
        }
        Ok(meta)
    }

    pub fn from_stat(stat: &FileStat) -> Meta {
        Meta {
            mode: Mode::from_bits_truncate(stat.st_mode & 0o7777),
            owner: (Uid::from_raw(stat.st_uid), Gid::from_raw(stat.st_gid)),
            modified: TimeSpec::new(stat.st_mtime, stat.st_mtime_nsec),
            xattrs: Vec::new(),
        }
    }

    /// Sets the owner first, because changing it clears setuid bits and capabilities.
    pub fn apply(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.owner.0), Some(self.owner.1))?;
        fchmod(file, self.mode)?;

        for (name, value) in &self.xattrs {
            match file.set_xattr(name, value) {
                // The file system does not support this attribute. runc and containerd ignore that too.
                Err(error) if error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => {}
                result => result?,
            }
        }

        Ok(futimens(file, &self.modified, &self.modified)?)
    }
}

/// Seconds since 1970, perhaps with a fraction.
fn parse_time(text: &[u8]) -> Option<TimeSpec> {
    let (seconds, fraction) =
        std::str::from_utf8(text).map(|text| text.split_once('.').unwrap_or((text, ""))).ok()?;
    let nanoseconds = format!("{fraction:0<9.9}").parse().ok()?;
    Some(TimeSpec::new(seconds.parse().ok()?, nanoseconds))
}

/// Reads a numeric header field. An empty field is zero, as in other tar readers.
fn numeric_field<T: Default>(field: &[u8], parsed: io::Result<T>) -> io::Result<T> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) { Ok(T::default()) } else { parsed }
}

/// Allows only file capabilities and `user.*`. `trusted.*` and `user.overlay.*` would let a layer control
/// overlayfs.
fn is_allowed_xattr(name: &OsStr) -> bool {
    let name = name.as_bytes();
    name == b"security.capability" || (name.starts_with(b"user.") && !name.starts_with(b"user.overlay."))
}
