//! Decides whether a request comes from the console's own page, in a browser that has signed in.
//!
//! Other users of this machine and every website can reach a loopback port. Sessions use no cookie, because
//! browsers send the cookies of a host to all of its ports, including those forwarded to pods.

use std::collections::BTreeSet;

use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HOST, HeaderName, ORIGIN, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use hyper::http::uri::Authority;
use sha2::{Digest, Sha256};

/// A browser cannot set headers on a WebSocket, so it offers its token as a subprotocol with this prefix.
const TOKEN_PROTOCOL: &str = "skein.session.";

/// The unused login token, and the sessions for which earlier ones were exchanged.
pub struct Sessions {
    login: String,
    /// Digests, so that the time of a comparison reveals nothing about a token.
    sessions: BTreeSet<[u8; 32]>,
}

impl Sessions {
    pub fn new(login: String) -> Sessions {
        Sessions { login, sessions: BTreeSet::new() }
    }

    pub fn login_token(&self) -> &str {
        &self.login
    }

    /// Exchanges the request's login token for `session`, and replaces it with `next_login`.
    pub fn sign_in(&mut self, headers: &HeaderMap, session: &str, next_login: String) -> bool {
        let is_valid = token(headers).map(digest) == Some(digest(&self.login));
        if is_valid {
            self.login = next_login;
            self.sessions.insert(digest(session));
        }
        is_valid
    }

    pub fn is_signed_in(&self, headers: &HeaderMap) -> bool {
        token(headers).is_some_and(|token| self.sessions.contains(&digest(token)))
    }
}

fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

fn header(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

fn token(headers: &HeaderMap) -> Option<&str> {
    match header(headers, SEC_WEBSOCKET_PROTOCOL) {
        Some(protocols) => protocols.split(',').find_map(|name| name.trim().strip_prefix(TOKEN_PROTOCOL)),
        None => header(headers, AUTHORIZATION)?.strip_prefix("Bearer "),
    }
}

/// Rejects other host names (DNS rebinding) and other origins. Any port is accepted, for SSH tunnels.
pub fn check_origin(headers: &HeaderMap, is_get: bool) -> Result<(), &'static str> {
    let is_loopback = |host: &&str| {
        let authority = host.parse::<Authority>().ok().filter(|_| !host.contains('@'));
        authority.is_some_and(|authority| ["127.0.0.1", "localhost", "[::1]"].contains(&authority.host()))
    };
    let host = header(headers, HOST).filter(is_loopback);
    let host = host.ok_or("the console is served only as 127.0.0.1 or localhost")?;
    let is_same_origin = match headers.get(ORIGIN) {
        Some(origin) => origin.as_bytes() == format!("http://{host}").as_bytes(),
        // Browsers omit it only from a plain GET.
        None => is_get && !headers.contains_key(UPGRADE),
    };

    if is_same_origin { Ok(()) } else { Err("the request does not come from the console's page") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.split('|').filter_map(|line| line.split_once(": "));
        pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn only_the_consoles_own_origin_is_accepted() {
        for (lines, is_get, expected) in [
            ("host: 127.0.0.1:80", true, true),
            ("host: localhost:9|origin: http://localhost:9", false, true),
            ("host: localhost:9|origin: http://localhost:9|upgrade: websocket", true, true),
            ("host: localhost:9", false, false),
            ("host: localhost:9|upgrade: websocket", true, false),
            ("host: localhost:9|origin: http://localhost:8", true, false),
            ("host: localhost:9|origin: null", true, false),
            ("host: example.org:9|origin: http://example.org:9", true, false),
            ("host: localhost.example.org", true, false),
            ("host: example.org@localhost", true, false),
            ("", true, false),
        ] {
            assert_eq!(check_origin(&headers(lines), is_get).is_ok(), expected, "{lines}");
        }
    }

    #[test]
    fn a_login_token_works_once_and_is_not_a_session() {
        let bearer = |token| headers(&format!("authorization: Bearer {token}"));
        let mut sessions = Sessions::new("login".into());
        assert!(!sessions.is_signed_in(&bearer("login")));
        assert!(!sessions.sign_in(&bearer("wrong"), "a", "unused".into()));
        assert!(!sessions.sign_in(&headers(""), "a", "unused".into()));
        assert!(sessions.sign_in(&bearer("login"), "b", "next".into()));
        assert!(!sessions.sign_in(&bearer("login"), "c", "unused".into()));

        assert_eq!(sessions.login_token(), "next");
        assert_eq!(["a", "b", "c"].map(|token| sessions.is_signed_in(&bearer(token))), [false, true, false]);
        assert!(sessions.is_signed_in(&headers("sec-websocket-protocol: skein, skein.session.b")));
    }
}
