//! A minimal multiplexing gRPC client for etcd: put, read and member status. It does not retry, just as
//! etcd's own client does not retry writes.

use std::net::SocketAddr;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::{HeaderMap, Method, Request, Uri, Version};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::ClientSettings;
use crate::clock;

const FLOW_CONTROL_WINDOW: u32 = 4 << 20;
/// etcd's default limit on operations per transaction.
const MAX_TRANSACTION_OPERATIONS: usize = 128;

/// A connection; clones share it.
#[derive(Clone)]
pub struct Client {
    sender: SendRequest<Bytes>,
    put: Uri,
    transact: Uri,
    range: Uri,
    status: Uri,
}

impl Client {
    pub async fn connect(settings: &ClientSettings, address: SocketAddr) -> Result<Client, String> {
        let to_message = |error: &dyn std::fmt::Display| error.to_string();
        let tcp = TcpStream::connect(address).await.map_err(|error| to_message(&error))?;
        tcp.set_nodelay(true).map_err(|error| to_message(&error))?;

        let name = ServerName::IpAddress(address.ip().into());
        let tls = TlsConnector::from(settings.tls.clone())
            .connect(name, tcp)
            .await
            .map_err(|error| to_message(&error))?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(FLOW_CONTROL_WINDOW).initial_connection_window_size(FLOW_CONTROL_WINDOW);

        let (send, connection) = builder.handshake(tls).await.map_err(|error| to_message(&error))?;
        clock::spawn(async move {
            let _ = connection.await;
        });

        let uri = |path: &str| {
            format!("https://{address}/etcdserverpb.{path}").parse().map_err(|error| to_message(&error))
        };
        Ok(Client {
            sender: send,
            put: uri("KV/Put")?,
            transact: uri("KV/Txn")?,
            range: uri("KV/Range")?,
            status: uri("Maintenance/Status")?,
        })
    }

    pub async fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let mut message = new_message();
        put_object(&mut message, key, value);
        self.call(&self.put, message).await.map(drop)
    }

    /// Writes the objects in as many transactions as needed.
    pub async fn put_all(&self, objects: &[(Vec<u8>, Vec<u8>)]) -> Result<(), String> {
        for objects in objects.chunks(MAX_TRANSACTION_OPERATIONS) {
            let mut message = new_message();
            for (key, value) in objects {
                let mut put = BytesMut::new();
                let mut operation = BytesMut::new();
                put_object(&mut put, key, value);
                put_bytes(&mut operation, 2, &put);

                // The success branch. It always runs, because there are no compares.
                put_bytes(&mut message, 2, &operation);
            }

            self.call(&self.transact, message).await?;
        }

        Ok(())
    }

    /// Reads a key and returns the size of the response in bytes.
    pub async fn get(&self, key: &[u8], serializable: bool) -> Result<usize, String> {
        let mut message = new_message();
        put_bytes(&mut message, 1, key);

        if serializable {
            // Field 7 of `RangeRequest`, `serializable`, is true.
            message.put_slice(&[7 << 3, 1]);
        }
        Ok(self.call(&self.range, message).await?.len())
    }

    /// Whether this member is the leader.
    pub async fn is_leader(&self) -> Result<bool, String> {
        let response = self.call(&self.status, new_message()).await?;
        // After gRPC's prefix: field 1 is the header, whose field 2 is the member's ID. Field 4 is the leader's
        // ID.
        let status = response.get(5..).unwrap_or_default();
        let header = field(status, 1).and_then(|value| value.err()).unwrap_or_default();
        let member_id = field(header, 2).and_then(Result::ok);
        Ok(member_id.is_some() && member_id == field(status, 4).and_then(Result::ok))
    }

    async fn call(&self, uri: &Uri, mut message: BytesMut) -> Result<Bytes, String> {
        let to_message = |error: h2::Error| error.to_string();
        // The prefix is a compression flag and a four-byte length.
        let length = (message.len() - 5) as u32;
        message[1..5].copy_from_slice(&length.to_be_bytes());

        let request = Request::builder().method(Method::POST).version(Version::HTTP_2).uri(uri.clone());
        let request = request.header("content-type", "application/grpc").header("te", "trailers").body(());
        let mut sender = self.sender.clone().ready().await.map_err(to_message)?;
        let (response, mut body) =
            sender.send_request(request.map_err(|error| error.to_string())?, false).map_err(to_message)?;
        body.send_data(message.freeze(), true).map_err(to_message)?;

        let response = response.await.map_err(to_message)?;
        check_status(response.headers(), false)?;

        let mut body = response.into_body();
        let mut payload = Bytes::new();
        while let Some(chunk) = body.data().await {
            let chunk = chunk.map_err(to_message)?;
            let _ = body.flow_control().release_capacity(chunk.len());
            payload = if payload.is_empty() { chunk } else { [payload, chunk].concat().into() };
        }

        check_status(&body.trailers().await.map_err(to_message)?.unwrap_or_default(), true)?;
        Ok(payload)
    }
}

/// A message buffer with space for gRPC's five-byte prefix.
fn new_message() -> BytesMut {
    let mut bytes = BytesMut::with_capacity(512);
    bytes.put_slice(&[0; 5]);
    bytes
}

fn check_status(headers: &HeaderMap, is_trailers: bool) -> Result<(), String> {
    match headers.get("grpc-status") {
        Some(status) if status == "0" => Ok(()),
        None if !is_trailers => Ok(()),
        _ => Err(format!("gRPC: {:?}", headers.get("grpc-message"))),
    }
}

/// Encodes the key and value of a put request.
fn put_object(message: &mut BytesMut, key: &[u8], value: &[u8]) {
    put_bytes(message, 1, key);
    put_bytes(message, 2, value);
}

/// Appends a length-delimited protobuf field (wire type 2).
fn put_bytes(message: &mut BytesMut, number: u8, bytes: &[u8]) {
    message.put_u8(number << 3 | 2);
    let mut length = bytes.len();
    while length >= 0x80 {
        message.put_u8(length as u8 | 0x80);
        length >>= 7;
    }

    message.put_u8(length as u8);
    message.put_slice(bytes);
}

/// Finds a field of a protobuf message: `Ok` for a varint, `Err` for length-delimited bytes.
fn field(mut message: &[u8], field_number: u64) -> Option<Result<u64, &[u8]>> {
    while !message.is_empty() {
        let (tag, rest) = varint(message)?;
        let (value, rest) = match tag & 7 {
            0 => varint(rest).map(|(value, rest)| (Ok(value), rest))?,
            2 => {
                let (length, rest) = varint(rest)?;
                (Err(rest.get(..length as usize)?), &rest[length as usize..])
            }
            _ => return None,
        };

        if tag >> 3 == field_number {
            return Some(value);
        }

        message = rest;
    }

    None
}

fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let length = bytes.iter().take(10).position(|byte| byte & 0x80 == 0)? + 1;
    let value = bytes[..length].iter().rev().fold(0u64, |value, byte| value << 7 | u64::from(byte & 0x7f));
    Some((value, &bytes[length..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protobuf_fields_are_found_by_number() {
        let mut message = BytesMut::new();
        put_bytes(&mut message, 1, &[7; 200]);
        message.put_slice(&[4 << 3, 0x96, 1]);
        assert_eq!(field(&message, 1), Some(Err(&[7; 200][..])));
        assert_eq!(field(&message, 4), Some(Ok(150)));
        assert_eq!(field(&message, 5), None);
        assert_eq!(field(&message[..100], 1), None);
    }
}
