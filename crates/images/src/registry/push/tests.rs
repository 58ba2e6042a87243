//! Tests of pushing to a small fake registry that interrupts the first upload.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use hyper::body::Bytes;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::manifest::OCI_MANIFEST;
use crate::registry::tests::{credentials, http_response};

/// Larger than the socket buffers.
const SIZE: usize = 8 << 20;

#[derive(Default)]
struct FakeRegistry {
    /// The stored contents, by path.
    contents: BTreeMap<String, Vec<u8>>,
    requests: Vec<String>,
    has_interrupted: bool,
}

struct Request {
    method: String,
    path: String,
    headers: BTreeMap<String, String>,
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> Option<Request> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await.ok().filter(|count| *count > 0)?;

        match line.trim() {
            "" => break,
            text => lines.push(text.to_string()),
        }
    }

    let mut words = lines[0].split(' ').map(String::from);
    let headers = lines[1..].iter().filter_map(|line| line.split_once(": "));
    let headers = headers.map(|(name, value)| (name.to_lowercase(), value.to_string())).collect();

    Some(Request { method: words.next()?, path: words.next()?, headers })
}

async fn respond(
    request: &Request,
    stream: &mut BufReader<TcpStream>,
    port: u16,
    fake: &Mutex<FakeRegistry>,
) -> Option<Vec<u8>> {
    let Request { method, path, headers } = request;
    let header = |name: &str| headers.get(name).map(String::as_str);
    let query = path.split_once('?').map_or("", |(_, query)| query);

    if path.starts_with("/token") {
        assert_eq!(
            query, "scope=repository:team/app:pull,push&scope=repository:team/base:pull&service=s",
            "the first token request already includes push"
        );

        return Some(if header("authorization") == Some("Basic dXNlcjpzZWNyZXQ=") {
            http_response("200 OK", br#"{"token": "T"}"#)
        } else {
            http_response("401 Unauthorized", b"")
        });
    }

    if header("authorization") != Some("Bearer T") {
        let challenge = format!(
            "Bearer realm=\"http://127.0.0.1:{port}/token\",service=\"s\",scope=\"repository:team/app:pull\""
        );
        return Some(http_response(&format!("401 Unauthorized\r\nWWW-Authenticate: {challenge}"), b""));
    }

    fake.lock().requests.push(format!("{method} {path}"));
    let has = |what: &str| fake.lock().contents.contains_key(what);
    match method.as_str() {
        "HEAD" if has(path) => Some(http_response("200 OK", b"")),
        "POST" if query.contains("&from=team/base") => Some(http_response("201 Created", b"")),
        "POST" => Some(http_response("202 Accepted\r\nLocation: /v2/up/1?_state=x%3D", b"")),
        "PUT" => {
            let mut body = vec![0; header("content-length")?.parse().ok()?];
            if path.starts_with("/v2/up/") && !std::mem::replace(&mut fake.lock().has_interrupted, true) {
                body.truncate(SIZE / 2);
                stream.read_exact(&mut body).await.ok()?;
                return None;
            }

            stream.read_exact(&mut body).await.ok()?;
            fake.lock().contents.insert(path.clone(), body);
            Some(http_response("201 Created", b""))
        }
        _ => Some(http_response("404 Not Found", b"")),
    }
}

async fn serve(listener: TcpListener, fake: &Mutex<FakeRegistry>) {
    let port = listener.local_addr().unwrap().port();
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let Some(request) = read_request(&mut stream).await else { continue };
        if let Some(answer) = respond(&request, &mut stream, port, fake).await {
            let _ = stream.write_all(&answer).await;
        }
    }
}

fn with_registry<T>(fake: &Mutex<FakeRegistry>, act: impl AsyncFnOnce(u16) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::select! {
            done = act(port) => done,
            () = serve(listener, fake) => unreachable!(),
        }
    })
}

fn registry(port: u16, credentials: &[Credential]) -> Registry {
    let reference = Reference::parse(&format!("127.0.0.1:{port}/team/app:1")).unwrap();
    Registry::for_push(&reference, "/nowhere".as_ref(), credentials, BTreeSet::from(["team/base".into()]))
        .unwrap()
}

#[test]
fn push_retries_an_interrupted_upload() {
    let folder = tempfile::tempdir().unwrap();
    let bytes = Bytes::from((0..SIZE).map(|at| (at / 7) as u8).collect::<Vec<u8>>());
    std::fs::write(folder.path().join("blob"), &bytes).unwrap();

    let open = || File::open(folder.path().join("blob"));
    let sent = AtomicU64::new(0);
    let [new_digest, existing_digest, mountable_digest] = [&bytes[..], b"old", b"other"].map(Digest::of);
    let fake = Mutex::new(FakeRegistry::default());
    fake.lock().contents.insert(format!("/v2/team/app/blobs/{existing_digest}"), Vec::new());

    with_registry(&fake, async |port| {
        let registry = registry(port, &credentials(port));
        let blob =
            |digest, mount_from| Blob { digest, size: SIZE as u64, mount_from, open: &open, sent: &sent };
        assert_eq!(
            registry.push_blob(&blob(existing_digest, None)).await.unwrap(),
            PushOutcome::AlreadyExists
        );
        assert_eq!(
            registry.push_blob(&blob(mountable_digest, Some("team/base"))).await.unwrap(),
            PushOutcome::Mounted("team/base".into())
        );

        assert_eq!(sent.load(Ordering::Relaxed), 0);
        assert_eq!(
            registry.push_blob(&blob(new_digest, Some("team/none"))).await.unwrap(),
            PushOutcome::Uploaded
        );
        assert_eq!(sent.load(Ordering::Relaxed), SIZE as u64);

        registry.push_manifest(b"{}", OCI_MANIFEST, None).await.unwrap();
        registry.push_manifest(b"{}", OCI_MANIFEST, Some(&new_digest)).await.unwrap();
    });

    let fake = fake.into_inner();
    assert_eq!(fake.contents[&format!("/v2/up/1?_state=x%3D&digest={new_digest}")], bytes);
    assert_eq!(fake.contents["/v2/team/app/manifests/1"], b"{}");
    assert!(fake.contents.contains_key(&format!("/v2/team/app/manifests/{new_digest}")));
    assert!(
        fake.has_interrupted
            && fake.requests.iter().filter(|request| request.starts_with("PUT /v2/up/")).count() == 2
    );
}

#[test]
fn unauthorized_push_suggests_login() {
    let fake = Mutex::new(FakeRegistry::default());
    with_registry(&fake, async |port| {
        let push = async |keys: &[Credential]| {
            registry(port, keys).push_manifest(b"{}", OCI_MANIFEST, None).await.unwrap_err().to_string()
        };
        let message = push(&[]).await;
        assert!(message.contains(&format!("'skein login 127.0.0.1:{port}' first")), "{message}");

        let message = push(&credentials(port)[..1]).await;
        assert!(message.contains("does not allow the logged-in user"), "{message}");
    });
}

#[test]
fn login_checks_the_password() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let name = format!("127.0.0.1:{}", listener.local_addr().unwrap().port());

        let serve = async {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let Some(request) = read_request(&mut stream).await else { continue };

                assert_eq!(request.path, "/v2/");
                let is_authorized = request
                    .headers
                    .get("authorization")
                    .is_some_and(|value| value == "Basic dXNlcjpzZWNyZXQ=");
                let status = if is_authorized {
                    "200 OK"
                } else {
                    "401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"x\""
                };
                let _ = stream.write_all(&http_response(status, b"{}")).await;
            }
        };

        let check = async |password: &str| {
            let auths = json!({"auths": {&name: {"username": "user", "password": password}}}).to_string();
            let keys = Credential::from_docker_config(auths.as_bytes()).unwrap();
            Registry::check_login(&name, "/nowhere".as_ref(), &keys[0]).await
        };

        let checks = async {
            check("secret").await.unwrap();
            let message = check("wrong").await.unwrap_err().to_string();
            assert!(message.contains("rejected the username and password"), "{message}");
        };

        tokio::select! {
            () = checks => {}
            () = serve => unreachable!(),
        }
    });
}
