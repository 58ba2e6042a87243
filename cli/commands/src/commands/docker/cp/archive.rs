//! Copies files through the agent of the container's node, with Docker's rules for source and destination.

use std::fs;
use std::io::{self, BufReader, BufWriter, ErrorKind, IsTerminal, Read};
use std::os::unix::net::UnixStream as Pipe;
use std::path::{Path, PathBuf};

use api::skein_v1::Endpoint;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use portable::frames::{ExecFrame, FileStat, read_frame, write_frame};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::{ContainerPath, Cp, STANDARD_STREAM, into_async, join, spawn_blocking};
use crate::client::{ClientError, escape};
use crate::commands::CommandError;
use crate::{output, platform};

const CHUNK_BYTES: usize = 64 << 10;

/// The name under which a source is copied into a directory. `.` stands for a directory's contents.
fn name_of(path: &str) -> &str {
    match path.trim_end_matches('/').rsplit('/').next() {
        None | Some("" | "..") => ".",
        Some(name) => name,
    }
}

/// The directory that receives the copy, and its name there. `to_directory` is `None` if `to` does not exist.
fn target<'a>(
    (from, from_directory): (&'a str, bool),
    (to, to_directory): (&'a str, Option<bool>),
) -> Result<(&'a str, &'a str), CommandError> {
    let fail = |reason: String| Err(CommandError::Failed(reason));
    match to_directory {
        Some(true) => Ok((to, name_of(from))),
        Some(false) if from_directory => fail(format!("cannot copy the directory {from} to the file {to}")),
        None if !from_directory && (to.ends_with('/') || name_of(to) == ".") => {
            fail(format!("the destination directory {to} does not exist"))
        }
        _ => {
            let to = to.trim_end_matches('/');
            let to = to.strip_suffix("/.").unwrap_or(to);
            Ok(to.rfind('/').map_or((".", to), |slash| to.split_at(slash + 1)))
        }
    }
}

fn file_error(path: &str) -> impl Fn(io::Error) -> CommandError {
    move |cause| CommandError::File { path: path.into(), cause }
}

/// Passes on the output of a session, and succeeds if the node reports success.
async fn receive(
    mut session: impl AsyncRead + Unpin,
    mut forward: impl AsyncFnMut(Vec<u8>) -> bool,
) -> Result<(), CommandError> {
    loop {
        let continues = match next_frame(&mut session).await? {
            ExecFrame::Stdout(bytes) => forward(bytes).await,
            frame => !matches!(frame, ExecFrame::Exit(_)),
        };
        if !continues {
            return Ok(());
        }
    }
}

async fn next_frame(session: &mut (impl AsyncRead + Unpin)) -> Result<ExecFrame, CommandError> {
    match read_frame(session).await {
        Some(ExecFrame::Failed(reason)) => Err(CommandError::Failed(reason)),
        Some(frame) => Ok(frame),
        None => Err(CommandError::Failed(
            "the copy is incomplete: the connection to the container's node was lost".into(),
        )),
    }
}

impl ContainerPath<'_> {
    async fn open_session(&self, path: &str, action: &str) -> Result<TokioIo<Upgraded>, ClientError> {
        let path = escape(if path.is_empty() { "/" } else { path });
        let container = escape(self.container.as_deref().unwrap_or_default());
        let query = format!("container={container}&path={path}&action={action}");
        let route = Endpoint::CopyFiles(self.namespace, &self.pod).with_query(&query);

        self.client.upgrade(&route, "skein-exec").await
    }

    /// `None` if the path does not exist.
    pub(super) async fn stat(&self, path: &str) -> Result<Option<FileStat>, CommandError> {
        match next_frame(&mut self.open_session(path, "stat").await?).await? {
            ExecFrame::Stat(stat) => Ok(stat),
            _ => Err(ClientError::InvalidResponse("expected the metadata of a file".into()).into()),
        }
    }

    /// The path and metadata of what this path leads to, given its own metadata.
    async fn follow_link(&self, stat: Option<FileStat>) -> Result<(String, Option<FileStat>), CommandError> {
        match stat.as_ref().and_then(|stat| stat.link_target.as_ref()) {
            Some(target) => Ok((target.clone(), self.stat(target).await?)),
            None => Ok((self.path.into(), stat)),
        }
    }

    fn not_found_error(&self, path: &str) -> CommandError {
        CommandError::Failed(format!("{}:{path}: No such file or directory", self.pod))
    }

    pub(super) async fn download(&self, stat: Option<FileStat>, cp: &Cp) -> Result<(), CommandError> {
        let (path, stat) =
            if cp.follow_link { self.follow_link(stat).await? } else { (self.path.into(), stat) };
        let stat = stat.ok_or_else(|| self.not_found_error(&path))?;
        let read = async |name: &str| self.open_session(&path, &format!("read&name={}", escape(name))).await;

        if cp.to == STANDARD_STREAM {
            let print = async |bytes: Vec<u8>| {
                output::write(&bytes);
                !output::is_closed()
            };
            return receive(read(name_of(self.path)).await?, print).await;
        }

        // A symlink that is the destination itself is followed.
        let link_target = fs::canonicalize(&cp.to).ok().filter(|_| Path::new(&cp.to).is_symlink());
        let to = link_target.map_or(cp.to.clone(), |link_target| link_target.to_string_lossy().into());
        let is_existing_directory = match fs::metadata(&to) {
            Ok(metadata) if metadata.is_dir() || metadata.is_file() => Some(metadata.is_dir()),
            Ok(_) => {
                return Err(CommandError::Failed(format!(
                    "{to} is not a file or directory: use - for standard output"
                )));
            }
            Err(cause) if cause.kind() == ErrorKind::NotFound => None,
            Err(cause) => return Err(CommandError::File { path: to.into(), cause }),
        };

        let (directory, name) = target((self.path, stat.is_directory()), (&to, is_existing_directory))?;
        // The dot makes this fail unless it is a directory.
        fs::metadata(Path::new(directory).join(".")).map_err(file_error(directory))?;
        let directory = PathBuf::from(directory);
        let session = read(name).await?;

        let keeps_owners = cp.archive;
        let (writer, reader) = Pipe::pair()?;
        let name = name.to_owned();
        let extractor = spawn_blocking(move || {
            let mut archive = BufReader::with_capacity(CHUNK_BYTES, &reader);
            platform::current().extract(&mut archive, &directory, Path::new(&name), keeps_owners)?;
            io::copy(&mut &reader, &mut io::sink()).map(drop)
        });

        let mut writer = into_async(writer)?;
        // The extractor reports why it stopped reading.
        let receive_result =
            receive(session, async |bytes: Vec<u8>| writer.write_all(&bytes).await.is_ok()).await;
        drop(writer);

        receive_result.and(join(extractor).await)
    }

    pub(super) async fn upload(&self, stat: Option<FileStat>, cp: &Cp) -> Result<(), CommandError> {
        let (path, stat) = self.follow_link(stat).await?;
        let is_existing_directory = stat.map(|stat| stat.is_directory());

        if cp.from == STANDARD_STREAM {
            if is_existing_directory != Some(true) || io::stdin().is_terminal() {
                let reason =
                    "- needs a tar archive on standard input, and an existing directory as the destination";
                return Err(CommandError::Failed(reason.into()));
            }
            return self.send(&path, cp, standard_input()?, async { Ok(()) }).await;
        }

        let source = if cp.follow_link { fs::canonicalize(&cp.from) } else { Ok(PathBuf::from(&cp.from)) };
        let source = source.map_err(file_error(&cp.from))?;
        let kind = fs::symlink_metadata(&source).map_err(file_error(&cp.from))?.file_type();
        if !kind.is_dir() && !kind.is_file() && !kind.is_symlink() {
            return Err(CommandError::Failed(format!("{} is not a file or directory", cp.from)));
        }

        let (directory, name) = target((&cp.from, kind.is_dir()), (&path, is_existing_directory))?;
        if is_existing_directory.is_none() && self.stat(directory).await?.is_none() {
            return Err(self.not_found_error(directory));
        }

        let (reader, writer) = Pipe::pair()?;
        let name = name.to_owned();
        let packer = spawn_blocking(move || {
            platform::current().export(
                &source,
                Path::new(&name),
                &mut BufWriter::with_capacity(CHUNK_BYTES, writer),
            )
        });

        self.send(directory, cp, into_async(reader)?, join(packer)).await
    }

    /// Streams an archive into a directory. `complete` tells at its end whether it is whole.
    async fn send(
        &self,
        directory: &str,
        cp: &Cp,
        mut archive: impl AsyncRead + Unpin,
        complete: impl Future<Output = Result<(), CommandError>>,
    ) -> Result<(), CommandError> {
        let session = self.open_session(directory, &format!("write&keepOwners={}", cp.archive)).await?;
        let (reader, mut writer) = tokio::io::split(session);
        let sending = async {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let count @ 1.. = archive.read(&mut buffer).await? {
                if write_frame(&mut writer, &ExecFrame::Stdin(buffer[..count].to_vec())).await.is_err() {
                    // The reader reports why.
                    return std::future::pending().await;
                }
            }

            complete.await?;
            let _ = write_frame(&mut writer, &ExecFrame::StdinEnd).await;
            std::future::pending().await
        };

        tokio::select! {
            failure = sending => failure,
            result = receive(reader, async |_| true) => result,
        }
    }
}

/// Standard input, read by a thread that does not delay the exit while it waits.
#[expect(clippy::disallowed_methods, reason = "the thread ends with its input, its reader or the process")]
fn standard_input() -> io::Result<tokio::net::UnixStream> {
    let (reader, mut writer) = Pipe::pair()?;
    std::thread::spawn(move || io::copy(io::stdin().by_ref(), &mut writer));
    into_async(reader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_follows_dockers_rules() {
        let file = false;
        let directory = true;
        for (from, to, expected) in [
            (("a/f", file), ("/x/y", None), Some(("/x/", "y"))),
            (("a/f", file), ("y", Some(file)), Some((".", "y"))),
            (("a/f", file), ("/x/y/", None), None),
            (("a/f", file), ("/x", Some(directory)), Some(("/x", "f"))),
            (("a/d/", directory), ("/x", Some(directory)), Some(("/x", "d"))),
            (("a/d/.", directory), ("/x", Some(directory)), Some(("/x", "."))),
            (("/", directory), ("x", Some(directory)), Some(("x", "."))),
            (("a/d/.", directory), ("/y/", None), Some(("/", "y"))),
            (("a/d", directory), ("/y", Some(file)), None),
        ] {
            assert_eq!(target(from, to).ok(), expected, "{from:?} {to:?}");
        }
    }
}
