//! Tests of forward authentication.

use super::site::{assert_contains, ingress_to, serve_ingresses};
use super::*;
use crate::review::review;

const LOGIN_URL: (&str, &str) = ("auth-url", "http://login.sso.svc.cluster.local/verify?for=$host");
const IDENTITY: (&str, &str) = ("auth-response-headers", "X-User, X-Groups,X-Asked");
const SIGNED_IN: &str = "Cookie: s=202|";

async fn protected(annotations: &[(&str, &str)]) -> TestProxy {
    serve_ingresses(&[ingress_to("app", "a.test", "/", annotations)]).await
}

#[tokio::test]
async fn only_a_success_admits() {
    let site = protected(&[LOGIN_URL]).await;
    for (answer, expected) in
        [(200, "app"), (204, "app"), (401, "401"), (403, "403"), (302, "500"), (404, "500"), (503, "500")]
    {
        assert_eq!(site.outcome("a.test/", &format!("Cookie: s={answer}|")).await, expected, "{answer}");
    }

    let rejection = site.get("a.test/", "").await;
    assert!(rejection.contains("Www-Authenticate: Bearer") && !rejection.contains("private"), "{rejection}");

    for url in ["http://down/", "http://none/", "https://$host/nowhere-but-here"] {
        assert_eq!(protected(&[("auth-url", url)]).await.outcome("a.test/", SIGNED_IN).await, "500", "{url}");
    }
}

#[tokio::test]
async fn client_cannot_forge_or_remove_identity_headers() {
    let site = protected(&[LOGIN_URL, IDENTITY]).await;
    let forged = "X-User: forged|X_User: forged|x.user: forged|X-Groups: forged|X-Original-URL: forged|\
        X-Forwarded-Uri: forged|X_Original_Method: forged|Connection: x-user, x-original-url|";
    let response = site.get("a.test/a?b", &format!("{SIGNED_IN}{forged}")).await;

    // The last of them is no identity header, and reaches only the backend.
    assert_eq!(response.matches("forged").count(), 1, "{response}");
    assert_contains(
        &response,
        &[r#""x-user": "ann""#, r#""x_original_method": "forged""#, "'x-original-url': 'http://a.test/a?b'"],
    );

    let trailer = "Trailer: X-Groups|Transfer-Encoding: chunked||1|x|0|X-Groups: forged|";
    let response = site.get("POST a.test/", &format!("{SIGNED_IN}{trailer}")).await;
    assert!(response.contains("app: POST") && !response.contains("forged"), "{response}");
}

#[tokio::test]
async fn server_is_told_about_the_request() {
    let site = protected(&[
        LOGIN_URL,
        IDENTITY,
        ("auth-method", "POST"),
        (
            "auth-snippet",
            "proxy_set_header X-Site \"$scheme $http_host\";\nproxy_set_header Content-Length \"\";",
        ),
        ("auth-proxy-set-headers", "shop/headers"),
    ])
    .await;

    let response = site.get("PUT a.test/a%20b?c", &format!("{SIGNED_IN}Content-Length: 2||")).await;
    assert_contains(
        &response,
        &[
            "login: POST </verify?for=a.test>",
            "'host': 'login.sso.svc.cluster.local'",
            "'x-forwarded-method': 'PUT'",
            "'x-forwarded-uri': '/a%20b?c'",
            "'x-forwarded-for': '127.0.0.1'",
            "'x-site': 'http a.test'",
            "'x-extra': 'from a ConfigMap'",
            r#""content-length": "2""#,
        ],
    );
    assert!(!response.contains("'content-length': '2'"), "{response}");
}

#[tokio::test]
async fn sign_in_leads_back_to_the_request() {
    for (sign_in, parameter, location) in [
        ("https://sso.test/start", "rd", "https://sso.test/start?rd=http://a.test%2Fa%3Fb%3D1%26c"),
        ("https://sso.test/?x=1", "next", "https://sso.test/?x=1&next=http://a.test%2Fa%3Fb%3D1%26c"),
        ("https://$host/start?rd=$escaped_request_uri", "rd", "https://a.test/start?rd=%2Fa%3Fb%3D1%26c"),
    ] {
        let site =
            protected(&[LOGIN_URL, ("auth-signin", sign_in), ("auth-signin-redirect-param", parameter)])
                .await;

        assert_contains(
            &site.get("a.test/a?b=1&c", "").await,
            &["302 Found", &format!("Location: {location}\r")],
        );
        assert_eq!(site.outcome("a.test/", "Cookie: s=403|").await, "403");
    }
}

#[tokio::test]
async fn renewed_cookies_reach_the_client() {
    for (always, path, is_set) in
        [("false", "/", true), ("false", "/broken", false), ("true", "/broken", true)]
    {
        let site = protected(&[LOGIN_URL, ("auth-always-set-cookie", always)]).await;
        let response = site.get(&format!("a.test{path}"), SIGNED_IN).await;

        assert_eq!(response.contains("Set-Cookie: s=renewed"), is_set, "{response}");
    }
}

#[tokio::test]
async fn own_host_is_routed_without_dns() {
    for url in ["https://$host/oauth2/auth", "$scheme://a.test/oauth2/auth"] {
        let app = ingress_to("app", "a.test", "/", &[("auth-url", url), IDENTITY]);
        let site = serve_ingresses(&[app, ingress_to("login", "a.test", "/oauth2", &[])]).await;

        assert_eq!(site.outcome("a.test/", "").await, "401");
        assert_contains(&site.get("a.test/", SIGNED_IN).await, &["login: GET </oauth2/auth>"]);
    }
}

#[tokio::test]
async fn client_cannot_choose_the_server_by_its_host() {
    let app = ingress_to("app", "", "/", &[("auth-url", "https://$host/oauth2/auth")]);
    let login = ingress_to("login", "", "/oauth2", &[]);
    let admits_anyone = ingress_to("rival", "rival.test", "/oauth2", &[]);
    let site = serve_ingresses(&[app, login, admits_anyone]).await;

    assert_eq!(site.outcome("rival.test/", "").await, "401");
}

#[tokio::test]
async fn external_server_must_be_within_reach() {
    for (host, expected) in [("login.test", "app"), ("denied.login.test", "500"), ("node.login.test", "500")]
    {
        let site = protected(&[("auth-url", &format!("http://{host}/"))]).await;
        assert_eq!(site.outcome("a.test/", SIGNED_IN).await, expected, "{host}");
    }

    let site = protected(&[LOGIN_URL]).await;
    let looping = format!("{SIGNED_IN}X-Skein-Auth-Subrequest: 1|");
    assert_contains(&site.get("a.test/", &looping).await, &["500 ", "needs authentication itself"]);
}

#[tokio::test]
async fn ignored_auth_url_stays_ignored() {
    let mut app = ingress_to("app", "a.test", "/", &[LOGIN_URL]);
    app.set_annotation(api::ingress::access::IGNORE, "nginx.ingress.kubernetes.io/auth-url");

    assert_eq!(serve_ingresses(&[app]).await.outcome("a.test/", "").await, "app");
}

#[tokio::test]
async fn headers_that_multiply_a_long_url_are_not_sent() {
    let snippet = format!("proxy_set_header A {};", "$uri".repeat(32)).repeat(8);
    let site = protected(&[LOGIN_URL, ("auth-snippet", &snippet)]).await;

    assert_eq!(site.outcome("a.test/", SIGNED_IN).await, "app");
    assert_eq!(site.outcome(&format!("a.test/{}", "a".repeat(2100)), SIGNED_IN).await, "500");
}

#[test]
fn unusable_settings_fail_closed() {
    let variables = format!("/{}", "$request_uri".repeat(33));
    let directives = "proxy_set_header A b;".repeat(257);
    let names: String = (0..257).map(|n| format!("h{n},")).collect();

    for (name, text, expected) in [
        ("auth-snippet", "proxy_pass_request_body on;", "only proxy_set_header"),
        ("auth-response-headers", "Content-Length", "cannot be changed"),
        ("auth-proxy-set-headers", "other/headers", "in another namespace"),
        ("auth-proxy-set-headers", "missing", "not found"),
        ("auth-signin", "https://sso.test/$geo", "$geo is not supported"),
        ("auth-signin", &variables, "more than 32 variables"),
        ("rewrite-target", &variables, "more than 32 variables"),
        ("permanent-redirect", &variables, "more than 32 variables"),
        ("auth-proxy-set-headers", "too-many", "more than 256 headers"),
        ("auth-snippet", &directives, "more than 256 headers"),
        ("auth-response-headers", &names, "more than 256 headers"),
    ] {
        let mut routes = Routes::default();
        let problems = add_ingress(&mut routes, &ingress(&[LOGIN_URL, (name, text)], &[" Prefix /"]));

        assert!(problems.contains(expected) && routes.find("", "/").unwrap().handler.is_err(), "{problems}");
    }

    let problems = ingresses::problems_of(ingress(&[IDENTITY], &[" Prefix /"])).concat();
    assert!(problems.contains("has no effect without auth-url"), "{problems}");
}

#[test]
fn auth_url_that_leads_to_its_own_ingress_is_reported() {
    let mut routes = Routes::default();
    add_ingress(
        &mut routes,
        &ingress_to("app", "a.test", "/", &[("auth-url", "https://$host/oauth2/auth?a=$uri")]),
    );
    assert_contains(&review(&routes)[0].message, &["serve https://a.test/oauth2/auth with"]);

    add_ingress(&mut routes, &ingress_to("login", "a.test", "/oauth2", &[]));
    assert_eq!(review(&routes), []);
}

#[test]
fn empty_auth_url_is_served_with_a_warning() {
    let mut routes = Routes::default();
    let problems = add_ingress(&mut routes, &ingress(&[("auth-url", "")], &[" Prefix /"]));

    assert!(problems.contains("auth-url is empty"), "{problems}");
    assert!(routes.find("", "/").unwrap().handler.is_ok());
}
