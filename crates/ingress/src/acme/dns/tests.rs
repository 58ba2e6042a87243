//! Tests the providers and the propagation check against mock servers on loopback. The cluster tests use BIND.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME, NS, SOA, TXT};
use hickory_proto::rr::{RData, Record, RecordType};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpListener, UdpSocket};

use super::*;
use crate::acme::http::client_trusting;
use crate::clock;

type Records = Arc<Mutex<Vec<Record>>>;

fn name(text: &str) -> Name {
    absolute(text).unwrap()
}

fn record(owner: &str, data: RData) -> Record {
    Record::from_rdata(name(owner), 60, data)
}

fn alias(owner: &str, target: &str) -> Record {
    record(owner, RData::CNAME(CNAME(name(target))))
}

/// A resolver that is also the only server of the zones `a.test` and `auth.test`. It signs nothing, and has
/// no authority for `lame.a.test`.
async fn start_name_server(mut records: Vec<Record>) -> (Resolver, Records) {
    records.push(record("ns.a.test", RData::A(A::new(127, 0, 0, 1))));
    for zone in ["a.test", "auth.test"] {
        records.push(record(zone, RData::NS(NS(name("ns.a.test")))));
        records.push(record(zone, RData::SOA(SOA::new(name("ns.a.test"), name(zone), 1, 1, 1, 1, 1))));
    }

    let records = Arc::new(Mutex::new(records));
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();

    let served = records.clone();
    clock::spawn(async move {
        let mut buffer = [0; 1024];
        while let Ok((length, peer)) = socket.recv_from(&mut buffer).await {
            let request = Message::from_vec(&buffer[..length]).unwrap();
            let response = answer(&request, &served.lock()).to_vec().unwrap();

            // Neither garbage nor the response to another request may end the wait.
            let stray = Message::error_msg(!request.metadata.id, OpCode::Query, ResponseCode::ServFail);
            for datagram in [response[..5].to_vec(), stray.to_vec().unwrap(), response] {
                socket.send_to(&datagram, peer).await.unwrap();
            }
        }
    });

    (Resolver { servers: vec![address], authority_port: address.port() }, records)
}

fn answer(request: &Message, records: &[Record]) -> Message {
    let query = &request.queries[0];
    let is_answer = |record: &&Record| {
        record.name == *query.name()
            && [query.query_type(), RecordType::CNAME].contains(&record.record_type())
    };

    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata.authoritative = !name("lame.a.test").zone_of(query.name());
    response.answers.extend(records.iter().filter(is_answer).cloned());
    response
}

/// Serves JSON, and returns its URL.
async fn start_api(
    respond: impl Fn(Request<Value>) -> (u16, Value) + Clone + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());

    let service = service_fn(move |request: Request<Incoming>| {
        let respond = respond.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap_or_default();
            let (status, body) = respond(Request::from_parts(head, body));
            let body = Full::new(Bytes::from(body.to_string()));
            Ok::<_, !>(Response::builder().status(status).body(body).unwrap())
        }
    });

    clock::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            clock::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });

    url
}

fn reference() -> Value {
    json!({"name": "dns", "key": "key"})
}

async fn provider(solver: Value, credential: &str) -> Result<Provider, Failure> {
    let secret = Object(json!({"data": {"key": STANDARD.encode(credential)}}));
    let http = client_trusting(http_client::Proxies::new("", "", "")?, "").await?;
    Provider::new(DnsSolver::new(&solver), Some(&secret), http)
}

/// Every test gets its Cloudflare provider here, so that none has the real URL.
async fn cloudflare(url: &str, settings: Value, credential: &str) -> Provider {
    let mut provider = provider(json!({"cloudflare": settings}), credential).await.unwrap();
    let Api::Cloudflare(api) = &mut provider.api else { panic!("another provider") };
    api.url = url.into();
    provider
}

async fn unsigned_updates(resolver: &Resolver, strategy: &str) -> Provider {
    let solver = json!({"rfc2136": {"nameserver": resolver.servers[0]}, "cnameStrategy": strategy});
    provider(solver, "").await.unwrap()
}

async fn placement_error(provider: Provider, name: &str, resolver: &Resolver) -> String {
    Placement::find(provider, name, resolver, true).await.err().unwrap().to_string()
}

/// An account with the zone `a.test`, and with these records at `_acme-challenge.a.test`.
async fn start_cloudflare(stored: Arc<Mutex<Vec<Value>>>) -> String {
    start_api(move |request| {
        let has =
            |header: &str, value: &str| request.headers().get(header).is_some_and(|found| found == value);
        if !(has("authorization", "Bearer token")
            || has("x-auth-key", "key") && has("x-auth-email", "me@a.test"))
        {
            return (
                403,
                json!({"result": null, "errors": [{"code": 9109, "message": "Invalid access token"}]}),
            );
        }

        let mut stored = stored.lock();
        let target = request.uri().to_string();
        let result = match (request.method().as_str(), target.strip_prefix("/zones/z1/dns_records")) {
            ("GET", None) if target == "/zones?name=a.test" => json!([{"id": "z1"}]),
            ("GET", None) => json!([]),
            ("GET", Some("?type=TXT&per_page=1000&name=_acme-challenge.a.test")) => json!(*stored),
            ("POST", Some("")) => {
                let mut record = request.body().clone();
                record["id"] = json!(format!("r{}", stored.len()));
                stored.push(record.clone());
                record
            }
            ("DELETE", Some(id)) => {
                stored.retain(|record| record["id"] != id[1..]);
                json!({})
            }
            _ => return (404, Value::Null),
        };

        (200, json!({"result": result, "errors": []}))
    })
    .await
}

#[tokio::test]
async fn cloudflare_appends_values_and_removes_only_its_own() {
    let stored = Arc::new(Mutex::new(vec![json!({"id": "r0", "content": "foreign"})]));
    let url = start_cloudflare(stored.clone()).await;
    let (resolver, _) = start_name_server(Vec::new()).await;
    let contents = || stored.lock().iter().map(|record| record["content"].clone()).collect::<Vec<_>>();

    let with_token = cloudflare(&url, json!({"apiTokenSecretRef": reference()}), "token\n").await;
    let placement = Placement::find(with_token, "*.a.test", &resolver, true).await.unwrap();
    for value in ["one", "two", "one"] {
        placement.provider.add(&placement.record(value.into())).await.unwrap();
    }
    assert_eq!(contents(), ["foreign", "\"one\"", "\"two\""]);
    assert_eq!(stored.lock()[1]["name"], "_acme-challenge.a.test");

    let with_key =
        cloudflare(&url, json!({"apiKeySecretRef": reference(), "email": "me@a.test"}), "key").await;
    for _ in 0..2 {
        with_key.remove(&placement.record("one".into())).await.unwrap();
    }
    assert_eq!(contents(), ["foreign", "\"two\""]);
}

#[tokio::test]
async fn cloudflare_errors_name_the_remedy() {
    let url = start_cloudflare(Arc::default()).await;
    let (resolver, _) = start_name_server(Vec::new()).await;

    for (token, name, expected) in
        [("wrong", "a.test", "Invalid access token"), ("token", "b.test", "no zone")]
    {
        let provider = cloudflare(&url, json!({"apiTokenSecretRef": reference()}), token).await;
        let error = placement_error(provider, name, &resolver).await;
        assert!(error.contains(expected) && error.contains("Zone:Read"), "{error}");
    }
}

#[tokio::test]
async fn acme_dns_needs_an_account_and_an_alias_for_each_domain() {
    let updates = Arc::new(Mutex::new(Vec::new()));
    let received = updates.clone();
    let url = start_api(move |request| {
        let headers = request.headers();
        if request.uri() != "/update" || headers["x-api-user"] != "user" || headers["x-api-key"] != "right" {
            return (401, json!({"error": "internal detail"}));
        }

        received.lock().push(request.into_body());
        (200, json!({}))
    })
    .await;

    let (resolver, _) = start_name_server(vec![alias("_acme-challenge.a.test", "id.auth.test")]).await;
    let solver = json!({"acmeDNS": {"host": format!("{url}/"), "accountSecretRef": reference()}});
    let with_password = async |password: &str| {
        let account = json!({"username": "user", "password": password, "subdomain": "id", "fulldomain": "id.auth.test"});
        provider(solver.clone(), &json!({"a.test": account, "www.a.test": account}).to_string())
            .await
            .unwrap()
    };

    let placement = Placement::find(with_password("right").await, "*.a.test", &resolver, true).await.unwrap();
    let record = placement.record("one".into());
    placement.provider.add(&record).await.unwrap();
    assert_eq!(*updates.lock(), [json!({"subdomain": "id", "txt": "one"})]);
    assert!(check_capacity(&[&placement; 2]).is_ok() && check_capacity(&[&placement; 3]).is_err());

    let error = with_password("wrong").await.add(&record).await.unwrap_err().to_string();
    assert!(error.contains("401") && !error.contains("internal detail"), "{error}");

    for (name, expected) in [("b.test", "no acme-dns account"), ("www.a.test", "create a CNAME record")] {
        let error = placement_error(with_password("right").await, name, &resolver).await;
        assert!(error.contains(expected), "{error}");
    }

    let error = provider(solver.clone(), r#"{"a.test": "hunter2"}"#).await.err().unwrap().to_string();
    assert!(error.contains("JSON object") && !error.contains("hunter2"), "{error}");
}

#[tokio::test]
async fn aliases_are_followed_only_on_request() {
    let (resolver, _) = start_name_server(vec![
        alias("_acme-challenge.a.test", "next.a.test"),
        alias("next.a.test", "end.auth.test"),
        alias("_acme-challenge.loop.a.test", "_acme-challenge.loop.a.test"),
    ])
    .await;

    for (strategy, zone, name, problem) in [
        ("Follow", "auth.test", "end.auth.test", "ns.a.test. (127.0.0.1) lacks the value"),
        ("None", "a.test", "_acme-challenge.a.test", "cnameStrategy"),
    ] {
        let provider = unsigned_updates(&resolver, strategy).await;
        let placement = Placement::find(provider, "a.test", &resolver, true).await.unwrap();
        let record = placement.record("one".into());
        assert_eq!([record.zone, record.name], [zone, name]);

        let error = placement.servers[0].check_value(&placement.name, "one").await.unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }

    let error = placement_error(unsigned_updates(&resolver, "Follow").await, "loop.a.test", &resolver).await;
    assert!(error.contains("loop"), "{error}");
}

#[tokio::test]
async fn propagation_needs_every_value() {
    let text =
        |value: &str| record("_acme-challenge.a.test", RData::TXT(TXT::try_from(value.to_owned()).unwrap()));
    let (resolver, records) = start_name_server(vec![text("one")]).await;
    let provider = unsigned_updates(&resolver, "None").await;
    let placement = Placement::find(provider, "a.test", &resolver, true).await.unwrap();
    let expected = [(&placement, "one".to_owned()), (&placement, "two".to_owned())];

    let error = wait_for_propagation(&expected, Duration::from_secs(1)).await.unwrap_err();
    assert!(error.to_string().contains("did not appear"), "{error}");

    records.lock().push(text("two"));
    wait_for_propagation(&expected, PROPAGATION_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn unsigned_response_to_a_signed_request_is_rejected() {
    let (resolver, _) = start_name_server(Vec::new()).await;
    let solver = json!({"rfc2136": {
        "nameserver": resolver.servers[0], "tsigKeyName": "key", "tsigAlgorithm": "HMACSHA256",
        "tsigSecretSecretRef": reference(),
    }});

    let error = placement_error(provider(solver.clone(), "a2V5").await.unwrap(), "a.test", &resolver).await;
    assert!(error.contains("is not signed"), "{error}");
    assert!(provider(solver, "not base64").await.err().unwrap().to_string().contains("in base64"));
}

#[tokio::test]
async fn servers_must_have_authority_for_the_providers_zone() {
    let (resolver, _) = start_name_server(vec![record("sub.a.test", RData::NS(NS(name("ns.a.test"))))]).await;

    let error = placement_error(unsigned_updates(&resolver, "None").await, "sub.a.test", &resolver).await;
    assert!(error.contains("in the zone a.test, but DNS leads to the zone sub.a.test"), "{error}");

    let provider = unsigned_updates(&resolver, "None").await;
    let error = Placement::find(provider, "lame.a.test", &resolver, true).await.err().unwrap();
    assert!(error.is::<NoAuthority>(), "{error}");
}
