//! A minimal blocking HTTP/1.1 client for an agent's Unix socket, so that tests and benchmarks need no
//! process per API request. It is meant only for skein agents.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use crate::formation::AGENT_SOCKET;

/// A request failed.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("no agent at {}: {cause}", path.display())]
    Connect { path: PathBuf, cause: io::Error },
    #[error("the connection broke: {0}")]
    Io(#[from] io::Error),
    #[error("invalid HTTP response: {0:?}")]
    Nonsense(String),
    #[error("{code}: {message}")]
    Refused { code: u16, message: String },
}

/// The status and relevant headers of a response.
struct Head {
    code: u16,
    chunked: bool,
    warned: bool,
}

/// A client for one agent's socket.
#[derive(Debug, Clone)]
pub struct Api {
    socket: PathBuf,
    patience: Duration,
}

impl Api {
    /// A client for the agent of the host whose init has this PID.
    pub fn for_init(pid: i32) -> Api {
        Api { socket: format!("/proc/{pid}/root{AGENT_SOCKET}").into(), patience: Duration::from_secs(60) }
    }

    /// Sets the read timeout for responses.
    pub fn patient(self, patience: Duration) -> Api {
        Api { patience, ..self }
    }

    fn send(
        &self,
        method: &str,
        path: &str,
        content_type: &str,
        body: &str,
    ) -> Result<(Head, BufReader<UnixStream>), HttpError> {
        let failed = |cause| HttpError::Connect { path: self.socket.clone(), cause };
        let mut stream = UnixStream::connect(&self.socket).map_err(failed)?;
        let timeout = crate::slowdown::stretch(self.patience);
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;

        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nhost: skein\r\nconnection: close\r\naccept: application/json\r\ncontent-type: {content_type}\r\ncontent-length: {length}\r\n\r\n{body}"
        )?;

        let mut reader = BufReader::new(stream);
        let mut line = String::new();
        reader.read_line(&mut line)?;

        let code = line.split_whitespace().nth(1).and_then(|code| code.parse().ok());
        let code = code.ok_or_else(|| HttpError::Nonsense(line.clone()))?;
        let mut head = Head { code, chunked: false, warned: false };
        loop {
            line.clear();
            reader.read_line(&mut line)?;

            match line.trim().to_ascii_lowercase().as_str() {
                "" => return Ok((head, reader)),
                "transfer-encoding: chunked" => head.chunked = true,
                header => head.warned |= header.starts_with("warning:"),
            }
        }
    }

    /// Sends a request and returns its JSON response. A status of 400 or above is an error.
    pub fn ask(&self, method: &str, path: &str, content_type: &str, body: &str) -> Result<Value, HttpError> {
        self.answer(method, path, content_type, body).map(|(value, _)| value)
    }

    /// Sends a GET, and also returns whether the response had a `Warning` header.
    pub fn get_warned(&self, path: &str) -> Result<(Value, bool), HttpError> {
        self.answer("GET", path, "application/json", "")
    }

    fn answer(
        &self,
        method: &str,
        path: &str,
        content_type: &str,
        body: &str,
    ) -> Result<(Value, bool), HttpError> {
        let (head, mut reader) = self.send(method, path, content_type, body)?;
        let code = head.code;

        let mut bytes = Vec::new();
        if head.chunked {
            while read_chunk(&mut reader, &mut bytes)? {}
        } else {
            reader.read_to_end(&mut bytes)?;
        }

        let value: Value = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
        if code < 400 {
            return Ok((value, head.warned));
        }

        let message = value["message"]
            .as_str()
            .map_or_else(|| String::from_utf8_lossy(&bytes).into_owned(), String::from);

        Err(HttpError::Refused { code, message })
    }

    pub fn get(&self, path: &str) -> Result<Value, HttpError> {
        self.ask("GET", path, "application/json", "")
    }

    pub fn post(&self, path: &str, body: &Value) -> Result<Value, HttpError> {
        self.ask("POST", path, "application/json", &body.to_string())
    }

    pub fn merge(&self, path: &str, body: &Value) -> Result<Value, HttpError> {
        self.ask("PATCH", path, "application/merge-patch+json", &body.to_string())
    }

    pub fn delete(&self, path: &str) -> Result<Value, HttpError> {
        self.ask("DELETE", path, "application/json", "")
    }

    /// Starts a watch, and returns an iterator over its events.
    pub fn watch(&self, path: &str) -> Result<Events, HttpError> {
        let (Head { code, .. }, reader) = self.send("GET", path, "application/json", "")?;
        if code == 200 {
            Ok(Events { reader, waiting: Vec::new() })
        } else {
            Err(HttpError::Refused { code, message: path.into() })
        }
    }
}

/// Appends one chunk of a chunked body; `false` at its end.
fn read_chunk(reader: &mut impl BufRead, bytes: &mut Vec<u8>) -> Result<bool, HttpError> {
    let mut line = String::new();
    reader.read_line(&mut line)?;

    let length = usize::from_str_radix(line.trim(), 16).map_err(|_| HttpError::Nonsense(line.clone()))?;
    let start = bytes.len();
    bytes.resize(start + length, 0);
    reader.read_exact(&mut bytes[start..])?;
    line.clear();
    reader.read_line(&mut line)?;

    Ok(length > 0)
}

/// The events of a watch.
pub struct Events {
    reader: BufReader<UnixStream>,
    waiting: Vec<u8>,
}

impl Iterator for Events {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(at) = self.waiting.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.waiting.drain(..=at).collect();
                return serde_json::from_slice(&line).ok();
            }

            if !read_chunk(&mut self.reader, &mut self.waiting).ok()? {
                return None;
            }
        }
    }
}
