//! Tests with misbehaving registries: each fault is detected quickly, is named in the error, and leaves no
//! files behind.

use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::{LAYER, client_for, credentials, http_response, index, manifest};
use crate::registry::*;
use crate::{ImageStore, PutError};

/// What the server does after sending a response.
enum Then {
    Close,
    /// Sends these bytes forever, at this interval.
    Repeat(&'static [u8], Duration),
}

/// Serves a fake registry that responds with the result of `respond`.
async fn serve(listener: TcpListener, respond: impl Fn(&str) -> (Vec<u8>, Then)) {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            match stream.read_u8().await {
                Ok(byte) => request.push(byte),
                Err(_) => break,
            }
        }

        let request = String::from_utf8(request).unwrap();
        let Some(path) = request.split(' ').nth(1) else { continue };

        let (bytes, then) = respond(path);
        let mut sent = stream.write_all(&bytes).await;
        while let (Then::Repeat(bytes, every), Ok(())) = (&then, &sent) {
            tokio::time::sleep(*every).await;
            sent = stream.write_all(bytes).await;
        }
    }
}

/// Pulls into a fresh store, as the agent does. Returns the error message.
async fn pull(registry: &Registry) -> String {
    let data = tempfile::tempdir().unwrap();
    let store = ImageStore::open(data.path()).unwrap();
    let image = match registry.find(&[api::ARCHITECTURE.into()]).await {
        Ok(mut image) => image.remove(0),
        Err(error) => return error.to_string(),
    };
    let (digest, size) = image.blobs[1];

    let (sender, mut chunks) = mpsc::channel(1);
    let progress = AtomicU64::new(0);
    let download = async {
        let download = registry.download_blob(&digest, size, &sender, &progress).await;
        drop(sender);
        download
    };

    let ingestion = async {
        let mut ingest = store.ingest(&digest, size)?;
        while let Some(chunk) = chunks.recv().await {
            ingest.write(&chunk)?;
        }

        drop(chunks);
        ingest.finish()
    };

    let (download, ingestion): (_, Result<(), PutError>) = tokio::join!(download, ingestion);
    for directory in ["staging", "blobs/sha256"] {
        assert_eq!(std::fs::read_dir(data.path().join(directory)).unwrap().count(), 0);
    }

    download.map_or_else(|error| error.to_string(), |()| ingestion.unwrap_err().to_string())
}

/// Returns the pull error from a registry whose correct responses are overridden by `respond`.
fn pull_error(name: &str, respond: impl Fn(&str, u16) -> Option<(Vec<u8>, Then)>) -> String {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let correct_response = |path: &str| match path {
            "/v2/a/manifests/1" => http_response("200 OK", &manifest()),
            _ if path.contains("/blobs/") => http_response("200 OK", LAYER),
            _ => http_response("404 Not Found", b""),
        };

        let registry = client_for(port, name, &credentials(port));
        let message = tokio::select! {
            message = pull(&registry) => message,
            () = serve(listener, |path| respond(path, port).unwrap_or_else(|| (correct_response(path), Then::Close))) => unreachable!(),
        };
        assert!(message.contains(&format!("127.0.0.1:{port}")) || message.starts_with("blob"), "{message}");

        message
    })
}

#[test]
fn invalid_blobs_fail_the_pull_and_leave_no_files() {
    let blob = |bytes: Vec<u8>, then: fn() -> Then| {
        pull_error("a:1", move |path, _| path.contains("/blobs/").then(|| (bytes.clone(), then())))
    };
    let head = |length: &str| format!("HTTP/1.1 200 OK\r\n{length}\r\n").into_bytes();
    let close = || Then::Close;
    let wrong_bytes: Vec<u8> = LAYER.iter().rev().copied().collect();

    let endless = || Then::Repeat(&[7; 4096], Duration::ZERO);
    let trickle = || Then::Repeat(b"1\r\nx\r\n", Duration::from_millis(20));
    let long_head = head("Content-Length: 100000000\r\n");
    let chunked_head = head("Transfer-Encoding: chunked\r\n");
    for (message, words) in [
        (blob(http_response("200 OK", &wrong_bytes), close), "the received data has the digest"),
        (blob(http_response("200 OK", &LAYER[1..]), close), "a blob is truncated"),
        (blob(http_response("200 OK", &[LAYER, b"more"].concat()), close), "is larger than the 33 bytes"),
        (blob(head(""), endless), "is larger than the 33 bytes"),
        (blob(long_head, endless), "is larger than the 33 bytes"),
        (blob(chunked_head, trickle), "received less than 65536 bytes"),
    ] {
        assert!(message.contains(words), "{message}");
    }

    assert_eq!(http_client::MIN_WINDOW_BYTES, 65536);
}

#[test]
fn invalid_manifests_fail_the_pull() {
    let error_for_manifest = |name: &str, bytes: Vec<u8>| {
        pull_error(name, move |path, _| {
            path.contains("/manifests/").then(|| (http_response("200 OK", &bytes), Then::Close))
        })
    };

    let cyclic_index = {
        // An index that is served for every digest, including the one that it lists.
        let platform = json!({"os": "linux", "architecture": api::ARCHITECTURE});
        let entry = json!({"mediaType": manifest::OCI_INDEX, "digest": Digest::of(b"me"), "size": 1, "platform": platform});
        json!({"schemaVersion": 2, "manifests": [entry]}).to_string().into_bytes()
    };

    let other_reference = format!("a@{}", Digest::of(b"other"));
    let endless_error = pull_error("a:1", |_, _| {
        let head = b"HTTP/1.1 200 OK\r\n\r\n".to_vec();
        Some((head, Then::Repeat(&[b' '; 65536], Duration::ZERO)))
    });

    for (message, words) in [
        (error_for_manifest("a:1", cyclic_index), "does not match the digest in the index"),
        (error_for_manifest(&other_reference, manifest()), "does not match the requested digest"),
        (error_for_manifest("a:1", b"<html>".to_vec()), "an unusable manifest"),
        (endless_error, "larger than 4194304 bytes"),
    ] {
        assert!(message.contains(words), "{message}");
    }
}

#[test]
fn invalid_token_responses_fail_the_pull() {
    let error_for_token = |bytes: &'static [u8]| {
        pull_error("a:1", move |path, port| {
            let challenge = format!(
                "401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"http://127.0.0.1:{port}/token\""
            );
            let response = if path.starts_with("/token") {
                http_response("200 OK", bytes)
            } else {
                http_response(&challenge, b"")
            };
            Some((response, Then::Close))
        })
    };

    for bytes in [b"<html>".as_slice(), b"[]", br#"{"token": 7}"#, br#"{"token": "a\r\nHost: b"}"#] {
        let response = error_for_token(bytes);
        assert!(response.contains("/token returned no token"), "{response}");
    }
}

#[test]
fn tag_that_moves_during_a_pull_gives_one_image() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let image = runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let requests = AtomicU64::new(0);
        let respond = |path: &str| {
            let tagged_document = match requests.fetch_add(1, Ordering::Relaxed) {
                0 => index(),
                _ => b"{}".to_vec(),
            };
            (
                http_response("200 OK", &if path.ends_with("/1") { tagged_document } else { manifest() }),
                Then::Close,
            )
        };

        let registry = client_for(port, "a:1", &[]);
        tokio::select! {
            image = async { registry.find(&[api::ARCHITECTURE.into()]).await } => image.unwrap().remove(0),
            () = serve(listener, respond) => unreachable!(),
        }
    });

    assert_eq!((image.index, image.manifest), (Some(Digest::of(&index())), Digest::of(&manifest())));
}
