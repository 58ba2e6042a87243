//! The `httpGet` action of probes and hooks. Redirects are followed only on the same host, so that a container
//! cannot make its node send requests elsewhere.

use agent_cores::pods::fields::non_empty;
use api::typed::{Container, Probe, Scheme};
use bytes::Bytes;
use http_body_util::Empty;
use hyper::header::{HOST, HeaderMap, HeaderName, HeaderValue, LOCATION, USER_AGENT};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use url::{Position, Url};

use super::{Target, resolve_port};
use crate::pods::probes::Success;

const MAX_REDIRECTS: usize = 10;

/// Succeeds if the last response has a status from 200 to 399.
pub(super) async fn check(target: &Target) -> Result<Success, String> {
    let mut url = first_url(target)?;
    let mut headers = headers(target)?;

    for _ in 0..=MAX_REDIRECTS {
        let response = get(&url, &headers).await?;
        let location = if target.follows_redirects { redirect_location(&response) } else { None };
        let Some(location) = location else {
            return match response.status().as_u16() {
                200..400 => Ok(Success::Plain),
                status => Err(format!("HTTP status {status}")),
            };
        };

        let next_url = url.join(&location).map_err(|error| format!("invalid redirect: {error}"))?;
        if next_url.host() != url.host() {
            // The rest of the URL often differs each time, which would record an event for each probe.
            let host = next_url.host_str().unwrap_or_default();
            return Ok(Success::Warning(format!(
                "Probe terminated redirects: {host:.253} is another host, so the probe counts as successful"
            )));
        }

        // As in the kubelet, the probe's own Host header applies only to relative redirects.
        if Url::parse(&location).is_ok() {
            headers.remove(HOST);
        }
        url = next_url;
    }

    Err(format!("stopped after {MAX_REDIRECTS} redirects"))
}

fn first_url(target: &Target) -> Result<Url, String> {
    let action = Probe::new(&target.probe).http_get();
    let scheme = if action.scheme() == Scheme::HTTPS { "https" } else { "http" };

    let host = non_empty(action.host()).unwrap_or(&target.address);
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_string() };

    let port = resolve_port(Container::new(&target.container), action.port())
        .ok_or_else(|| format!("port {} not found", action.port().json()))?;

    let path = action.path().unwrap_or_default();
    let path = path.strip_prefix('/').unwrap_or(path);

    let url = format!("{scheme}://{host}:{port}/{path}");
    Url::parse(&url).map_err(|error| format!("{url}: {error}"))
}

fn headers(target: &Target) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    for header in Probe::new(&target.probe).http_get().http_headers() {
        let invalid = || format!("the header {} is invalid: correct it in httpHeaders", header.name());
        let name = HeaderName::try_from(header.name()).map_err(|_| invalid())?;
        let value = HeaderValue::try_from(header.value()).map_err(|_| invalid())?;
        headers.try_append(name, value).map_err(|_| invalid())?;
    }

    Ok(headers)
}

/// Where the response redirects to.
fn redirect_location(response: &Response<()>) -> Option<String> {
    if !matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
        return None;
    }

    let location = response.headers().get(LOCATION).filter(|location| !location.is_empty())?;
    Some(String::from_utf8_lossy(location.as_bytes()).into_owned())
}

async fn get(url: &Url, headers: &HeaderMap) -> Result<Response<()>, String> {
    let ("http" | "https", Some(port)) = (url.scheme(), url.port_or_known_default()) else {
        return Err(format!("redirect to the unsupported scheme {:.20}", url.scheme()));
    };

    let mut request = Request::get(&url[Position::BeforePath..Position::AfterQuery]);
    for (name, value) in headers {
        request = request.header(name, value);
    }
    if !headers.contains_key(HOST) {
        // With the port, because servers build their redirects from this header.
        request = request.header(HOST, &url[Position::BeforeHost..Position::AfterPort]);
    }
    if !headers.contains_key(USER_AGENT) {
        request = request.header(USER_AGENT, "skein-probe");
    }
    let request = request.body(Empty::new()).map_err(|error| error.to_string())?;

    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let stream = TcpStream::connect((host, port)).await.map_err(|error| format!("{host}:{port}: {error}"))?;

    let response = if url.scheme() == "https" {
        send(http_client::handshake_unverified(stream, host).await?, request).await
    } else {
        send(stream, request).await
    };
    response.map_err(|error| format!("HTTP: {error}"))
}

/// Returns the head of the response.
async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Empty<Bytes>>,
) -> hyper::Result<Response<()>> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let response = sender.send_request(request);
    tokio::pin!(connection, response);

    let response = tokio::select! {
        response = &mut response => response?,
        // A server may close the connection right after its response.
        result = &mut connection => {
            result?;
            response.await?
        }
    };
    Ok(response.map(drop))
}

#[cfg(test)]
mod tests {
    use runtime::ids::PodUid;
    use serde_json::{Value, json};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// The status and location with which the test server responds.
    fn route(path: &str, host: &str) -> (u16, String) {
        match path.split_once('?') {
            Some(("/to", location)) => (302, location.replace("HOST", host)),
            Some(("/hops", "0")) => (200, String::new()),
            Some(("/hops", count)) => (307, format!("?{}", count.parse::<u8>().unwrap() - 1)),
            Some(("/host", wanted)) if wanted == host => (200, String::new()),
            _ => (404, String::new()),
        }
    }

    async fn serve(listener: TcpListener) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(&mut stream).lines();
            let mut head = Vec::new();
            while let Some(line) = lines.next_line().await.unwrap().filter(|line| !line.is_empty()) {
                head.push(line);
            }

            let path = head[0].split(' ').nth(1).unwrap();
            let host = head.iter().find_map(|line| line.strip_prefix("host: ")).unwrap();
            let (status, location) = route(path, host);
            let response = format!("HTTP/1.1 {status} \r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    async fn probe(path: &str, headers: Value) -> Result<Success, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        agent_cluster::clock::spawn(serve(listener));

        let path = path.replace("PORT", &port.to_string());
        let target = Target {
            uid: PodUid::new("a").unwrap(),
            container: Value::Null,
            probe: json!({"httpGet": {"path": path, "port": port, "httpHeaders": headers}}),
            address: "127.0.0.1".into(),
            follows_redirects: true,
        };
        check(&target).await
    }

    #[tokio::test]
    async fn last_response_on_the_same_host_decides() {
        for (path, expected) in [
            ("hops?0", Ok(Success::Plain)),
            ("/hops?10", Ok(Success::Plain)),
            ("/hops?11", Err("stopped after 10 redirects")),
            ("/to?", Ok(Success::Plain)),
            ("/to?missing", Err("HTTP status 404")),
            ("/to?http://HOST/missing", Err("HTTP status 404")),
            ("/to?//HOST/a/../hops?1", Ok(Success::Plain)),
            ("/to?ftp://HOST/", Err("redirect to the unsupported scheme ftp")),
            ("/to?http://", Err("invalid redirect: empty host")),
        ] {
            assert_eq!(probe(path, Value::Null).await, expected.map_err(String::from), "{path}");
        }
    }

    #[tokio::test]
    async fn redirect_to_another_host_is_not_followed() {
        let outcome = probe("/to?http://localhost:PORT/missing", Value::Null).await;

        assert!(matches!(outcome, Ok(Success::Warning(_))), "{outcome:?}");
    }

    #[tokio::test]
    async fn host_header_is_kept_for_relative_redirects() {
        for path in ["/to?/host?app.test", "/to?http://127.0.0.1:PORT/host?127.0.0.1:PORT"] {
            let headers = json!([{"name": "Host", "value": "app.test"}]);
            assert_eq!(probe(path, headers).await, Ok(Success::Plain), "{path}");
        }
    }
}
