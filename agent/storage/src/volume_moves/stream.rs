//! Starts the helper processes of a copy, and connects them to the mesh.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use agent_cluster::clock;
use agent_disks::volumes;
use runtime::helper::Helper;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::task::JoinHandle;

use super::jobs::{Command, Event, ReceiveVolume, SendVolume};
use super::tree::{CopyError, Progress};

pub const BUFFER_BYTES: usize = 256 << 10;

/// Copies until either side fails or ends. The helper or the other node notices an incomplete stream.
async fn forward(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let _ = tokio::io::copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, from), &mut to).await;
    let _ = to.shutdown().await;
}

/// Like [`forward`], but ends only with its input. A side that has closed may have sent its reason, and the other must
/// get to read that instead of failing to write.
async fn forward_or_discard(mut from: impl AsyncRead + Unpin, to: impl AsyncWrite + Unpin) {
    forward(&mut from, to).await;
    forward(from, tokio::io::sink()).await;
}

/// Serves a volume until the target leaves or the helper ends. Fails only if nothing has been sent.
pub async fn serve(
    job: SendVolume,
    send: impl AsyncWrite + Unpin,
    receive: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let (mut helper, mut stream) = volumes::start_job(job).await?;
    let (output, input) = stream.split();

    tokio::select! {
        () = forward(output, send) => {}
        () = forward_or_discard(receive, input) => {}
        // A stalled helper never closes its stream.
        Err(_) = helper.finish::<()>() => {}
    }
    Ok(())
}

/// The helper that fills one directory on the target. Dropping it ends the helper and its stream.
pub struct Download {
    path: PathBuf,
    helper: Helper,
    relay: JoinHandle<()>,
}

impl Download {
    pub async fn start(
        job: ReceiveVolume,
        send: impl AsyncWrite + Unpin + Send + 'static,
        receive: impl AsyncRead + Unpin + Send + 'static,
    ) -> Result<Download, CopyError> {
        let path = job.path.clone();
        let result = volumes::start_job(job).await;
        let (helper, mut stream) = result.map_err(|error| target_error(&path, &error))?;

        let relay = clock::spawn(async move {
            let (output, input) = stream.split();
            tokio::join!(forward_or_discard(output, send), forward(receive, input));
        });
        Ok(Download { path, helper, relay })
    }

    pub async fn run<T: DeserializeOwned>(
        &mut self,
        command: Command,
        progress: &Progress,
    ) -> Result<T, CopyError> {
        // If the helper has failed, its reason is received below.
        let _ = self.helper.send(&command).await;

        loop {
            match self.helper.receive().await.map_err(|error| target_error(&self.path, &error))? {
                Event::Progress { bytes, files } => {
                    progress.bytes.fetch_add(bytes, Relaxed);
                    progress.files.fetch_add(files, Relaxed);
                }
                Event::Done(value) => return Ok(value),
                Event::Lost(reason) => return Err(CopyError::Lost(reason)),
                Event::Failed(reason) => return Err(CopyError::Failed(reason)),
            }
        }
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.relay.abort();
    }
}

pub fn target_error(path: &Path, error: &io::Error) -> CopyError {
    CopyError::Failed(format!("{} on the target: {error}", path.display()))
}
