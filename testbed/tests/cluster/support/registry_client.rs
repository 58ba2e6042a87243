//! A minimal client for the built-in registry, which sends one request per connection from outside the cluster.

use std::io::{BufRead, BufReader, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use images::Digest;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;

use crate::support::world::World;

/// A user at the registry of one host.
pub struct Client<'a> {
    pub world: &'a World,
    tls: Arc<ClientConfig>,
    pub host: usize,
    authorization: String,
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Response {
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// The error code of the distribution specification.
    pub fn code(&self) -> String {
        self.json()["errors"][0]["code"].as_str().unwrap_or("").into()
    }
}

impl<'a> Client<'a> {
    /// `login` is `NAME:PASSWORD`, or empty.
    pub fn new(world: &'a World, host: usize, login: &str) -> Client<'a> {
        let mut roots = RootCertStore::empty();
        let ca = world.run(host, &["skein", "registry", "ca"]);
        roots.add(CertificateDer::from_pem_slice(ca.as_bytes()).unwrap()).unwrap();

        let provider = portable::tls::provider();
        let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let tls = tls.unwrap().with_root_certificates(roots).with_no_client_auth();

        let encoded = base64::engine::general_purpose::STANDARD.encode(login);
        let authorization =
            if login.is_empty() { String::new() } else { format!("authorization: Basic {encoded}\r\n") };

        Client { world, tls: Arc::new(tls), host, authorization }
    }

    /// Opens a connection. Its TLS handshake happens on first use.
    pub fn connect(&self) -> std::io::Result<StreamOwned<ClientConnection, std::net::TcpStream>> {
        let address = format!("10.77.0.1{}:5000", self.host + 1).parse().unwrap();
        let socket = self.world.testbed.outside().connect(address, Duration::from_secs(5))?;
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        let name = ServerName::try_from("registry.skein").unwrap();
        let connection = ClientConnection::new(self.tls.clone(), name).map_err(std::io::Error::other)?;
        Ok(StreamOwned::new(connection, socket))
    }

    /// Sends the head of a request whose body has `length` bytes.
    pub fn send_head(
        &self,
        method: &str,
        target: &str,
        headers: &str,
        length: usize,
    ) -> std::io::Result<StreamOwned<ClientConnection, std::net::TcpStream>> {
        let mut stream = self.connect()?;
        let authorization = &self.authorization;
        let head = format!(
            "{method} {target} HTTP/1.1\r\nhost: registry.skein:5000\r\nconnection: close\r\ncontent-length: {length}\r\n{authorization}{headers}\r\n"
        );
        stream.write_all(head.as_bytes())?;

        Ok(stream)
    }

    /// `headers` are whole lines.
    pub fn try_request(
        &self,
        method: &str,
        target: &str,
        headers: &str,
        body: &[u8],
    ) -> std::io::Result<Response> {
        let mut stream = self.send_head(method, target, headers, body.len())?;
        stream.write_all(body)?;
        stream.flush()?;
        read_response(stream, method == "HEAD")
    }

    pub fn request(&self, method: &str, target: &str, headers: &str, body: &[u8]) -> Response {
        self.try_request(method, target, headers, body)
            .unwrap_or_else(|error| panic!("{method} {target}: {error}"))
    }

    pub fn get(&self, target: &str) -> Response {
        self.request("GET", target, "", b"")
    }

    /// Pushes a blob in one request.
    pub fn push_blob(&self, repository: &str, bytes: &[u8]) -> Digest {
        let digest = Digest::of(bytes);
        let response =
            self.request("POST", &format!("/v2/{repository}/blobs/uploads/?digest={digest}"), "", bytes);
        assert_eq!(response.status, 201, "{}", String::from_utf8_lossy(&response.body));
        digest
    }
}

/// Reads a response. One to HEAD has a length, but no body.
fn read_response(stream: impl Read, is_head: bool) -> std::io::Result<Response> {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.read_line(&mut line)?;

    let status = line.split_whitespace().nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| std::io::Error::other(format!("no response: {line:?}")))?;

    let mut response = Response { status, headers: Vec::new(), body: Vec::new() };
    loop {
        line.clear();
        reader.read_line(&mut line)?;
        let Some((name, value)) = line.trim_end().split_once(": ") else { break };
        response.headers.push((name.to_ascii_lowercase(), value.into()));
    }

    if !is_head {
        response.body.resize(response.header("content-length").parse().unwrap_or(0), 0);
        reader.read_exact(&mut response.body)?;
    }

    Ok(response)
}
