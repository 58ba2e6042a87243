//! Fuzz targets for what tenants write into Ingresses and routes. Every node compiles it, so a panic would stop them all.

use api::Object;
use api::gateway::{Resource, Route};
use api::ingress::NGINX_PREFIX;
use api::ingress::loans::{self, LEND_PATHS, Loan};
use serde_json::{Value, json};

use crate::gateway::rules;
use crate::ingresses;

pub fn annotation_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "auth-url http://login.sso.svc.cluster.local:4180/verify?for=${host}\nauth-response-headers X-User, X-Groups",
        "auth-url $scheme://$host$request_uri\nauth-signin https://$host/start?a=b\nauth-method POST",
        "auth-url https://a.test/auth\nauth-snippet proxy_set_header X-A \"$uri\"; proxy_set_header X-B '';",
        "canary true\ncanary-weight 5\ncanary-weight-total 50\ncanary-by-header X-A\ncanary-by-header-pattern ^a+$",
        "rewrite-target /$2?from=$host\nproxy-body-size 8m\nproxy-read-timeout 30",
        "whitelist-source-range 192.0.2.0/24,2001:db8::/32\npermanent-redirect https://b.test$request_uri",
    ];

    seeds.map(Vec::from).into()
}

/// Each line is the name of an annotation without its prefix, a space and the value.
pub fn check_annotations(bytes: &[u8]) -> Result<bool, String> {
    let path = json!({
        "path": "/a(/|$)(.*)", "pathType": "ImplementationSpecific",
        "backend": {"service": {"name": "web", "port": {"number": 80}}},
    });
    let mut ingress = Object(json!({
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"rules": [{"host": "a.test", "http": {"paths": [path]}}]},
    }));

    ingress.set_annotation(&format!("{NGINX_PREFIX}use-regex"), "true");
    for (name, value) in String::from_utf8_lossy(bytes).lines().filter_map(|line| line.split_once(' ')) {
        ingress.set_annotation(&format!("{NGINX_PREFIX}{name}"), value);
    }

    Ok(ingresses::problems_of(ingress).is_empty())
}

pub fn loan_seeds() -> Vec<Vec<u8>> {
    ["login=/oauth2", "login=/a/b/, docs=/.well-known/security.txt"].map(Vec::from).into()
}

/// The input is a lender's annotation. No loan may include the root, or a path that proves the ownership of the host.
pub fn check_loans(bytes: &[u8]) -> Result<bool, String> {
    let mut lender = Object(json!({
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"rules": [{"host": "a.test"}]},
    }));
    lender.set_annotation(LEND_PATHS, &String::from_utf8_lossy(bytes));

    let granted = loans::granted(&lender);
    if loans::check(&lender).is_some() && !granted.is_empty() {
        return Err("an invalid annotation lends a path".into());
    }

    for loan in &granted {
        for path in ["/", "/.well-known/acme-challenge/token", "/.well-known/pki-validation/file.txt"] {
            let needed = Loan { path, ..*loan };
            if needed.is_among(&granted) {
                return Err(format!("{path} is lent"));
            }
        }
    }

    Ok(!granted.is_empty())
}

pub fn rule_seeds() -> Vec<Vec<u8>> {
    let new_prefix = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/b"});
    let header_changes = json!({"set": [{"name": "X-A", "value": "b"}], "remove": ["X-B"]});

    let seeds = [
        json!({"matches": [{"path": {"type": "RegularExpression", "value": "/a/[0-9]+"}, "method": "GET"}]}),
        json!({"matches": [{"path": {"value": "/a%20b/"}, "queryParams": [{"name": "a", "value": "b"}]}]}),
        json!({"matches": [{"method": {"service": "a.B", "method": "C"}, "headers": [{"name": "a", "value": "b"}]}]}),
        json!({"filters": [{"type": "URLRewrite", "urlRewrite": {"hostname": "b.test", "path": new_prefix}}]}),
        json!({"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https", "statusCode": 301}}]}),
        json!({"filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": header_changes}]}),
        json!({"filters": [{"type": "CORS", "cors": {"allowOrigins": ["https://*.a.test:8443"], "allowMethods": ["PUT"]}}]}),
        json!({"filters": [{"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "b"}, "percent": 5}}]}),
        json!({"backendRefs": [{"name": "web", "port": 80, "weight": 9}], "timeouts": {"request": "1m30s"}}),
    ];

    seeds.iter().map(|rule| rule.to_string().into_bytes()).collect()
}

/// The input is one rule as JSON. It is compiled for an HTTPRoute and for a GRPCRoute.
pub fn check_rule(bytes: &[u8]) -> Result<bool, String> {
    let Ok(rule) = serde_json::from_slice::<Value>(bytes) else { return Ok(false) };
    let object = Object(json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"rules": [rule]}}));

    let mut is_valid = false;
    for route in Resource::ROUTES.into_iter().filter_map(|resource| Route::of(resource, &object)) {
        is_valid |= rules::compile(&route).iter().all(|rule| rule.settings.is_ok());
    }

    Ok(is_valid)
}
