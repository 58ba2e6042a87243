//! The conditions of Gateways and routes.

use super::*;
use crate::gateway::status::{ListenerState, Status};

const NOW: &str = "2026-01-01T00:00:00Z";

pub fn written(status: Status) -> Value {
    status.merged_into(&object("shop", "any", json!({})), NOW).unwrap().0["status"].take()
}

/// Each condition as `TYPE=STATUS/REASON`.
pub fn conditions(holder: &Value) -> String {
    let describe = |condition: &Value| {
        assert_eq!(
            (&condition["observedGeneration"], &condition["lastTransitionTime"]),
            (&json!(3), &json!(NOW))
        );
        format!("{}={}/{}", condition["type"], condition["status"], condition["reason"]).replace('"', "")
    };

    holder["conditions"].as_array().unwrap().iter().map(describe).collect::<Vec<_>>().join(" ")
}

pub fn gateway_status(objects: &Objects, index: usize) -> Value {
    written(Status::of_gateway(&objects.gateways[index], Ok(&["192.0.2.1".into()]), |_| {
        ListenerState::default()
    }))
}

fn route_conditions(objects: &mut Objects, namespace: &str, spec: Value) -> String {
    conditions(&written(Status::of_route(&objects.plan(Resource::HttpRoute, namespace, spec)))["parents"][0])
}

#[track_caller]
fn assert_has(conditions: String, expected: &str) {
    assert!(conditions.contains(expected), "{expected}: {conditions}");
}

#[test]
fn route_says_why_it_is_not_attached() {
    let selector = json!({"from": "Selector", "selector": {"matchLabels": {"team": "blog"}}});
    let mut objects = Objects::with_listeners(json!([
        http_listener("own", "*.test"),
        {"name": "teams", "protocol": "HTTP", "port": 81, "allowedRoutes": {"namespaces": selector}},
        {"name": "grpc", "protocol": "HTTP", "port": 82, "allowedRoutes": {"kinds": [{"kind": "GRPCRoute"}]}},
        {"name": "wrong", "protocol": "HTTP", "port": 443},
    ]));

    for (namespace, parent, hostname, expected) in [
        ("shop", json!({"sectionName": "own"}), "a.test", "True/Accepted"),
        ("shop", json!({"sectionName": "own"}), "a.other", "False/NoMatchingListenerHostname"),
        ("shop", json!({"sectionName": "own", "port": 81}), "a.test", "False/NoMatchingParent"),
        ("shop", json!({"sectionName": "grpc"}), "a.test", "False/NotAllowedByListeners"),
        ("shop", json!({"sectionName": "wrong"}), "a.test", "False/NotAllowedByListeners"),
        ("blog", json!({"sectionName": "own"}), "a.test", "False/NotAllowedByListeners"),
        ("blog", json!({}), "a.test", "True/Accepted"),
        ("other", json!({}), "a.test", "False/NotAllowedByListeners"),
    ] {
        let mut parent = parent;
        parent["name"] = json!("g0");
        parent["namespace"] = json!("shop");

        let spec = json!({"parentRefs": [parent], "hostnames": [hostname]});
        assert_has(route_conditions(&mut objects, namespace, spec), &format!("Accepted={expected}"));
    }
}

#[test]
fn route_says_why_a_backend_is_invalid() {
    let mut objects = Objects::with_listeners(json!([http_listener("web", "")]));
    objects.grant("granted", "HTTPRoute", json!({"group": "", "kind": "Service", "name": "web"}));
    objects.grant("grpc-only", "GRPCRoute", json!({"group": "", "kind": "Service"}));
    objects.grant("secrets-only", "HTTPRoute", json!({"group": "", "kind": "Secret"}));

    let foreign = |namespace: &str, name: &str| json!({"namespace": namespace, "name": name, "port": 80});
    for (reference, expected) in [
        (backend("web"), "True/ResolvedRefs"),
        (backend("absent"), "False/BackendNotFound"),
        (json!({"name": "web", "port": 81}), "False/BackendNotFound"),
        (backend("alias"), "False/InvalidKind"),
        (json!({"group": "example.test", "kind": "Bucket", "name": "web"}), "False/InvalidKind"),
        (foreign("granted", "web"), "True/ResolvedRefs"),
        (foreign("granted", "db"), "False/RefNotPermitted"),
        (foreign("grpc-only", "web"), "False/RefNotPermitted"),
        (foreign("secrets-only", "web"), "False/RefNotPermitted"),
        // The status does not reveal which Services exist there.
        (foreign("other", "absent"), "False/RefNotPermitted"),
    ] {
        let conditions =
            route_conditions(&mut objects, "shop", json!({"rules": [{"backendRefs": [reference]}]}));
        assert_eq!(conditions, format!("Accepted=True/Accepted ResolvedRefs={expected}"));
    }
}

#[test]
fn route_reports_unsupported_rules() {
    let mut objects = Objects::with_listeners(json!([http_listener("web", "")]));
    let smuggling = json!({"set": [{"name": "Transfer-Encoding", "value": "chunked"}]});

    for invalid_rule in [
        json!({"filters": [{"type": "RequestMirror"}]}),
        json!({"filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": smuggling}]}),
        json!({"filters": [{"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplaceFullPath", "replaceFullPath": "a b"}}}]}),
        json!({"matches": [{"path": {"type": "RegularExpression", "value": "("}}]}),
        json!({"matches": [{"path": {"type": "Suffix"}}]}),
        json!({"timeouts": {"request": "soon"}}),
    ] {
        let alone = route_conditions(&mut objects, "shop", json!({"rules": [invalid_rule]}));
        assert_has(alone, "Accepted=False/UnsupportedValue");

        let mixed =
            route_conditions(&mut objects, "shop", json!({"rules": [rule("web", json!([])), invalid_rule]}));
        assert_has(
            mixed,
            "Accepted=True/Accepted ResolvedRefs=True/ResolvedRefs PartiallyInvalid=True/UnsupportedValue",
        );
    }
}

#[test]
fn listener_says_why_it_is_not_served() {
    let https = |tls: Value| json!({"name": "l", "protocol": "HTTPS", "port": 443, "tls": tls});
    let certificate = |reference: Value| https(json!({"certificateRefs": [reference]}));
    let kinds = json!({"kinds": [{"kind": "TCPRoute"}, {"kind": "HTTPRoute"}]});

    for (listener, expected) in [
        (
            certificate(json!({"name": "tls"})),
            "Accepted=True/Accepted Conflicted=False/NoConflicts ResolvedRefs=True/ResolvedRefs Programmed=True",
        ),
        (certificate(json!({"name": "tls", "namespace": "granted"})), "ResolvedRefs=True"),
        (
            certificate(json!({"name": "tls", "namespace": "other"})),
            "ResolvedRefs=False/RefNotPermitted Programmed=False",
        ),
        (
            certificate(json!({"name": "tls", "kind": "ConfigMap"})),
            "ResolvedRefs=False/InvalidCertificateRef",
        ),
        (https(json!({"mode": "Passthrough"})), "Accepted=False/UnsupportedValue"),
        (json!({"name": "l", "protocol": "TCP", "port": 5432}), "Accepted=False/UnsupportedProtocol"),
        (json!({"name": "l", "protocol": "HTTPS", "port": 80}), "Accepted=False/PortUnavailable"),
        (
            json!({"name": "l", "protocol": "HTTP", "port": 80, "allowedRoutes": kinds}),
            "ResolvedRefs=False/InvalidRouteKinds",
        ),
        (http_listener("l", "taken.test"), "Conflicted=True/HostnameConflict"),
        (json!({"name": "l", "protocol": "HTTPS", "port": 8080}), "Conflicted=True/ProtocolConflict"),
    ] {
        let older =
            json!([http_listener("a", "taken.test"), {"name": "b", "protocol": "HTTP", "port": 8080}]);
        let mut objects = Objects::default();
        objects.grant("granted", "Gateway", json!({"group": "", "kind": "Secret"}));
        objects.set_gateways(&[json!({"listeners": older}), json!({"listeners": [listener]})]);

        assert_has(conditions(&gateway_status(&objects, 1)["listeners"][0]), expected);
        assert_eq!(
            conditions(&gateway_status(&objects, 0)),
            "Accepted=True/Accepted Programmed=True/Programmed"
        );
    }
}

#[test]
fn gateway_with_unsupported_restrictions_is_not_served() {
    let https = json!({"name": "tls", "protocol": "HTTPS", "port": 443, "tls": {"certificateRefs": [{"name": "tls"}]}});

    for (field, value, expected) in [
        ("addresses", json!([{"type": "Hostname", "value": "a.test"}]), "Accepted=False/UnsupportedAddress"),
        ("infrastructure", json!({"parametersRef": {}}), "Accepted=False/InvalidParameters"),
        ("tls", json!({"frontend": {}}), "Accepted=False/ListenersNotValid"),
    ] {
        let objects = Objects::with_gateways(&[json!({"listeners": [https], field: value})]);
        let status = gateway_status(&objects, 0);

        assert_eq!(conditions(&status), format!("{expected} Programmed=False/Invalid"));
        assert!(status["addresses"] == json!([]) && !objects.gateways[0].listeners[0].is_served());
    }

    let objects = Objects::with_gateways(&[json!({"listeners": [https], "infrastructure": {"labels": {}}})]);
    let message = gateway_status(&objects, 0)["conditions"][0]["message"].take();
    assert_eq!(message, "These fields have no effect: infrastructure.labels");
}

#[test]
fn merge_keeps_other_controllers_and_transition_times() {
    let mut objects = Objects::with_listeners(json!([http_listener("web", "")]));
    let status = Status::of_route(&objects.plan(Resource::HttpRoute, "shop", json!({})));
    let foreign_entry = json!({"controllerName": "example.test/other", "parentRef": {"name": "theirs"}});
    let obsolete_entry = json!({"controllerName": CONTROLLER, "parentRef": {"name": "deleted"}});

    let mut stored = object("shop", "route", json!({}));
    stored.0["status"] = json!({"parents": [obsolete_entry, foreign_entry]});
    let mut stored = status.merged_into(&stored, NOW).unwrap();
    assert_eq!(stored.list("/status/parents").len(), 2);
    assert_eq!(stored.list("/status/parents")[0], foreign_entry);
    assert_eq!(status.merged_into(&stored, "2027-01-01T00:00:00Z"), None);

    // Without a Gateway of skein's, only its own entries go.
    let detached = Status::of_route(&Objects::default().plan(Resource::HttpRoute, "shop", json!({})));
    assert_eq!(detached.merged_into(&stored, NOW).unwrap().list("/status/parents"), [foreign_entry]);
    assert_eq!(detached.merged_into(&object("shop", "route", json!({})), NOW), None);

    stored.0["metadata"]["generation"] = json!(4);
    assert_eq!(detached.merged_into(&stored, NOW), None, "the plan is for an earlier generation");
}
