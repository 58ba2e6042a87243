//! Parses the `WWW-Authenticate` challenge of a registry's 401 response.

use hyper::HeaderMap;
use hyper::header::WWW_AUTHENTICATE;

/// An authentication scheme that the registry accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Challenge {
    Basic,
    /// A token, obtained from `realm`.
    Bearer {
        realm: String,
        service: Option<String>,
        scope: Option<String>,
    },
}

/// Returns the first supported challenge of a response.
pub fn from_headers(headers: &HeaderMap) -> Option<Challenge> {
    headers.get_all(WWW_AUTHENTICATE).iter().find_map(|header| parse(header.to_str().ok()?))
}

/// Returns the first supported challenge in the header.
pub fn parse(header: &str) -> Option<Challenge> {
    let mut scheme = String::new();
    let mut parameters = Vec::new();
    for part in split_parameters(header) {
        let (new_scheme, rest) = match part.split_once(' ') {
            // "Bearer realm=…": a scheme before its first parameter.
            Some((word, rest)) if !word.contains('=') => (Some(word), rest.trim()),
            _ if !part.contains('=') => (Some(part), ""),
            _ => (None, part),
        };

        if let Some(next) = new_scheme {
            if let Some(supported_challenge) = challenge(&scheme, &parameters) {
                return Some(supported_challenge);
            }

            scheme = next.to_lowercase();
            parameters = Vec::new();
        }

        if let Some((name, value)) = rest.split_once('=') {
            parameters.push((name.trim().to_lowercase(), unquoted(value.trim())));
        }
    }

    challenge(&scheme, &parameters)
}

/// Splits at commas outside quotes.
fn split_parameters(header: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut from = 0;
    let mut quoted = false;
    let mut escaped = false;
    for (at, c) in header.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            ',' if !quoted => {
                parts.push(header[from..at].trim());
                from = at + 1;
            }
            _ => {}
        }
    }

    parts.push(header[from..].trim());
    parts.retain(|part| !part.is_empty());
    parts
}

fn unquoted(value: &str) -> String {
    let Some(inner) = value.strip_prefix('"').map(|rest| rest.strip_suffix('"').unwrap_or(rest)) else {
        return value.into();
    };

    let mut escaped = false;
    let unescaped = inner.chars().filter(|c| {
        escaped = *c == '\\' && !escaped;
        !escaped
    });

    unescaped.collect()
}

fn challenge(scheme: &str, parameters: &[(String, String)]) -> Option<Challenge> {
    let find = |wanted: &str| parameters.iter().find(|(name, _)| name == wanted).map(|(_, v)| v.clone());
    match scheme {
        "basic" => Some(Challenge::Basic),
        "bearer" => {
            Some(Challenge::Bearer { realm: find("realm")?, service: find("service"), scope: find("scope") })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenges_are_read_with_commas_in_their_values() {
        let bearer = |realm: &str, service: Option<&str>, scope: Option<&str>| {
            let service = service.map(String::from);
            let scope = scope.map(String::from);
            Some(Challenge::Bearer { realm: realm.into(), service, scope })
        };

        for (header, expected) in [
            (
                r#"Bearer realm="https://a/token",service="r.io",scope="repository:x/y:pull,push""#,
                bearer("https://a/token", Some("r.io"), Some("repository:x/y:pull,push")),
            ),
            ("bearer realm=http://a/t", bearer("http://a/t", None, None)),
            (r#"Bearer realm="a \"b\" \\c""#, bearer(r#"a "b" \c"#, None, None)),
            (r#"Basic realm="Registry, of ours""#, Some(Challenge::Basic)),
            (r#"Negotiate, Basic realm="x""#, Some(Challenge::Basic)),
            (r#"Digest realm="x", nonce="1", Bearer realm="y""#, bearer("y", None, None)),
            ("Bearer service=x", None),
            ("Negotiate", None),
            ("", None),
            ("\"", None),
        ] {
            assert_eq!(parse(header), expected, "{header}");
        }
    }
}
