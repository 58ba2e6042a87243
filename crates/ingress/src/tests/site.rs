//! A proxy with several routes, whose backends say who they are and what they have received.

use super::*;
use crate::{AuthLocation, Reach};

/// The backend `login` is an authentication server: see [`respond`]. `down` refuses connections, and `none` has no endpoint.
pub async fn start(routes: Routes, port: Port) -> TestProxy {
    let mut all_endpoints = Vec::new();
    for backend in &routes.backends {
        let (name, protocol, reach) = match backend {
            Backend::Service(port) => (&port.service, port.protocol.unwrap_or_default(), None),
            Backend::Auth(server) => match &server.location {
                AuthLocation::Service { name, .. } => (name, Default::default(), None),
                AuthLocation::External(host) => (host, Default::default(), Some(reach_of(host).into())),
            },
        };

        let ready = match name.as_str() {
            "none" => Vec::new(),
            "down" => vec![("127.0.0.1".into(), 1)],
            _ => vec![start_named_backend(name.clone()).await],
        };
        all_endpoints.push(Endpoints { protocol, ready, reach, ..Endpoints::default() });
    }

    let test_proxy = TestProxy::listen(routes, port);
    test_proxy.proxy.update(&[], vec![(test_proxy.routes.clone(), all_endpoints)]);
    test_proxy
}

/// Every external server is on loopback. The first label of its name says whether that may be reached.
fn reach_of(host: &str) -> Reach {
    let loopback = [127, 0, 0, 1].into()..=[127, 0, 0, 1].into();
    Reach {
        allowed: vec![loopback.clone()],
        denied: Vec::from_iter(host.starts_with("denied.").then_some(loopback)),
        includes_own_node: !host.starts_with("node."),
    }
}

pub async fn start_named_backend(name: String) -> Address {
    let (listener, address) = listen().await;
    clock::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let name = name.clone();
            let service = hyper::service::service_fn(move |request| respond(name.clone(), request));
            let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            clock::spawn(server.serve_connection(TokioIo::new(stream), service).into_owned());
        }
    });

    address
}

/// An authentication server responds with the status in the cookie `s`, and describes its request in `X-Asked`.
async fn respond(name: String, request: Request<Incoming>) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let trailers = body.collect().await?.trailers().cloned().unwrap_or_default();
    let description = format!("{name}: {} <{}> {:?} {trailers:?}", head.method, head.uri, head.headers);
    if head.uri.path() == "/silent" {
        std::future::pending::<()>().await;
    }

    if !name.contains("login") {
        let status = if head.uri.path() == "/broken" { 502 } else { 200 };
        let response = Response::builder().status(status).header("x-backend", "own");
        return Ok(response.body(description.into()).unwrap());
    }

    let cookie = head.headers.get("cookie").and_then(|cookie| cookie.to_str().ok()?.strip_prefix("s="));
    let response = Response::builder()
        .status(cookie.unwrap_or("401"))
        .header("x-user", "ann")
        .header("x-asked", description.replace('"', "'"))
        .header("set-cookie", "s=renewed")
        .header("www-authenticate", "Bearer");
    Ok(response.body("private".into()).unwrap())
}

impl TestProxy {
    /// `request` is `[METHOD ]HOST/PATH`, and `headers` has a `|` after each.
    pub async fn get(&self, request: &str, headers: &str) -> String {
        let (method, url) = request.split_once(' ').unwrap_or(("GET", request));
        let (host, path) = url.split_at(url.find('/').unwrap());
        self.exchange_raw(&format!("{method} {path} HTTP/1.1|Host: {host}|Connection: close|{headers}|"))
            .await
    }

    /// The backend's name, or else the status.
    pub async fn outcome(&self, request: &str, headers: &str) -> String {
        let response = self.get(request, headers).await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        if head.starts_with("HTTP/1.1 200") {
            body.split(':').next().unwrap().into()
        } else {
            head[9..12].into()
        }
    }
}

#[track_caller]
pub fn assert_contains(response: &str, parts: &[&str]) {
    for part in parts {
        assert!(response.contains(part), "{part}: {response}");
    }
}

/// An Ingress for one host and path prefix.
pub fn ingress_to(service: &str, host: &str, path: &str, annotations: &[(&str, &str)]) -> Object {
    let mut object = ingress(annotations, &[&format!("{host} Prefix {path}")]);
    object.0["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["name"] = json!(service);
    object.0["metadata"]["name"] = json!(service);
    object
}

pub async fn serve_ingresses(ingresses: &[Object]) -> TestProxy {
    let mut routes = Routes::default();
    for ingress in ingresses {
        assert_eq!(add_ingress(&mut routes, ingress), "");
    }

    start(routes, Port::HTTP).await
}
