//! Determines where a request comes from. Only trusted proxies can report an origin other than their own.

use std::net::{IpAddr, SocketAddr};

use api::gateway::is_standard_port;
use api::ingress::proxies::TrustedProxies;
use hyper::header::{HeaderMap, HeaderValue};

use crate::filters::Scheme;
use crate::port::Port;
use crate::proxy_protocol::Header;
use crate::target;

/// The client's address, and how it connected to the first proxy.
#[derive(Clone)]
pub struct Origin {
    pub address: IpAddr,
    /// `address` as a header value.
    pub address_text: HeaderValue,
    pub is_https: bool,
    port: Option<u16>,
    /// The host and port that the client requested, if a trusted proxy reports them.
    pub authority: Option<HeaderValue>,
}

impl Origin {
    pub fn of_connection(peer: IpAddr, port: Port, header: Option<Header>) -> Origin {
        let address = header.map_or(peer, |header| header.source);
        // Most load balancers that terminate TLS reveal it only by the port.
        let is_offloaded = header.is_some_and(|header| header.has_tls || header.destination_port == 443);
        let own_port = Some(port.number).filter(|number| !is_standard_port(*number));

        Origin {
            address,
            address_text: address_header(address),
            is_https: port.has_tls || is_offloaded,
            port: header.map(|header| header.destination_port).or(own_port),
            authority: None,
        }
    }

    /// The origin of a request on this connection, if its `X-Forwarded-*` headers are trusted.
    pub fn forwarded(&self, headers: &HeaderMap, proxies: &TrustedProxies) -> Option<Origin> {
        if !proxies.use_forwarded_headers || !proxies.ranges.contains(self.address) {
            return None;
        }

        let entries = |name: &'static str| {
            let lines = headers.get_all(name).into_iter();
            lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
        };

        // Each proxy appends its peer. Everything to the left of the last untrusted address may be forged.
        let mut address = self.address;
        for hop in entries("x-forwarded-for").rev().map_while(parse_hop) {
            address = hop;
            if !proxies.ranges.contains(hop) {
                break;
            }
        }

        let first_entry = |name| entries(name).next().and_then(|entry| std::str::from_utf8(entry).ok());
        let is_https = match first_entry("x-forwarded-proto").map(str::to_ascii_lowercase).as_deref() {
            Some("https" | "wss") => true,
            Some("http" | "ws") => false,
            _ => self.is_https,
        };

        let port = first_entry("x-forwarded-port").and_then(|port| port.parse().ok());
        let authority = first_entry("x-forwarded-host").filter(|host| !host.is_empty());
        // The connection's port applies only to the connection's scheme.
        let connection_port = if is_https == self.is_https { self.port } else { None };

        Some(Origin {
            address,
            address_text: address_header(address),
            is_https,
            port: port.or(connection_port),
            authority: authority.and_then(|host| host.parse().ok()).filter(target::is_authority),
        })
    }

    pub fn scheme(&self) -> Scheme {
        if self.is_https { Scheme::Https } else { Scheme::Http }
    }

    pub fn port(&self) -> HeaderValue {
        let default = || HeaderValue::from_static(if self.is_https { "443" } else { "80" });
        self.port.map_or_else(default, HeaderValue::from)
    }
}

/// An entry of `X-Forwarded-For`. Some proxies add the port.
fn parse_hop(entry: &[u8]) -> Option<IpAddr> {
    let entry = std::str::from_utf8(entry).ok()?;
    let address = entry.parse().or_else(|_| entry.parse::<SocketAddr>().map(|socket| socket.ip()));
    address.ok().map(|address| address.to_canonical())
}

fn address_header(address: IpAddr) -> HeaderValue {
    address.to_string().parse().unwrap_or(HeaderValue::from_static("-"))
}
