//! Text with nginx's variables, as the annotations of forward authentication contain it.

use hyper::http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::origin::Origin;

const NOT_IN_PARAMETERS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// A client can make each of them 64 KiB long.
const MAX_VARIABLES: usize = 32;

#[derive(Clone, Copy, PartialEq)]
enum Variable {
    Host,
    Authority,
    Scheme,
    Method,
    RequestUri,
    EscapedRequestUri,
    Path,
    Query,
    ClientAddress,
}

const VARIABLES: [(&str, Variable); 15] = [
    ("host", Variable::Host),
    ("http_host", Variable::Authority),
    ("best_http_host", Variable::Authority),
    ("http_x_forwarded_host", Variable::Authority),
    ("scheme", Variable::Scheme),
    ("pass_access_scheme", Variable::Scheme),
    ("http_x_forwarded_proto", Variable::Scheme),
    ("request_method", Variable::Method),
    ("request_uri", Variable::RequestUri),
    ("escaped_request_uri", Variable::EscapedRequestUri),
    ("uri", Variable::Path),
    ("args", Variable::Query),
    ("query_string", Variable::Query),
    ("remote_addr", Variable::ClientAddress),
    ("proxy_add_x_forwarded_for", Variable::ClientAddress),
];

#[derive(Clone, PartialEq)]
enum Part {
    Text(String),
    Variable(Variable),
}

#[derive(Clone, PartialEq)]
pub struct Template(Vec<Part>);

/// The request that the variables describe.
pub struct Values<'a> {
    pub head: &'a Parts,
    pub origin: &'a Origin,
    pub host: &'a str,
    /// The host and port that the client requested.
    pub authority: &'a str,
}

pub fn check_variable_count(text: &str) -> Result<(), String> {
    if text.matches('$').count() > MAX_VARIABLES {
        return Err(format!("it has more than {MAX_VARIABLES} variables: remove some"));
    }

    Ok(())
}

impl Template {
    pub fn parse(text: &str) -> Result<Template, String> {
        if !text.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') {
            return Err("it must be one line of ASCII characters".into());
        }
        check_variable_count(text)?;

        let mut pieces = text.split('$');
        let mut parts = vec![Part::Text(pieces.next().unwrap_or("").into())];
        for piece in pieces {
            let name_end =
                piece.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(piece.len());
            let in_braces = piece.strip_prefix('{').and_then(|piece| piece.split_once('}'));
            let (name, rest) = in_braces.unwrap_or_else(|| piece.split_at(name_end));

            let Some((_, variable)) = VARIABLES.iter().find(|(known_name, _)| *known_name == name) else {
                let known_names = VARIABLES.map(|(known_name, _)| known_name).join(", $");
                return Err(format!("the variable ${name} is not supported: use ${known_names}"));
            };
            parts.extend([Part::Variable(*variable), Part::Text(rest.into())]);
        }

        Ok(Template(parts))
    }

    /// The text before the first variable.
    pub fn literal_start(&self) -> &str {
        match self.0.first() {
            Some(Part::Text(text)) => text,
            _ => "",
        }
    }

    /// The start of the text, as far as it is the same for all HTTPS requests to a host.
    pub fn start_for_host(&self, host: &str) -> String {
        let known_parts = self.0.iter().map_while(|part| match part {
            Part::Text(text) => Some(text.as_str()),
            Part::Variable(Variable::Host | Variable::Authority) => Some(host),
            Part::Variable(Variable::Scheme) => Some("https"),
            Part::Variable(_) => None,
        });

        known_parts.collect()
    }

    pub fn expand(&self, values: &Values<'_>) -> String {
        let uri = &values.head.uri;
        let request_uri = uri.path_and_query().map_or("/", |target| target.as_str());

        let mut result = String::new();
        for part in &self.0 {
            match part {
                Part::Text(text) => result += text,
                Part::Variable(Variable::Host) => result += values.host,
                Part::Variable(Variable::Authority) => result += values.authority,
                Part::Variable(Variable::Scheme) => result += values.origin.scheme().as_str(),
                Part::Variable(Variable::Method) => result += values.head.method.as_str(),
                Part::Variable(Variable::RequestUri) => result += request_uri,
                Part::Variable(Variable::EscapedRequestUri) => {
                    result.extend(utf8_percent_encode(request_uri, NOT_IN_PARAMETERS))
                }
                Part::Variable(Variable::Path) => result += uri.path(),
                Part::Variable(Variable::Query) => result += uri.query().unwrap_or(""),
                Part::Variable(Variable::ClientAddress) => result += &values.origin.address.to_string(),
            }
        }

        result
    }
}
