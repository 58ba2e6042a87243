//! The HTTP proxy for image pulls. It listens in the outside namespace and connects from the machine's own
//! network, through the user's proxy if one is set.

use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::time::Duration;

use base64::Engine;
use http::Uri;

use super::error::{ClusterError, io_error};
use super::forward::{self, Forward};
use crate::testbed::OUTSIDE_ADDRESS;

pub const PORT: u16 = 3128;
/// The name by which nodes reach a registry on the machine's loopback interface.
const LOOPBACK_ALIAS: &str = "host.skein.internal";
const MAX_HEAD_BYTES: usize = 32 * 1024;
const TIMEOUT: Duration = Duration::from_secs(15);

/// The agents' variables, as NAME=VALUE.
pub fn environment() -> Vec<String> {
    let proxy = |name| format!("{name}=http://{OUTSIDE_ADDRESS}:{PORT}");
    vec![proxy("HTTPS_PROXY"), proxy("HTTP_PROXY"), format!("NO_PROXY={OUTSIDE_ADDRESS}/24")]
}

/// The user's own proxy.
struct Upstream {
    host: String,
    port: u16,
    /// A header line, or nothing.
    authorization: String,
}

struct Proxy {
    https: Option<Upstream>,
    http: Option<Upstream>,
    exceptions: String,
}

pub fn serve(listener: TcpListener) -> Result<Forward, ClusterError> {
    let start_error = io_error("start the proxy for image pulls");
    let https = upstream("HTTPS_PROXY").map_err(&start_error)?;
    let http = upstream("HTTP_PROXY").map_err(&start_error)?;
    let proxy = Proxy { https, http, exceptions: variable("NO_PROXY") };
    let serve = move |mut client: TcpStream| match proxy.open(&mut client) {
        Ok(server) => forward::relay(client.into(), server.into()),
        Err(error) => {
            let _ = write!(client, "HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\n\r\n{error}\n");
        }
    };

    Forward::tcp(listener, serve).map_err(start_error)
}

fn variable(name: &str) -> String {
    let value = std::env::var(name).ok().filter(|value| !value.is_empty());
    value.or_else(|| std::env::var(name.to_lowercase()).ok()).unwrap_or_default()
}

fn upstream(name: &str) -> io::Result<Option<Upstream>> {
    let value = variable(name);
    if value.is_empty() {
        return Ok(None);
    }

    let invalid = || io::Error::other(format!("{name} must look like http://[USER:PASSWORD@]HOST:PORT"));
    let uri = value.parse::<Uri>().ok().filter(|uri| uri.scheme_str().is_none_or(|scheme| scheme == "http"));
    let authority = uri.as_ref().and_then(Uri::authority).ok_or_else(invalid)?;
    let authorization = authority.as_str().rsplit_once('@').map(|(user, _)| {
        let encoded = base64::engine::general_purpose::STANDARD.encode(percent_decode(user));
        format!("Proxy-Authorization: Basic {encoded}\r\n")
    });

    let host = authority.host().to_owned();
    let port = authority.port_u16().unwrap_or(80);

    Ok(Some(Upstream { host, port, authorization: authorization.unwrap_or_default() }))
}

fn percent_decode(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

impl Proxy {
    /// Reads a request's head and returns the connection that the rest is relayed to.
    fn open(&self, client: &mut TcpStream) -> io::Result<TcpStream> {
        let head = read_head(client)?;
        let invalid_request = || io::Error::other("invalid proxy request");
        let (request_line, headers) = head.split_once("\r\n").ok_or_else(invalid_request)?;
        let [method, target, version] = request_line.split(' ').collect::<Vec<_>>()[..] else {
            return Err(invalid_request());
        };

        let uri: Uri = target.parse().map_err(|_| invalid_request())?;
        let host = uri.host().ok_or_else(invalid_request)?;
        let port = uri.port_u16().unwrap_or(80);
        let is_tunnel = method == "CONNECT";
        let upstream = if is_tunnel { &self.https } else { &self.http };
        let is_direct = host == LOOPBACK_ALIAS || is_excepted(&self.exceptions, host);
        let upstream = if is_direct { None } else { upstream.as_ref() };

        let mut server = match upstream {
            Some(upstream) => connect(&upstream.host, upstream.port)?,
            None => connect(if host == LOOPBACK_ALIAS { "127.0.0.1" } else { host }, port)?,
        };
        if is_tunnel && upstream.is_none() {
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
            return Ok(server);
        }

        let path = if upstream.is_some() { target } else { uri.path_and_query().map_or("/", |p| p.as_str()) };
        let mut request = format!("{method} {path} {version}\r\n");
        request += upstream.map_or("", |upstream| &upstream.authorization);

        let is_hop_by_hop = |line: &str| {
            ["connection:", "proxy-"].iter().any(|prefix| line.to_lowercase().starts_with(prefix))
        };
        for line in headers.lines().filter(|line| !line.is_empty() && !is_hop_by_hop(line)) {
            request.extend([line, "\r\n"]);
        }

        // The client's next request may be for another server.
        request += if is_tunnel { "\r\n" } else { "Connection: close\r\n\r\n" };
        server.write_all(request.as_bytes())?;

        Ok(server)
    }
}

/// Reads byte by byte, so that nothing after the head is consumed.
fn read_head(client: &mut TcpStream) -> io::Result<String> {
    client.set_read_timeout(Some(TIMEOUT))?;
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == MAX_HEAD_BYTES {
            return Err(io::Error::other("the request's head is too long"));
        }

        client.read_exact(&mut byte)?;
        head.extend(byte);
    }

    client.set_read_timeout(None)?;
    String::from_utf8(head).map_err(io::Error::other)
}

fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let addresses = (host.trim_matches(['[', ']']), port).to_socket_addrs()?;
    let no_address = Err(io::Error::other(format!("{host} has no address that nodes may use")));
    let allowed_addresses = addresses.filter(|address| !is_link_local(address.ip()));
    allowed_addresses
        .fold(no_address, |result, address| result.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT)))
}

/// Cloud providers serve the machine's credentials on such addresses.
fn is_link_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// Whether a NO_PROXY list of domains, addresses and IPv4 ranges covers a host.
fn is_excepted(list: &str, host: &str) -> bool {
    let in_range = |entry: &str| {
        let bits = |text: &str| text.parse::<std::net::Ipv4Addr>().ok().map(u32::from);
        let (network, length) = entry.split_once('/')?;
        Some((bits(network)? ^ bits(host)?).leading_zeros() >= length.parse().ok()?)
    };

    list.split(',').map(|entry| entry.trim().trim_start_matches('.')).any(|entry| {
        entry == "*" || entry == host || host.ends_with(&format!(".{entry}")) || in_range(entry) == Some(true)
    })
}

#[cfg(test)]
mod tests {
    use super::{is_excepted, percent_decode};

    #[test]
    fn no_proxy_covers_subdomains_and_ranges() {
        let list = "example.com, .test,192.0.2.0/24";
        for host in ["example.com", "a.example.com", "a.test", "192.0.2.7"] {
            assert!(is_excepted(list, host), "{host}");
        }

        for host in ["badexample.com", "192.0.3.7"] {
            assert!(!is_excepted(list, host) && !is_excepted("", host), "{host}");
        }
    }

    #[test]
    fn credentials_are_percent_decoded() {
        assert_eq!(percent_decode("me:p%40ss%"), b"me:p@ss%");
    }
}
