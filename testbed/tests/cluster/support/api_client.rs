//! An HTTP/1.1 client for the API port that keeps its connection, so that a test can send thousands of requests.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;
use testbed::bench::store::skein;
use testbed::clock;

use crate::support::world::World;

/// The server closes a connection that has not authenticated after 30 seconds.
const ANONYMOUS_REUSE: Duration = Duration::from_secs(10);

pub struct ApiClient<'a> {
    world: &'a World,
    address: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
    /// Whole lines, sent with every request.
    pub headers: String,
    stream: Option<BufReader<StreamOwned<ClientConnection, TcpStream>>>,
    connected_at: Instant,
}

impl<'a> ApiClient<'a> {
    /// Without a token, the client is anonymous.
    pub fn new(world: &'a World, host: usize, token: Option<&str>) -> ApiClient<'a> {
        let access = skein::access(&world.api(host)).unwrap();
        let mut tls = skein::without_certificate(&access.tls);
        tls.alpn_protocols.clear();
        let address = SocketAddr::new(world.host(host).address().into(), access.port);
        let headers = token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
        ApiClient { world, address, tls: Arc::new(tls), headers, stream: None, connected_at: clock::now() }
    }

    /// The status, and the body unless it is streamed. `Null` sends no body.
    pub fn send(&mut self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let is_anonymous = !self.headers.contains("authorization:");
        if is_anonymous && self.connected_at.elapsed() > ANONYMOUS_REUSE {
            self.stream = None;
        }

        let mut stream = self.stream.take().unwrap_or_else(|| {
            self.connected_at = clock::now();
            let socket = self.world.testbed.outside().connect(self.address, Duration::from_secs(30)).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            let tls = ClientConnection::new(self.tls.clone(), "skein".try_into().unwrap()).unwrap();
            BufReader::new(StreamOwned::new(tls, socket))
        });

        let body = if body.is_null() { String::new() } else { body.to_string() };
        let media_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let head = format!(
            "host: skein\r\ncontent-type: {media_type}\r\ncontent-length: {}\r\n{}",
            body.len(),
            self.headers
        );
        stream
            .get_mut()
            .write_all(format!("{method} {path} HTTP/1.1\r\n{head}\r\n{body}").as_bytes())
            .unwrap();

        let head: Vec<String> =
            stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        // The status line is `HTTP/1.1 CODE REASON`.
        let status = head[0].split(' ').nth(1).unwrap().parse().unwrap();
        let Some(length) = head.iter().find_map(|line| line.strip_prefix("content-length: ")) else {
            return (status, Value::Null);
        };

        let mut body = vec![0; length.parse().unwrap()];
        stream.read_exact(&mut body).unwrap();
        self.stream = Some(stream);

        (status, serde_json::from_slice(&body).unwrap_or_default())
    }

    pub fn status(&mut self, method: &str, path: &str) -> u16 {
        self.send(method, path, &Value::Null).0
    }
}
