//! Tests of forwarded headers and the PROXY protocol.

use api::ingress::proxies::Ranges;

use super::*;
use crate::proxy_protocol::{V2_SIGNATURE, parse};

const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n";
const V1_HEADER: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.2 1000 80\r\n";

async fn proxy_trusting(
    ranges: &str,
    use_forwarded_headers: bool,
    use_proxy_protocol: bool,
    annotations: &[(&str, &str)],
) -> TestProxy {
    let ranges = Ranges::parse(ranges).unwrap();
    TestProxy::start_trusting(
        TrustedProxies { ranges, use_forwarded_headers, use_proxy_protocol },
        annotations,
        "/",
    )
    .await
}

/// The response, or nothing if the connection is reset.
async fn exchange(test_proxy: &TestProxy, parts: &[&[u8]]) -> String {
    let mut stream = test_proxy.send("").await;
    let mut response = String::new();
    stream.set_nodelay(true).unwrap();

    for part in parts {
        let _ = stream.write_all(part).await;
        tokio::task::yield_now().await;
    }

    let _ = stream.read_to_string(&mut response).await;
    response
}

fn v2_header(command: u8, family: u8, body: &[&[u8]]) -> Vec<u8> {
    let body = body.concat();
    [V2_SIGNATURE, &[command, family], &(body.len() as u16).to_be_bytes(), &body].concat()
}

fn origin_headers(address: &str, scheme: &str, port: u16) -> [String; 4] {
    [
        ("x-forwarded-for", address),
        ("x-real-ip", address),
        ("x-forwarded-proto", scheme),
        ("x-forwarded-port", &port.to_string()),
    ]
    .map(|(name, value)| format!("\"{name}\": \"{value}\""))
}

#[tokio::test]
async fn the_client_is_the_last_untrusted_forwarded_address() {
    let test_proxy = proxy_trusting("127.0.0.1, 10.0.0.0/8", true, false, &[]).await;
    for (headers, expected) in [
        ("", origin_headers("127.0.0.1", "http", 80)),
        (
            "X-Forwarded-For: 192.0.2.9, 192.0.2.1, 10.0.0.1|X-Forwarded-Proto: HTTPS|",
            origin_headers("192.0.2.1", "https", 443),
        ),
        (
            "X-Forwarded-For: 192.0.2.9|X-Forwarded-For: 192.0.2.1:5|X-Forwarded-Port: 81|",
            origin_headers("192.0.2.1", "http", 81),
        ),
        (
            "X-Forwarded-For: é, [2001:db8::1]:5|X-Forwarded-Proto: gopher|",
            origin_headers("2001:db8::1", "http", 80),
        ),
        (
            "X-Forwarded-For: 192.0.2.9, unknown, 10.0.0.1|X-Forwarded-Port: x|",
            origin_headers("10.0.0.1", "http", 80),
        ),
        (
            "X-Forwarded-For: ::ffff:10.0.0.2, 10.0.0.1|X-Real-IP: 192.0.2.9|",
            origin_headers("10.0.0.2", "http", 80),
        ),
    ] {
        let response = test_proxy.assert_response("GET /", &format!("{headers}|"), "200 OK").await;
        assert!(expected.iter().all(|header| response.contains(header)), "{headers}: {response}");
    }

    let log = String::from_utf8(test_proxy.proxy.take_log_lines().await).unwrap();
    assert!(log.contains("\n2001:db8::1 - - ["), "{log}");
}

#[tokio::test]
async fn forwarded_headers_need_a_trusted_proxy() {
    let annotations = [("force-ssl-redirect", "true"), ("denylist-source-range", "192.0.2.1, 2001:db8::/32")];
    let trusting_proxy = proxy_trusting("127.0.0.1", true, false, &annotations).await;
    let distrusting_proxies = [
        proxy_trusting("127.0.0.2", true, true, &annotations).await,
        proxy_trusting("127.0.0.1", false, false, &annotations).await,
    ];

    for (headers, expected) in [
        ("X-Forwarded-Proto: https||", "200 OK"),
        ("X-Forwarded-Host: b.test:81||", "Location: https://b.test/\r"),
        ("X-Forwarded-Host: b.test/evil||", "Location: https://a.test/\r"),
        ("X-Forwarded-For: 192.0.2.1||", "403 "),
        ("X-Forwarded-For: 2001:db8::1||", "403 "),
    ] {
        trusting_proxy.assert_response("GET /", headers, expected).await;
        for other in &distrusting_proxies {
            other.assert_response("GET /", headers, "Location: https://a.test/\r").await;
        }
    }

    for other in &distrusting_proxies {
        assert!(exchange(other, &[V1_HEADER, GET]).await.starts_with("HTTP/1.1 400"));
    }
}

#[tokio::test]
async fn proxy_protocol_headers_may_be_split() {
    let test_proxy = proxy_trusting("127.0.0.1", false, true, &[]).await;
    let addresses = [192, 0, 2, 1, 192, 0, 2, 2];
    let ipv6 = "2001:db8::1".parse::<std::net::Ipv6Addr>().unwrap().octets();
    for (header, expected) in [
        (V1_HEADER.to_vec(), origin_headers("192.0.2.1", "http", 80)),
        (b"PROXY TCP6 2001:db8::1 ::1 1 443\r\n".to_vec(), origin_headers("2001:db8::1", "https", 443)),
        (b"PROXY UNKNOWN\r\n".to_vec(), origin_headers("127.0.0.1", "http", 80)),
        (
            v2_header(0x21, 0x11, &[&addresses, &[0, 1, 0, 81], b"\xea\0\x01x"]),
            origin_headers("192.0.2.1", "http", 81),
        ),
        (
            v2_header(0x21, 0x21, &[&ipv6, &ipv6, &[0, 1, 0, 81], b"\x20\0\x05\x01\0\0\0\0"]),
            origin_headers("2001:db8::1", "https", 81),
        ),
        (v2_header(0x20, 0x11, &[&addresses, &[0, 1, 0, 81]]), origin_headers("127.0.0.1", "http", 80)),
    ] {
        let whole = [&header[..], GET].concat();
        for size in [whole.len(), 1] {
            let response = exchange(&test_proxy, &whole.chunks(size).collect::<Vec<_>>()).await;
            assert!(expected.iter().all(|header| response.contains(header)), "{header:?}: {response}");
        }
    }
}

#[tokio::test]
async fn proxy_protocol_client_cannot_forge_headers() {
    let test_proxy = proxy_trusting("127.0.0.1, 192.0.2.7", true, true, &[]).await;
    for (source, expected) in [("192.0.2.1", "192.0.2.1"), ("192.0.2.7", "192.0.2.9")] {
        let request =
            format!("PROXY TCP4 {source} 192.0.2.2 1 80|GET / HTTP/1.0|X-Forwarded-For: 192.0.2.9||");
        assert!(test_proxy.exchange_raw(&request).await.contains(&origin_headers(expected, "http", 80)[0]));
    }
}

#[tokio::test]
async fn bad_proxy_protocol_header_closes_the_connection() {
    let test_proxy = proxy_trusting("127.0.0.1", false, true, &[]).await;
    for (header, expected) in [
        (Vec::new(), "sent no PROXY"),
        (b"PROXY TCP4 ::1 ::1 1 80\r\n".to_vec(), "malformed"),
        (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 65536\r\n".to_vec(), "malformed"),
        (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 80\n".to_vec(), "malformed"),
        ([&b"PROXY UNKNOWN"[..], &[b' '; 100]].concat(), "too long"),
        (v2_header(0x21, 0x11, &[&[1; 11]]), "malformed"),
        (v2_header(0x21, 0x11, &[&[1; 12], b"\x20\0\x05"]), "malformed"),
        (v2_header(0x31, 0x11, &[&[1; 12]]), "malformed"),
        ([V2_SIGNATURE, b"\x21\x11\xff\xff"].concat(), "too long"),
    ] {
        assert_eq!(exchange(&test_proxy, &[&header, GET]).await, "", "{header:?}");
        let error = parse(&[&header, GET].concat()).unwrap_err();
        assert!(error.to_string().contains(expected), "{header:?}: {error}");
    }

    let mut slow_client = test_proxy.send("PROXY TCP4").await;
    assert!(exchange(&test_proxy, &[V1_HEADER, GET]).await.contains("200 OK"));
    assert!(
        tokio::time::timeout(std::time::Duration::from_secs(30), slow_client.read_u8())
            .await
            .unwrap()
            .is_err()
    );
}

#[tokio::test]
async fn shedding_uses_the_proxy_protocol_address() {
    let test_proxy = proxy_trusting("127.0.0.1", false, true, &[]).await;
    let mut streams = Vec::new();
    for client in 0..16 {
        let source = if client == 0 { "198.51.100.1".into() } else { format!("2001:db8:1::{client}") };
        let header =
            if client == 0 { format!("TCP4 {source} {source}") } else { format!("TCP6 {source} ::1") };
        let mut stream = test_proxy.send(&format!("PROXY {header} 1 80|GET / HTTP/1.1|Host: a||")).await;
        stream.read_u8().await.unwrap();
        streams.push(stream);
    }

    assert!(exchange(&test_proxy, &[V1_HEADER, GET]).await.contains("200 OK"));
    let mut rest = String::new();
    streams[0].write_all(GET).await.unwrap();
    streams[0].read_to_string(&mut rest).await.unwrap();
    assert!(rest.contains("HTTP/1.1 200 OK"), "the oldest connection belongs to a light client: {rest}");
}
