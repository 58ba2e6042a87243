//! `skein build` through a kubeconfig: sends the contexts to a node, without the files that `.dockerignore` excludes.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use api::errors::Reason;
use api::skein_v1::{
    BuildEvent, BuildOptions, Endpoint, IMAGE_CONTEXT_PREFIX, MAX_CONTEXT_BYTES, MAX_CONTEXT_ENTRIES,
    RemoteBuildRequest,
};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Response};
use portable::archive::Listing;
use portable::clock;
use portable::ignore::Ignore;
use serde_json::json;
use tokio::sync::mpsc::{self, Sender};

use super::progress::Progress;
use crate::client::{self, Client, ClientError};
use crate::commands::CommandError;

const CHUNK_BYTES: usize = 128 << 10;
const BUFFERED_CHUNKS: usize = 8;
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

type Chunk = io::Result<Frame<Bytes>>;

/// The directories of a build, in the order in which they are sent.
pub struct Contexts {
    main: PathBuf,
    named: Vec<PathBuf>,
}

impl Contexts {
    /// Leaves the paths empty, because they mean nothing on the node.
    pub fn take_from(options: &mut BuildOptions) -> Contexts {
        let named = options.contexts.values_mut().filter(|source| !source.starts_with(IMAGE_CONTEXT_PREFIX));
        let named = named.map(|source| std::mem::take(source).into()).collect();
        Contexts { main: std::mem::take(&mut options.context).into(), named }
    }

    /// `ignore` has the rules of the main context. Each of the others has its own.
    pub fn list(&self, ignore: &str) -> Result<Listing, CommandError> {
        let parse = |rules: &str| {
            Ignore::parse(rules).map_err(|why| CommandError::Failed(format!(".dockerignore: {why}")))
        };

        let mut listing = Listing::default();
        listing.add(&self.main, Path::new("0"), &parse(ignore)?)?;

        for (number, directory) in (1_usize..).zip(&self.named) {
            let path = directory.join(".dockerignore");
            let rules = if path.is_file() { super::read_text(&path)? } else { String::new() };
            listing.add(directory, Path::new(&number.to_string()), &parse(&rules)?)?;
        }

        Ok(listing)
    }

    /// Whether the file exists in one of the directories, even if it is excluded.
    pub fn enclose(&self, file: &Path) -> bool {
        let Ok(file) = file.canonicalize() else { return false };
        let mut directories = self.named.iter().chain([&self.main]);

        directories.any(|directory| directory.canonicalize().is_ok_and(|real| file.starts_with(real)))
    }
}

pub fn check_size(files: &Listing) -> Result<(), CommandError> {
    if files.bytes() >= MAX_CONTEXT_BYTES || files.count() > MAX_CONTEXT_ENTRIES {
        return Err(CommandError::Failed(format!(
            "the build context has {} MiB in {} files, and the limit is {} MiB in {MAX_CONTEXT_ENTRIES} files: exclude some in .dockerignore",
            files.bytes() >> 20,
            files.count(),
            MAX_CONTEXT_BYTES >> 20
        )));
    }

    Ok(())
}

/// Sends the request and the files. The response has the lines of the build.
pub async fn start(
    client: &Client,
    namespace: &str,
    request: &RemoteBuildRequest,
    files: Listing,
    progress: &mut Progress,
) -> Result<Response<Incoming>, CommandError> {
    progress.show(BuildEvent::Step(format!(
        "sending the context: {} files, {}",
        files.count(),
        size(files.bytes())
    )));

    let (sender, mut chunks) = mpsc::channel(BUFFERED_CHUNKS);
    let sent_bytes = Arc::new(AtomicU64::new(0));
    let writer = BodyWriter { sender: sender.clone(), sent_bytes: sent_bytes.clone() };
    let first_line = format!("{}\n", json!(request));
    let packing = clock::blocking(move || {
        let result = pack(&first_line, &files, writer);
        if result.is_err() {
            // The archive may look complete, so the node must see the request fail.
            let _ = sender.blocking_send(Err(io::ErrorKind::Interrupted.into()));
        }
        result
    });

    let body = StreamBody::new(futures_util::stream::poll_fn(move |context| chunks.poll_recv(context)));
    let request =
        client::request_builder(Method::POST, &Endpoint::RemoteBuild(namespace).path()).body(body.boxed());
    let mut sending =
        std::pin::pin!(client.send(request.map_err(|error| ClientError::Broken(error.to_string()))?));

    let response = loop {
        match tokio::time::timeout(REPORT_INTERVAL, &mut sending).await {
            Ok(response) => break response,
            Err(_) => {
                progress
                    .show(BuildEvent::Output(format!("{} sent, compressed", size(sent_bytes.load(Relaxed)))));
                progress.redraw();
            }
        }
    };

    let error = match response {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };

    // A file that cannot be read is the cause of the broken request.
    progress.end(true);
    match tokio::time::timeout(REPORT_INTERVAL, packing).await {
        Ok(Ok(Err(cause))) if cause.kind() != io::ErrorKind::BrokenPipe => Err(cause.into()),
        _ => Err(error.into()),
    }
}

/// Names the role that a user lacks, because neither `edit` nor `admin` allows builds.
pub fn explain_denial(error: CommandError) -> CommandError {
    match error {
        CommandError::Client(denial) if denial.reason() == Some(Reason::MissingPermission) => {
            CommandError::Failed(format!(
                "{denial}: ask an administrator for the role skein:builder in this namespace"
            ))
        }
        other => other,
    }
}

fn size(bytes: u64) -> String {
    api::tables::bytes(bytes.cast_signed())
}

fn pack(first_line: &str, files: &Listing, to: BodyWriter) -> io::Result<()> {
    let mut to = BufWriter::with_capacity(CHUNK_BYTES, to);
    to.write_all(first_line.as_bytes())?;

    let mut archive = GzEncoder::new(to, Compression::fast());
    files.write(&mut archive)?;
    archive.finish()?.flush()
}

/// A blocking writer of a request body.
struct BodyWriter {
    sender: Sender<Chunk>,
    sent_bytes: Arc<AtomicU64>,
}

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Frame::data(Bytes::copy_from_slice(bytes));
        self.sender.blocking_send(Ok(chunk)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        self.sent_bytes.fetch_add(bytes.len() as u64, Relaxed);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
