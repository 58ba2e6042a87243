//! Sign-in URLs, and the lent paths that serve them.

use api::ingress::loans::{BORROWED_HOSTS, LEND_PATHS};
use api::skein_v1::Health::{Degraded, Failing, Healthy, Unknown};
use serde_json::json;

use super::fixture::Cluster;

fn with_sign_in(url: &str) -> Cluster {
    let mut cluster = Cluster::site();
    cluster.object("Ingress/web").set_annotation("nginx.ingress.kubernetes.io/auth-url", "http://web/");
    cluster.object("Ingress/web").set_annotation("nginx.ingress.kubernetes.io/auth-signin", url);
    cluster
}

#[test]
fn sign_in_url_must_not_need_a_login() {
    for url in ["/sso/start", "$scheme://$host/sso/start?rd=$request_uri", "https://web.test/sso/start"] {
        with_sign_in(url).expect("Ingress/web", Degraded, "SignInNeedsLogin", "web.test/sso/start,");
    }

    for url in ["https://login.test?rm=$request_method", "https://web.test:9443/"] {
        assert_eq!(with_sign_in(url).diagnose("Ingress/web").health, Healthy, "{url}");
    }
}

#[test]
fn borrower_serves_the_sign_in_url_only_with_a_loan() {
    let borrower = "Ingress/login/sso";
    let mut cluster = with_sign_in("/sso/start");
    cluster.add(borrower, Cluster::site().object("Ingress/web").0.clone());
    cluster.set(borrower, "spec.rules.0.http.paths.0.path", json!("/sso"));
    cluster.object(borrower).set_annotation(BORROWED_HOSTS, "web.test");
    cluster.expect("Ingress/web", Degraded, "SignInNeedsLogin", LEND_PATHS);
    cluster.expect(borrower, Failing, "PathNotLent", "web.test/sso is not lent");

    cluster.object("Ingress/web").set_annotation(LEND_PATHS, "login=/sso");
    assert_eq!(cluster.diagnose("Ingress/web").health, Healthy);
    cluster.expect(borrower, Failing, "MissingService", "");

    cluster.may_read = |_, namespace| namespace == "shop";
    cluster.expect("Ingress/web", Unknown, "SignInNotChecked", "");
}
