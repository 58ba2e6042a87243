//! Tests client authentication with real TLS handshakes and HTTP requests.

use agent_cluster::identity::Identity;
use agent_cluster::identity::pki::{self, Authority};
use agent_cluster::identity::roster::{Member, id_of_key};
use api::errors::ApiError;
use http_body_util::BodyExt;
use jiff::Timestamp;
use rustls::RootCertStore;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use super::super::http;
use super::*;

const DAY_S: i64 = 86_400;

fn days_ago(days: i64) -> Timestamp {
    Timestamp::from_second(clock::wall().as_second() - days * DAY_S).unwrap()
}

/// A CA, and a member's certificate that it has signed.
fn authority_and_member() -> (Authority, Credential) {
    let authority = Authority::create("test").unwrap();
    let key = pki::new_key().unwrap();
    let request = pki::signing_request(&key).unwrap();
    let week = Duration::from_secs(604_800);
    let certificate = authority.sign_member(&request, "host1", &[], days_ago(0), week).unwrap();

    let hash = pki::key_hash(&pki::certificate_der(&certificate).unwrap()).unwrap();
    let member = Member {
        name: "host1".into(),
        id: id_of_key(&hash),
        key: pki::hex(&hash),
        address: "127.0.0.1:7443".parse().unwrap(),
        api_port: 6443,
        block: 0,
        no_voter: false,
        witness: false,
        seal_key: String::new(),
        versions: None,
    };

    let identity = Identity {
        local_address: None,
        network: Default::default(),
        cluster: "00".repeat(16),
        epoch: 0,
        member,
        key,
        certificate,
        ca_certificate: authority.certificate.clone(),
        known: Vec::new(),
    };

    let credential = Credential::new(&identity).unwrap();
    (authority, credential)
}

fn admin_credential(authority: &Authority, signed_at: Timestamp) -> pki::Credential {
    authority.sign_client("skein-admin", &["system:masters"], signed_at).unwrap()
}

fn connector(authority: &Authority, client_credential: Option<&pki::Credential>) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(pki::certificate_der(&authority.certificate).unwrap()).unwrap();

    let provider = portable::tls::provider();
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);

    let config = match client_credential {
        None => builder.with_no_client_auth(),
        Some(client_credential) => {
            let key = PrivateKeyDer::from_pem_slice(client_credential.key.as_bytes()).unwrap();
            builder
                .with_client_auth_cert(
                    vec![pki::certificate_der(&client_credential.certificate).unwrap()],
                    key,
                )
                .unwrap()
        }
    };

    TlsConnector::from(Arc::new(config))
}

/// What a client reads on a new connection: its authenticated name, or a Status.
async fn response_to(
    connector: &TlsConnector,
    acceptor: &TlsAcceptor,
    certificates: &Certificates,
) -> String {
    let (client_end, server_end) = tokio::io::duplex(1 << 16);
    let handler: Handler = Arc::new(|user, _| {
        let response = match user {
            Some(user) => http::plain(200, &user.name),
            None => http::status(&ApiError::Unauthorized),
        };
        Box::pin(async move { response })
    });

    let serving = async {
        let stream = acceptor.accept(server_end).await.unwrap();
        let identity = authenticate_peer(&stream, certificates);
        serve_tls(stream, identity, handler, UNAUTHENTICATED_LIFETIME, Session::default()).await;
    };

    let requesting = async {
        let mut stream = connector.connect(pki::SERVER_NAME.try_into().unwrap(), client_end).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        text
    };

    tokio::join!(serving, requesting).1
}

#[tokio::test]
async fn only_valid_cluster_certificates_authenticate() {
    let (authority, credential) = authority_and_member();
    let certificates = Certificates::trusting_ca(&authority.certificate).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(tls_config(&certificates, &credential, true).unwrap()));

    let valid = admin_credential(&authority, days_ago(1));
    let expired = admin_credential(&authority, days_ago(500));
    let early = admin_credential(&authority, days_ago(-2));
    let foreign = admin_credential(&Authority::create("other").unwrap(), days_ago(1));
    let cases = [
        (Some(&valid), true),
        (Some(&expired), false),
        (Some(&early), false),
        (Some(&foreign), false),
        (None, false),
    ];

    for (client_credential, is_authenticated) in cases {
        let connector = connector(&authority, client_credential);
        // The second connection resumes the first one's session, so TLS checks no certificate.
        for _ in 0..2 {
            let text = response_to(&connector, &acceptor, &certificates).await;
            if is_authenticated {
                assert!(text.starts_with("HTTP/1.1 200") && text.ends_with("skein-admin"), "{text}");
            } else {
                assert!(text.starts_with("HTTP/1.1 401"), "{text}");
                assert!(text.contains("\"kind\":\"Status\"") && text.contains("Unauthorized"), "{text}");
            }
        }
    }
}

#[test]
fn expired_certificate_stops_authenticating() {
    let (authority, _) = authority_and_member();
    let certificates = Certificates::trusting_ca(&authority.certificate).unwrap();
    let client_credential = admin_credential(&authority, days_ago(500));
    let chain = [pki::certificate_der(&client_credential.certificate).unwrap()];
    let identity = certificates.authenticate(&chain, days_ago(200));
    assert_eq!(identity.as_ref().map(|identity| identity.user.name.as_str()), Some("skein-admin"));
    assert_eq!(identity.unwrap().current_user(), None);
}

#[tokio::test]
async fn connection_ends_on_expiry_or_revocation() {
    let (authority, _) = authority_and_member();
    let single_node = agent_cluster::store::testing::single_node_store("lapse").await;

    let certificates = Certificates::trusting_ca(&authority.certificate).unwrap();
    let chain = [pki::certificate_der(&admin_credential(&authority, days_ago(1)).certificate).unwrap()];
    let connect = || certificates.authenticate(&chain, clock::wall()).unwrap().confirm(&single_node.store);
    let valid_identity = connect().await.unwrap();
    let mut expiring_identity = connect().await.unwrap();
    let mut valid_connection_end =
        std::pin::pin!(until_credential_lapses(Some(valid_identity.clone()), single_node.store.clone()));
    expiring_identity.not_after_s = clock::wall().as_second();

    let limit = Duration::from_secs(10);
    tokio::select! {
        () = &mut valid_connection_end => panic!("a valid certificate's connection ended"),
        ended = tokio::time::timeout(limit, expiring_identity.until_invalid(&single_node.store)) => ended.unwrap(),
    }

    assert!(
        clock::wall().as_second() > expiring_identity.not_after_s,
        "a certificate is valid during its last second"
    );
    assert!(valid_identity.current_user().unwrap().is_admin());

    agent_objects::access::credentials::revoke(&single_node.store, api::skein_v1::LEGACY_CREDENTIALS)
        .await
        .unwrap();
    tokio::time::timeout(limit, valid_connection_end).await.unwrap();
    assert!(valid_identity.current_user().is_none() && connect().await.is_none());
}

#[tokio::test]
async fn an_idle_unauthenticated_connection_is_closed() {
    let (authority, _) = authority_and_member();
    let certificates = Certificates::trusting_ca(&authority.certificate).unwrap();
    let chain = [pki::certificate_der(&admin_credential(&authority, days_ago(1)).certificate).unwrap()];
    let admin_identity = certificates.authenticate(&chain, clock::wall());
    assert!(admin_identity.is_some());

    let handler: Handler = Arc::new(|_, _| unreachable!("no request is sent"));
    let short_lifetime = Duration::from_millis(20);
    for (identity, should_end) in [(None, true), (admin_identity, false)] {
        let (_silent, stream) = tokio::io::duplex(64);
        let serving = serve_tls(stream, identity, handler.clone(), short_lifetime, Session::default());
        let wait_time = if should_end { Duration::from_secs(10) } else { 10 * short_lifetime };
        assert_eq!(tokio::time::timeout(wait_time, serving).await.is_ok(), should_end);
    }
}

#[tokio::test]
async fn token_authentication_lifts_connection_limits() {
    let handler: Handler = Arc::new(|_, request| {
        request.extensions().get::<Connection>().unwrap().mark_authenticated();
        Box::pin(async { http::plain(200, "") })
    });
    let (mut client, stream) = tokio::io::duplex(1 << 16);
    client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();

    let slot = Arc::new(());
    let short_lifetime = Duration::from_millis(20);
    let session = Session { slot: Some(Box::new(slot.clone())), ..Session::default() };
    let mut serving = std::pin::pin!(serve_tls(stream, None, handler, short_lifetime, session));
    assert!(tokio::time::timeout(10 * short_lifetime, &mut serving).await.is_err());
    assert_eq!(Arc::strong_count(&slot), 1);
}

/// The response to root when it announces a body of this size and sends `sent` bytes before reading.
async fn post_body(announced_bytes: usize, sent: usize) -> String {
    let (mut client_end, server_end) = tokio::io::duplex(1 << 16);
    let handler: Handler = Arc::new(|_, request| {
        Box::pin(async move {
            match http::body_with_idle_timeout(Duration::from_millis(100), request).await {
                Ok(bytes) => http::plain(200, &bytes.len().to_string()),
                Err(error) => http::status(&error),
            }
        })
    });

    let posting = async {
        let head = format!("POST / HTTP/1.1\r\nhost: x\r\ncontent-length: {announced_bytes}\r\n\r\n");
        client_end.write_all(head.as_bytes()).await.unwrap();

        let chunk = [b'x'; 1 << 16];
        for offset in (0..sent).step_by(chunk.len()) {
            client_end.write_all(&chunk[..chunk.len().min(sent - offset)]).await.unwrap();
        }

        let mut text = vec![0; 1 << 12];
        let count = client_end.read(&mut text).await.unwrap();
        let status = String::from_utf8_lossy(&text[..count]).into_owned();

        if sent < announced_bytes {
            assert_eq!(client_end.read(&mut text).await.unwrap(), 0, "the connection ends after {status}");
        }

        status
    };

    let serving = serve(server_end, || Some(User::root()), handler, Session::default());
    tokio::select! {
        status = posting => status,
        () = async { serving.await; std::future::pending().await } => String::new(),
    }
}

#[tokio::test]
async fn oversized_and_stalled_bodies_are_rejected() {
    assert!(post_body(3 << 20, 3 << 20).await.starts_with("HTTP/1.1 200"));
    assert!(post_body(100 << 20, 100 << 20).await.starts_with("HTTP/1.1 413"));
    let stalled_response = post_body(1000, 10).await;
    assert!(
        stalled_response.starts_with("HTTP/1.1 400")
            && stalled_response.contains("after 10 bytes, no data arrived"),
        "{stalled_response}"
    );
}

#[tokio::test]
async fn idle_timeout_spares_a_quiet_watch() {
    let idle_timeout = Duration::from_millis(50);
    let watch: Handler = Arc::new(|_, _| {
        let (sender, body) = http::chunks(1);
        std::mem::forget(sender);
        Box::pin(async { http::stream("text/plain", body.boxed()) })
    });

    let cases = [
        ("", Some(idle_timeout), true),
        ("", None, false),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", Some(idle_timeout), true),
        ("GET / HTTP/1.1\r\nhost: x\r\n\r\n", Some(idle_timeout), false),
    ];

    for (client_bytes, limit, should_end) in cases {
        let (mut client, stream) = tokio::io::duplex(1 << 16);
        client.write_all(client_bytes.as_bytes()).await.unwrap();
        let serving =
            serve(stream, || None, watch.clone(), Session { idle_timeout: limit, ..Session::default() });
        assert_eq!(
            tokio::time::timeout(10 * idle_timeout, serving).await.is_ok(),
            should_end,
            "{client_bytes}"
        );
    }
}
