//! Tests of `rewrite-target` and `use-regex`. The expected URLs are those of nginx 1.22, except where noted.

use super::*;

#[tokio::test]
async fn targets_expand_as_in_nginx() {
    for (path, target, request, expected) in [
        ("/", "/", "/css/a.css?v=1", "</css/a.css?v=1>"),
        ("/app", "/app", "/app/x", "</app/x>"),
        ("/app", "/app", "/apple", "404 "),
        ("/app", "/", "/app/x?q=1", "</?q=1>"),
        ("/app", "/", "/APPle", "</>"),
        ("/app", "/", "/app?", "</>"),
        ("/api(/|$)(.*)", "/$2", "/api", "</>"),
        ("/api(/|$)(.*)", "/$2", "/api//a//b", "</a/b>"),
        ("/api(/|$)(.*)", "/$2", "/api/a;p=1/b%3F", "</a;p=1/b%3F>"),
        ("/s/(.*)", "/find?q=$1", "/s/a?p=2", "</find?q=a&p=2>"),
        ("/s/(.*)", "/find?q=$1", "/s/a+b&c", "</find?q=a%2Bb%26c>"),
        ("/s/(.*)", "/find?q=$1", "/s/a&b=c", "</find?q=a&b=c>"),
        ("/s/(.*)", "/find?q=$1?", "/s/a?p=2", "</find?q=a>"),
        ("/s/(.*)", "/$1?", "/s/a?p=2", "</a>"),
        ("/s/(.*)", "/$1$3x$10", "/s/a", "</axa0>"),
        ("/ä/(.*)", "/$1", "/%C3%A4/a%20b", "</a%20b>"),
        (r"/u/(?<user>\w+)", "/home/${user}x/$user", "/u/bob/z", "</home/bobx/bob>"),
        ("/v", "/w$uri", "/v/a%20b?x", "</w/v/a%20b?x>"),
        ("/v", "/w?old=$args&h=$host?", "/v?x=1", "</w?old=x=1&h=a.test>"),
        ("/r/(.*)", "https://b.test/$1?y", "/r/a?x", "Location: https://b.test/a?y&x\r"),
        ("/r", "$scheme://www.$host$request_uri?", "/r/a?x", "Location: http://www.a.test/r/a?x\r"),
        // nginx appends the query to the fragment.
        ("/r/(.*)", "https://b.test/$1#top", "/r/a?x", "Location: https://b.test/a?x#top\r"),
    ] {
        TestProxy::start(&[("rewrite-target", target)], path)
            .await
            .assert_response(&format!("GET {request}"), "|", expected)
            .await;
    }
}

#[test]
fn an_unknown_variable_is_reported() {
    let problems =
        add_ingress(&mut Routes::default(), &ingress(&[("rewrite-target", "/$geo/$1")], &[" Prefix /(.*)"]));
    assert!(problems.starts_with("$geo in rewrite-target"), "{problems}");
}

#[test]
fn one_regular_expression_enables_them_for_its_host() {
    let plain = ingress(&[], &["a.test Prefix /v[0-9]+", "a.test Prefix /a+b", "b.test Prefix /v[0-9]+"]);
    let regex = ingress(&[("use-regex", "true")], &["a.test Prefix /x", "a.test Exact /y"]);
    for order in [[&plain, &regex], [&regex, &plain]] {
        let mut routes = Routes::default();
        for ingress in order {
            assert_eq!(add_ingress(&mut routes, ingress), "");
        }

        for path in ["/v12", "/a+b", "/X1", "/y"] {
            assert!(routes.find("a.test", path).is_some(), "{path}");
        }

        assert!(routes.find("b.test", "/v12").is_none() && routes.find("a.test", "/y/z").is_none());
    }
}

#[test]
fn default_backend_is_rewritten_like_the_root_path() {
    for (target, rules, expected) in
        [("/", &[" Prefix /a"][..], None), ("/b", &[" Prefix /a"], Some("/b")), ("/b", &[], None)]
    {
        let mut routes = Routes::default();
        let mut ingress = ingress(&[("rewrite-target", target)], rules);
        ingress.0["spec"]["defaultBackend"] = json!({"service": {"name": "rest"}});
        add_ingress(&mut routes, &ingress);
        assert_eq!(routes.find("", "/x").unwrap().handler.as_ref().unwrap().rewrite.as_deref(), expected);
    }
}
