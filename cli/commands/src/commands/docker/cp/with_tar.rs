//! Copies files by running `tar` in the container, as kubectl does. This serves pods that are not Docker-style
//! containers, and nodes of earlier releases.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream as Pipe;
use std::path::{Component, Path, PathBuf};

use api::skein_v1::Endpoint;
use portable::frames::{ExecFrame, read_frame, write_frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{ContainerPath, into_async, join, spawn_blocking};
use crate::client::{ClientError, escape, spawn};
use crate::commands::CommandError;

/// Splits a path into directory and name. The root has no name.
fn split(path: &str) -> (&str, &str) {
    let path = path.trim_end_matches('/');
    match path.rsplit_once('/') {
        Some(("", name)) => ("/", name),
        Some(parts) => parts,
        None if path.is_empty() => ("/", "."),
        None => (".", path),
    }
}

impl ContainerPath<'_> {
    pub(super) async fn upload_with_tar(&self, from: &Path) -> Result<(), CommandError> {
        let metadata = from.metadata().map_err(|cause| CommandError::File { path: from.into(), cause })?;
        let is_directory = self.run(&["test", "-d", self.path], None, None).await?.0 == 0;
        let (directory, name) = match is_directory || self.path.ends_with('/') {
            // `DIRECTORY/.` means the directory's contents.
            true if from.to_string_lossy().ends_with("/.") => (self.path, None),
            true => {
                let absolute = from.canonicalize()?;
                (self.path, absolute.file_name().map(|name| name.to_string_lossy().into_owned()))
            }
            false => (split(self.path).0, Some(split(self.path).1.to_owned())),
        };

        let name = name.unwrap_or_else(|| ".".into());
        let (reader, writer) = Pipe::pair()?;

        let source = from.to_owned();
        let packer = spawn_blocking(move || {
            let mut archive = tar::Builder::new(std::io::BufWriter::new(writer));
            archive.follow_symlinks(false);

            if metadata.is_dir() {
                archive.append_dir_all(&name, &source)?;
            } else {
                archive.append_path_with_name(source.canonicalize()?, &name)?;
            }

            archive.into_inner()?.flush()
        });

        let (code, stderr) = self.run(&["tar", "xmf", "-", "-C", directory], Some(reader), None).await?;
        if code != 0 {
            return Err(self.tar_error(code, &stderr));
        }

        join(packer).await
    }

    pub(super) async fn download_with_tar(&self, to: &Path) -> Result<(), CommandError> {
        let (directory, name) = split(self.path);
        let target = if to.is_dir() && name != "." { to.join(name) } else { to.to_owned() };
        let (writer, reader) = Pipe::pair()?;
        let base = name.to_owned();
        let unpacker = spawn_blocking(move || unpack(reader, &base, &target));
        let (code, stderr) = self.run(&["tar", "cf", "-", "-C", directory, name], None, Some(writer)).await?;
        let unpack_result = join(unpacker).await;

        if code != 0 {
            return Err(self.tar_error(code, &stderr));
        }

        unpack_result
    }

    fn tar_error(&self, code: i32, stderr: &str) -> CommandError {
        CommandError::Failed(match code {
            126 | 127 => format!(
                "copying requires tar in the container: to copy a single file without it, use 'skein exec -i {} -- sh -c \"cat > FILE\"'",
                self.pod
            ),
            _ => format!("{}: {}", self.pod, stderr.trim()),
        })
    }

    /// Returns its exit code and its standard error.
    async fn run(
        &self,
        args: &[&str],
        input: Option<Pipe>,
        output: Option<Pipe>,
    ) -> Result<(i32, String), CommandError> {
        let mut path =
            Endpoint::Exec(self.namespace, &self.pod).with_query(&format!("stdin={}", input.is_some()));
        for word in args.iter() {
            path.push_str(&format!("&command={}", escape(word)));
        }

        if let Some(container) = &self.container {
            path.push_str(&format!("&container={}", escape(container)));
        }

        let (mut reader, mut writer) = tokio::io::split(self.client.upgrade(&path, "skein-exec").await?);
        if let Some(input) = input {
            let mut input = into_async(input)?;
            spawn(async move {
                let mut buffer = vec![0u8; 64 << 10];
                while let Ok(count) = input.read(&mut buffer).await
                    && count > 0
                    && write_frame(&mut writer, &ExecFrame::Stdin(buffer[..count].to_vec())).await.is_ok()
                {
                }

                let _ = write_frame(&mut writer, &ExecFrame::StdinEnd).await;
                std::future::pending::<()>().await;
            });
        }

        let mut output = output.map(into_async).transpose()?;
        let mut stderr = Vec::new();
        while let Some(frame) = read_frame(&mut reader).await {
            match (frame, &mut output) {
                // The extractor reports why it stopped reading.
                (ExecFrame::Stdout(bytes), Some(output)) => {
                    let _ = output.write_all(&bytes).await;
                }
                (ExecFrame::Stderr(bytes), _) => stderr.extend_from_slice(&bytes),
                (ExecFrame::Exit(code), _) => return Ok((code, String::from_utf8_lossy(&stderr).into())),
                (ExecFrame::Failed(reason), _) => return Err(CommandError::Failed(reason)),
                _ => {}
            }
        }

        Err(ClientError::Broken("the copy stream closed without an exit status".into()).into())
    }
}

/// Extracts a container's archive strictly below `target`, because links could point outside it.
fn unpack(archive: impl Read, base: &str, target: &Path) -> std::io::Result<()> {
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let relative: PathBuf = path.components().filter(|part| *part != Component::CurDir).collect();

        let relative = relative.strip_prefix(base).unwrap_or(&relative);
        if relative.components().any(|part| !matches!(part, Component::Normal(_))) {
            return Err(std::io::Error::other(format!(
                "{}: path escapes the directory being copied",
                path.display()
            )));
        }

        let to = if relative.as_os_str().is_empty() { target.to_owned() } else { target.join(relative) };
        let kind = entry.header().entry_type();
        if kind.is_dir() {
            std::fs::create_dir_all(&to)?;
        } else if kind.is_file() {
            if let Some(parent) = to.parent() {
                std::fs::create_dir_all(parent)?;
            }
            entry.unpack(&to)?;
        } else {
            crate::output::warn(&format!("skipping {}: not a regular file", path.display()));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_split_into_directory_and_name() {
        let parts = ["/a/b", "/a", "a", "a/b/", "/", ""].map(split);
        assert_eq!(parts, [("/a", "b"), ("/", "a"), (".", "a"), ("a", "b"), ("/", "."), ("/", ".")]);
    }

    #[test]
    fn an_archive_from_a_container_cannot_escape_the_target() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("new");

        let archive = |names: &[&str]| {
            let mut archive = tar::Builder::new(Vec::new());
            for name in names {
                let mut header = tar::Header::new_gnu();
                header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
                header.set_size(1);
                header.set_mode(0o644);
                header.set_cksum();
                archive.append(&header, &b"x"[..]).unwrap();
            }

            archive.into_inner().unwrap()
        };

        unpack(&archive(&["./base/a", "base/b/c"])[..], "base", &target).unwrap();
        assert!(target.join("a").is_file() && target.join("b/c").is_file());

        for bad in ["base/../../x", "/x"] {
            assert!(unpack(&archive(&[bad])[..], "base", &target).is_err(), "{bad}");
        }

        assert!(!directory.path().join("x").exists());
    }
}
