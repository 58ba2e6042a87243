//! Tests of canary Ingresses and of `custom-headers`.

use super::site::{assert_contains, ingress_to, serve_ingresses};
use super::*;

fn canary(service: &str, annotations: &[(&str, &str)]) -> Object {
    ingress_to(service, "a.test", "/", &[&[("canary", "true")], annotations].concat())
}

async fn with_canary(annotations: &[(&str, &str)]) -> TestProxy {
    serve_ingresses(&[ingress_to("main", "a.test", "/", &[]), canary("next", annotations)]).await
}

#[tokio::test]
async fn canary_gets_its_weight() {
    for (weight, total, expected) in
        [("0", "100", 0..=0), ("25", "", 9..=11), ("5", "10", 19..=21), ("100", "", 40..=40)]
    {
        let site = with_canary(&[("canary-weight", weight), ("canary-weight-total", total)]).await;

        let mut count = 0;
        for _ in 0..40 {
            count += u32::from(site.outcome("a.test/", "").await == "next");
        }

        assert!(expected.contains(&count), "{weight} of {total}: {count}");
    }
}

#[tokio::test]
async fn header_precedes_cookie_and_weight() {
    let header = ("canary-by-header", "X-Beta");
    let cookie = ("canary-by-cookie", "beta");
    let all = ("canary-weight", "100");

    for (annotations, headers, expected) in [
        (&[header, cookie][..], "X-Beta: always|Cookie: beta=never|", "next"),
        (&[header, cookie, all], "X-Beta: never|Cookie: beta=always|", "main"),
        (&[header, cookie], "X-Beta: other|Cookie: a=1; beta=always|", "next"),
        (&[cookie, all], "Cookie: beta=never|", "main"),
        (&[cookie], "Cookie: beta2=always|", "main"),
        (&[header, ("canary-by-header-value", "v2")], "X-Beta: v2|", "next"),
        (&[header, ("canary-by-header-value", "v2")], "X-Beta: always|", "main"),
        (&[header, ("canary-by-header-pattern", "v[2-9]")], "X-Beta: av3|", "next"),
    ] {
        assert_eq!(with_canary(annotations).await.outcome("a.test/", headers).await, expected, "{headers}");
    }
}

#[tokio::test]
async fn canary_is_protected_like_its_main_ingress() {
    let all = ("canary-weight", "100");
    let main = ingress_to("main", "a.test", "/", &[("auth-url", "http://login/")]);

    let site = serve_ingresses(&[main.clone(), canary("next", &[all])]).await;
    assert_eq!(site.outcome("a.test/", "").await, "401");
    assert_eq!(site.outcome("a.test/", "Cookie: s=200|").await, "next");

    let site = serve_ingresses(&[main, canary("none", &[all])]).await;
    assert_eq!(site.outcome("a.test/", "Cookie: s=200|").await, "main");
}

#[test]
fn unusable_canary_gets_no_requests() {
    let mut foreign = canary("next", &[]);
    foreign.0["metadata"]["namespace"] = json!("other");

    for (canary, expected) in [
        (foreign, "needs a main Ingress in namespace other"),
        (ingress_to("next", "a.test", "/x", &[("canary", "true")]), "needs a main Ingress"),
        (ingress_to("next", "b.test", "/", &[("canary-weight", "5")]), "is no canary"),
        (canary("next", &[("canary-weight", "half")]), "expected a whole number"),
        (canary("next", &[("allowlist-source-range", "192.0.2.1")]), "allowlist-source-range differs"),
    ] {
        let mut routes = Routes::default();
        add_ingress(&mut routes, &ingress_to("main", "a.test", "/", &[]));
        let problems = add_ingress(&mut routes, &canary);

        assert!(problems.contains(expected), "{problems}");
        assert!(routes.find("a.test", "/x").unwrap().handler.as_ref().unwrap().canary.is_none());
    }
}

#[tokio::test]
async fn custom_headers_are_optional() {
    let site = serve_ingresses(&[ingress_to("app", "a.test", "/", &[("custom-headers", "headers")])]).await;
    assert_contains(&site.get("a.test/", "").await, &["X-Extra: from a ConfigMap"]);

    let mut routes = Routes::default();
    let problems = add_ingress(&mut routes, &ingress(&[("custom-headers", "missing")], &[" Prefix /"]));
    assert!(
        problems.contains("has no effect") && routes.find("", "/").unwrap().handler.is_ok(),
        "{problems}"
    );
}

#[test]
fn weight_above_the_total_gets_a_warning() {
    let problems = |weight| ingresses::problems_of(canary("next", &[("canary-weight", weight)])).concat();

    assert_eq!(problems("100"), "");
    assert_contains(&problems("150"), &["150 exceeds the total of 100"]);
}

#[test]
fn canary_flag_ignores_case() {
    for (value, is_canary) in [("True", true), ("False", false)] {
        let object = ingress_to("next", "a.test", "/", &[("canary", value)]);

        assert_eq!(api::ingress::is_canary(&object), is_canary);
        assert_eq!(ingresses::problems_of(object).concat(), "");
    }
}
