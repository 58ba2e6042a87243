//! The client of the API benchmark and of chaos runs: JSON over HTTP/2 with a client certificate or a token.
//! It never retries a request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::client::SendRequest;
use http::{Method, Request, StatusCode};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::clock;

pub const ALPN: &[u8] = b"h2";
const FLOW_CONTROL_WINDOW: u32 = 4 << 20;

/// A request failed, or its response was wrong.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("cannot connect: {0}")]
    Connect(#[from] std::io::Error),
    #[error("HTTP/2 error: {0}")]
    Transport(#[from] h2::Error),
    #[error("invalid request: {0}")]
    Request(#[from] http::Error),
    #[error("{path} returned {status}: {body}")]
    Status { path: String, status: StatusCode, body: String },
    #[error("invalid response: {0}")]
    Json(#[from] serde_json::Error),
    #[error("expected {expected}, but received {received}")]
    Mismatch { expected: String, received: String },
    #[error("requests or watch events were still outstanding after {0:?}")]
    Timeout(Duration),
    #[error("a client failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// An API server's address, and a client's credentials.
#[derive(Clone)]
pub struct Endpoint {
    pub address: SocketAddr,
    pub tls: Arc<rustls::ClientConfig>,
    pub authorization: Option<String>,
}

/// One connection.
pub struct Client {
    endpoint: Endpoint,
    sender: SendRequest<Bytes>,
}

impl Client {
    pub async fn connect(endpoint: &Endpoint) -> Result<Client, RequestError> {
        let tcp = TcpStream::connect(endpoint.address).await?;
        tcp.set_nodelay(true)?;

        let name = ServerName::IpAddress(endpoint.address.ip().into());
        let tls = TlsConnector::from(endpoint.tls.clone()).connect(name, tcp).await?;

        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(FLOW_CONTROL_WINDOW).initial_connection_window_size(FLOW_CONTROL_WINDOW);
        let (sender, connection) = builder.handshake(tls).await?;
        // The requests report a broken connection.
        clock::spawn(async move { drop(connection.await) });

        Ok(Client { endpoint: endpoint.clone(), sender })
    }

    pub async fn get(&self, path: &str) -> Result<Vec<u8>, RequestError> {
        self.stream(path).await?.collect().await
    }

    pub async fn create(&self, path: &str, object: String) -> Result<Vec<u8>, RequestError> {
        self.send(path, Some(object), StatusCode::CREATED).await?.collect().await
    }

    /// A GET whose response is read as it arrives.
    pub async fn stream(&self, path: &str) -> Result<Body, RequestError> {
        self.send(path, None, StatusCode::OK).await
    }

    async fn send(
        &self,
        path: &str,
        object: Option<String>,
        expected_status: StatusCode,
    ) -> Result<Body, RequestError> {
        let (status, body) = self.start(path, object).await?;
        if status == expected_status {
            return Ok(body);
        }

        let body = String::from_utf8_lossy(&body.collect().await?).into_owned();
        Err(RequestError::Status { path: path.to_owned(), status, body })
    }

    /// A GET, or a POST of `object`, of whose response only the head is read.
    pub async fn start(
        &self,
        path: &str,
        object: Option<String>,
    ) -> Result<(StatusCode, Body), RequestError> {
        let mut request = Request::builder().uri(format!("https://{}{path}", self.endpoint.address));
        if let Some(authorization) = &self.endpoint.authorization {
            request = request.header("authorization", authorization);
        }

        request = request.header("accept", "application/json").header("user-agent", "bench");
        if let Some(object) = &object {
            request = request.method(Method::POST).header("content-type", "application/json");
            request = request.header("content-length", object.len());
        }

        let mut sender = self.sender.clone().ready().await?;
        let (response, mut upload) = sender.send_request(request.body(())?, object.is_none())?;
        if let Some(object) = object {
            upload.send_data(object.into(), true)?;
        }

        let response = response.await?;
        Ok((response.status(), Body(response.into_body())))
    }
}

/// A response body.
pub struct Body(RecvStream);

impl Body {
    /// Appends the next chunk, or returns false at the end.
    pub async fn read(&mut self, buffer: &mut Vec<u8>) -> Result<bool, RequestError> {
        let Some(chunk) = self.0.data().await.transpose()? else { return Ok(false) };
        self.0.flow_control().release_capacity(chunk.len())?;
        buffer.extend_from_slice(&chunk);
        Ok(true)
    }

    pub async fn collect(mut self) -> Result<Vec<u8>, RequestError> {
        let mut buffer = Vec::new();
        while self.read(&mut buffer).await? {}
        Ok(buffer)
    }
}
