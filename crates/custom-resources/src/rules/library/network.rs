//! URLs, IP addresses and CIDR ranges.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use ipnet::IpNet;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::standard::cannot_convert;
use crate::rules::function::Cost::{Fixed, Reads, Scan};
use crate::rules::function::{Function, function};
use crate::rules::value::{Entries, Error, Evaluated, Meter, Val, no_overload};
use crate::schema::formats::Url;

const STRING_TEST: &str = "(string) bool";
const URL_PART: &str = "URL.() string";
const IP_TEST: &str = "IP.() bool";

/// What `getEscapedPath` escapes, besides all non-ASCII bytes.
const ESCAPED_IN_PATHS: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

pub const FUNCTIONS: &[Function] = &[
    function("isURL", STRING_TEST, Reads, |args, _| Ok(Val::Bool(Url::parse(args[0].text()?).is_some()))),
    function("url", "(string) URL", Reads, |args, meter| {
        let text = args[0].text()?;
        meter.charge_items(4)?;
        Url::parse(text).map(|url| Val::Url(Rc::new(url))).ok_or_else(|| cannot_convert("a URL"))
    }),
    function("getScheme", URL_PART, Reads, |args, meter| Val::string(&url(&args[0])?.scheme, meter)),
    function("getHost", URL_PART, Reads, |args, meter| Val::string(&url(&args[0])?.host, meter)),
    function("getHostname", URL_PART, Reads, |args, meter| {
        Val::string(url(&args[0])?.host_and_port().0, meter)
    }),
    function("getPort", URL_PART, Reads, |args, meter| Val::string(url(&args[0])?.host_and_port().1, meter)),
    function("getEscapedPath", URL_PART, Reads, |args, meter| {
        Val::string(&escape(&url(&args[0])?.path), meter)
    }),
    function("getQuery", "URL.() map<list<string>>", Reads, query),
    function("isIP", STRING_TEST, Scan, |args, _| Ok(Val::Bool(parse_ip(args[0].text()?).is_some()))),
    function("ip", "(string) IP | CIDR.() IP", Scan, |args, _| match &args[0] {
        Val::Cidr(network) => Ok(Val::Ip(network.addr())),
        other => ip(other).map(Val::Ip),
    }),
    function("ip.isCanonical", STRING_TEST, Scan, |args, _| {
        Ok(Val::Bool(ip(&args[0])?.to_string() == args[0].text()?))
    }),
    function("family", "IP.() int", Fixed, |args, _| {
        Ok(Val::Int(if ip(&args[0])?.is_ipv4() { 4 } else { 6 }))
    }),
    function("isUnspecified", IP_TEST, Fixed, |args, _| Ok(Val::Bool(ip(&args[0])?.is_unspecified()))),
    function("isLoopback", IP_TEST, Fixed, |args, _| Ok(Val::Bool(ip(&args[0])?.is_loopback()))),
    function("isLinkLocalUnicast", IP_TEST, Fixed, |args, _| Ok(Val::Bool(is_link_local(ip(&args[0])?)))),
    function("isLinkLocalMulticast", IP_TEST, Fixed, |args, _| {
        // 224.0.0.0/24, or IPv6 multicast with the link-local scope.
        Ok(Val::Bool(match ip(&args[0])? {
            IpAddr::V4(address) => address.octets()[..3] == [224, 0, 0],
            IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
        }))
    }),
    function("isGlobalUnicast", IP_TEST, Fixed, |args, _| {
        let address = ip(&args[0])?;
        let is_special = address.is_unspecified() || address.is_loopback() || address.is_multicast();
        Ok(Val::Bool(!is_special && !is_link_local(address) && address != Ipv4Addr::BROADCAST))
    }),
    function("isCIDR", STRING_TEST, Scan, |args, _| Ok(Val::Bool(parse_cidr(args[0].text()?).is_some()))),
    function("cidr", "(string) CIDR", Scan, |args, _| cidr(&args[0]).map(Val::Cidr)),
    function("containsIP", "CIDR.(IP) bool | CIDR.(string) bool", Reads, |args, _| {
        Ok(Val::Bool(cidr(&args[0])?.contains(&ip(&args[1])?)))
    }),
    function("containsCIDR", "CIDR.(CIDR) bool | CIDR.(string) bool", Reads, |args, _| {
        Ok(Val::Bool(cidr(&args[0])?.contains(&cidr(&args[1])?)))
    }),
    function("masked", "CIDR.() CIDR", Fixed, |args, _| Ok(Val::Cidr(cidr(&args[0])?.trunc()))),
    function("prefixLength", "CIDR.() int", Fixed, |args, _| {
        Ok(Val::Int(cidr(&args[0])?.prefix_len().into()))
    }),
];

fn url<'v>(value: &'v Val) -> Result<&'v Url, Error> {
    if let Val::Url(url) = value { Ok(url) } else { Err(no_overload()) }
}

fn escape(path: &str) -> String {
    utf8_percent_encode(path, ESCAPED_IN_PATHS).to_string()
}

/// Decodes a query's name or value. Returns `None` if it has a malformed escape, which `percent_decode_str` would keep.
fn unescape(text: &str) -> Option<String> {
    let starts_with_hex =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    if !text.split('%').skip(1).all(starts_with_hex) {
        return None;
    }

    Some(percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned())
}

fn query<'a>(args: &[Val<'a>], meter: &Meter) -> Evaluated<'a> {
    let mut values = BTreeMap::<String, Vec<Evaluated>>::new();
    meter.charge_items(20)?;

    for pair in url(&args[0])?.query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
        meter.charge_items(8)?;
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if let Some((name, value)) = unescape(name).zip(unescape(value)) {
            values.entry(name).or_default().push(Val::string(&value, meter));
        }
    }

    let entries = values.into_iter().map(|(name, values)| {
        let name = Val::string(&name, meter)?;
        Ok((name.key(meter)?, (name, Val::list(values, meter)?)))
    });

    Ok(Val::Map(Rc::new(entries.collect::<Result<Entries, Error>>()?)))
}

/// An IPv4 address written as an IPv6 address is not allowed.
fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok().filter(|address: &IpAddr| address.to_canonical() == *address)
}

fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, length_text) = text.split_once('/')?;
    let length = length_text.parse().ok().filter(|length: &u8| length.to_string() == length_text)?;
    IpNet::new(parse_ip(address)?, length).ok()
}

fn ip(value: &Val) -> Result<IpAddr, Error> {
    match value {
        Val::Ip(address) => Ok(*address),
        other => other.text().and_then(|text| parse_ip(text).ok_or_else(|| cannot_convert("an IP address"))),
    }
}

fn cidr(value: &Val) -> Result<IpNet, Error> {
    match value {
        Val::Cidr(network) => Ok(*network),
        other => other.text().and_then(|text| parse_cidr(text).ok_or_else(|| cannot_convert("a CIDR range"))),
    }
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}
