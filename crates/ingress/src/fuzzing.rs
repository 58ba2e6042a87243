//! Fuzz targets for PROXY protocol headers and HTTP framing: no input may cause a panic, and the result does not
//! depend on how the input is split.

mod requests;
mod routes;

use api::manifest::fuzzing::Target;

use crate::acme::dns;
use crate::framing::{Framing, MAX_HEAD_BYTES};
use crate::proxy_protocol::{Parsed, V2_SIGNATURE, parse};

pub const TARGETS: &[Target] = &[
    ("proxy-protocol", header_seeds, check_header),
    ("http-framing", request_seeds, check_framing),
    ("ingress-annotations", routes::annotation_seeds, routes::check_annotations),
    ("lent-paths", routes::loan_seeds, routes::check_loans),
    ("gateway-rule", routes::rule_seeds, routes::check_rule),
    ("ingress-request", requests::seeds, requests::check),
    ("dns-response", dns::fuzzing::seeds, dns::fuzzing::check),
];

fn request_seeds() -> Vec<Vec<u8>> {
    vec![
        b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc\r\nGET / HTTP/1.1\r\n\r\n".into(),
        b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\na;x=y\r\n0123456789\r\n0\r\nA: b\r\n\r\n"
            .into(),
    ]
}

fn check_framing(bytes: &[u8]) -> Result<bool, String> {
    // Where an overlong line is cut off does depend on the reads.
    let bytes = &bytes[..bytes.len().min(MAX_HEAD_BYTES)];
    let valid_length = Framing::default().consume(bytes);

    for size in [1, 2, 7] {
        let mut framing = Framing::default();
        if bytes.chunks(size).map(|part| framing.consume(part)).sum::<usize>() != valid_length {
            return Err(format!("the framing differs in reads of {size} bytes"));
        }
    }

    Ok(valid_length == bytes.len())
}

fn header_seeds() -> Vec<Vec<u8>> {
    vec![
        b"PROXY TCP4 192.0.2.1 192.0.2.2 1 443\r\nGET".into(),
        b"PROXY TCP6 2001:db8::1 ::1 1 80\r\n".into(),
        b"PROXY UNKNOWN\r\n".into(),
        [V2_SIGNATURE, b"\x20\0\0\0"].concat(),
        [V2_SIGNATURE, b"\x21\x11\0\x14", &[1; 12], b"\x20\0\x05\x01\0\0\0\0"].concat(),
        [V2_SIGNATURE, b"\x21\x21\0\x24", &[1; 36]].concat(),
    ]
}

fn check_header(bytes: &[u8]) -> Result<bool, String> {
    let Ok(Parsed::Complete(header, length)) = parse(bytes) else { return Ok(false) };
    let is_consistent = parse(&bytes[..length]) == Ok(Parsed::Complete(header, length))
        && (0..length).all(|end| parse(&bytes[..end]) == Ok(Parsed::Incomplete));
    if is_consistent { Ok(true) } else { Err("a header depends on how it is split".into()) }
}
