//! Tests of the client against a small fake registry, including dropped connections.

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

mod invalid_responses;
mod proxies;
mod redirects;
mod services;

const LAYER: &[u8] = b"not a layer, but the bytes of one";

/// Builds an HTTP response from the status line and headers in `head`, and a body.
pub fn http_response(head: &str, body: &[u8]) -> Vec<u8> {
    let length = if head.contains("Content-Length") {
        String::new()
    } else {
        format!("Content-Length: {}\r\n", body.len())
    };
    [format!("HTTP/1.1 {head}\r\n{length}Connection: close\r\n\r\n").as_bytes(), body].concat()
}

fn manifest() -> Vec<u8> {
    let blob = |bytes: &[u8], kind: &str| json!({"mediaType": kind, "digest": Digest::of(bytes), "size": bytes.len()});
    let layer = blob(LAYER, "application/vnd.docker.image.rootfs.diff.tar.gzip");
    let config = blob(b"{}", "application/vnd.docker.container.image.v1+json");
    json!({"schemaVersion": 2, "mediaType": manifest::DOCKER_MANIFEST, "config": config, "layers": [layer]})
        .to_string()
        .into()
}

fn index() -> Vec<u8> {
    let entry = |digest: Digest, architecture: &str| {
        let platform = json!({"os": "linux", "architecture": architecture});
        json!({"mediaType": manifest::DOCKER_MANIFEST, "digest": digest, "size": 1, "platform": platform})
    };
    let entries = [entry(Digest::of(b"other"), "s390x"), entry(Digest::of(&manifest()), api::ARCHITECTURE)];
    json!({"schemaVersion": 2, "manifests": entries}).to_string().into()
}

/// Responds as the registry `127.0.0.1:PORT`. Blobs are served by `localhost:PORT`, which must not receive
/// the tokens.
fn respond(request: &str, port: u16) -> Vec<u8> {
    let path = request.split(' ').nth(1).unwrap();
    let header = |name: &str| {
        let lines = request.lines().filter_map(|line| line.split_once(": "));
        lines
            .into_iter()
            .find(|(header_name, _)| header_name.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    };
    let manifest_path = format!("/v2/team/app/manifests/{}", Digest::of(&manifest()));

    if let Some(query) = path.strip_prefix("/token?") {
        assert_eq!(query, "scope=repository:team/app:pull&service=a,%20b");
        return if header("authorization") == Some("Basic dXNlcjpzZWNyZXQ=") {
            http_response("200 OK", br#"{"access_token": "T"}"#)
        } else {
            http_response("401 Unauthorized", b"")
        };
    }

    if path == "/store" {
        assert_eq!(header("authorization"), None);
        return match header("range") {
            None => http_response(&format!("200 OK\r\nContent-Length: {}", LAYER.len()), &LAYER[..5]),
            Some(range) => {
                assert_eq!(range, "bytes=5-");
                http_response("206 Partial Content", &LAYER[5..])
            }
        };
    }

    if path.starts_with("/v2/round") {
        return http_response(&format!("302 Found\r\nLocation: {path}"), b"");
    }

    if header("authorization") != Some("Bearer T") {
        let challenge = format!("Bearer realm=\"http://127.0.0.1:{port}/token\",service=\"a, b\"");
        return http_response(&format!("401 Unauthorized\r\nWWW-Authenticate: {challenge}"), b"");
    }

    match path {
        "/v2/team/app/manifests/1" => http_response("200 OK", &index()),
        _ if path == manifest_path => http_response("200 OK", &manifest()),
        _ if path.contains("/blobs/") => {
            http_response(&format!("307 Temporary Redirect\r\nLocation: http://localhost:{port}/store"), b"")
        }
        "/v2/team/app/tags/list" => http_response(
            "200 OK\r\nLink: <https://elsewhere.invalid/v2/other/tags/list?last=2>; rel=\"next\"",
            br#"{"tags": ["1", "2"]}"#,
        ),
        "/v2/team/app/tags/list?last=2" => http_response("200 OK", br#"{"tags": ["3"]}"#),
        "/v2/team/app/manifests/busy" => http_response(
            "429 Too Many Requests",
            br#"{"errors": [{"code": "TOOMANYREQUESTS", "message": "slow\ndown"}]}"#,
        ),
        _ => http_response("404 Not Found", b""),
    }
}

async fn serve(listener: TcpListener) {
    let port = listener.local_addr().unwrap().port();
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            match stream.read_u8().await {
                Ok(byte) => request.push(byte),
                Err(_) => break,
            }
        }

        // The client may connect without sending a request.
        if !request.is_empty() {
            let _ = stream.write_all(&respond(&String::from_utf8(request).unwrap(), port)).await;
        }
    }
}

/// Runs `act` with the port of a running fake registry.
fn with_registry<T>(act: impl AsyncFnOnce(u16) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::select! {
            done = act(port) => done,
            () = serve(listener) => unreachable!(),
        }
    })
}

fn client_for(port: u16, name: &str, keys: &[Credential]) -> Registry {
    let reference = Reference::parse(&format!("127.0.0.1:{port}/{name}")).unwrap();
    Registry::new(&reference, "/nowhere".as_ref(), keys).unwrap()
}

pub fn credentials(port: u16) -> Vec<Credential> {
    let auths = json!({"auths": {
        format!("127.0.0.1:{port}/team"): {"username": "other", "password": "wrong"},
        format!("127.0.0.1:{port}"): {"username": "user", "password": "secret"},
    }});
    Credential::from_docker_config(auths.to_string().as_bytes()).unwrap()
}

#[test]
fn node_login_is_given_only_to_its_own_server() {
    let directory = tempfile::tempdir().unwrap();
    let hosts = "server = 'http://s.test'\n[host.'http://m.test']";
    std::fs::create_dir(directory.path().join("_default")).unwrap();
    std::fs::write(directory.path().join("_default/hosts.toml"), hosts).unwrap();

    // A pod's author chooses the image's name, which may be that of either server.
    for image in ["r.test/app", "m.test/app", "s.test/app"] {
        let reference = Reference::parse(image).unwrap();
        let login = Credential::for_servers(&["http://m.test/v2".into()], "user", "secret");
        let registry = Registry::new(&reference, directory.path(), &[login]).unwrap();

        let counts: Vec<usize> = registry.servers.iter().map(|server| server.credentials.len()).collect();
        assert_eq!(counts, [1, 0], "{image}");
    }
}

#[test]
fn tags_are_listed_from_all_pages_of_the_same_repository() {
    with_registry(async |port| {
        let tags = client_for(port, "team/app", &credentials(port)).tags().await;
        assert_eq!(tags.unwrap(), ["1", "2", "3"]);

        let error = client_for(port, "team/app:9", &credentials(port)).digest().await.unwrap_err();
        assert!(error.is_missing(), "{error}");
    });
}

#[test]
fn pull_handles_tokens_redirects_and_interruptions() {
    with_registry(async |port| {
        let registry = client_for(port, "team/app:1", &credentials(port));
        assert_eq!(registry.digest().await.unwrap(), Digest::of(&index()));

        let image = registry.find(&[api::ARCHITECTURE.into()]).await.unwrap().remove(0);
        assert_eq!((image.manifest, image.index), (Digest::of(&manifest()), Some(Digest::of(&index()))));

        let (digest, size) = image.blobs[1];
        assert_eq!((digest, size), (Digest::of(LAYER), LAYER.len() as u64));

        let (sender, mut chunks) = mpsc::channel(16);
        registry.download_blob(&digest, size, &sender, &AtomicU64::new(0)).await.unwrap();
        drop(sender);

        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.recv().await {
            bytes.extend_from_slice(&chunk);
        }

        assert_eq!(bytes, LAYER);
    });
}

#[test]
fn failed_pulls_report_the_reason() {
    with_registry(async |port| {
        let pull_error = async |name: &str, keys: &[Credential]| {
            client_for(port, name, keys).find(&[api::ARCHITECTURE.into()]).await.unwrap_err()
        };
        let keys = credentials(port);
        for (error, words, is_final) in [
            (pull_error("team/app:1", &[]).await, "add a pull secret", true),
            (
                pull_error("team/app:1", &keys[..1]).await,
                "denied access to team/app with the credentials",
                true,
            ),
            (pull_error("team/app:none", &keys).await, "has no team/app:none", true),
            (pull_error("team/app:busy", &keys).await, "429 Too Many Requests: slow down", false),
            (pull_error("round/app:1", &keys).await, "too many redirects", false),
        ] {
            assert!(error.to_string().contains(words), "{error}");
            assert_eq!(error.is_same_on_every_node(), is_final, "{error}");
        }
    });

    let closed_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let error =
        runtime.block_on(client_for(closed_port, "a:1", &[]).find(&[api::ARCHITECTURE.into()])).unwrap_err();
    assert!(error.to_string().contains("is unreachable: Connection refused"), "{error}");
}

#[test]
fn mirror_errors_are_reported_except_not_found() {
    let closed_address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let config_directory = tempfile::tempdir().unwrap();
    let folder = config_directory.path().join(closed_address.to_string());
    std::fs::create_dir(&folder).unwrap();

    with_registry(async |port| {
        std::fs::write(folder.join("hosts.toml"), format!("[host.\"http://127.0.0.1:{port}\"]")).unwrap();
        let reference = Reference::parse(&format!("{closed_address}/team/app:none")).unwrap();
        let pull_error = async |keys: &[Credential]| {
            let registry = Registry::new(&reference, config_directory.path(), keys).unwrap();
            registry.find(&[api::ARCHITECTURE.into()]).await.unwrap_err()
        };

        let error = pull_error(&[]).await;
        let text = error.to_string();
        assert!(text.contains("Connection refused") && !error.is_same_on_every_node(), "{text}");

        assert!(
            text.contains(&format!(
                "mirror was tried first: registry 127.0.0.1:{port} requires authentication"
            )),
            "{text}"
        );

        // A mirror that merely lacks the image is not mentioned in the error.
        let text = pull_error(&credentials(port)).await.to_string();
        assert!(text.contains("Connection refused") && !text.contains("mirror"), "{text}");
    });
}

#[test]
fn plain_http_to_a_tls_registry_suggests_https() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let error = runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let registry = client_for(listener.local_addr().unwrap().port(), "a:1", &[]);

        let serve = async {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read_u8().await;
                // A TLS alert, as sent in response to plain text.
                let _ = stream.write_all(b"\x15\x03\x01\x00\x02\x02\x46").await;
            }
        };

        tokio::select! {
            found = async { registry.find(&[api::ARCHITECTURE.into()]).await } => found.unwrap_err(),
            () = serve => unreachable!(),
        }
    });

    assert!(error.to_string().contains("set an https:// URL"), "{error}");
}
