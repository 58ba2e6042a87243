//! The gRPC health check, `grpc.health.v1.Health/Check`, for one service or the whole server.
//!
//! Its two messages have one field each, so they are encoded by hand.

use agent_cluster::clock;
use api::typed::Probe;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use super::Target;

/// `HealthCheckResponse.status`, SERVING.
const SERVING: [u8; 2] = [0x08, 1];

pub async fn check(stream: TcpStream, target: &Target) -> Result<(), String> {
    let service = Probe::new(&target.probe).grpc().service().unwrap_or("");
    let transport_error = |error: hyper::Error| format!("gRPC: {error}");
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(transport_error)?;

    // Ends with the last sender.
    clock::spawn_in_span(async { drop(connection.await) });

    let request = Request::post(format!("http://{}/grpc.health.v1.Health/Check", target.address))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(Bytes::from(encode_request(service))))
        .map_err(|error| error.to_string())?;

    let response = sender.send_request(request).await.map_err(transport_error)?;
    let error_status = |headers: &hyper::HeaderMap| {
        let status = headers.get("grpc-status").filter(|status| status.as_bytes() != b"0")?;
        let message = headers.get("grpc-message").and_then(|message| message.to_str().ok()).unwrap_or("");
        Some(format!("gRPC status {}: {message}", status.to_str().unwrap_or("?")))
    };

    if let Some(failure) = error_status(response.headers()) {
        return Err(failure);
    }

    let body = response.into_body().collect().await.map_err(transport_error)?;
    if let Some(failure) = body.trailers().and_then(error_status) {
        return Err(failure);
    }

    // The message follows a header of five bytes: the compression flag and the length.
    match body.to_bytes().get(5..) {
        Some(message) if message.starts_with(&SERVING) => Ok(()),
        _ => Err(format!("gRPC service \"{service}\" is not serving")),
    }
}

/// `HealthCheckRequest`, framed: not compressed, its length, the field `service`.
fn encode_request(service: &str) -> Vec<u8> {
    let mut message = Vec::new();
    if !service.is_empty() {
        // The tag of field 1, length-delimited. Its length follows as a varint.
        message.push(0x0a);
        let mut length = service.len();
        while length >= 0x80 {
            message.push(length as u8 | 0x80);
            length >>= 7;
        }

        message.push(length as u8);
        message.extend_from_slice(service.as_bytes());
    }

    let mut frame = vec![0];
    frame.extend_from_slice(&(message.len() as u32).to_be_bytes());
    frame.extend_from_slice(&message);

    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Responds to every request on one connection with this message, and this status in the trailers.
    async fn server(message: &'static [u8], status: &'static str) -> TcpStream {
        use hyper::body::Frame;

        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();

        clock::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let service =
                hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| async move {
                    assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
                    let mut trailers = hyper::HeaderMap::new();
                    trailers.insert("grpc-status", status.parse().unwrap());

                    let frames =
                        [Ok(Frame::data(Bytes::from_static(message))), Ok(Frame::trailers(trailers))];
                    let body = http_body_util::StreamBody::new(futures_util::stream::iter(frames));

                    Ok::<_, !>(hyper::Response::new(BodyExt::map_err(body, |never: !| never)))
                });

            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            let _ = builder.serve_connection(TokioIo::new(stream), service).await;
        });

        TcpStream::connect(address).await.unwrap()
    }

    #[tokio::test]
    async fn only_serving_status_is_healthy() {
        let target = Target {
            follows_redirects: true,
            uid: runtime::ids::PodUid::new("a-1").unwrap(),
            container: serde_json::Value::Null,
            probe: serde_json::json!({"grpc": {"port": 1}}),
            address: "127.0.0.1".into(),
        };

        let serving = server(&[0, 0, 0, 0, 2, 8, 1], "0").await;
        assert_eq!(check(serving, &target).await, Ok(()));

        let not_serving = server(&[0, 0, 0, 0, 2, 8, 2], "0").await;
        assert!(check(not_serving, &target).await.unwrap_err().contains("not serving"));

        let unknown = server(&[], "5").await;
        assert!(check(unknown, &target).await.unwrap_err().contains("gRPC status 5"));
    }

    #[test]
    fn request_is_framed_and_names_its_service() {
        assert_eq!(encode_request(""), [0, 0, 0, 0, 0]);
        assert_eq!(encode_request("ab"), [0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b']);
        let long = encode_request(&"s".repeat(300));
        assert_eq!((&long[..8], long.len()), (&[0, 0, 0, 1, 47, 0x0a, 0xac, 2][..], 308));
    }
}
