//! The fuzz target for the CEL of admission policies. An input is one expression.

use std::sync::Arc;

use api::Object;
use custom_resources::policies::{self, Case, Input, Permission, Policy, Request};
use serde_json::{Value, json};

pub fn seeds() -> Vec<Vec<u8>> {
    let expressions = [
        "[1, 2].map(n, n * variables.count)[0] == 3 && variables.?count.hasValue()",
        "oldObject == null && has(params.team) && type(object.spec) == map",
        "authorizer.group('apps').resource('deployments').name('web').check('scale').allowed()",
        "request.name.matches('^w.+$') ? 'a,b'.split(',').size() > 1 : {'a': 1.5}['a'] < 2.0",
        "quantity('1Gi').isGreaterThan(quantity('5m')) && cidr('10.0.0.0/8').containsIP('10.0.0.1')",
        "timestamp('2026-01-01T00:00:00Z') + duration('1h') > timestamp('2025-01-01T00:00:00Z')",
    ];

    expressions.map(Vec::from).into()
}

/// Both steps run on their own thread, and report its panic as an error.
pub fn check(bytes: &[u8]) -> Result<bool, String> {
    let policy = Object(json!({
        "metadata": {"name": "p"},
        "spec": {
            "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
            "variables": [{"name": "count", "expression": "object.spec.replicas"}],
            "validations": [{"expression": String::from_utf8_lossy(bytes)}],
        },
    }));

    match policies::check(&policy).pop() {
        Some(cause) if cause.reason == "InternalError" => return Err(cause.message),
        Some(_) => return Ok(false),
        None => {}
    }

    let request = Request {
        attributes: json!({"name": "web", "resource": {"group": "apps", "resource": "deployments"}}),
        object: json!({"spec": {"replicas": 3, "items": ["é", -1, 0.5, null]}}),
        old_object: Value::Null,
        namespace: Value::Null,
    };
    let case = Case {
        policy: Arc::new(Policy::new(policy)),
        binding: Arc::new(Object(
            json!({"metadata": {"name": "b"}, "spec": {"validationActions": ["Deny"]}}),
        )),
        input: Ok(Input { request: Arc::new(request), params: vec![json!({"team": "a"})] }),
    };

    policies::judge(&[case], &|_: &Permission, verb: &str| verb == "scale")?;
    Ok(true)
}
