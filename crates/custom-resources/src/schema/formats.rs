//! The values of `format` that Kubernetes validates, and parsers for those that rules see as typed values.

use std::net::{IpAddr, Ipv6Addr};

use api::names::{self, NameForm};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use jiff::Timestamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Byte,
    Date,
    DateTime,
    Duration,
    /// An index into [`PLAIN_FORMATS`].
    Plain(u8),
}

type Accepts = fn(&str) -> bool;

/// The formats that rules see as strings.
const PLAIN_FORMATS: &[(&str, Accepts)] = &[
    ("bsonobjectid", |text| is_hex(text, 24)),
    ("uri", |text| Url::parse(text).is_some()),
    ("email", is_email),
    ("hostname", is_hostname),
    ("ipv4", |text| text.contains('.') && lenient_ip(text).is_some()),
    ("ipv6", |text| text.parse::<Ipv6Addr>().is_ok()),
    ("cidr", is_cidr),
    ("mac", is_mac),
    ("uuid", |text| uuid_digits(text).is_some()),
    ("uuid3", |text| uuid_digits(text).is_some_and(|digits| digits[12] == b'3')),
    ("uuid4", |text| is_uuid_of_version(text, b'4')),
    ("uuid5", |text| is_uuid_of_version(text, b'5')),
    ("isbn", |text| is_isbn10(text) || is_isbn13(text)),
    ("isbn10", is_isbn10),
    ("isbn13", is_isbn13),
    ("creditcard", is_card_number),
    ("ssn", |text| has_shape(&text.replace(' ', "-"), "000-00-0000")),
    ("hexcolor", |text| [3, 6].iter().any(|length| is_hex(text.strip_prefix('#').unwrap_or(text), *length))),
    ("rgbcolor", is_rgb_color),
    ("k8s-short-name", names::is_label),
    ("k8s-long-name", |text| names::problem(NameForm::Subdomain, text).is_none()),
];

impl Format {
    /// `None` for a format that is not validated. Dashes in the name are insignificant.
    pub fn named(name: &str) -> Option<Format> {
        let plain_formats = (0..PLAIN_FORMATS.len() as u8).map(Format::Plain);
        let mut formats =
            [Format::Byte, Format::Date, Format::DateTime, Format::Duration].into_iter().chain(plain_formats);
        let letters = |name| str::bytes(name).filter(|byte| *byte != b'-');
        formats.find(|format| letters(format.name()).eq(letters(name)))
    }

    pub fn name(self) -> &'static str {
        match self {
            Format::Byte => "byte",
            Format::Date => "date",
            Format::DateTime => "date-time",
            Format::Duration => "duration",
            Format::Plain(index) => PLAIN_FORMATS[usize::from(index)].0,
        }
    }

    pub fn accepts(self, text: &str) -> bool {
        match self {
            Format::Byte => !text.is_empty() && STANDARD.decode(text).is_ok(),
            Format::Date => date(text).is_some(),
            Format::DateTime => is_date_time(text),
            Format::Duration => duration(text).is_some(),
            Format::Plain(index) => PLAIN_FORMATS[usize::from(index)].1(text),
        }
    }
}

pub fn bytes(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).or_else(|_| URL_SAFE.decode(text)).ok()
}

/// Whether `text` is `shape` with any digit in place of each `0`.
fn has_shape(text: &str, shape: &str) -> bool {
    let fits = |(byte, wanted): (u8, u8)| if wanted == b'0' { byte.is_ascii_digit() } else { byte == wanted };
    text.len() == shape.len() && text.bytes().zip(shape.bytes()).all(fits)
}

pub fn date(text: &str) -> Option<Timestamp> {
    if !has_shape(text, "0000-00-00") {
        return None;
    }
    format!("{text}T00:00:00Z").parse().ok()
}

fn is_date_time(text: &str) -> bool {
    let Some((day, rest)) = text.split_once(['T', 't']) else { return false };
    let Some((time, rest)) = rest.split_at_checked(8) else { return false };

    let fraction = rest.strip_prefix('.').filter(|digits| digits.starts_with(|c: char| c.is_ascii_digit()));
    let zone = fraction.map_or(rest, |digits| digits.trim_start_matches(|c: char| c.is_ascii_digit()));
    has_shape(day, "0000-00-00")
        && day.parse::<jiff::civil::Date>().is_ok()
        && has_shape(time, "00:00:00")
        && (&time[..2] < "24" && &time[3..5] < "60" && &time[6..] < "60")
        && (matches!(zone, "Z" | "z") || has_shape(zone, "+00:00") || has_shape(zone, "-00:00"))
}

/// An RFC 3339 time.
pub fn date_time(text: &str) -> Option<Timestamp> {
    if is_date_time(text) { text.parse().ok() } else { None }
}

pub const SECOND: i64 = 1_000_000_000;

/// A duration as Go writes it (`1h30m`, `-1.5s`), in nanoseconds.
pub fn go_duration(text: &str) -> Option<i64> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" || rest.is_empty() {
        return (rest == "0").then_some(0);
    }

    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = 0_i64;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let unit;
        (unit, rest) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));

        let scale = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1000,
            "ms" => 1_000_000,
            "s" => SECOND,
            "m" => 60 * SECOND,
            "h" => 3600 * SECOND,
            _ => return None,
        };

        number.parse::<f64>().ok()?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let whole = format!("0{whole}").parse::<i64>().ok()?.checked_mul(scale)?;
        let fraction = format!("0.{fraction}").parse::<f64>().ok()? * scale as f64;
        total = total.checked_add(whole)?.checked_add(fraction.round() as i64)?;
    }

    Some(if text.starts_with('-') { -total } else { total })
}

/// The format `duration`, which also has days, weeks and unit names (`3 days`).
pub fn duration(text: &str) -> Option<i64> {
    const UNITS: [(&[&str], &str, i64); 8] = [
        (&["ns"], "nano", 1),
        (&["us", "µs"], "micro", 1000),
        (&["ms"], "milli", 1_000_000),
        (&["s"], "sec", SECOND),
        (&["m"], "min", 60 * SECOND),
        (&["h", "hr"], "hour", 3600 * SECOND),
        (&["d"], "day", 86_400 * SECOND),
        (&["w", "wk"], "week", 604_800 * SECOND),
    ];

    if let Some(nanoseconds) = go_duration(text) {
        return Some(nanoseconds);
    }

    let mut rest = text;
    let mut total = None::<i64>;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let after = rest[start..].trim_start_matches(|c: char| c.is_ascii_digit());
        let count: i64 = rest[start..rest.len() - after.len()].parse().ok()?;
        let after = after.trim_start();
        rest = after.trim_start_matches(char::is_alphabetic);

        let unit = after[..after.len() - rest.len()].to_lowercase();
        let unit_entry =
            UNITS.iter().find(|(short, long, _)| short.contains(&&*unit) || unit.starts_with(long));
        if let Some((.., scale)) = unit_entry {
            total = Some(total.unwrap_or(0).checked_add(count.checked_mul(*scale)?)?);
        }
    }

    total
}

/// An absolute URL or an absolute path.
#[derive(Debug, Default, PartialEq)]
pub struct Url {
    pub scheme: String,
    /// With the port.
    pub host: String,
    pub path: String,
    pub query: String,
}

impl Url {
    pub fn parse(text: &str) -> Option<Url> {
        let is_scheme = |name: &str| {
            name.starts_with(|c: char| c.is_ascii_alphabetic())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
        };
        let (scheme, rest) = text.split_once(':').filter(|(name, _)| is_scheme(name)).unwrap_or(("", text));

        if text.bytes().any(|byte| byte.is_ascii_control()) || scheme.is_empty() && !rest.starts_with('/') {
            return None;
        }

        let rest = rest.split('#').next()?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
            None => ("", if rest.starts_with('/') { rest } else { "" }),
        };
        let host = authority.rsplit('@').next()?;
        let url =
            Url { scheme: scheme.to_lowercase(), host: host.into(), path: path.into(), query: query.into() };

        let is_escape = |after: &str| after.get(..2).is_some_and(|digits| is_hex(digits, 2));
        let is_valid = !authority.contains([' ', '\\', '^', '`', '{', '|', '}'])
            && host.starts_with('[') == host.contains(']')
            && url.host_and_port().1.bytes().all(|byte| byte.is_ascii_digit())
            && rest.split('%').skip(1).all(is_escape);

        is_valid.then_some(url)
    }

    pub fn host_and_port(&self) -> (&str, &str) {
        let split = self.host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
        let (name, port) = split.unwrap_or((&self.host, ""));
        (name.trim_start_matches('[').trim_end_matches(']'), port)
    }
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// `user@host` or `Name <user@host>`.
fn is_email(text: &str) -> bool {
    let bracketed = text.trim().strip_suffix('>').and_then(|rest| rest.rsplit_once('<'));
    let Some((user, host)) = bracketed.map_or(text.trim(), |(_, address)| address).rsplit_once('@') else {
        return false;
    };

    let is_plain = |c: char| !c.is_control() && !" ()<>[]:;@\\,\"".contains(c);
    let is_atoms = |part: &str| part.split('.').all(|atom| !atom.is_empty() && atom.chars().all(is_plain));
    (is_atoms(user) || user.len() > 2 && user.starts_with('"') && user.ends_with('"')) && is_atoms(host)
}

fn is_hostname(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(|c| c.is_alphanumeric() || c == '-')
    };

    let is_top_level = |label: &str| label.len() >= 2 && label.chars().all(char::is_alphabetic);
    text.len() <= 255
        && text.split('.').all(is_label)
        && text.rsplit_once('.').is_none_or(|(_, last)| is_top_level(last))
}

/// Allows leading zeros in IPv4 addresses.
fn lenient_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| {
        let octets = text.splitn(5, '.').map(|octet| octet.parse().ok().filter(|_| !octet.starts_with('+')));
        <[u8; 4]>::try_from(octets.collect::<Option<Vec<u8>>>()?).ok().map(IpAddr::from)
    })
}

fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else { return false };
    if length.starts_with('+') {
        return false;
    }

    let Some(address) = lenient_ip(address) else { return false };
    length.parse().is_ok_and(|length: u8| length <= if address.is_ipv4() { 32 } else { 128 })
}

fn is_mac(text: &str) -> bool {
    // Addresses of 6, 8 or 20 bytes, in groups of two or four digits.
    [(':', 2), ('-', 2), ('.', 4)].into_iter().any(|(separator, digits)| {
        text.split(separator).all(|group| is_hex(group, digits))
            && [12, 16, 40].contains(&(text.split(separator).count() * digits))
    })
}

fn uuid_digits(text: &str) -> Option<Vec<u8>> {
    let mut rest = text;
    let mut digits = Vec::new();
    for length in [8, 4, 4, 4, 12] {
        let after_dash = if length == 8 { rest } else { rest.strip_prefix('-').unwrap_or(rest) };
        let group;
        (group, rest) = after_dash.split_at_checked(length).filter(|(group, _)| is_hex(group, length))?;
        digits.extend(group.to_ascii_lowercase().bytes());
    }

    rest.is_empty().then_some(digits)
}

fn is_uuid_of_version(text: &str, version: u8) -> bool {
    // Digit 12 is the version, and digit 16 the variant.
    uuid_digits(text).is_some_and(|digits| digits[12] == version && b"89ab".contains(&digits[16]))
}

/// The digits of a number that may contain spaces and dashes. `X` is ten.
fn digits(text: &str) -> Vec<u32> {
    let value = |c: char| if c == 'X' { Some(10) } else { c.to_digit(10) };
    text.chars()
        .filter(|c| !matches!(c, ' ' | '-'))
        .take(20)
        .map(value)
        .collect::<Option<_>>()
        .unwrap_or_default()
}

fn is_isbn10(text: &str) -> bool {
    let digits = digits(text);
    let sum: u32 = digits.iter().zip(1..).map(|(digit, weight)| digit * weight).sum();
    digits.len() == 10 && !digits[..9].contains(&10) && sum.is_multiple_of(11)
}

fn is_isbn13(text: &str) -> bool {
    let digits = digits(text);
    let sum: u32 = digits.iter().zip([1, 3].iter().cycle()).map(|(digit, weight)| digit * weight).sum();
    digits.len() == 13 && !digits.contains(&10) && sum.is_multiple_of(10)
}

/// Checks the length and the Luhn sum.
fn is_card_number(text: &str) -> bool {
    let digits = digits(text);
    let weighted = digits.iter().rev().zip([1, 2].iter().cycle()).map(|(digit, weight)| digit * weight);
    let sum: u32 = weighted.map(|product| product / 10 + product % 10).sum();
    (13..=16).contains(&digits.len()) && !digits.contains(&10) && sum.is_multiple_of(10)
}

fn is_rgb_color(text: &str) -> bool {
    let is_part =
        |part: &str| part.trim().parse::<u8>().is_ok_and(|number| number.to_string() == part.trim());
    let parts = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')'));
    parts.is_some_and(|parts| parts.split(',').count() == 3 && parts.split(',').all(is_part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_accepts_its_own_values() {
        for (name, good, bad) in [
            ("byte", "aGk=", "aGk"),
            ("date", "2024-02-29", "2023-02-29"),
            ("date-time", "2024-02-29T10:00:00.5+01:00", "2024-02-29T10:00Z"),
            ("datetime", "9999-12-31T23:59:59Z", "2024-02-29T10:00:0é"),
            ("duration", "1h30.5m", "soon"),
            ("duration", "3 days", "3"),
            ("uri", "https://[::1]:80/a%20b?c#d", "example.com/a"),
            ("uri", "/path", "http://a:b/"),
            ("email", "A B <a.b@c.test>", "a b@c.test"),
            ("hostname", "a-1.example", "a_b.example"),
            ("ipv4", "010.0.0.1", "::1"),
            ("ipv6", "::1", "1.2.3.4"),
            ("cidr", "10.0.0.1/8", "10.0.0.0/33"),
            ("mac", "00:00:5e:00:53:01", "00:00:5e:00:53"),
            ("uuid4", "123e4567-e89b-42d3-a456-426614174000", "123e4567-e89b-12d3-a456-426614174000"),
            ("isbn", "0-306-40615-2", "978-0-306-40615-8"),
            ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
            ("rgbcolor", "rgb(0, 10,255)", "rgb(0,10,256)"),
            ("k8s-short-name", "a-b", "a.b"),
        ] {
            let format = Format::named(name).unwrap();
            assert!(format.accepts(good) && !format.accepts(bad), "{name}");
        }

        assert_eq!(Format::named("password"), None);
    }
}
