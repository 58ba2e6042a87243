//! Connects two streams without losing data that is in flight: a failed write ends only its own direction, and each
//! side is read to its end.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::sleep;

pub const CHUNK_BYTES: usize = 32 << 10;
/// The pause after each discarded chunk, so that an endless writer cannot keep the agent busy.
pub const DISCARD_PAUSE: Duration = Duration::from_millis(5);
/// How long one end of a forwarded connection stays open after the other has gone and its data has been passed on.
pub const FORWARD_LINGER: Duration = Duration::from_secs(30);

/// Reads to the end at a limited rate, and drops the data.
pub async fn discard(mut reader: impl AsyncRead + Unpin) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(1..) = reader.read(&mut buffer).await {
        sleep(DISCARD_PAUSE).await;
    }
}

/// The state of one end of a spliced connection.
#[derive(Default)]
struct Peer {
    /// Everything that it sent has been read.
    is_drained: bool,
    is_gone: bool,
}

/// Waits until a peer has been gone for [`FORWARD_LINGER`] with nothing left to deliver.
async fn linger(peer: &watch::Sender<Peer>) {
    let _ = peer.subscribe().wait_for(|peer| peer.is_drained && peer.is_gone).await;
    sleep(FORWARD_LINGER).await;
}

/// Copies in both directions, including half-closes. `client_gone` may report a disconnect that no read or write shows.
pub async fn splice(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    client_gone: impl Future,
) {
    let (from_client, to_client) = tokio::io::split(client);
    let (from_server, to_server) = tokio::io::split(server);
    let client = watch::Sender::new(Peer::default());
    let server = watch::Sender::new(Peer::default());

    let upload = copy(from_client, to_server, &client, &server);
    let download = copy(from_server, to_client, &server, &client);
    let watching = async {
        client_gone.await;
        client.send_modify(|peer| peer.is_gone = true);
        std::future::pending().await
    };

    tokio::select! {
        _ = async { tokio::join!(upload, download) } => {}
        () = watching => {}
        () = linger(&client) => {}
        () = linger(&server) => {}
    }
}

async fn copy(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    source: &watch::Sender<Peer>,
    destination: &watch::Sender<Peer>,
) {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let Ok(count) = reader.read(&mut buffer).await else {
            source.send_modify(|peer| peer.is_gone = true);
            break;
        };
        if count == 0 {
            break;
        }

        if writer.write_all(&buffer[..count]).await.is_err() || writer.flush().await.is_err() {
            destination.send_modify(|peer| peer.is_gone = true);
            discard(reader).await;
            break;
        }
    }

    let _ = writer.shutdown().await;
    source.send_modify(|peer| peer.is_drained = true);
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn a_server_that_writes_to_a_departed_client_still_gets_its_data() {
        let (mut client, client_side) = duplex(1 << 20);
        let (server_side, mut server) = duplex(1 << 10);
        client.write_all(&[7; 100_000]).await.unwrap();
        drop(client);

        let serving = async move {
            server.write_all(&[1; 5_000]).await.unwrap();
            assert_eq!(server.read_to_end(&mut Vec::new()).await.unwrap(), 100_000);
        };
        tokio::join!(splice(client_side, server_side, std::future::pending::<()>()), serving);
    }
}
