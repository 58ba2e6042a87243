//! `skein save`: writes images to an archive for Docker, Podman, skopeo or another cluster.

use std::fs::{self, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};

use api::skein_v1::Endpoint;
use clap::Args;
use http_body_util::BodyExt;

use super::explain_missing;
use crate::client::{Client, ClientError, escape};
use crate::commands::CommandError;

#[derive(Debug, Args)]
pub struct Save {
    /// Image names or IDs.
    #[arg(required = true)]
    pub images: Vec<String>,
    /// Write to this file [default: standard output].
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
}

impl Save {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let path = Endpoint::SaveImages.with_query(&format!("names={}", escape(&self.images.join(","))));
        let Some(file) = self.output.filter(|file| file != Path::new("-")) else {
            if io::stdout().is_terminal() {
                let message = "refusing to write an archive to a terminal: use -o FILE, or a pipe such as 'skein save IMAGE | docker load'";
                return Err(CommandError::Failed(message.into()));
            }

            let out = io::stdout();
            return match write(client, &path, |bytes| out.lock().write_all(bytes)).await {
                // The reader has closed the pipe.
                Err(CommandError::Io(cause)) if cause.kind() == io::ErrorKind::BrokenPipe => Ok(()),
                Err(CommandError::Io(cause)) => {
                    Err(CommandError::File { path: "standard output".into(), cause })
                }
                result => result,
            };
        };

        let file_error = |cause| CommandError::File { path: file.clone(), cause };
        let with_path = |error| match error {
            CommandError::Io(cause) => file_error(cause),
            other => other,
        };

        // Devices and pipes are written directly.
        if fs::metadata(&file).is_ok_and(|metadata| !metadata.is_file()) {
            let mut out = OpenOptions::new().write(true).open(&file).map_err(file_error)?;
            return write(client, &path, |bytes| out.write_all(bytes)).await.map_err(with_path);
        }

        // An existing file is replaced only when the archive is complete.
        let mut temporary_path = file.clone().into_os_string();
        temporary_path.push(format!(".{}.part", std::process::id()));

        let temporary_path = PathBuf::from(temporary_path);
        let mut out =
            OpenOptions::new().write(true).create_new(true).open(&temporary_path).map_err(file_error)?;
        let write_result = write(client, &path, |bytes| out.write_all(bytes)).await;
        let result = write_result.and_then(|()| fs::rename(&temporary_path, &file).map_err(file_error));
        if result.is_err() {
            let _ = fs::remove_file(&temporary_path);
        }

        result.map_err(with_path)
    }
}

async fn write(
    client: &Client,
    path: &str,
    mut write_chunk: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), CommandError> {
    let mut body = client.stream(path, "application/x-tar").await.map_err(explain_missing)?;
    while let Some(frame) = body.frame().await {
        let truncated = |error| format!("the archive is truncated ({error}): check the agent's log");
        let frame = frame.map_err(|error| ClientError::Broken(truncated(error)))?;
        if let Some(bytes) = frame.data_ref() {
            write_chunk(bytes)?;
        }
    }

    Ok(())
}
