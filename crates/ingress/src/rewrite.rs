//! Expands a `rewrite-target` as nginx's `rewrite` directive does.

use hyper::Uri;
use hyper::header::HeaderValue;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use regex::Regex;

use crate::target::{self, canonical};

const NOT_IN_PATHS: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'<').add(b'>').add(b'?').add(b'`');
const VARIABLES: [&str; 8] =
    ["args", "host", "http_host", "is_args", "query_string", "request_uri", "scheme", "uri"];

/// The request data that a target's variables can refer to.
pub struct Request<'a> {
    pub uri: &'a Uri,
    pub authority: &'a HeaderValue,
    pub scheme: &'a str,
}

#[derive(Debug, PartialEq)]
pub enum Rewritten {
    Forward(Uri),
    Redirect(HeaderValue),
}

/// Returns `None` if the result is not a valid URL, or would traverse to a parent directory.
pub fn apply(target: &str, pattern: Option<&Regex>, request: &Request<'_>) -> Option<Rewritten> {
    let uri = request.uri;
    let query = request.uri.query().unwrap_or("");

    // Groups keep the client's encoding, unless only the decoded path matches.
    let mut path = uri.path().to_owned();
    let decoded_path = canonical(uri.path())?;
    while path.contains("//") {
        path = path.replace("//", "/");
    }

    let raw_groups = pattern.and_then(|pattern| pattern.captures(&path));
    let is_raw = raw_groups.is_some();
    let groups = raw_groups.or_else(|| pattern?.captures(&decoded_path));
    let expand_group = |name: &str, is_in_query: bool| {
        let capture = groups.as_ref().and_then(|groups| match name.parse() {
            Ok(number) => groups.get(number),
            Err(_) => groups.name(name),
        });
        let text = capture.map_or("", |capture| capture.as_str());
        let text = if is_raw { text.into() } else { utf8_percent_encode(text, NOT_IN_PATHS).to_string() };
        let is_escaped = is_in_query && path.contains(['%', '+']);
        if is_escaped { text.replace('&', "%26").replace('+', "%2B") } else { text }
    };

    // A final question mark discards the request's query.
    let mut keeps_query = !target.ends_with('?');
    let mut result = String::new();
    for (text, name) in split_target(target.strip_suffix('?').unwrap_or(target)) {
        match name {
            None => result += text,
            Some(name) if is_group(name, pattern) => result += &expand_group(name, result.contains('?')),
            Some("args" | "query_string") => result += query,
            Some("host") => result += &target::host(request.authority),
            Some("http_host") => result += request.authority.to_str().ok()?,
            Some("is_args") => result += if query.is_empty() { "" } else { "?" },
            Some("request_uri") => {
                result += uri.path_and_query()?.as_str();
                keeps_query = false;
            }
            Some("scheme") => result += request.scheme,
            Some("uri") => result += &path,
            Some(_) => result += text,
        }
    }

    let (mut result, fragment) = match result.split_at(result.find('#').unwrap_or(result.len())) {
        (url, fragment) if keeps_query && !query.is_empty() => {
            ([url, if url.contains('?') { "&" } else { "?" }, query].concat(), fragment)
        }
        (url, fragment) => (url.to_owned(), fragment),
    };

    if ["http://", "https://", "$scheme", "${scheme}"].iter().any(|start| target.starts_with(start)) {
        canonical(result.parse::<Uri>().ok()?.path())?;
        result += fragment;
        return result.parse().ok().map(Rewritten::Redirect);
    }

    let uri: Uri = format!("/{}", result.trim_start_matches('/')).parse().ok()?;
    canonical(uri.path()).is_some().then_some(Rewritten::Forward(uri))
}

/// The first variable that [`apply`] cannot expand, and leaves as it is.
pub fn unknown_variable<'a>(target: &'a str, pattern: Option<&Regex>) -> Option<&'a str> {
    let is_unknown = |name: &str| !is_group(name, pattern) && !VARIABLES.contains(&name);
    split_target(target).find(|(_, name)| name.is_some_and(is_unknown)).map(|(text, _)| text)
}

fn is_group(name: &str, pattern: Option<&Regex>) -> bool {
    name.parse::<u8>().is_ok()
        || pattern.is_some_and(|pattern| pattern.capture_names().any(|group| group == Some(name)))
}

/// Splits a target into literal text, and variables with their names: `$1`, `$name` or `${name}`.
fn split_target(mut rest: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    std::iter::from_fn(move || {
        let (length, name) = match rest.as_bytes() {
            [] => return None,
            [b'$', b'0'..=b'9', ..] => (2, Some(&rest[1..2])),
            [b'$', b'{', ..] => rest.find('}').map_or((2, None), |end| (end + 1, Some(&rest[2..end]))),
            [b'$', after @ ..] => {
                let end = 1 + after
                    .iter()
                    .take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_')
                    .count();
                (end, Some(&rest[1..end]).filter(|name| !name.is_empty()))
            }
            _ => (rest.find('$').unwrap_or(rest.len()), None),
        };

        let text;
        (text, rest) = rest.split_at(length);
        Some((text, name))
    })
}
