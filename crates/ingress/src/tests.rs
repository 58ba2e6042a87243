//! Tests of the proxy with real clients and backends on loopback.

mod auth;
mod borrowed;
mod canaries;
mod gateway;
mod holds;
mod rewrites;
mod site;
mod trusted_proxies;

use std::net::SocketAddr;
use std::sync::Arc;

use api::Object;
use api::ingress::proxies::TrustedProxies;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Channel, Either, Full};
use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use proptest::prelude::*;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::framing::Framing;
use crate::matching::RequestKey;
use crate::routes::Route;
use crate::target::HostKeys;
use crate::{
    Address, Backend, Dialer, Endpoints, Entrance, Port, Proxy, Routes, ServicePort, clock, ingresses, target,
};

/// Each with the password "open sesame".
const USERS: &str = "apr:$apr1$a15AE3Kv$R37CeQ4QoQG.9JGXxsH9H.\r\nbcrypt:$2y$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy\nsha:{SHA}W8r/fyL/UzygmbNAjq2HbA67qac=\n";

/// Each rule is `HOST TYPE PATH`, and routes to a Service named after the rule.
fn ingress(annotations: &[(&str, &str)], rules: &[&str]) -> Object {
    let rules = rules.iter().map(|rule| {
        let [host, kind, path] = rule.split(' ').collect::<Vec<_>>()[..] else { panic!("{rule}") };
        json!({"host": host, "http": {"paths": [{"path": path, "pathType": kind, "backend": {"service": {"name": rule, "port": {"number": 80}}}}]}})
    });
    let annotations: Value = annotations
        .iter()
        .map(|(name, text)| (format!("{}{name}", api::ingress::NGINX_PREFIX), *text))
        .collect();

    Object(
        json!({"metadata": {"name": "web", "namespace": "shop", "annotations": annotations}, "spec": {"rules": rules.collect::<Value>()}}),
    )
}

fn add_ingress(routes: &mut Routes, ingress: &Object) -> String {
    let mut lookup = |_: &api::Kind, _: &str, name: &str| match name {
        "headers" => Ok(Object(json!({"data": {"X-Extra": "from a ConfigMap"}}))),
        "too-many" => Ok(Object(json!({"data": Value::from_iter((0..257).map(|n| (format!("h{n}"), "x")))}))),
        "missing" => Err("not found".into()),
        _ => Ok(Object(json!({"data": {"auth": STANDARD.encode(USERS)}}))),
    };

    ingresses::add(routes, ingress, &mut lookup).concat()
}

impl Routes {
    fn find(&self, host: &str, path: &str) -> Option<&Route> {
        let (head, ()) = Request::new(()).into_parts();
        let request = RequestKey { entrance: &Entrance::Shared, host, port: 80, path, head: &head };
        let keys = [HostKeys(host).exact(), HostKeys(host).wildcard(), Some(HostKeys::ALL)];

        let route = keys.iter().flatten().find_map(|key| self.route_for(key, &request));
        route.or_else(|| keys.iter().flatten().find_map(|key| self.default_for(key, &request)))
    }

    fn service_port(&self, index: usize) -> &ServicePort {
        let Backend::Service(port) = &self.backends[index] else {
            panic!("backend {index} is not a Service")
        };
        port
    }
}

#[test]
fn routing_prefers_nearest_host_then_longest_path() {
    let rules = [
        "a.test Prefix /",
        "a.test Prefix /x/",
        "a.test Exact /x",
        "*.test ImplementationSpecific /y",
        " Prefix /z",
    ];

    let mut routes = Routes::default();
    assert_eq!(add_ingress(&mut routes, &ingress(&[], &rules)), "");
    assert!(
        add_ingress(&mut routes, &ingress(&[], &["a.test Prefix /x"]))
            .contains("already belongs to Ingress shop/web")
    );

    let find = |routes: &Routes, url: &str| {
        let (host, path) = url.split_at(url.find('/')?);
        Some(routes.find(host, &target::canonical(path)?)?.handler.as_ref().ok()?.split.backends().next()?.0)
    };

    for (rule, urls) in [
        (Some(0), "a.test/ a.test/xy a.test/X a.test/z a.test/.well-known"),
        (Some(1), "a.test/x/ a.test/x/y a.test//x//y a.test/%78%2fy a.test/x;a=b/y"),
        (Some(2), "a.test/x"),
        (Some(3), "b.test/yes"),
        (Some(4), "b.test/z other/z/z"),
        (
            None,
            "test/y c.b.test/y a.test/y/../x a.test/%2e%2e/x a.test/..;/x a.test/./x a.test/y%5c..%5cx a.test/%00",
        ),
    ] {
        for url in urls.split(' ') {
            assert_eq!(find(&routes, url), rule, "{url}");
        }
    }

    add_ingress(&mut routes, &Object(json!({"spec": {"defaultBackend": {"service": {"name": "rest"}}}})));
    assert_eq!(routes.service_port(find(&routes, "test/y").unwrap()).service, "rest");
}

#[test]
fn invalid_annotations_are_reported_and_fail_closed() {
    for (name, text, path, expected) in [
        ("whitelist-source-range", "10.0.0/8", "/x", "expected CIDR ranges"),
        ("auth-tls-secret", "shop/ca", "/x", "auth-tls-secret is not supported"),
        ("auth-url", "login.test/auth", "/x", "expected a URL"),
        ("auth-url", "https://$http_x_server/auth", "/x", "must be $host"),
        ("auth-url", "https://$host.login.test/auth", "/x", "must be $host"),
        ("auth-url", "https://user@login.test/auth", "/x", "must be $host"),
        ("auth-url", "https://login.test/$cookie_a", "/x", "$cookie_a is not supported"),
        ("auth-type", "digest", "/x", "expected basic"),
        ("rewrite-target", "/a\r\nEvil: 1", "/x", "expected a path"),
        ("use-regex", "true", "/x(?!y)", "look-around"),
        ("use-regex", "true", "/x((a{999}){999}){999}", "size limit"),
    ] {
        let mut routes = Routes::default();
        add_ingress(&mut routes, &ingress(&[], &[" Prefix /"]));
        let problems = add_ingress(&mut routes, &ingress(&[(name, text)], &[&format!(" Prefix {path}")]));
        assert!(problems.contains(expected) && routes.find("", "/x").unwrap().handler.is_err(), "{problems}");
    }
}

/// Echoes the data sent to `/echo` or after an upgrade, never responds to `/silent`, and describes any other
/// request in its response.
async fn start_backend() -> Address {
    async fn answer(
        mut request: Request<Incoming>,
    ) -> hyper::Result<Response<Either<Incoming, Full<Bytes>>>> {
        if let Some(to) = request.headers().get("upgrade").cloned() {
            let upgraded = hyper::upgrade::on(&mut request);
            clock::spawn(async {
                let (mut from, mut to) = tokio::io::split(TokioIo::new(upgraded.await.unwrap()));
                tokio::io::copy(&mut from, &mut to).await
            });

            return Ok(Response::builder()
                .status(101)
                .header("upgrade", to)
                .body(Either::Right(Full::default()))
                .unwrap());
        }

        let (head, body) = request.into_parts();
        Ok(Response::new(match head.uri.path() {
            "/echo" => Either::Left(body),
            "/silent" => std::future::pending().await,
            _ => Either::Right(
                format!("<{}> {:?} {:?}", head.uri, body.collect().await?.to_bytes(), head.headers).into(),
            ),
        }))
    }

    let (listener, address) = listen().await;
    clock::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            clock::spawn(
                server
                    .serve_connection_with_upgrades(TokioIo::new(stream), hyper::service::service_fn(answer))
                    .into_owned(),
            );
        }
    });

    address
}

async fn listen() -> (TcpListener, Address) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = ("127.0.0.1".into(), listener.local_addr().unwrap().port());
    (listener, address)
}

struct TestProxy {
    proxy: Arc<Proxy>,
    routes: Arc<Routes>,
    address: SocketAddr,
}

impl TestProxy {
    async fn start(annotations: &[(&str, &str)], path: &str) -> TestProxy {
        TestProxy::start_trusting(TrustedProxies::default(), annotations, path).await
    }

    async fn start_trusting(proxies: TrustedProxies, annotations: &[(&str, &str)], path: &str) -> TestProxy {
        let mut routes = Routes::default();
        assert_eq!(add_ingress(&mut routes, &ingress(annotations, &[&format!(" Prefix {path}")])), "");

        let test_proxy = TestProxy::listen(routes, Port::HTTP);
        test_proxy.proxy.set_trusted_proxies(proxies);
        test_proxy.set_endpoints(vec![start_backend().await], Vec::new());

        test_proxy
    }

    /// Listens on a free port that stands for `port`. The routes apply once they have endpoints.
    fn listen(routes: Routes, port: Port) -> TestProxy {
        let tls = rustls::ClientConfig::builder_with_provider(portable::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let proxy = Arc::new(Proxy::new(Dialer::new(&tls, 16), Box::new(|_| Box::pin(async { None })), 16));

        let listener = crate::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        let workers = crate::Workers::start(2.try_into().unwrap()).unwrap();
        clock::spawn(crate::serve(proxy.clone(), workers.into(), listener, port));

        TestProxy { proxy, routes: routes.into(), address }
    }

    fn set_endpoints(&self, ready: Vec<Address>, lost: Vec<Address>) {
        let protocol = self.routes.service_port(0).protocol.unwrap_or_default();
        self.proxy.update(
            &[],
            vec![(self.routes.clone(), vec![Endpoints { protocol, ready, lost, ..Endpoints::default() }])],
        );
    }

    /// Sends `text`, with each `|` replaced by CRLF.
    async fn send(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(text.replace('|', "\r\n").as_bytes()).await.unwrap();
        stream
    }

    /// Sends `text`, and reads until the proxy closes the connection.
    async fn exchange_raw(&self, text: &str) -> String {
        let mut response = String::new();
        self.send(text).await.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Sends the request `line` with `rest` after the first headers, and asserts that the response contains
    /// `part`.
    async fn assert_response(&self, line: &str, rest: &str, part: &str) -> String {
        let response =
            self.exchange_raw(&format!("{line} HTTP/1.1|Host: a.test|Connection: close|{rest}")).await;
        assert!(response.contains(part), "{line} {rest:.200}: {response}");
        response
    }
}

#[tokio::test]
async fn malformed_requests_get_400_and_a_close() {
    let test_proxy = TestProxy::start(&[], "/").await;
    let bodies = [
        "Content-Length: 1|Content-Length: 1||x",
        "Content-Length: 1|Content-Length: 2||xx",
        "Content-Length: 1, 1||x",
        "Content-Length: +1||x",
        "Content-Length: 5|Transfer-Encoding: chunked||0||",
        "Transfer-Encoding: chunked|Content-Length: 5||0||",
        "Transfer-Encoding: chunked|Transfer-Encoding: chunked||0||",
        "Transfer-Encoding: gzip, chunked||0||",
        "Transfer-Encoding : chunked||0||",
        "Transfer-Encoding: chunked||z|x|0||",
        "Transfer-Encoding: chunked||1|xx|0||",
        "Transfer-Encoding: chunked||1;a\nx|0||",
        "Transfer-Encoding: chunked||1|x|0|\n",
        "Transfer-Encoding: chunked||10000000000000001|x|0||",
        "A: 1\nB: 2||",
        "A: 1\rB: 2||",
        "A: 1| folded||",
        "\n",
        "Host: b.test||",
    ];

    let heads = [
        "GET / HTTP/1.1\nHost: a||",
        "GET / HTTP/1.1||",
        "GET http://b/ HTTP/1.1|Host: a||",
        "GET /a/../b HTTP/1.1|Host: a||",
    ];

    for request in bodies
        .map(|rest| format!("POST / HTTP/1.1|Host: a|{rest}"))
        .into_iter()
        .chain(heads.map(String::from))
    {
        let response = test_proxy
            .exchange_raw(&format!("{request}GET /smuggled HTTP/1.1|Host: a|Connection: close||"))
            .await;
        assert!(
            response.starts_with("HTTP/1.1 400") && !response.contains("smuggled"),
            "{request:?}: {response}"
        );
    }

    let mut late_error_stream =
        test_proxy.send("POST / HTTP/1.1|Host: a|Transfer-Encoding: chunked|Expect: 100-continue||").await;
    let mut response = String::new();
    late_error_stream.read_u8().await.unwrap();
    late_error_stream.write_all(b"1;a\nx").await.unwrap();
    late_error_stream.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("HTTP/1.1 400"), "{response}");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
    #[test]
    fn framing_accepts_any_body_in_any_chunks(body in "[\r\n0a:;]{1,40}", piece in 1..50usize) {
        let size = body.len();
        let text = format!("PUT / HTTP/1.1|content-length: {size}||{body}|PUT / HTTP/1.1|Transfer-Encoding: Chunked||{size:x};a|{body}|0|A: 1||GET\n");
        let text = text.replace('|', "\r\n");
        let mut framing = Framing::default();
        prop_assert_eq!(text.as_bytes().chunks(piece).map(|piece| framing.consume(piece)).sum::<usize>(), text.len() - 1);
    }
}

#[tokio::test]
async fn client_address_reaches_backend_and_access_log() {
    let test_proxy = TestProxy::start(&[], "/").await;
    let forged_headers = "X-Forwarded-For: 192.0.2.1|X_Real_IP: lie|Connection: x-forwarded-for, own|Own: lie|Upgrade: h2c|User-Agent: \"a\"||";
    let response =
        test_proxy.assert_response("GET /a%2Fb?c", forged_headers, r#""x-forwarded-for": "127.0.0.1""#).await;
    assert!(
        response.contains("</a%2Fb?c>")
            && response.contains(r#""host": "a.test""#)
            && !response.contains("lie"),
        "{response}"
    );

    let line = String::from_utf8(test_proxy.proxy.take_log_lines().await).unwrap();
    assert!(
        line.contains(r#"] "GET /a%2Fb?c HTTP/1.1" 200 "#) && line.contains(r#""\"a\"" "a.test""#),
        "{line}"
    );
}

#[tokio::test]
async fn annotations_behave_as_in_nginx() {
    let test_proxy =
        TestProxy::start(&[("rewrite-target", "/v1/$2"), ("proxy-body-size", "1k")], "/api(/|$|-)(.*)").await;
    test_proxy.assert_response("GET /API/a%2Fb?c=$1", "|", "</v1/a%2Fb?c=$1>").await;
    test_proxy.assert_response("GET /%61pi/a%20b", "|", "</v1/a%20b>").await;
    test_proxy.assert_response("GET /api-../secret", "|", "400 Bad").await;
    test_proxy.assert_response("GET /apis", "|", "404 Not").await;

    for (size, status) in [(1024, "200 OK"), (1025, "413 "), (8 << 20, "413 ")] {
        let body = "x".repeat(size);
        test_proxy.assert_response("PUT /api", &format!("Content-Length: {size}||{body}"), status).await;
        test_proxy
            .assert_response("PUT /api", &format!("Transfer-Encoding: chunked||{size:x}|{body}|0||"), status)
            .await;
    }

    for (name, text, line, part) in [
        ("whitelist-source-range", "192.0.2.0/24, ::1/128", "GET /", "403 "),
        ("whitelist-source-range", "192.0.2.0/24, 127.0.0.1", "GET /", "200 OK"),
        ("denylist-source-range", "127.0.0.0/8", "GET /", "403 "),
        ("force-ssl-redirect", "true", "GET /a?b", "Location: https://a.test/a?b"),
        ("permanent-redirect", "https://b.test$request_uri", "GET /a?b", "Location: https://b.test/a?b"),
        ("rewrite-target", "https://b.test/c", "GET /a?b", "Location: https://b.test/c?b"),
        ("app-root", "/app", "GET /", "Location: /app"),
        ("upstream-vhost", "inner", "GET /", r#""host": "inner""#),
        ("proxy-read-timeout", "1", "GET /silent", "504 "),
    ] {
        TestProxy::start(&[(name, text)], "/").await.assert_response(line, "|", part).await;
    }

    let test_proxy =
        TestProxy::start(&[("auth-type", "basic"), ("auth-secret", "users"), ("auth-realm", "a \"b\"")], "/")
            .await;
    test_proxy.assert_response("GET /", "|", r#"Basic realm="a \"b\"""#).await;

    for name in ["apr", "bcrypt", "sha"] {
        for (password, status) in
            [("", "401 "), ("open sesame", "200 OK"), ("open", "401 "), ("open sesame", "200 OK")]
        {
            test_proxy
                .assert_response(
                    "GET /",
                    &format!("Authorization: Basic {}||", STANDARD.encode(format!("{name}:{password}"))),
                    status,
                )
                .await;
        }
    }
}

#[tokio::test]
async fn unsent_or_idempotent_requests_are_retried() {
    let closed_socket = TcpSocket::new_v4().unwrap();
    let healthy_address = start_backend().await;

    closed_socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let refusing_address = ("127.0.0.1".to_string(), closed_socket.local_addr().unwrap().port());
    let proxy_trying_first = async |first: &Address| {
        let test_proxy = TestProxy::start(&[], "/").await;
        test_proxy.set_endpoints(vec![first.clone(), healthy_address.clone()], Vec::new());
        test_proxy
    };

    // A request that was never sent is retried, whatever its method.
    proxy_trying_first(&refusing_address)
        .await
        .assert_response("POST /", "Content-Length: 5||whole", "whole")
        .await;

    let (listener, failing_address) = listen().await;
    let accept_request = async || {
        let mut stream = listener.accept().await.unwrap().0;
        stream.read_u8().await.unwrap();
        stream
    };

    // After a closed connection, only an idempotent request is retried.
    for (line, status) in [("GET /", "200 OK"), ("POST /", "502 ")] {
        let test_proxy = proxy_trying_first(&failing_address).await;
        tokio::join!(test_proxy.assert_response(line, "|", status), async { drop(accept_request().await) });
    }

    // A request is retried when its endpoint is lost while it waits.
    let test_proxy = proxy_trying_first(&failing_address).await;
    let _ = tokio::join!(test_proxy.assert_response("GET /", "|", "200 OK"), async {
        let silent_stream = accept_request().await;
        test_proxy.set_endpoints(vec![healthy_address.clone()], vec![failing_address.clone()]);
        silent_stream
    });

    let test_proxy = proxy_trying_first(&failing_address).await;
    let response = tokio::time::timeout(
        crate::upstream::IDLE_TIMEOUT / 2,
        test_proxy.assert_response("POST /", "|", "504 "),
    );
    test_proxy.proxy.set_dead_blocks(vec!["127.0.0.0/8".parse().unwrap()]);
    assert!(response.await.is_ok(), "no request waits for a dead node");
}

#[tokio::test]
async fn upgraded_connection_survives_a_route_change() {
    let test_proxy = TestProxy::start(&[], "/").await;
    let mut stream = test_proxy.send("GET / HTTP/1.1|Host: a|Connection: Upgrade|Upgrade: websocket||").await;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }

    assert!(head.starts_with(b"HTTP/1.1 101"));
    test_proxy.set_endpoints(Vec::new(), Vec::new());
    test_proxy.assert_response("GET /", "|", "503 ").await;
    stream.write_u32(0x810a_0aff).await.unwrap();
    assert_eq!(stream.read_u32().await.unwrap(), 0x810a_0aff);
}

#[tokio::test]
async fn bodies_stream_full_duplex_with_grpc_trailers() {
    for protocol in ["GRPC", "HTTP"] {
        let test_proxy = TestProxy::start(&[("backend-protocol", protocol)], "/").await;
        let (mut client, connection) = hyper::client::conn::http2::handshake(
            TokioExecutor::new(),
            TokioIo::new(test_proxy.send("").await),
        )
        .await
        .unwrap();
        clock::spawn(connection);

        let (mut sender, body) = Channel::<Bytes, !>::new(1);
        let request = Request::post("http://a.test/echo").header("te", "trailers").body(body).unwrap();
        let mut response = client.send_request(request).await.unwrap().into_body();
        for word in ["one", "two"] {
            sender.send_data(word.into()).await.unwrap();
            assert_eq!(response.frame().await.unwrap().unwrap().into_data().unwrap(), word);
        }

        if protocol == "GRPC" {
            let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 5.into())]);
            sender.send_trailers(trailers.clone()).await.unwrap();
            assert_eq!(response.collect().await.unwrap().trailers(), Some(&trailers));
        }
    }
}
