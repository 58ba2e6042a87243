//! Extracts the new skein binary from the given file, verifies it, and wraps it in an image.

use std::fs::Permissions;
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use sha2::{Digest, Sha256};

use crate::commands::CommandError;

/// The file itself, or the binary in a package or tarball.
pub fn read_binary(file: &Path) -> Result<Vec<u8>, CommandError> {
    let read_error = |cause| CommandError::File { path: file.into(), cause };
    let mut magic = Vec::new();
    std::fs::File::open(file).and_then(|open| open.take(4).read_to_end(&mut magic)).map_err(read_error)?;

    let candidate = match magic.as_slice() {
        b"!<ar" => unpack(file, "dpkg-deb", &["--fsys-tarfile", "-"])?,
        [0xed, 0xab, 0xee, 0xdb] => unpack(file, "rpm2archive", &["-"])?,
        [0x1f, 0x8b, ..] => unpack(file, "gzip", &["-dc"])?,
        b"\x7fELF" | [b'#', b'!', ..] => Some(std::fs::read(file).map_err(read_error)?),
        _ => None,
    };

    match candidate {
        Some(binary)
            if !is_truncated(&binary)
                && (!matches_architecture(&binary, api::ARCHITECTURE) || is_runnable(&binary)?) =>
        {
            Ok(binary)
        }
        _ => Err(CommandError::Failed(format!(
            "{} is not a skein binary that runs on this node, or a complete .deb, .rpm or .tar.gz that contains one: build them with 'make package'",
            file.display()
        ))),
    }
}

/// Whether the binary is for this architecture, by its ELF header. Running it proves nothing on a node with an emulator.
pub fn matches_architecture(binary: &[u8], architecture: &str) -> bool {
    !binary.starts_with(b"\x7fELF")
        // `e_machine` is 62 for x86-64 and 183 for AArch64 (elf(5)).
        || matches!((binary.get(18..20), architecture), (Some([62, 0]), "amd64") | (Some([183, 0]), "arm64"))
}

/// Unpacks the file with a program that reads it from standard input, and outputs a tar archive.
fn unpack(file: &Path, program: &str, arguments: &[&str]) -> Result<Option<Vec<u8>>, CommandError> {
    let missing_program = |_| {
        CommandError::Failed(format!(
            "unpacking this file requires {program}: install it, or pass the binary itself"
        ))
    };

    let input = std::fs::File::open(file)?;
    let output = Command::new(program).args(arguments).stdin(input).output().map_err(missing_program)?;

    // Older versions of rpm2archive always compress.
    let stream: Box<dyn Read> = match output.stdout.as_slice() {
        compressed @ [0x1f, 0x8b, ..] => Box::new(flate2::read::GzDecoder::new(compressed)),
        plain => Box::new(plain),
    };

    let mut archive = tar::Archive::new(stream);
    let binary_entry = archive.entries()?.map_while(Result::ok).find(|entry| {
        let is_program = entry.size() > 0 && entry.header().mode().is_ok_and(|mode| mode & 0o100 != 0);
        is_program && entry.path().is_ok_and(|path| path.ends_with("skein"))
    });
    let Some(mut entry) = binary_entry.filter(|_| output.status.success()) else { return Ok(None) };

    let mut binary = Vec::new();
    entry.read_to_end(&mut binary)?;
    Ok(Some(binary))
}

/// Whether the binary is truncated. An ELF file ends with its section table, but may still start without it.
fn is_truncated(binary: &[u8]) -> bool {
    let number =
        |at, bytes| binary.iter().skip(at).take(bytes).rfold(0, |sum, byte| sum << 8 | u128::from(*byte));
    // `e_shoff`, `e_shentsize` and `e_shnum` of the ELF header.
    let offset = number(0x28, 8);
    let size = number(0x3a, 2);
    let count = number(0x3c, 2);
    binary.starts_with(b"\x7fELF") && offset + size * count > binary.len() as u128
}

/// Whether the binary runs. Passes if temporary files cannot be executed, because each node checks it again.
fn is_runnable(binary: &[u8]) -> io::Result<bool> {
    let mut copy = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempfile()?;
    copy.write_all(binary)?;

    let copy = copy.into_temp_path();
    Ok(match Command::new(&copy).arg("version").output() {
        Ok(output) if String::from_utf8_lossy(&output.stdout).contains(crate::platform::CLIENT_ONLY) => {
            return Err(io::Error::other(
                "this build of skein is only a client: use the one for Linux nodes",
            ));
        }
        Ok(output) => output.status.success() && output.stdout.starts_with(b"skein "),
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    })
}

/// The digest of an image with these programs, and its OCI archive.
pub fn build(architecture: &str, programs: &[(&str, Vec<u8>)]) -> io::Result<(String, Vec<u8>)> {
    let mut files = vec![("oci-layout".to_string(), br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec())];
    let mut id = String::new();
    let mut blob = |kind: &str, bytes: Vec<u8>| {
        id = hex::encode(Sha256::digest(&bytes));
        let descriptor = json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": format!("sha256:{id}"), "size": bytes.len()});
        files.push((format!("blobs/sha256/{id}"), bytes));
        descriptor
    };

    let layer = blob("layer.v1.tar", tar(programs)?);
    let config = json!({"architecture": architecture, "os": "linux", "config": {}, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}});
    let config = blob("config.v1+json", config.to_string().into());
    let manifest = blob(
        "manifest.v1+json",
        json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string().into(),
    );
    files
        .push(("index.json".into(), json!({"schemaVersion": 2, "manifests": [manifest]}).to_string().into()));

    Ok((id, tar(&files)?))
}

fn tar(files: &[(impl AsRef<Path>, impl AsRef<[u8]>)]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);

    for (path, bytes) in files {
        header.set_size(bytes.as_ref().len() as u64);
        archive.append_data(&mut header, path, bytes.as_ref())?;
    }

    archive.into_inner()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_truncated_binary_is_reported() {
        let whole = std::fs::read("/bin/sh").unwrap();
        assert!(!super::is_truncated(&whole) && super::is_truncated(&whole[..whole.len() - 1]));
    }

    #[test]
    fn binary_is_extracted_only_from_complete_archives() {
        let directory = tempfile::tempdir().unwrap();
        let script = r"set -e; umask 022; mkdir -p p/DEBIAN p/etc/skein p/usr/bin; echo flags >p/etc/skein/skein
            printf '#!/bin/sh\necho skein 9' >bare; install bare p/usr/bin/skein; printf '#!/bin/sh\necho other' >other
            printf 'Package: skein\nVersion: 9\nArchitecture: all\nMaintainer: us\nDescription: it\n' >p/DEBIAN/control
            dpkg-deb --build p deb; tar -czf tarball p; tar -czf without p/etc
            head -c -4 tarball >cut-tarball; head -c -40 deb >cut-deb; : >empty";

        let output =
            std::process::Command::new("sh").args(["-c", script]).current_dir(&directory).output().unwrap();
        assert!(output.status.success(), "{output:?}");

        let read_binary =
            |name| super::read_binary(&directory.path().join(name)).map_err(|error| error.to_string());
        for name in ["bare", "deb", "tarball"] {
            assert_eq!(read_binary(name).unwrap(), b"#!/bin/sh\necho skein 9", "{name}");
        }

        for name in ["other", "without", "cut-tarball", "cut-deb", "empty", "/dev/zero"] {
            assert!(read_binary(name).unwrap_err().contains("is not a skein binary"), "{name}");
        }
    }
}
