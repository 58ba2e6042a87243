//! Opens a log and reads it in chunks, each from standard output or standard error.

use api::skein_v1::Endpoint;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use portable::frames::{ExecFrame, read_frame};

use super::Logs;
use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::kubernetes::resources;
use crate::output;

pub enum Source {
    /// The Kubernetes route: one stream, of one run.
    Merged { body: Incoming, is_complete: bool },
    /// The agent's own route.
    Frames { session: TokioIo<Upgraded>, splits: bool, is_complete: bool },
}

pub struct Chunk {
    pub is_stderr: bool,
    pub bytes: Vec<u8>,
}

impl Chunk {
    pub fn print(&self) {
        if self.is_stderr {
            // A failure to write to standard error cannot be reported.
            let _ = std::io::Write::write_all(&mut std::io::stderr(), &self.bytes);
        } else {
            output::write(&self.bytes)
        }
    }
}

impl Source {
    pub async fn open(
        logs: &Logs,
        client: &Client,
        pod: &api::Object,
        container: &str,
        tail: Option<i64>,
    ) -> Result<Source, CommandError> {
        let namespace = &logs.scope.namespace;
        let query = logs.query(container, tail);

        let needs_frames = logs.split_streams || logs.until.is_some();
        if needs_frames || pod.annotation_is_true(api::containers::CONTAINER) {
            let path = Endpoint::Logs(namespace, pod.name()).with_query(&query);
            match client.upgrade(&client.read_path(&path), "skein-exec").await {
                Ok(session) => {
                    return Ok(Source::Frames { session, splits: logs.split_streams, is_complete: false });
                }
                // An earlier release does not know the route, for which it then requires every permission.
                Err(error) if matches!(error.code(), Some(403 | 404)) && !needs_frames => {}
                Err(crate::client::ClientError::Api { code: 404, object: None, .. }) => {
                    let message = "--until and --split-streams need all nodes to be upgraded: see 'skein cluster status'";
                    return Err(CommandError::Failed(message.into()));
                }
                Err(error) => return Err(error.into()),
            }
        }

        let pod_path = resources::path(resources::kind("pods")?, namespace, pod.name());
        Ok(Source::Merged {
            body: client.stream(&client.read_path(&format!("{pod_path}/log?{query}")), "*/*").await?,
            is_complete: false,
        })
    }

    pub async fn next(&mut self) -> Option<Chunk> {
        match self {
            Source::Merged { body, is_complete } => {
                let frame = body.frame().await;
                *is_complete = frame.is_none();
                let bytes = frame?.ok()?.into_data().unwrap_or_default();
                Some(Chunk { is_stderr: false, bytes: bytes.into() })
            }
            Source::Frames { session, splits, is_complete } => match read_frame(session).await? {
                ExecFrame::Stdout(bytes) => Some(Chunk { is_stderr: false, bytes }),
                ExecFrame::Stderr(bytes) => Some(Chunk { is_stderr: *splits, bytes }),
                last => {
                    *is_complete = last == ExecFrame::Exit(0);
                    None
                }
            },
        }
    }

    /// Whether a log that has ended is known to be cut off.
    pub fn was_interrupted(&self) -> bool {
        matches!(self, Source::Merged { is_complete: false, .. } | Source::Frames { is_complete: false, .. })
    }
}
