//! Gateways with their own address, and requests on the wrong TLS connection.

use http_client::Trust;
use tokio_rustls::TlsConnector;

use super::status::{conditions, gateway_status};
use super::*;
use crate::tests::site::{self, ingress_to};

fn https_listener(hostname: &str) -> Value {
    let tls = json!({"certificateRefs": [{"name": "tls"}]});
    json!({"name": hostname, "protocol": "HTTPS", "port": 443, "hostname": hostname, "tls": tls})
}

#[test]
fn own_address_resolves_a_conflict() {
    let listeners = json!([http_listener("web", "")]);
    let sharing = json!({"listeners": listeners});
    let objects = Objects::with_gateways(&[
        sharing.clone(),
        sharing,
        json!({"listeners": listeners, "addresses": [{}]}),
    ]);

    let conflicted = gateway_status(&objects, 1).to_string();
    assert!(
        conflicted.contains("skein annotate gateway g1 -n shop skein.dev/own-address=true"),
        "{conflicted}"
    );
    assert_eq!(conditions(&gateway_status(&objects, 2)), "Accepted=True/Accepted Programmed=True/Programmed");
}

#[test]
fn routes_and_certificates_stay_at_their_entrance() {
    let own = json!({"listeners": [https_listener("a.test")], "addresses": [{}]});
    let mut objects = Objects::with_gateways(&[own.clone(), own]);
    let pair = rcgen::generate_simple_self_signed(["a.test".into()]).unwrap();
    let data = json!({"tls.crt": STANDARD.encode(pair.cert.pem()), "tls.key": STANDARD.encode(pair.signing_key.serialize_pem())});

    let mut routes = Routes::default();
    add_ingress(&mut routes, &ingress_to("ingress", "a.test", "/", &[]));
    objects.plan(Resource::HttpRoute, "shop", json!({})).add_to(&mut routes);
    let gateway = &objects.gateways[0];
    gateway.listeners[0]
        .add_certificates(gateway, &mut routes, &mut |_, _, _| Ok(Object(json!({"data": data}))))
        .unwrap();

    let (head, ()) = Request::new(()).into_parts();
    for (entrance, owner, has_certificate) in [
        (Entrance::Shared, Some("shop/ingress"), false),
        (Entrance::of_gateway("shop", "g0"), Some("shop/route"), true),
        (Entrance::of_gateway("shop", "g1"), None, false),
    ] {
        let request = RequestKey { entrance: &entrance, host: "a.test", port: 443, path: "/", head: &head };
        assert_eq!(routes.route_for("a.test", &request).map(|route| &*route.owner), owner);
        assert_eq!(routes.certificate_for("a.test", &entrance, 443, "a.test").is_some(), has_certificate);
    }
}

async fn status_over_tls(site: &TestProxy, server_name: &'static str, host: &str) -> String {
    let stream = TcpStream::connect(site.address).await.unwrap();
    let connector = TlsConnector::from(Arc::new(Trust::any().config()));
    let mut stream = connector.connect(server_name.try_into().unwrap(), stream).await.unwrap();
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).await.unwrap();

    let mut start = [0; 12];
    stream.read_exact(&mut start).await.unwrap();
    String::from_utf8_lossy(&start[9..]).into()
}

#[tokio::test]
async fn host_of_another_listener_gets_421() {
    let mut objects = Objects::with_listeners(
        ["", "a.test", "*.w.test", "x.w.test"].into_iter().map(https_listener).collect(),
    );
    let mut routes = Routes::default();
    add_ingress(&mut routes, &ingress_to("ingress", "ingress.test", "/", &[]));
    objects.plan(Resource::HttpRoute, "shop", json!({"rules": [rule("web", json!([]))]})).add_to(&mut routes);

    let gateway = &objects.gateways[0];
    for listener in &gateway.listeners {
        listener.add_certificates(gateway, &mut routes, &mut |_, _, _| Err("not found".into())).unwrap_err();
    }

    let site = site::start(routes, Port::HTTPS).await;
    for (server_name, host, expected) in [
        ("a.test", "A.test:443", "200"),
        ("a.test", "other.test", "421"),
        ("other.test", "a.test", "421"),
        ("other.test", "third.test", "200"),
        ("y.w.test", "z.w.test", "200"),
        ("y.w.test", "x.w.test", "421"),
        ("x.w.test", "y.w.test", "421"),
        ("a.test", "ingress.test", "200"),
        // An address is not sent as a name.
        ("127.0.0.1", "a.test", "200"),
    ] {
        assert_eq!(status_over_tls(&site, server_name, host).await, expected, "{server_name} {host}");
    }
}
