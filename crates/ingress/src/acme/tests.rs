//! Tests of the ACME schedules, and of the client against a mock CA behind a mock HTTP proxy. The cluster tests
//! use a real CA.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::Object;
use api::typed::Acme;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::Full;
use http_client::{BufferedClient, Proxies};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use super::renewal::{DAY, HOUR};
use super::*;
use crate::clock;

const DIRECTORY: &str = "https://ca.test/dir";

type Respond = Arc<dyn Fn(&str, &[String]) -> (u16, Vec<(&'static str, String)>, String) + Send + Sync>;

/// A proxy that answers every request itself, with the certificate of `ca.test` inside tunnels.
#[derive(Clone)]
struct Mock {
    respond: Respond,
    tls: TlsAcceptor,
    /// The targets of the requests so far, without CONNECT.
    targets: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    async fn start(respond: Respond) -> (BufferedClient, Mock) {
        let pair = rcgen::generate_simple_self_signed(["ca.test".into()]).unwrap();
        let key = rustls_pki_types::PrivateKeyDer::Pkcs8(pair.signing_key.serialize_der().into());
        let tls = rustls::ServerConfig::builder_with_provider(portable::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(vec![pair.cert.der().clone()], key).unwrap()).into();
        let mock = Mock { respond, tls, targets: Arc::default() };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://user:pw@{}", listener.local_addr().unwrap());
        let proxies = Proxies::new(&url, &url, "").unwrap();

        let proxy = mock.clone();
        clock::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let proxy = proxy.clone();
                let service = service_fn(move |request| std::future::ready(proxy.proxy(request)));
                clock::spawn(
                    http1::Builder::new().serve_connection(TokioIo::new(stream), service).with_upgrades(),
                );
            }
        });

        (client_trusting(proxies, &STANDARD.encode(pair.cert.pem())).await.unwrap(), mock)
    }

    fn proxy(&self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
        assert_eq!(request.headers()["proxy-authorization"], "Basic dXNlcjpwdw==");
        if request.method() != Method::CONNECT {
            return self.answer(&request);
        }

        let mock = self.clone();
        clock::spawn(async move {
            let stream =
                mock.tls.accept(TokioIo::new(hyper::upgrade::on(request).await.unwrap())).await.unwrap();
            let service = service_fn(move |request| std::future::ready(mock.answer(&request)));
            http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
        });

        Ok(Response::default())
    }

    fn answer(&self, request: &Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
        let target = request.uri().to_string();
        let mut targets = self.targets.lock();
        let (status, headers, body) = (self.respond)(&target, &targets);
        targets.push(target);

        let response = Response::builder().status(status).header("replay-nonce", "n");
        let response =
            headers.into_iter().fold(response, |response, (name, value)| response.header(name, value));

        Ok(response.body(body.into()).unwrap())
    }

    fn request_count(&self, target: &str) -> usize {
        self.targets.lock().iter().filter(|seen| *seen == target).count()
    }
}

fn directory() -> String {
    let url = |path| format!("https://ca.test/{path}");
    json!({"newNonce": url("nonce"), "newAccount": url("account"), "newOrder": url("order"), "renewalInfo": url("ari")}).to_string()
}

fn new_session(http: BufferedClient) -> Session {
    Session::new(http, Arc::new(Semaphore::new(1)))
}

fn registration<'a>(issuer: &'a Value, secret: Option<&'a Object>) -> Registration<'a> {
    Registration { issuer: Acme::new(issuer), account_secret: secret, binding_secret: secret }
}

fn valid_for_days(days: i64) -> Certificate {
    Certificate { not_before: 0, not_after: days * DAY, id: Some("a2V5.c2VyaWFs".into()) }
}

fn window(start: i64, end: i64) -> Window {
    let [start, end] = [start, end].map(|time| Timestamp::from_second(time).unwrap());
    Window { start, end }
}

#[test]
fn renewal_follows_ari_or_else_the_lifetime() {
    assert_eq!((valid_for_days(90).renews_at(None), valid_for_days(6).renews_at(None)), (60 * DAY, 3 * DAY));
    let renews_at = |start, end| valid_for_days(90).renews_at(Some(&window(start * DAY, end * DAY)));
    assert!((10 * DAY + 1..12 * DAY).contains(&renews_at(10, 12)) && renews_at(70, 72) > 70 * DAY);
    assert_eq!(renews_at(100, 101), 75 * DAY, "a CA cannot postpone renewal until expiry");
}

#[test]
fn order_back_off_respects_lets_encrypt_limits() {
    let mut history = History::default();
    let mut times = Vec::new();
    while history.next_order_at() < 365 * DAY {
        let now = history.next_order_at();
        history.record_order_start(None, now);
        // Every order is placed by a new leader.
        history = serde_json::from_str(&json!(history).to_string()).unwrap();
        times.push(now);
    }

    assert_eq!(times[..4], [0, 60, 660, 6660]);
    assert!(times.len() <= 365 + 4);

    history.record_order_start(Some(&valid_for_days(1)), DAY / 2);
    assert!(history.next_order_at() < DAY, "a short-lived certificate is retried before it expires");
}

#[test]
fn new_settings_reset_back_off_but_not_retry_after() {
    let mut history = History::default().continued("names".into(), "a".into(), 0);
    history.record_order_start(None, DAY);
    let next_order_at = |history: &History, names: &str, settings: &str, now| {
        history.clone().continued(names.into(), settings.into(), now).next_order_at()
    };
    assert_eq!(
        [next_order_at(&history, "names", "a", DAY), next_order_at(&history, "names", "b", DAY)],
        [DAY + 60, 0]
    );

    history.record_failure(String::new(), RetryAfter::Throttled(2 * DAY), DAY);
    assert_eq!(
        [next_order_at(&history, "names", "b", DAY), next_order_at(&history, "others", "a", DAY)],
        [2 * DAY, 0]
    );
    assert_eq!(next_order_at(&history, "names", "a", 0), 0, "the clock was wrong");
}

#[test]
fn duplicates_are_limited_and_regular_renewals_are_not() {
    let mut duplicates = History::default();
    let mut regular = History::default();
    for count in 0..3 {
        assert!(duplicates.next_order_at() <= count);
        duplicates.record_issuance(&valid_for_days(90), count);
        regular.record_issuance(&valid_for_days(6), count * 3 * DAY);
    }

    assert_eq!((duplicates.next_order_at(), regular.next_order_at()), (7 * DAY, 6 * DAY));
}

#[test]
fn unchecked_orders_are_limited_to_overdue_renewals() {
    let mut history = History::default();
    let current = valid_for_days(90);
    assert!(!history.may_order_unchecked(None, 0));
    assert_eq!(
        [74, 75, 90].map(|day| history.may_order_unchecked(Some(&current), day * DAY)),
        [false, true, false]
    );

    for _ in 0..3 {
        history.record_order_start(Some(&current), 75 * DAY);
    }

    assert!(!history.may_order_unchecked(Some(&current), 80 * DAY));
    assert!(history.retention_s(Some(&current), 75 * DAY) as i64 > 15 * DAY);
}

#[test]
fn ari_identifier_keeps_the_serial_sign_byte() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut fields = rcgen::CertificateParams::new(["a.test".into()]).unwrap();
    fields.serial_number = Some(vec![0x87, 0x65, 0x43, 0x21].into());
    fields.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(b"key".into());
    fields.use_authority_key_identifier_extension = true;

    let [chain, key] =
        [fields.self_signed(&key).unwrap().pem(), key.serialize_pem()].map(|pem| STANDARD.encode(pem));
    let mut secret = Object(json!({"metadata": {}, "data": {"tls.crt": chain, "tls.key": key}}));
    let id =
        |secret: &Object| Certificate::from_secret(secret, &["a.test".into()].into(), DIRECTORY).unwrap().id;
    assert_eq!(id(&secret), None, "the CA is not asked about a foreign certificate");

    secret.set_annotation(SERVER_ANNOTATION, DIRECTORY);
    assert_eq!(id(&secret).unwrap(), "a2V5.AIdlQyE");
}

#[tokio::test]
async fn a_bundle_without_certificates_is_an_error() {
    let client = client_trusting(Proxies::new("", "", "").unwrap(), &STANDARD.encode("text")).await;
    assert_eq!(client.err().unwrap().to_string(), "the caBundle has no PEM certificate");
}

#[tokio::test]
async fn renewal_info_is_validated_and_polled() {
    let (http, _) = Mock::start(Arc::new(|target, _| {
        let suggest = |start, end| json!({"suggestedWindow": {"start": start, "end": end}}).to_string();
        let early = "1970-01-02T00:00:00Z";
        let late = "1970-01-03T01:00:00+01:00";
        match target {
            "/dir" => (200, vec![], directory()),
            "/without" => (200, vec![], "{}".into()),
            "/ari/valid" => (200, vec![("retry-after", "7200".into())], suggest(early, late)),
            "/ari/reversed" => (200, vec![("retry-after", "1".into())], suggest(late, early)),
            "/ari/busy" => {
                (503, vec![("retry-after", "Thu, 01 Jan 1970 03:00:00 GMT".into())], String::new())
            }
            _ => (404, vec![], String::new()),
        }
    }))
    .await;

    for (server, id, window, refresh_at) in [
        (DIRECTORY, "valid", Some(window(DAY, 2 * DAY)), 2 * HOUR),
        (DIRECTORY, "reversed", None, 60),
        (DIRECTORY, "busy", None, 3 * HOUR),
        (DIRECTORY, "unknown", None, HOUR),
        ("https://ca.test/without", "valid", None, 6 * HOUR),
    ] {
        assert_eq!(
            RenewalInfo::fetch(&http, server, id, 0).await,
            RenewalInfo { window, refresh_at },
            "{id}"
        );
    }
}

#[tokio::test]
async fn order_retries_without_replaces_unless_throttled() {
    let (http, mock) = Mock::start(Arc::new(|target, previous| {
        let problem = |kind| json!({"type": format!("urn:ietf:params:acme:error:{kind}")}).to_string();
        match target {
            "/dir" => (200, vec![], directory()),
            "/order" if !previous.iter().any(|previous| previous == target) => {
                (409, vec![], problem("alreadyReplaced"))
            }
            "/order" => (429, vec![("retry-after", "7200".into())], problem("rateLimited")),
            _ => (200, vec![("location", "https://ca.test/account/1".into())], "{}".into()),
        }
    }))
    .await;

    let issuer = json!({"server": DIRECTORY});
    for expected_orders in [2, 3] {
        let session = new_session(http.clone());
        let (account, _) = registration(&issuer, None).open(session.clone()).await.unwrap();
        let names = ["a.test".into()].into();
        let request =
            OrderRequest { names: &names, dns_names: BTreeSet::new(), replaces: Some("a.b"), profile: None };
        let error = account.place(&request).await.err().unwrap();
        assert!(error.to_string().contains("rateLimited"), "{error}");
        assert!(session.retry_after().after_failure().unwrap() > clock::wall().as_second() + HOUR);
        assert_eq!(mock.request_count("/order"), expected_orders);
    }
}

#[tokio::test]
async fn self_check_follows_only_challenge_redirects() {
    let (http, mock) = Mock::start(Arc::new(|target, _| {
        let redirect = |to: String| (301, vec![("location", to)], String::new());
        match target.split('/').nth(2).unwrap() {
            "secure.test" => redirect(format!("https://ca.test{CHALLENGE_PATH}t")),
            "loop.test" => redirect(format!("{CHALLENGE_PATH}t")),
            "path.test" => redirect("http://ca.test/admin".into()),
            "port.test" => redirect(format!("http://ca.test:8080{CHALLENGE_PATH}t")),
            "parked.test" => (200, vec![], "for sale".into()),
            "huge.test" => (200, vec![], "x".repeat(2 << 20)),
            _ => (200, vec![], "proof\n".into()),
        }
    }))
    .await;

    for name in ["a.test", "secure.test"] {
        assert_eq!(self_check(&http, name, "t", b"proof").await, Ok(()));
    }

    for (name, expected) in [
        ("loop.test", "too many redirects"),
        ("path.test", "status 301"),
        ("port.test", "status 301"),
        ("parked.test", "status 200"),
        ("huge.test", "length limit"),
    ] {
        let error = self_check(&http, name, "t", b"proof").await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    assert_eq!(mock.request_count("http://ca.test/admin"), 0);
}

#[test]
fn back_off_starts_when_a_slow_order_fails() {
    let mut history = History::default();
    history.record_order_start(None, 1000);
    history.record_failure("timed out".into(), RetryAfter::Absent, 1180);

    assert!(history.has_failed());
    assert_eq!(history.next_order_at(), 1240);
}

/// A CA that registers every key, and offers the profile `brief`.
async fn start_registrar() -> Session {
    let (http, _) = Mock::start(Arc::new(|target, _| match target {
        "/dir" => (200, vec![], directory().replacen('{', r#"{"meta": {"profiles": {"brief": ""}},"#, 1)),
        _ => (200, vec![("location", "https://ca.test/account/1".into())], "{}".into()),
    }))
    .await;

    new_session(http)
}

#[tokio::test]
async fn account_is_kept_until_its_binding_changes() {
    let session = start_registrar().await;
    let mut secret = Object(json!({"data": {"eab": STANDARD.encode("a2V5cw==\n")}}));

    for (key_id, is_new) in [("1", true), ("1", false), ("2", true)] {
        let binding = json!({"keyID": key_id, "keySecretRef": {"key": "eab"}});
        let issuer = json!({"server": DIRECTORY, "privateKeySecretRef": {"key": "own"}, "externalAccountBinding": binding});
        let (account, data) = registration(&issuer, Some(&secret)).open(session.clone()).await.unwrap();
        assert!(account.offers_profile("brief") && !account.offers_profile("other"));
        assert_eq!(data.is_some(), is_new);

        if let Some(data) = data {
            secret.0["data"]["own"] = data["own"].clone();
        }
    }
}

#[tokio::test]
async fn provided_key_is_never_replaced() {
    let session = start_registrar().await;
    let secret = |text: &str| Object(json!({"data": {"tls.key": STANDARD.encode(text)}}));
    let usable =
        secret(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem());
    let unusable = secret("another program's key");

    let named = json!({"server": DIRECTORY, "privateKeySecretRef": {"key": "tls.key"}});
    let required = json!({"server": DIRECTORY, "disableAccountKeyGeneration": true});
    for issuer in [&named, &required] {
        let (_, data) = registration(issuer, Some(&usable)).register(session.clone()).await.unwrap();
        assert_eq!(data, None);

        let error = registration(issuer, Some(&unusable)).open(session.clone()).await.err().unwrap();
        assert!(error.to_string().contains("P-256"), "{error}");
    }

    let error = registration(&required, None).open(session).await.err().unwrap();
    assert!(error.to_string().contains("remove disableAccountKeyGeneration"), "{error}");
}

#[tokio::test]
async fn unreadable_account_is_never_replaced() {
    let session = start_registrar().await;
    let issuer = json!({"server": DIRECTORY, "privateKeySecretRef": {"name": "account"}});
    let secret = |text: &str| Object(json!({"data": {"account.json": STANDARD.encode(text)}}));
    let bad_key = json!({"id": "1", "key_pkcs8": "a2V5", "directory": DIRECTORY}).to_string();

    for text in [r#"{"id": "1", "key_pk"#, "{}", &bad_key] {
        let secret = secret(text);
        let registration = registration(&issuer, Some(&secret));
        for outcome in
            [registration.open(session.clone()).await, registration.register(session.clone()).await]
        {
            let error = outcome.err().unwrap();
            assert!(
                error.to_string().starts_with("account.json in Secret account is not an account"),
                "{error}"
            );
        }
    }

    assert_eq!(registration(&issuer, Some(&secret("\n"))).presence().unwrap(), Presence::Absent);
}

#[test]
fn only_a_rate_limit_outranks_the_retry_annotation() {
    for (retry_after, expected) in [
        (RetryAfter::Poll(DAY), [60, 0]),
        (RetryAfter::Error(DAY), [DAY, 0]),
        (RetryAfter::Throttled(DAY), [DAY, DAY]),
    ] {
        let mut history = History::default();
        history.record_order_start(None, 0);
        history.record_failure(String::new(), retry_after, 0);

        let annotated = history.clone().continued(String::new(), "retry".into(), 0);
        assert_eq!([history.next_order_at(), annotated.next_order_at()], expected, "{retry_after:?}");
    }
}

/// A CA whose order has these states in turn. A number is an error's status. Every success suggests to wait for a day.
async fn start_scripted_ca(states: &'static [&'static str]) -> (Account, Session, Mock) {
    let (http, mock) = Mock::start(Arc::new(move |target, previous| {
        let url = |path| format!("https://ca.test/{path}");
        let headers = vec![("location", url("order")), ("retry-after", DAY.to_string())];
        let index = previous.iter().filter(|seen| ["/order", "/finalize"].contains(&seen.as_str())).count();

        let body = match target {
            "/dir" => directory(),
            "/order" | "/finalize" => {
                if let Ok(status) = states[index].parse() {
                    return (status, vec![], String::new());
                }

                let finalize = url("finalize");
                let certificate = url("chain");
                json!({"status": states[index], "authorizations": [url("name")], "finalize": finalize, "certificate": certificate})
                    .to_string()
            }
            "/name" => {
                let error = json!({"detail": "no such name"});
                let challenge = json!({"type": "http-01", "url": url("challenge"), "status": "invalid", "error": error});
                json!({"identifier": {"type": "dns", "value": "a.test"}, "status": "invalid", "challenges": [challenge]})
                    .to_string()
            }
            "/chain" => "chain".into(),
            _ => "{}".into(),
        };
        (200, headers, body)
    }))
    .await;

    let session = new_session(http);
    let issuer = json!({"server": DIRECTORY});
    let (account, _) = registration(&issuer, None).open(session.clone()).await.unwrap();
    (account, session, mock)
}

async fn resume(account: &Account) -> Result<Order, OrderError> {
    account.resume("https://ca.test/order", BTreeSet::new()).await
}

#[tokio::test]
async fn order_is_resumed_after_a_lost_finalization() {
    let (account, _, mock) = start_scripted_ca(&["ready", "504", "429", "processing", "valid"]).await;

    let outcome = resume(&account).await.unwrap().advance(b"request").await;
    assert!(matches!(outcome, Err(OrderError::Interrupted(_))), "{outcome:?}");
    assert!(matches!(resume(&account).await, Err(OrderError::Interrupted(_))));

    let mut order = resume(&account).await.unwrap();
    assert_eq!(order.advance(b"request").await.unwrap(), Progress::Signing);
    assert_eq!(order.advance(b"request").await.unwrap(), Progress::Issued("chain".into()));
    assert_eq!(mock.request_count("/finalize"), 1);
}

#[tokio::test]
async fn invalid_or_unknown_order_has_failed_whatever_delay_a_success_suggests() {
    let (account, session, _) = start_scripted_ca(&["invalid", "404"]).await;

    let outcome = resume(&account).await.unwrap().advance(b"request").await;
    assert!(matches!(&outcome, Err(OrderError::Failed(error)) if error.to_string().contains("no such name")));
    assert_eq!(session.retry_after().after_failure(), None);

    assert!(matches!(resume(&account).await, Err(OrderError::Failed(_))));
}
