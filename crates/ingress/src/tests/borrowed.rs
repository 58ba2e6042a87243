//! Paths that are lent to another namespace.

use api::ingress::loans::{self, BORROWED_HOSTS, LEND_PATHS};

use super::*;

fn borrower(annotations: &[(&str, &str)], rules: &[&str]) -> Object {
    let mut borrower = ingress(annotations, rules);
    borrower.0["metadata"]["namespace"] = json!("login");
    borrower.set_annotation(BORROWED_HOSTS, "a.test");
    borrower
}

/// The borrower is the older Ingress. Also returns its problems.
fn compile(borrower: &Object, lent: &str) -> (Routes, String) {
    let mut lender = ingress(&[], &["a.test Prefix /app", "a.test Prefix /sso/own"]);
    lender.set_annotation(LEND_PATHS, lent);

    let mut routes = Routes::default();
    for object in [borrower, &lender] {
        assert_eq!(add_ingress(&mut routes, object), "");
    }

    let headers = Object(json!({"data": {"Strict-Transport-Security": "max-age=0"}}));
    let problems =
        ingresses::add_borrowed(&mut routes, borrower, &loans::granted(&lender), &mut |_, _, _| {
            Ok(headers.clone())
        });
    (routes, problems.concat())
}

fn owner<'a>(routes: &'a Routes, host: &str, path: &str) -> &'a str {
    routes.find(host, path).map_or("", |route| &route.owner)
}

#[test]
fn borrower_gets_only_the_lent_path_while_it_is_lent() {
    let rules = [
        "a.test ImplementationSpecific /sso",
        "a.test ImplementationSpecific /sso/|/app",
        "a.test Prefix /sso/own",
        "a.test Prefix /other",
        "b.test Prefix /",
    ];
    let borrower = borrower(&[("use-regex", "true")], &rules);

    let (routes, problems) = compile(&borrower, "login=/sso");
    let owners = ["/sso/start", "/sso/own", "/app", "/ssox", "/SSO", "/other"]
        .map(|path| owner(&routes, "a.test", path));
    assert_eq!(owners, ["login/web", "shop/web", "shop/web", "", "", ""]);
    assert!(problems.contains("/sso/own already belongs to Ingress shop/web"), "{problems}");

    let (routes, _) = compile(&borrower, "");
    assert_eq!(["a.test", "b.test"].map(|host| owner(&routes, host, "/sso")), ["", "login/web"]);
}

#[test]
fn borrower_sets_nothing_for_the_whole_host() {
    let mut borrower =
        borrower(&[("use-regex", "true"), ("custom-headers", "headers")], &["a.test Prefix /sso"]);
    borrower.0["spec"]["tls"] = json!([{"hosts": ["a.test"], "secretName": "missing"}]);
    borrower.0["spec"]["defaultBackend"] = json!({"service": {"name": "all", "port": {"number": 80}}});

    let (routes, _) = compile(&borrower, "login=/sso");
    assert!(
        routes.ingress_certificates.is_empty() && routes.defaults.is_empty() && routes.regex_hosts.is_empty()
    );

    let mut headers = HeaderMap::new();
    headers.insert("service-worker-allowed", "/".parse().unwrap());
    let handler = routes.find("a.test", "/sso").unwrap().handler.as_ref().unwrap();
    handler.settings.headers.response.apply(&mut headers);
    assert!(headers.is_empty(), "{headers:?}");
}

#[test]
fn borrower_sends_no_subrequest_to_the_owner() {
    let borrower = borrower(&[("auth-url", "https://$host/app")], &["a.test Prefix /sso"]);
    let (routes, problems) = compile(&borrower, "login=/sso");

    assert!(problems.contains("instead of $host"), "{problems}");
    assert!(routes.find("a.test", "/sso").unwrap().handler.is_err());
}
