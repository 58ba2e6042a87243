//! A minimal client for each stream protocol, with exact control over how its connection ends.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use agent_cluster::mesh::wire::{self, ExecFrame};
use serde_json::{Value, json};

use crate::support::world::World;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A write that blocks for this long shows that the buffers of all hops are full.
const STALL_TIMEOUT: Duration = Duration::from_millis(200);
/// Small enough that a Unix socket takes a frame whole or not at all.
const CHUNK_BYTES: usize = 16_000;

/// The SPDY streams after the error stream.
const SPDY_INPUT: u8 = 3;
const SPDY_STDOUT: u8 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    WebSocket,
    Spdy,
    Skein,
    Docker,
}

/// A protocol, and the index of the host whose agent is asked.
#[derive(Debug, Clone, Copy)]
pub struct Route(pub Protocol, pub usize);

impl std::fmt::Display for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}-{}", self.0, self.1)
    }
}

pub struct Client {
    socket: UnixStream,
    protocol: Protocol,
    is_forward: bool,
    /// The ID of a Docker exec.
    pub exec_id: String,
}

/// Calls Docker's API on the first host, with further arguments for curl.
pub fn docker(world: &World, path: &str, arguments: &[&str]) -> Value {
    let url = format!("localhost{path}");
    let curl = ["curl", "-s", "--unix-socket", "/run/skein/docker.sock", &url];
    serde_json::from_str(&world.run(0, &[&curl, arguments].concat())).unwrap()
}

/// Sends an archive for a container's `/tmp`, and disconnects without waiting for the result.
pub fn copy_and_leave(world: &World, route: Route, pod: &str, archive: &[u8]) {
    if route.0 == Protocol::Docker {
        let request = format!("PUT /containers/{pod}/archive?path=/tmp HTTP/1.1");
        let head = format!("{request}\r\nHost: skein\r\nContent-Length: {}\r\n\r\n", archive.len());
        return open_socket(world, route).write_all(&[head.as_bytes(), archive].concat()).unwrap();
    }

    let mut client =
        Client::connect(world, route, &format!("/skein/v1/copy/default/{pod}?path=/tmp&action=write"), None);
    client.send(archive);
    client.half_close();
}

fn open_socket(world: &World, Route(protocol, host): Route) -> UnixStream {
    let name = if protocol == Protocol::Docker { "docker" } else { "agent" };
    let init = world.host(host).init_pid().unwrap();

    let socket = UnixStream::connect(format!("/proc/{init}/root/run/skein/{name}.sock")).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_write_timeout(Some(TIMEOUT)).unwrap();
    socket
}

impl Client {
    pub fn exec(world: &World, route: Route, pod: &str, script: &str, tty: bool) -> Client {
        if route.0 == Protocol::Docker {
            let config =
                json!({"Cmd": ["sh", "-c", script], "AttachStdin": true, "AttachStdout": true, "Tty": tty});
            let created = docker(world, &format!("/containers/{pod}/exec"), &["-d", &config.to_string()]);
            let exec_id = created["Id"].as_str().unwrap().to_string();
            let client = Client::connect(world, route, &format!("/exec/{exec_id}/start"), None);
            return Client { exec_id, ..client };
        }

        let script = percent_encoding::utf8_percent_encode(script, percent_encoding::NON_ALPHANUMERIC);
        let query = format!("stdin=true&stdout=true&tty={tty}&command=sh&command=-c&command={script}");
        let path = match route.0 {
            Protocol::Skein => format!("/skein/v1/exec/default/{pod}?{query}"),
            _ => format!("/api/v1/namespaces/default/pods/{pod}/exec?{query}"),
        };
        Client::connect(world, route, &path, None)
    }

    pub fn attach(world: &World, route: Route, pod: &str) -> Client {
        let path = match route.0 {
            Protocol::Docker => format!("/containers/{pod}/attach?stream=1&logs=1&stdin=1&stdout=1"),
            Protocol::Skein => format!("/skein/v1/attach/default/{pod}?stdin=true"),
            _ => format!("/api/v1/namespaces/default/pods/{pod}/attach?stdin=true&stdout=true"),
        };
        Client::connect(world, route, &path, None)
    }

    pub fn forward(world: &World, route: Route, pod: &str, port: u16) -> Client {
        let path = match route.0 {
            Protocol::Skein => format!("/skein/v1/port-forward/default/{pod}?port={port}"),
            _ => format!("/api/v1/namespaces/default/pods/{pod}/portforward?ports={port}"),
        };
        Client::connect(world, route, &path, Some(port))
    }

    fn connect(world: &World, route: Route, path: &str, port: Option<u16>) -> Client {
        let Route(protocol, _) = route;
        let mut socket = open_socket(world, route);

        let upgrade = match protocol {
            Protocol::WebSocket => {
                "websocket\r\nSec-WebSocket-Key: key\r\nSec-WebSocket-Protocol: v5.channel.k8s.io, v4.channel.k8s.io"
            }
            Protocol::Spdy => "SPDY/3.1",
            Protocol::Skein if port.is_some() => "skein-port",
            Protocol::Skein => "skein-exec",
            Protocol::Docker => "tcp",
        };
        let body = if path.ends_with("/start") { "{}" } else { "" };
        let headers = format!("Host: skein\r\nConnection: Upgrade\r\nUpgrade: {upgrade}");
        write!(socket, "POST {path} HTTP/1.1\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            .unwrap();

        let mut client = Client { socket, protocol, is_forward: port.is_some(), exec_id: String::new() };
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.extend(client.read(1).unwrap());
        }
        assert!(head.starts_with(b"HTTP/1.1 101"), "{path}: {}", String::from_utf8_lossy(&head));

        if protocol == Protocol::Spdy {
            let kinds: &[&str] =
                if port.is_some() { &["error", "data"] } else { &["error", "stdin", "stdout"] };
            for (kind, stream) in kinds.iter().zip([1, SPDY_INPUT, SPDY_STDOUT]) {
                client.socket.write_all(&spdy_open(stream, kind, port.unwrap_or(0))).unwrap();
            }
        }
        client
    }

    /// Sends one frame of input, after a ping where the protocol has one.
    fn send_chunk(&mut self, bytes: &[u8], pings: bool) -> io::Result<()> {
        // WebSocket opcode 9 and SPDY control frame type 6 are pings.
        let ping = match self.protocol {
            Protocol::WebSocket if pings => websocket_frame(9, b""),
            Protocol::Spdy if pings => spdy_frame([0x80, 3, 0, 6], 0, &[0, 0, 0, 1]),
            _ => Vec::new(),
        };

        // WebSocket opcode 2 is a binary frame, whose first byte is the channel: 0 for input.
        let frame = match self.protocol {
            Protocol::WebSocket => websocket_frame(2, &[&[0], bytes].concat()),
            Protocol::Spdy => spdy_frame([0, 0, 0, SPDY_INPUT], 0, bytes),
            Protocol::Skein if !self.is_forward => {
                with_length(&wire::encode(&ExecFrame::Stdin(bytes.into())))
            }
            Protocol::Skein | Protocol::Docker => bytes.into(),
        };

        self.socket.write_all(&[ping, frame].concat())
    }

    pub fn send(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(CHUNK_BYTES) {
            self.send_chunk(chunk, false).unwrap();
        }
    }

    /// Sends input until no hop takes more, and disconnects. Returns what was sent.
    pub fn fill_and_disconnect(mut self) -> Vec<u8> {
        self.socket.set_write_timeout(Some(STALL_TIMEOUT)).unwrap();

        let mut sent = Vec::new();
        for number in 0..2_000 {
            let chunk = [number as u8; CHUNK_BYTES];
            match self.send_chunk(&chunk, number % 8 == 0) {
                Ok(()) => sent.extend_from_slice(&chunk),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return sent,
                Err(error) => panic!("{:?}: {error}", self.protocol),
            }
        }
        panic!("{:?} applies no backpressure", self.protocol)
    }

    /// Ends the input and stays connected.
    pub fn half_close(&mut self) {
        // In WebSocket, channel 255 closes the channel that follows. In SPDY, flag 1 is FIN.
        let frame = match self.protocol {
            Protocol::WebSocket => websocket_frame(2, &[255, 0]),
            Protocol::Spdy => spdy_frame([0, 0, 0, SPDY_INPUT], 1, b""),
            Protocol::Skein if !self.is_forward => with_length(&wire::encode(&ExecFrame::StdinEnd)),
            Protocol::Skein | Protocol::Docker => return self.socket.shutdown(Shutdown::Write).unwrap(),
        };
        self.socket.write_all(&frame).unwrap();
    }

    /// Disconnects in an orderly way, without ending the input first.
    pub fn close(mut self) {
        if self.protocol == Protocol::WebSocket {
            // Opcode 8 is a close frame.
            self.socket.write_all(&websocket_frame(8, b"")).unwrap();
        }
    }

    /// `None` at the end of the connection.
    fn read(&mut self, length: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; length];
        match self.socket.read_exact(&mut bytes) {
            Ok(()) => Some(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            Err(error) => panic!("{:?}: {error}", self.protocol),
        }
    }

    /// Reads a big-endian length of this many bytes, and then that many bytes.
    fn read_sized(&mut self, width: usize) -> Option<Vec<u8>> {
        let length = self.read(width)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
        self.read(length)
    }

    /// The output in the next frame, which may be none; `None` at the end of the output.
    fn next_output(&mut self) -> Option<Vec<u8>> {
        match self.protocol {
            Protocol::WebSocket => {
                let head = self.read(2)?;
                // A length of 126 means that the real one follows in two bytes.
                let payload = match head[1] {
                    126 => self.read_sized(2)?,
                    length => self.read(length.into())?,
                };
                let channel = u8::from(!self.is_forward);

                // 0x88 starts a close frame.
                (head[0] != 0x88).then(|| payload.strip_prefix(&[channel]).unwrap_or_default().to_vec())
            }
            Protocol::Spdy => {
                let head = self.read(5)?;
                let payload = self.read_sized(3)?;

                let stream = if self.is_forward { SPDY_INPUT } else { SPDY_STDOUT };
                if head[..4] != [0, 0, 0, stream] {
                    return Some(Vec::new());
                }

                (head[4] == 0).then_some(payload)
            }
            Protocol::Skein if self.is_forward => self.read(1),
            Protocol::Skein => match wire::decode(&self.read_sized(4)?).unwrap() {
                ExecFrame::Stdout(bytes) => Some(bytes),
                _ => Some(Vec::new()),
            },
            Protocol::Docker => {
                // The stream's type and three bytes of padding.
                self.read(4)?;
                self.read_sized(4)
            }
        }
    }

    /// Reads the standard output, or the data of a forwarded connection, to its end.
    pub fn output(&mut self) -> Vec<u8> {
        std::iter::from_fn(|| self.next_output()).collect::<Vec<_>>().concat()
    }
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

/// A final frame with a mask of zeros.
fn websocket_frame(opcode: u8, payload: &[u8]) -> Vec<u8> {
    let [high, low] = (payload.len() as u16).to_be_bytes();
    let length = if payload.len() < 126 { vec![0x80 | low] } else { vec![0x80 | 126, high, low] };
    [&[0x80 | opcode], &length[..], &[0; 4], payload].concat()
}

fn spdy_frame(start: [u8; 4], flags: u8, payload: &[u8]) -> Vec<u8> {
    [&start[..], &[flags], &with_length(payload)[1..]].concat()
}

/// A SYN_STREAM frame, whose headers are an uncompressed block of the connection's zlib stream.
fn spdy_open(stream: u8, kind: &str, port: u16) -> Vec<u8> {
    let mut headers = vec![0, 0, 0, 2];
    for text in ["streamtype", kind, "port", &port.to_string()] {
        headers.extend(with_length(text.as_bytes()));
    }

    let mut payload = vec![0, 0, 0, stream, 0, 0, 0, 0, 0, 0];
    if stream == 1 {
        // The zlib header, with the checksum of SPDY's dictionary.
        payload.extend([0x78, 0xbb, 0xe3, 0xc6, 0xa7, 0xc2]);
    }
    let length = headers.len() as u8;
    // A stored deflate block: its length, and that length's complement.
    payload.extend([0, length, 0, !length, 0xff]);
    payload.extend(headers);
    spdy_frame([0x80, 3, 0, 1], 0, &payload)
}
