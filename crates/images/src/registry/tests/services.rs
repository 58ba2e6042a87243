//! Tests against mocks of public registries' quirks, and of servers that need settings in `certs.d`.

use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};

use super::*;

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    respond: &mut impl FnMut(&str) -> Vec<u8>,
) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let Ok(byte) = stream.read_u8().await else { return };
        request.push(byte);
    }

    stream.write_all(&respond(&String::from_utf8(request).unwrap().to_lowercase())).await.unwrap();
    let _ = stream.shutdown().await;
}

/// Runs a client against a server that gets each request's head in lower case.
pub fn with_server<T>(
    tls: Option<ServerConfig>,
    mut respond: impl FnMut(&str) -> Vec<u8>,
    client: impl AsyncFnOnce(u16) -> T,
) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let tls = tls.map(|config| tokio_rustls::TlsAcceptor::from(Arc::new(config)));
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = async {
            while let Ok((stream, _)) = listener.accept().await {
                let Some(tls) = &tls else {
                    exchange(stream, &mut respond).await;
                    continue;
                };

                if let Ok(stream) = tls.accept(stream).await {
                    exchange(stream, &mut respond).await;
                }
            }
        };

        tokio::select! {
            done = client(listener.local_addr().unwrap().port()) => done,
            () = server => unreachable!(),
        }
    })
}

pub async fn find(registry: Registry) -> Result<Vec<ResolvedImage>, String> {
    registry.find(&[api::ARCHITECTURE.into()]).await.map_err(|error| error.to_string())
}

#[test]
fn an_empty_post_has_a_length() {
    let respond = |request: &str| {
        if request.contains("content-length: 0\r\n") {
            http_response("202 Accepted", b"")
        } else {
            http_response("411 Length Required", b"")
        }
    };

    let status = with_server(None, respond, async |port| {
        let http = http::client(&Default::default()).unwrap();
        let url = format!("http://127.0.0.1:{port}/");
        http.send(&Method::POST, &url, Vec::new(), &Payload::Empty).await.unwrap().status()
    });
    assert_eq!(status, 202);
}

#[test]
fn a_manifest_request_is_retried_after_transient_errors_only() {
    for (status, is_retried) in
        [(408, true), (429, true), (500, true), (503, true), (504, true), (400, false)]
    {
        let mut responses =
            [http_response(&format!("{status} No"), b""), http_response("200 OK", &manifest())].into_iter();
        let result = with_server(
            None,
            |_| responses.next().unwrap(),
            async |port| find(client_for(port, "a:1", &[])).await,
        );
        assert_eq!(result.is_ok(), is_retried, "{status}: {result:?}");
    }
}

#[test]
fn a_403_is_reported_with_its_cause() {
    let respond = |request: &str| {
        let port = request.split("host: ").nth(1).unwrap().split([':', '\r']).nth(1).unwrap();
        // The repository, in `get /v2/REPOSITORY/…`.
        match request.split(['/', ' ']).nth(3).unwrap() {
            "expired" if !request.contains("authorization:") => {
                http_response("401 No\r\nWWW-Authenticate: Basic", b"")
            }
            "expired" => http_response(
                "403 No",
                br#"{"errors": [{"code": "DENIED", "message": "the token has expired"}]}"#,
            ),
            "moved" => {
                http_response(&format!("307 There\r\nLocation: http://localhost:{port}/v2/cdn/1"), b"")
            }
            "cdn" => http_response("403 No", b""),
            _ => http_response("403 No", b"<html>blocked by policy</html>"),
        }
    };

    with_server(None, respond, async |port| {
        let error = find(client_for(port, "expired:1", &credentials(port))).await.unwrap_err();
        assert!(error.ends_with("the registry's reason: the token has expired"), "{error}");

        for (name, cause) in
            [("moved:1", format!("localhost:{port} returned 403")), ("other:1", "by policy".into())]
        {
            let error = find(client_for(port, name, &[])).await.unwrap_err();
            assert!(error.contains(&cause) && !error.contains("login"), "{error}");
        }
    });
}

#[test]
fn client_certificates_come_from_hosts_toml_or_from_bare_files() {
    let [server, client] =
        ["127.0.0.1", "node"].map(|name| rcgen::generate_simple_self_signed([name.into()]).unwrap());
    let provider = portable::tls::provider();
    let mut roots = RootCertStore::empty();
    roots.add(client.cert.der().clone()).unwrap();

    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build().unwrap();
    let key = PrivateKeyDer::try_from(server.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config =
        config.with_client_cert_verifier(verifier).with_single_cert(vec![server.cert.der().clone()], key);

    let mut tenant_headers = 0;
    let respond = |request: &str| {
        tenant_headers += request.matches("x-tenant: a\r\n").count();
        http_response("200 OK", &manifest())
    };
    with_server(config.ok(), respond, async |port| {
        let directory = tempfile::tempdir().unwrap();
        let server_line = format!("server = 'https://127.0.0.1:{port}'\n");
        let write = |path: &str, text: &str| {
            let path = directory.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };

        let pull =
            || find(Registry::new(&Reference::parse("r.test/a:1").unwrap(), directory.path(), &[]).unwrap());
        write("_default/hosts.toml", &server_line);
        write("r.test/ca.crt", &server.cert.pem());
        assert!(pull().await.is_err(), "the server requires a client certificate");

        write("r.test/node.cert", &client.cert.pem());
        write("r.test/node.key", &client.signing_key.serialize_pem());
        pull().await.unwrap();

        let settings = "ca = 'ca.crt'\nclient = [['node.cert', 'node.key']]\n[header]\nx-tenant = 'a'";
        write("r.test/hosts.toml", &(server_line + settings));
        pull().await.unwrap();
    });

    assert_eq!(tenant_headers, 1);
}
