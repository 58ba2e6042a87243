//! Passes a request on to another HTTP/1 server, for the proxy and for aggregated APIs.

use agent_cluster::clock::spawn;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, TRANSFER_ENCODING, UPGRADE};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};

/// Returns the streamed response. After an upgrade, it joins both connections until either side closes.
pub async fn relay(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    mut request: Request<Incoming>,
) -> Result<Response<Incoming>, hyper::Error> {
    let client_upgrade = request.headers().contains_key(UPGRADE).then(|| hyper::upgrade::on(&mut request));
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    spawn(connection.with_upgrades());

    let mut response = sender.send_request(request).await?;
    if let Some(client_upgrade) = client_upgrade
        && response.status() == StatusCode::SWITCHING_PROTOCOLS
    {
        let server_upgrade = hyper::upgrade::on(&mut response);
        spawn(async move {
            if let (Ok(client), Ok(server)) = (client_upgrade.await, server_upgrade.await) {
                let _ = copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(server)).await;
            }
        });
    } else {
        response.headers_mut().remove(CONNECTION);
        response.headers_mut().remove(TRANSFER_ENCODING);
    }

    Ok(response)
}
