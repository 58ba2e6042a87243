//! The CORS filter.

use super::routing::serve_rules;
use super::*;
use crate::tests::site::assert_contains;

async fn serve_cors(service: &str, cors: Value) -> TestProxy {
    serve_rules(json!([{"filters": [{"type": "CORS", "cors": cors}], "backendRefs": [backend(service)]}]))
        .await
}

#[tokio::test]
async fn only_listed_origins_are_allowed() {
    let site = serve_cors("web", json!({"allowOrigins": ["https://a.test:443", "https://*.b.test"]})).await;

    for (origin, is_allowed) in [
        ("https://a.test", true),
        ("https://x.y.b.test", true),
        ("http://a.test", false),
        ("https://a.test:8443", false),
        ("https://b.test", false),
        ("https://xb.test", false),
        ("https://c.test/.b.test", false),
        ("null", false),
    ] {
        for request in ["api.test/", "OPTIONS api.test/"] {
            let response =
                site.get(request, &format!("Origin: {origin}|Access-Control-Request-Method: PUT|")).await;

            assert_contains(&response, &["200 OK", "Vary: Origin"]);
            assert_eq!(response.contains(&format!("Allow-Origin: {origin}\r")), is_allowed, "{response}");
            assert_eq!(response.contains("X-Backend"), request == "api.test/", "{response}");
            assert!(!response.contains("Credentials"), "{response}");
        }
    }
}

#[tokio::test]
async fn wildcards_are_spelled_out_for_credentials() {
    let all = json!(["*"]);
    let cors = json!({"allowOrigins": all, "allowMethods": all, "allowHeaders": all, "exposeHeaders": all, "allowCredentials": true});
    let site = serve_cors("none", cors).await;

    let headers =
        "Origin: https://a.test|Access-Control-Request-Method: PUT|Access-Control-Request-Headers: x-a|";
    let preflight = site.get("OPTIONS api.test/", headers).await;
    assert_contains(&preflight, &["Methods: PUT", "Allow-Headers: x-a", "Credentials: true", "Max-Age: 5"]);

    let failure = site.get("api.test/", headers).await;
    assert_contains(&failure, &["503", "Allow-Origin: https://a.test", "Expose-Headers: content-type"]);
}
