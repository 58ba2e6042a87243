//! Request mirrors.

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;
use crate::mirror::{MAX_BODY_BYTES, MAX_COPIES_PER_MIRROR};
use crate::tests::site::start_named_backend;

/// The mirror reports the path and the body of each request. It never responds to `/stall`.
async fn serve_mirrored(percent: u32) -> (TestProxy, UnboundedReceiver<String>) {
    let (listener, address) = listen().await;
    let (sender, copies) = unbounded_channel();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let sender = sender.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            let _ = sender.send(format!("{} {}", head.uri, body.escape_ascii()));
            if head.uri == "/stall" {
                std::future::pending::<()>().await;
            }

            hyper::Result::Ok(Response::new(String::new()))
        }
    });
    clock::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut server = hyper::server::conn::http1::Builder::new();
            clock::spawn(server.keep_alive(false).serve_connection(TokioIo::new(stream), service.clone()));
        }
    });

    let filters = ["absent", "shadow"].map(|name| {
        json!({"type": "RequestMirror", "requestMirror": {"backendRef": backend(name), "percent": percent}})
    });
    let rule = json!({"filters": filters, "backendRefs": [backend("web")]});
    let mut objects = Objects::with_listeners(json!([http_listener("web", "")]));
    let addresses = [start_named_backend("web".into()).await, address];

    (serve_rule_at(&mut objects, rule, &addresses), copies)
}

#[tokio::test]
async fn mirror_gets_bodies_up_to_the_limit() {
    let (site, mut copies) = serve_mirrored(100).await;
    let size = MAX_BODY_BYTES + 1;
    let large = format!("Transfer-Encoding: chunked||{size:x}|{}|0||", "x".repeat(size));
    site.assert_response("PUT /large", &large, "200 OK").await;

    for (rest, expected) in [
        ("|", "/a "),
        ("Content-Length: 2||xy", "/a xy"),
        ("Transfer-Encoding: chunked||1|x|1|z|0||", "/a xz"),
    ] {
        site.assert_response("PUT /a", rest, "200 OK").await;
        assert_eq!(copies.recv().await.unwrap(), expected);
    }
}

#[tokio::test]
async fn stalled_mirror_gets_its_share_up_to_the_limit_and_delays_nothing() {
    let (site, _copies) = serve_mirrored(50).await;

    for (requests, expected) in [(20, 9..=11), (150, MAX_COPIES_PER_MIRROR..=MAX_COPIES_PER_MIRROR)] {
        for _ in 0..requests {
            assert_eq!(site.outcome("a.test/stall", "").await, "web");
        }

        let mirror = &site.routes.by_host[""][0].handler.as_ref().unwrap().mirrors[0];
        assert!(expected.contains(&mirror.in_flight()), "{}", mirror.in_flight());
    }
}
