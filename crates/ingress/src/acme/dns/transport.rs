//! Sends one DNS message and receives its response, with time and size limits.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Header, Message, MessageType, Query};
use hickory_proto::rr::{Name, RecordType};
use hickory_proto::serialize::binary::BinDecodable;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::acme::http::Failure;

const UDP_ATTEMPTS: usize = 3;
const UDP_TIMEOUT: Duration = Duration::from_secs(2);
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_DATAGRAM_BYTES: usize = 4096;

#[derive(Clone, Copy, PartialEq)]
pub enum Protocol {
    /// With a fallback to TCP for a truncated response.
    Udp,
    Tcp,
}

pub struct Response {
    pub message: Message,
    /// What a signature covers.
    pub bytes: Vec<u8>,
}

pub fn question(name: &Name, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(name.clone(), record_type));
    message
}

pub async fn exchange(
    server: SocketAddr,
    protocol: Protocol,
    request: &Message,
) -> Result<Response, Failure> {
    let id = request.metadata.id;
    let request = request.to_vec()?;

    let datagram = match protocol {
        Protocol::Udp => over_udp(server, id, &request).await?,
        Protocol::Tcp => None,
    };
    let bytes = match datagram {
        Some(bytes) => bytes,
        None => timeout(TCP_TIMEOUT, over_tcp(server, &request)).await.map_err(|_| "timed out")??,
    };

    match Message::from_vec(&bytes) {
        Ok(message) if message.metadata.id == id => Ok(Response { message, bytes }),
        _ => Err("the response is not valid DNS".into()),
    }
}

/// `None` if the response is truncated.
async fn over_udp(server: SocketAddr, id: u16, request: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
    let local: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((local, 0)).await?;
    socket.connect(server).await?;

    for _ in 0..UDP_ATTEMPTS {
        socket.send(request).await?;
        if let Ok(response) = timeout(UDP_TIMEOUT, receive(&socket, id)).await {
            return response;
        }
    }

    Err("timed out".into())
}

async fn receive(socket: &UdpSocket, id: u16) -> Result<Option<Vec<u8>>, Failure> {
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let datagram = &buffer[..length];

        if let Ok(Header { metadata, .. }) = Header::from_bytes(datagram)
            && metadata.id == id
            && metadata.message_type == MessageType::Response
        {
            return Ok((!metadata.truncation).then(|| datagram.to_vec()));
        }
    }
}

async fn over_tcp(server: SocketAddr, request: &[u8]) -> Result<Vec<u8>, Failure> {
    let length = u16::try_from(request.len())?.to_be_bytes();
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&length, request].concat()).await?;

    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}
