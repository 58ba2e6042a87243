//! Which backend gets a request, and what the filters do to it.

use super::*;
use crate::review::review;
use crate::tests::site::{self, assert_contains, ingress_to};

async fn serve(objects: &mut Objects, port: u16, specs: &[Value]) -> TestProxy {
    let mut routes = Routes::default();
    for spec in specs {
        objects.plan(Resource::HttpRoute, "shop", spec.clone()).add_to(&mut routes);
    }

    site::start(routes, Port { number: port, has_tls: false }).await
}

pub async fn serve_rules(rules: Value) -> TestProxy {
    serve(&mut Objects::with_listeners(json!([http_listener("web", "")])), 80, &[json!({"rules": rules})])
        .await
}

async fn assert_outcomes(site: &TestProxy, cases: &[(&str, &str, &str)]) {
    for (request, headers, expected) in cases {
        assert_eq!(site.outcome(request, headers).await, *expected, "{request} {headers}");
    }
}

#[tokio::test]
async fn most_specific_match_wins() {
    let header = json!({"name": "Version", "value": "2"});
    let site = serve_rules(json!([
        rule("root", json!([])),
        rule("second-root", prefix("/")),
        rule("query", json!([{"queryParams": [{"name": "q", "value": "a b"}]}])),
        rule("header", json!([{"headers": [header]}])),
        rule(
            "headers",
            json!([{"headers": [header, {"name": "X", "type": "RegularExpression", "value": "[0-9]+"}]}])
        ),
        rule("method", json!([{"method": "DELETE"}])),
        rule("prefix", prefix("/v1/")),
        rule(
            "exact",
            json!([{"path": {"type": "Exact", "value": "/v1"}}, {"path": {"type": "Exact", "value": "/e"}}])
        ),
        rule("pattern", json!([{"path": {"type": "RegularExpression", "value": "/u/[0-9]+"}}])),
    ]))
    .await;

    let cases = [
        ("a.test/", "", "root"),
        ("a.test/?q=a+b&q=c", "", "query"),
        ("a.test/?q=c&q=a+b", "", "root"),
        ("a.test/?q=a%20b", "version: 2|", "header"),
        ("a.test/", "Version: 2|X: 12|", "headers"),
        ("a.test/", "Version: 2|X: 12a|", "header"),
        ("DELETE a.test/", "Version: 2|X: 1|", "method"),
        ("DELETE a.test/v1/a", "", "prefix"),
        ("a.test/v1/", "", "prefix"),
        ("a.test/v1", "", "exact"),
        ("a.test/e", "", "exact"),
        ("a.test/v12", "", "root"),
        ("a.test/V1", "", "root"),
        ("a.test/u/7", "", "pattern"),
        ("a.test/u/7/a", "", "root"),
    ];
    assert_outcomes(&site, &cases).await;
}

#[tokio::test]
async fn request_goes_to_its_most_specific_listener_only() {
    let mut objects = Objects::with_listeners(json!([
        http_listener("all", ""),
        http_listener("wild", "*.test"),
        http_listener("admin", "admin.test"),
        {"name": "extra", "protocol": "HTTP", "port": 8080},
    ]));
    let on = |section: &str, hostnames: &[&str], service: &str, path: &str| json!({"parentRefs": [{"name": "g0", "sectionName": section}], "hostnames": hostnames, "rules": [rule(service, prefix(path))]});
    let specs = [
        on("all", &[], "all", "/"),
        on("wild", &["admin.test", "a.test", "a.other"], "named", "/"),
        on("wild", &["*.b.test"], "deeper", "/deep"),
        on("wild", &["a.b.test"], "exact", "/deep"),
        on("wild", &[], "wild", "/"),
        on("admin", &[], "admin", "/panel"),
        on("extra", &[], "extra", "/"),
    ];

    let cases = [
        ("a.other/", "", "all"),
        ("test/", "", "all"),
        ("A.test:80/", "", "named"),
        ("x.y.z.test/", "", "wild"),
        ("x.y.b.test/deep", "", "deeper"),
        ("a.b.test/deep", "", "exact"),
        ("x.y.b.test/", "", "wild"),
        ("admin.test/panel", "", "admin"),
        ("admin.test/", "", "404"),
    ];
    assert_outcomes(&serve(&mut objects, 80, &specs).await, &cases).await;

    let response = serve(&mut objects, 8080, &specs).await.get("admin.test:8080/", "").await;
    assert_contains(&response, &["extra: GET", r#""x-forwarded-port": "8080""#]);
    assert_eq!(serve(&mut objects, 443, &specs).await.outcome("a.test/", "").await, "404");
}

#[tokio::test]
async fn ingresses_and_routes_share_a_host() {
    let mut objects = Objects::with_listeners(json!([http_listener("web", "")]));
    let mut routes = Routes::default();
    add_ingress(&mut routes, &ingress_to("ingress", "a.test", "/", &[]));

    let spec = json!({"hostnames": ["a.test"], "rules": [rule("younger", prefix("/")), rule("route", prefix("/new"))]});
    objects.plan(Resource::HttpRoute, "shop", spec).add_to(&mut routes);

    let site = site::start(routes, Port::HTTP).await;
    assert_outcomes(&site, &[("a.test/", "", "ingress"), ("a.test/new", "", "route")]).await;
}

#[tokio::test]
async fn invalid_parts_fail_only_their_own_requests() {
    let site = serve_rules(json!([
        rule("root", prefix("/")),
        rule("absent", prefix("/absent")),
        rule("none", prefix("/unready")),
        {"matches": prefix("/empty")},
        {"matches": prefix("/foreign"), "backendRefs": [{"name": "web", "namespace": "other", "port": 80}]},
        {"matches": prefix("/filter"), "filters": [{"type": "ExtensionRef"}], "backendRefs": [backend("web")]},
        {"matches": prefix("/later"), "sessionPersistence": {}, "backendRefs": [backend("web")]},
        {"matches": prefix("/half"), "backendRefs": [backend("web"), backend("absent"), {"name": "off", "port": 80, "weight": 0}]},
        {"matches": prefix("/silent"), "timeouts": {"request": "50ms", "backendRequest": "0s"}, "backendRefs": [backend("web")]},
    ]))
    .await;

    for path in ["absent", "empty", "foreign", "filter", "later"] {
        assert_eq!(site.outcome(&format!("a.test/{path}"), "").await, "500", "{path}");
    }
    assert_outcomes(
        &site,
        &[("a.test/", "", "root"), ("a.test/unready", "", "503"), ("a.test/silent", "", "504")],
    )
    .await;

    let mut outcomes = Vec::new();
    for _ in 0..4 {
        outcomes.push(site.outcome("a.test/half", "").await);
    }
    outcomes.sort();
    assert_eq!(outcomes, ["500", "500", "web", "web"]);
}

#[tokio::test]
async fn filters_change_headers_and_urls() {
    let changes = json!({"set": [{"name": "A", "value": "set"}], "add": [{"name": "B", "value": "added"}], "remove": ["c"]});
    let own_filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "D", "value": "own"}]}});
    let site = serve_rules(json!([{
        "matches": prefix("/old"),
        "filters": [
            {"type": "RequestHeaderModifier", "requestHeaderModifier": changes},
            {"type": "ResponseHeaderModifier", "responseHeaderModifier": {"set": [{"name": "X-Backend", "value": "hidden"}]}},
            {"type": "URLRewrite", "urlRewrite": {"hostname": "inner", "path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/new"}}},
        ],
        "backendRefs": [{"name": "web", "port": 80, "filters": [own_filter]}],
    }]))
    .await;

    let response = site.get("a.test/old/a?b", "A: gone|B: kept|C: gone|").await;
    assert_contains(
        &response,
        &[
            "</new/a?b>",
            r#""host": "inner""#,
            r#""a": "set""#,
            r#""b": "kept", "b": "added""#,
            r#""d": "own""#,
            "X-Backend: hidden",
        ],
    );
    assert!(!response.contains("gone") && !response.contains("X-Backend: own"), "{response}");
}

#[tokio::test]
async fn redirect_derives_its_port() {
    for (listener_port, redirect, status, location) in [
        (80, json!({"hostname": "b.test"}), 302, "http://b.test/a?b"),
        (80, json!({"scheme": "https", "statusCode": 301}), 301, "https://a.test/a?b"),
        (80, json!({"scheme": "https", "port": 8443}), 302, "https://a.test:8443/a?b"),
        (8080, json!({"hostname": "b.test"}), 302, "http://b.test:8080/a?b"),
        (8080, json!({"scheme": "http"}), 302, "http://a.test/a?b"),
        (
            8080,
            json!({"port": 80, "path": {"type": "ReplaceFullPath", "replaceFullPath": "/c"}}),
            302,
            "http://a.test/c?b",
        ),
    ] {
        let mut objects =
            Objects::with_listeners(json!([{"name": "web", "protocol": "HTTP", "port": listener_port}]));
        let spec =
            json!({"rules": [{"filters": [{"type": "RequestRedirect", "requestRedirect": redirect}]}]});
        let response = serve(&mut objects, listener_port, &[spec]).await.get("a.test:1234/a?b", "").await;

        assert_contains(&response, &[&format!("HTTP/1.1 {status}"), &format!("Location: {location}\r")]);
    }
}

#[tokio::test]
async fn grpc_calls_match_by_service_method_and_header() {
    let mut objects = Objects::with_listeners(json!([http_listener("web", "")]));
    let rules = json!([
        rule("any", json!([])),
        rule("method", json!([{"method": {"method": "Get"}}])),
        rule("service", json!([{"method": {"service": "shop.Cart"}}])),
        rule("both", json!([{"method": {"service": "shop.Cart", "method": "Add"}}])),
        rule(
            "header",
            json!([{"method": {"service": "shop.Cart"}, "headers": [{"name": "v", "value": "2"}]}])
        ),
        rule("absent", json!([{"method": {"service": "shop.Old"}}])),
    ]);

    let mut routes = Routes::default();
    objects
        .plan(Resource::HttpRoute, "shop", json!({"rules": [rule("page", json!([]))]}))
        .add_to(&mut routes);
    objects.plan(Resource::GrpcRoute, "shop", json!({"rules": rules})).add_to(&mut routes);
    assert!(routes.service_port(1).protocol.unwrap().http2);

    let grpc = "Content-Type: application/grpc+proto|";
    let cases = [
        ("POST a.test/shop.Cart/Add", "", "page"),
        ("POST a.test/shop.Cart/Add", grpc, "both"),
        ("POST a.test/shop.Cart/Get", grpc, "service"),
        ("POST a.test/shop.Cart/Get", &format!("{grpc}V: 2|"), "header"),
        ("POST a.test/shop.Carts/Get", grpc, "method"),
        ("POST a.test/shop.Carts/GetAll", grpc, "any"),
        ("POST a.test/shop.Old/Get", grpc, "503"),
    ];
    assert_outcomes(&site::start(routes, Port::HTTP).await, &cases).await;
}

#[test]
fn listener_offers_the_certificate_for_the_requested_name() {
    let references = json!([{"name": "a.test"}, {"name": "b.test"}]);
    let objects = Objects::with_listeners(
        json!([{"name": "tls", "protocol": "HTTPS", "port": 8443, "tls": {"certificateRefs": references}}]),
    );

    let mut certificates = BTreeMap::new();
    let mut routes = Routes::default();
    let outcome = objects.gateways[0].listeners[0].add_certificates(
        &objects.gateways[0],
        &mut routes,
        &mut |_, _, name| {
            let pair = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            certificates.insert(name.to_owned(), pair.cert.der().clone());

            let [crt, key] =
                [pair.cert.pem(), pair.signing_key.serialize_pem()].map(|pem| STANDARD.encode(pem));
            Ok(Object(json!({"data": {"tls.crt": crt, "tls.key": key}})))
        },
    );
    assert_eq!(outcome, Ok(()));

    for (host, expected) in [("a.test", "a.test"), ("b.test", "b.test"), ("c.test", "a.test")] {
        assert_eq!(
            routes.certificate_for("", &Entrance::Shared, 8443, host).unwrap().cert[0],
            certificates[expected],
            "{host}"
        );
    }
    assert!(routes.certificate_for("", &Entrance::Shared, 443, "a.test").is_none());
}

#[tokio::test]
async fn access_control_wins_a_tie_and_other_bypasses_are_reported() {
    let mut objects = Objects::with_listeners(json!([http_listener("web", "")]));
    let rules = [rule("route", prefix("/")), rule("route", prefix("/api")), rule("route", prefix("/open"))];

    let mut routes = Routes::default();
    objects
        .plan(Resource::HttpRoute, "shop", json!({"hostnames": ["a.test"], "rules": rules}))
        .add_to(&mut routes);
    add_ingress(&mut routes, &ingress_to("private", "a.test", "/", &[("auth-url", "http://login/")]));
    add_ingress(&mut routes, &ingress_to("public", "a.test", "/open", &[]));

    let findings: Vec<String> = review(&routes)
        .iter()
        .map(|finding| format!("{} {}: {}", finding.owner, finding.reason, finding.message))
        .collect();
    assert_contains(
        &findings.join("\n"),
        &[
            "shop/route Shadowed: a.test/ goes to Ingress shop/private",
            "shop/public Shadowed: a.test/open goes to the older route shop/route",
            "shop/private Unprotected: Route shop/route takes requests for a.test/api",
            "shop/route Unprotected: Route shop/route takes requests for a.test/api",
        ],
    );

    let site = site::start(routes, Port::HTTP).await;
    assert_outcomes(
        &site,
        &[("a.test/", "", "401"), ("a.test/api", "", "route"), ("a.test/open", "", "route")],
    )
    .await;
}
