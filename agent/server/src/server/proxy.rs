//! `pods/NAME/proxy` and `services/NAME/proxy`: proxies HTTP requests through the API server to pods.
//! Redirects are not followed.

mod links;

use agent_cluster::clock::spawn;
use agent_cores::timing::DIAL_TIMEOUT;
use agent_objects::objects::{Freshness, Objects, Target};
use api::Object;
use api::errors::ApiError;
use api::typed::Pod;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{
    ACCEPT, ACCEPT_ENCODING, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderName,
    HeaderValue, LOCATION, UPGRADE,
};
use hyper::{Method, Request, StatusCode, Uri, Version};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::http::{self, Reply};
use super::path::Resource;
use super::relay::relay;
use links::LinkRewriter;

/// Both directions of a connection, with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The target, written as `[SCHEME:]NAME[:PORT]`.
#[derive(Debug, PartialEq)]
struct ProxyTarget<'a> {
    tls: bool,
    name: &'a str,
    port: &'a str,
}

impl ProxyTarget<'_> {
    fn parse(text: &str) -> Option<ProxyTarget<'_>> {
        let (scheme, name, port) = match text.split(':').collect::<Vec<_>>()[..] {
            [name] => ("", name, ""),
            [name, port] => ("", name, port),
            [scheme, name, port] => (scheme, name, port),
            _ => return None,
        };

        matches!(scheme, "" | "http" | "https").then_some(ProxyTarget { tls: scheme == "https", name, port })
    }
}

/// Any method, and everything below `/proxy`.
pub async fn handle(objects: &Objects, resource: &Resource, mut request: Request<Incoming>) -> Reply {
    let name = resource.name.as_deref().unwrap_or("");
    let proxy_target = ProxyTarget::parse(name).ok_or_else(|| {
        ApiError::BadRequest(format!("\"{name}\" is not [SCHEME:]NAME[:PORT] with scheme http or https"))
    })?;
    let target = Target {
        kind: resource.kind,
        namespace: resource.namespace.as_deref().unwrap_or(""),
        name: proxy_target.name,
    };

    let object = objects.get(target, Freshness::Linearizable).await?;
    let (host, port) = address_and_port(&object, proxy_target.port)?;

    if let Some(location) = slash_redirect(&request) {
        let mut redirect = http::plain(301, "");
        redirect.headers_mut().insert(LOCATION, location);
        return Ok(redirect);
    }

    let connecting = tokio::time::timeout(DIAL_TIMEOUT.get(), TcpStream::connect((host, port))).await;
    let unavailable = |error: &dyn std::fmt::Display| {
        ApiError::Unavailable(format!("error trying to reach {host}:{port} of {name}: {error}"))
    };
    let stream = connecting.map_err(|elapsed| unavailable(&elapsed))?.map_err(|error| unavailable(&error))?;
    let stream: Box<dyn Stream> = if proxy_target.tls {
        Box::new(http_client::handshake_unverified(stream, host).await.map_err(|error| unavailable(&error))?)
    } else {
        Box::new(stream)
    };

    let prefix = rewrite_request(&mut request, host)?;
    let mut response = relay(stream, request).await.map_err(|error| unavailable(&error))?;

    // A redirect within the same server is rewritten to go through the proxy.
    let redirect = response
        .headers()
        .get(LOCATION)
        .and_then(|location| location.to_str().ok())
        .filter(|location| location.starts_with('/'));
    if let Some(Ok(redirect)) = redirect.map(|location| HeaderValue::from_str(&format!("{prefix}{location}")))
    {
        response.headers_mut().insert(LOCATION, redirect);
    }

    let (mut head, mut body) = response.into_parts();
    let is_page = head
        .headers
        .get(CONTENT_TYPE)
        .is_some_and(|media_type| media_type.as_bytes().starts_with(b"text/html"));
    let is_whole = head.status != StatusCode::PARTIAL_CONTENT && !head.headers.contains_key(CONTENT_ENCODING);
    let mut link_rewriter = (is_page && is_whole).then(|| LinkRewriter::new(prefix));
    if link_rewriter.is_some() {
        head.headers.remove(CONTENT_LENGTH);
    }

    // Stream the body, rewriting the links of an HTML page.
    let (sender, chunks) = http::chunks(4);
    let abort = chunks.abort_handle();
    spawn(async move {
        while let Some(frame) = body.frame().await {
            let Ok(frame) = frame else { return abort() };
            let Ok(bytes) = frame.into_data() else { continue };

            let bytes = match &mut link_rewriter {
                Some(link_rewriter) => link_rewriter.rewrite(&bytes).into(),
                None => bytes,
            };
            if sender.send(bytes).await.is_err() {
                return;
            }
        }

        if let Some(link_rewriter) = link_rewriter {
            let _ = sender.send(link_rewriter.finish().into()).await;
        }
    });

    Ok(hyper::Response::from_parts(head, chunks.boxed()))
}

/// Where to redirect a read of `.../proxy`, so that the page's relative links stay below the proxy.
fn slash_redirect(request: &Request<Incoming>) -> Option<HeaderValue> {
    let path = request.uri().path();
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if !is_read || split_path(path).0 != path || request.headers().contains_key(UPGRADE) {
        return None;
    }

    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    HeaderValue::from_str(&format!("{path}/{query}")).ok()
}

/// Rewrites the request for the target server. Returns the proxy's path to that server.
fn rewrite_request(request: &mut Request<Incoming>, host: &str) -> Result<String, ApiError> {
    let bad_request = |error: &dyn std::fmt::Display| ApiError::BadRequest(error.to_string());
    let (prefix, path) = split_path(request.uri().path());
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let uri: Uri = format!("/{path}{query}").parse().map_err(|error| bad_request(&error))?;
    let prefix = prefix.to_owned();
    *request.uri_mut() = uri;
    *request.version_mut() = Version::HTTP_11;

    let host = HeaderValue::from_str(host).map_err(|error| bad_request(&error))?;
    let headers = request.headers_mut();
    headers.insert(HOST, host);

    if !headers.contains_key(UPGRADE) {
        headers.remove(CONNECTION);
    }

    // The links of a compressed page could not be rewritten.
    if headers.get(ACCEPT).is_some_and(|media_type| media_type.as_bytes().starts_with(b"text/html")) {
        headers.remove(ACCEPT_ENCODING);
    }

    for name in ["authorization", "keep-alive", "te", "proxy-connection"] {
        headers.remove(HeaderName::from_static(name));
    }

    Ok(prefix)
}

/// `/api/v1/namespaces/NS/KIND/NAME/proxy`, and what follows its slash.
pub(super) fn split_path(path: &str) -> (&str, &str) {
    // The eighth slash is the one after `proxy`.
    let slash_position = path.match_indices('/').map(|(position, _)| position).nth(7);
    slash_position.map_or((path, ""), |position| (&path[..position], &path[position + 1..]))
}

/// The address that serves, and its port: a number, the name of one, or the first.
fn address_and_port<'a>(object: &'a Object, port: &str) -> Result<(&'a str, u16), ApiError> {
    let is_service = object.0["spec"]["ports"].is_array();
    let ports: Vec<&Value> = if is_service {
        object.list("/spec/ports").iter().collect()
    } else {
        Pod::of(object).spec().ports().map(|port| port.json()).collect()
    };

    let field = if is_service { "port" } else { "containerPort" };
    let matching_port = ports.iter().find(|declared_port| port.is_empty() || declared_port["name"] == port);
    let number =
        matching_port.and_then(|declared_port| declared_port[field].as_u64()).or_else(|| port.parse().ok());
    let number = number.and_then(|number| u16::try_from(number).ok()).filter(|number| *number > 0);

    let address = if is_service { object.text("/spec/clusterIP") } else { object.text("/status/podIP") };
    match number {
        _ if matches!(address, "" | "None") => {
            Err(ApiError::Unavailable(format!("{} has no address to connect to", object.name())))
        }
        Some(number) => Ok((address, number)),
        None if port.is_empty() && !is_service => Ok((address, 80)),
        None => Err(ApiError::Unavailable(format!("{} has no port \"{port}\"", object.name()))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_and_paths_select_the_target() {
        let parse = |text| ProxyTarget::parse(text).map(|parse| (parse.tls, parse.name, parse.port));
        assert_eq!(parse("a"), Some((false, "a", "")));
        assert_eq!(parse("a:web"), Some((false, "a", "web")));
        assert_eq!(parse("https:a:443"), Some((true, "a", "443")));
        assert_eq!((parse("ftp:a:1"), parse("a:b:c:d")), (None, None));

        let prefix = "/api/v1/namespaces/n/pods/p/proxy";
        assert_eq!(split_path(&format!("{prefix}/a/b")), (prefix, "a/b"));
        assert_eq!((split_path(prefix), split_path(&format!("{prefix}/"))), ((prefix, ""), (prefix, "")));
    }

    #[test]
    fn ports_are_chosen_by_number_name_or_order() {
        let service = Object(
            json!({"metadata": {"name": "s"}, "spec": {"clusterIP": "10.43.0.9", "ports": [{"name": "a", "port": 80}, {"name": "b", "port": 81}]}}),
        );
        let port = |text| address_and_port(&service, text).map(|(_, port)| port).ok();
        assert_eq!([port(""), port("b"), port("81"), port("c")], [Some(80), Some(81), Some(81), None]);

        let pod = Object(json!({"spec": {"containers": [{"name": "c"}]}, "status": {"podIP": "10.42.0.9"}}));
        assert_eq!(address_and_port(&pod, "8080").ok(), Some(("10.42.0.9", 8080)));
        assert_eq!(address_and_port(&pod, "").ok(), Some(("10.42.0.9", 80)));
    }
}
