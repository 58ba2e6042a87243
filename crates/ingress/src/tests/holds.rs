//! Tests of requests that wait for a replacement.

use std::time::{Duration, Instant};

use super::*;
use crate::{Hold, Phase, wait_totals};

const LIMIT: Duration = Duration::from_secs(30);
const POST: &str = "POST / HTTP/1.1|Host: a.test|Connection: close|Content-Length: 4||body";
const GET: &str = "GET / HTTP/1.1|Host: a.test|Connection: close||";

fn after(duration: Duration) -> Instant {
    (clock::now() + duration).into_std()
}

fn waiting() -> Phase {
    Phase::Waiting { until: after(LIMIT) }
}

impl TestProxy {
    fn set_phase(&self, phase: Phase, ready: Vec<Address>, lost: Vec<Address>) {
        let hold = Some(Hold { backend: "web".into(), limit: LIMIT, phase });
        let endpoints = Endpoints { ready, lost, hold, ..Endpoints::default() };

        self.proxy.update(&[], vec![(self.routes.clone(), vec![endpoints])]);
    }

    async fn wait_until_waiting(&self, count: usize) {
        while self.proxy.waiting_count() != count {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn response(mut stream: TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

/// Accepts a connection, and reads the beginning of its request.
async fn receive(listener: &TcpListener) -> TcpStream {
    let (mut stream, _) = listener.accept().await.unwrap();
    stream.read_exact(&mut [0; 4]).await.unwrap();
    stream
}

#[tokio::test]
async fn waiting_request_goes_to_the_replacement_and_not_to_the_terminating_pod() {
    let test_proxy = TestProxy::start(&[], "/").await;
    let (_terminating, terminating_address) = listen().await;
    test_proxy.set_phase(waiting(), vec![terminating_address], Vec::new());

    let client = test_proxy.send(POST).await;
    test_proxy.wait_until_waiting(1).await;
    test_proxy.set_phase(waiting(), Vec::new(), Vec::new());
    test_proxy.set_phase(Phase::Starting { until: after(LIMIT) }, vec![start_backend().await], Vec::new());

    assert!(response(client).await.contains(r#"</> b"body""#));
    assert!(wait_totals().answered > 0);
}

#[tokio::test]
async fn wait_ends_with_its_limit_or_with_the_prospect() {
    let test_proxy = TestProxy::start(&[], "/").await;

    test_proxy.set_phase(Phase::Waiting { until: after(Duration::from_millis(50)) }, Vec::new(), Vec::new());
    assert!(test_proxy.exchange_raw(GET).await.starts_with("HTTP/1.1 503"));

    test_proxy.set_phase(waiting(), Vec::new(), Vec::new());
    let client = test_proxy.send(GET).await;
    test_proxy.wait_until_waiting(1).await;

    test_proxy.set_phase(Phase::Idle, Vec::new(), Vec::new());
    assert!(response(client).await.starts_with("HTTP/1.1 503"));
}

#[tokio::test]
async fn wait_ends_with_its_annotation_or_its_route() {
    let test_proxy = TestProxy::start(&[], "/").await;
    let routes = test_proxy.routes.clone();
    let without_hold = vec![(routes.clone(), vec![Endpoints::default()])];

    for added in [without_hold, Vec::new()] {
        test_proxy.set_phase(waiting(), Vec::new(), Vec::new());
        let client = test_proxy.send(GET).await;
        test_proxy.wait_until_waiting(1).await;

        test_proxy.proxy.update(std::slice::from_ref(&routes), added);
        let answer = tokio::time::timeout(LIMIT / 2, response(client)).await;
        assert!(answer.unwrap().starts_with("HTTP/1.1 503"));
    }
}

#[tokio::test]
async fn client_that_leaves_frees_its_place() {
    let test_proxy = TestProxy::start(&[], "/").await;
    test_proxy.set_phase(waiting(), Vec::new(), Vec::new());

    let client = test_proxy.send(GET).await;
    test_proxy.wait_until_waiting(1).await;

    drop(client);
    test_proxy.wait_until_waiting(0).await;
}

#[tokio::test]
async fn request_that_a_dying_pod_refuses_waits_for_the_news() {
    let test_proxy = TestProxy::start(&[], "/").await;
    let (_, closed_address) = listen().await;
    test_proxy.set_phase(Phase::Suspected, vec![closed_address], Vec::new());

    let client = test_proxy.send(POST).await;
    test_proxy.wait_until_waiting(1).await;

    test_proxy.set_phase(Phase::Idle, vec![start_backend().await], Vec::new());
    assert!(response(client).await.contains(r#"</> b"body""#));
}

#[tokio::test]
async fn only_a_get_that_reached_the_lost_pod_is_repeated() {
    for (request, expected) in [(GET, "HTTP/1.1 200"), (POST, "HTTP/1.1 502")] {
        let test_proxy = TestProxy::start(&[], "/").await;
        let (listener, address) = listen().await;
        test_proxy.set_phase(Phase::Idle, vec![address.clone()], Vec::new());

        let client = test_proxy.send(request).await;
        let connection = receive(&listener).await;

        test_proxy.set_phase(Phase::Idle, vec![start_backend().await], vec![address]);
        if request == POST {
            drop(connection);
        }

        let text = response(client).await;
        assert!(text.starts_with(expected), "{request}: {text}");
    }
}

#[tokio::test]
async fn get_that_breaks_the_replacement_is_sent_no_more_often_than_without_a_hold() {
    let test_proxy = TestProxy::start(&[], "/").await;
    let (listener, address) = listen().await;
    test_proxy.set_phase(Phase::Starting { until: after(LIMIT) }, vec![address], Vec::new());

    let client = test_proxy.send(GET).await;
    for _ in 0..crate::forward::MAX_ENDPOINTS_TRIED {
        receive(&listener).await;
    }

    assert!(response(client).await.starts_with("HTTP/1.1 502"));
}
