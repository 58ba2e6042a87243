//! Tests of the Gateway API. The expectations follow its specification.

mod addresses;
mod backend_tls;
mod cors;
mod mirrors;
mod routing;
mod status;

use std::collections::BTreeMap;

use api::Kind;
use api::gateway::{CONTROLLER, CURRENT_BEHAVIOR, Class, Gateway, Grant, Resource, Route as RouteSpec};
use api::typed::{ConfigMap, Namespace};

use super::*;
use crate::gateway::{GatewayPlan, Inputs, PolicyPlan, RoutePlan, plan_gateways, plan_route};

/// Every namespace has the label `team` with its name. Every Service except `absent` exists, with port 80.
#[derive(Default)]
struct Objects {
    gateways: Vec<Arc<GatewayPlan>>,
    grants: BTreeMap<String, Grant>,
    policies: Vec<Arc<PolicyPlan>>,
    /// In every ConfigMap.
    ca_pem: String,
}

impl Inputs for Objects {
    fn object(&mut self, kind: &Kind, _: &str, name: &str) -> Option<Arc<Object>> {
        let json = match name {
            _ if kind == Namespace::KIND => json!({"metadata": {"name": name, "labels": {"team": name}}}),
            "absent" => return None,
            _ if kind == ConfigMap::KIND => json!({"data": {"ca.crt": self.ca_pem}}),
            "alias" => json!({"spec": {"externalName": "example.test", "ports": [{"port": 80}]}}),
            _ => json!({"metadata": {"name": name}, "spec": {"ports": [{"name": "main", "port": 80}]}}),
        };

        Some(Object(json).into())
    }

    fn grants(&mut self, namespace: &str) -> Vec<Grant> {
        Vec::from_iter(self.grants.get(namespace).cloned())
    }

    fn tls_policies(&mut self, _: &str) -> Vec<Arc<PolicyPlan>> {
        self.policies.clone()
    }

    fn gateway(&mut self, namespace: &str, name: &str) -> Option<Arc<GatewayPlan>> {
        self.gateways.iter().find(|plan| plan.identity.to_string() == format!("{namespace}/{name}")).cloned()
    }
}

impl Objects {
    /// The Gateways are named `g0`, `g1` and so on, in the namespace `shop`.
    fn with_gateways(specs: &[Value]) -> Objects {
        let mut objects = Objects::default();
        objects.set_gateways(specs);
        objects
    }

    fn with_listeners(listeners: Value) -> Objects {
        Objects::with_gateways(&[json!({"listeners": listeners})])
    }

    fn set_gateways(&mut self, specs: &[Value]) {
        let class = Class::ours(&Object(json!({"spec": {"controllerName": CONTROLLER}}))).unwrap();
        let parse =
            |(index, spec): (usize, &Value)| Gateway::of(&object("shop", &format!("g{index}"), spec.clone()));
        let gateways: Vec<Gateway> = specs.iter().enumerate().filter_map(parse).collect();

        let plans = plan_gateways(gateways.iter().map(|gateway| (gateway, &class)).collect(), self);
        self.gateways = plans.into_iter().map(Arc::new).collect();
    }

    fn grant(&mut self, namespace: &str, from_kind: &str, to: Value) {
        let from = json!({"group": api::gateway::GROUP, "kind": from_kind, "namespace": "shop"});
        let grant = Grant::of(&Object(json!({"spec": {"from": [from], "to": [to]}})));
        self.grants.insert(namespace.into(), grant.unwrap());
    }

    /// The default parent is `shop/g0`.
    fn plan(&mut self, resource: Resource, namespace: &str, mut spec: Value) -> RoutePlan {
        if spec["parentRefs"].is_null() {
            spec["parentRefs"] = json!([{"namespace": "shop", "name": "g0"}]);
        }

        plan_route(&RouteSpec::of(resource, &object(namespace, "route", spec)).unwrap(), self)
    }
}

fn object(namespace: &str, name: &str, spec: Value) -> Object {
    let metadata = json!({"namespace": namespace, "name": name, "uid": "u", "generation": 3});
    let mut object = Object(json!({"metadata": metadata, "spec": spec}));
    object.set_annotation(CURRENT_BEHAVIOR, "true");
    object
}

/// Serves one rule. Its backends, and then its mirrors, have these addresses.
fn serve_rule_at(objects: &mut Objects, rule: Value, addresses: &[Address]) -> TestProxy {
    let mut routes = Routes::default();
    objects.plan(Resource::HttpRoute, "shop", json!({"rules": [rule]})).add_to(&mut routes);

    let endpoints =
        addresses.iter().map(|address| Endpoints { ready: vec![address.clone()], ..Endpoints::default() });
    let site = TestProxy::listen(routes, Port::HTTP);
    site.proxy.update(&[], vec![(site.routes.clone(), endpoints.collect())]);
    site
}

fn http_listener(name: &str, hostname: &str) -> Value {
    json!({"name": name, "protocol": "HTTP", "port": 80, "hostname": hostname})
}

fn backend(name: &str) -> Value {
    json!({"name": name, "port": 80})
}

fn rule(service: &str, matches: Value) -> Value {
    json!({"matches": matches, "backendRefs": [backend(service)]})
}

fn prefix(path: &str) -> Value {
    json!([{"path": {"type": "PathPrefix", "value": path}}])
}
