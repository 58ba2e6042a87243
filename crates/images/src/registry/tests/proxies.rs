//! Tests with registries behind a proxy, whose names only the proxy can resolve.

use std::sync::Arc;

use http_client::{HttpClient, Payload, Proxies};
use hyper::Method;
use hyper::header::AUTHORIZATION;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::http_response;
use crate::registry::RegistryError;
use crate::registry::hosts::TlsOptions;
use crate::registry::http::{read_to_end, tls_config};

/// Serves one request and returns its head.
async fn proxy(listener: &TcpListener, response: &[u8]) -> String {
    let (mut stream, _) = listener.accept().await.unwrap();
    let request = read_head(&mut stream).await;
    stream.write_all(response).await.unwrap();
    request
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        request.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(request).unwrap().to_lowercase()
}

fn client(https_proxy: &str, http_proxy: &str, options: &TlsOptions) -> HttpClient {
    HttpClient::new(Proxies::new(https_proxy, http_proxy, "").unwrap(), tls_config(options).unwrap())
}

#[test]
fn requests_use_the_proxy_of_their_scheme() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://user:word@{}", listener.local_addr().unwrap());
        let http = client(&address, &address, &TlsOptions::default());
        let get = async |url: &str| http.send(&Method::GET, url, Vec::new(), &Payload::Empty).await;

        let yes = http_response("200 OK", b"yes");
        let (response, request) = tokio::join!(get("http://r.test:5000/v2/a"), proxy(&listener, &yes));
        assert_eq!(read_to_end(response.unwrap().into_body(), "r.test", 9).await.unwrap(), b"yes");
        assert!(request.starts_with("get http://r.test:5000/v2/a http/1.1\r\n"), "{request}");
        assert!(request.contains("proxy-authorization: basic dxnlcjp3b3jk\r\n"), "{request}");

        let refusal = http_response("403 Forbidden", b"");
        let (response, request) = tokio::join!(get("https://r.test/v2/a"), proxy(&listener, &refusal));
        assert!(request.starts_with("connect r.test:443 http/1.1\r\n"), "{request}");
        assert!(request.contains("proxy-authorization: basic dxnlcjp3b3jk\r\n"), "{request}");
        let response = RegistryError::from(response.unwrap_err()).to_string();
        let words = format!(
            "https://r.test is unreachable: through the proxy http://{}: ",
            listener.local_addr().unwrap()
        );
        assert!(response.contains(&words) && !response.contains("word@"), "{response}");
    });
}

#[test]
fn tls_is_tunneled_through_the_proxy() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let certified = rcgen::generate_simple_self_signed(vec!["r.test".into()]).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let authority = directory.path().join("r.crt");
    std::fs::write(&authority, certified.cert.pem()).unwrap();

    let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder_with_provider(portable::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certified.cert.der().clone()], key)
        .unwrap();

    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let http = client(&address, "", &TlsOptions { authorities: vec![authority], ..Default::default() });

        let registry = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            read_head(&mut stream).await;
            stream.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await.unwrap();

            let mut stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await.unwrap();
            let request = read_head(&mut stream).await;
            stream.write_all(&http_response("200 OK", b"yes")).await.unwrap();
            stream.shutdown().await.unwrap();

            request
        };

        let headers = vec![(AUTHORIZATION, "secret".into())];
        let sending = http.send(&Method::GET, "https://r.test/v2/a", headers, &Payload::Empty);
        let (response, request) = tokio::join!(sending, registry);
        assert_eq!(read_to_end(response.unwrap().into_body(), "r.test", 9).await.unwrap(), b"yes");
        assert!(request.starts_with("get /v2/a http/1.1\r\n") && request.contains("secret"), "{request}");
    });
}
