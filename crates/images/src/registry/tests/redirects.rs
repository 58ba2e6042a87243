//! Tests of a registry, `127.0.0.1:PORT`, that redirects to another one, `localhost:PORT`.

use super::services::{find, with_server};
use super::*;

/// The first registry takes the user's password, and the second an anonymous token. It has no `private` image.
fn respond(request: &str) -> Vec<u8> {
    let path = request.split(' ').nth(1).unwrap();
    let header = |name: &str| request.lines().find_map(|line| line.strip_prefix(name));
    let (host, port) = header("host: ").unwrap().split_once(':').unwrap();
    let authorization = header("authorization: ");

    let redirect = || http_response(&format!("307 There\r\nLocation: http://localhost:{port}{path}"), b"");
    if host == "127.0.0.1" {
        assert_ne!(authorization, Some("bearer second"));
        return match authorization {
            None if path.contains("guarded") => http_response("401 No\r\nWWW-Authenticate: Basic", b""),
            _ => redirect(),
        };
    }

    assert!(matches!(authorization, None | Some("bearer second")), "the second registry received {request}");
    if path.starts_with("/token") {
        return http_response("200 OK", br#"{"token": "second"}"#);
    }
    if authorization.is_some() && !path.contains("private") {
        return http_response("200 OK", &manifest());
    }
    http_response(&format!("401 No\r\nWWW-Authenticate: Bearer realm=\"http://localhost:{port}/token\""), b"")
}

#[test]
fn the_target_of_a_redirect_gets_one_anonymous_token_and_no_credentials() {
    for (name, has_login) in [("public:1", false), ("public:1", true), ("guarded:1", true)] {
        let mut token_requests = 0;
        let counting = |request: &str| {
            token_requests += usize::from(request.starts_with("get /token"));
            respond(request)
        };

        with_server(None, counting, async |port| {
            let keys = if has_login { credentials(port) } else { Vec::new() };
            let registry = client_for(port, name, &keys);
            for _ in 0..2 {
                registry.find(&[api::ARCHITECTURE.into()]).await.unwrap();
            }
        });
        assert_eq!(token_requests, 1, "{name}");
    }
}

#[test]
fn a_denial_after_a_redirect_names_the_other_server() {
    with_server(None, respond, async |port| {
        let error = find(client_for(port, "private:1", &credentials(port))).await.unwrap_err();
        assert!(error.contains(&format!("redirects to http://localhost:{port}")), "{error}");
    });
}

#[test]
fn a_login_is_not_sent_to_the_token_service_of_another_server() {
    with_server(None, respond, async |port| {
        let registry = format!("127.0.0.1:{port}");
        let result = Registry::check_login(&registry, "/nowhere".as_ref(), &credentials(port)[0]).await;
        assert!(matches!(result, Err(RegistryError::RedirectDenied { .. })), "{result:?}");
    });
}
