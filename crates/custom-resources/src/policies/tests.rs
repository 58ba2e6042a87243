//! Tests of what the comparison with kube-apiserver cannot show: limits, the audit log, and what messages reveal.

use api::typed::Deployment;
use serde_json::json;

use super::*;

const EXPENSIVE: &str = "lists.range(2000).all(a, lists.range(2000).all(b, a + b >= 0))";

fn policy(mut spec: Value, expressions: &[&str]) -> Object {
    spec["paramKind"] = json!({"apiVersion": "v1", "kind": "Secret"});
    if !expressions.is_empty() {
        spec["validations"] =
            expressions.iter().map(|expression| json!({"expression": expression})).collect();
    }

    Object(json!({"metadata": {"name": "p"}, "spec": spec}))
}

fn verdict(policy: Object, actions: &[&str], params: Vec<Value>) -> Verdict {
    assert_eq!(check(&policy), []);

    let request = Request {
        attributes: json!({"name": "web", "namespace": "shop", "resource": {"group": "apps", "resource": "deployments"}}),
        object: json!({"spec": {"replicas": 3, "nothing": null}}),
        old_object: Value::Null,
        namespace: Value::Null,
    };
    let case = Case {
        policy: Arc::new(Policy::new(policy)),
        binding: Arc::new(Object(json!({"metadata": {"name": "b"}, "spec": {"validationActions": actions}}))),
        input: Ok(Input { request: Arc::new(request), params }),
    };

    let authorize = |permission: &Permission, verb: &str| {
        verb == "scale" && permission.name == "web" && permission.service_account.is_none()
    };
    judge(&[case], &authorize).unwrap()
}

fn denial(policy: Object, params: Vec<Value>) -> String {
    verdict(policy, &["Deny"], params).denial.map(|denial| denial.message).unwrap_or_default()
}

#[test]
fn expressions_see_the_request_its_variables_and_the_authorizer() {
    let variables = json!([
        {"name": "count", "expression": "object.spec.replicas"},
        {"name": "twice", "expression": "[1, 2].map(n, n * variables.count)"},
        {"name": "unused", "expression": EXPENSIVE},
    ]);
    let expressions = [
        "[0].all(n, variables.twice[n] == 3) && has(variables.count) && variables.?count.hasValue()",
        "oldObject == null && params == null && object.spec.nothing == null && type(object.spec) == map",
        "authorizer.requestResource.check('scale').allowed() && !authorizer.requestResource.check('get').allowed()",
        "authorizer.group('apps').resource('deployments').namespace('shop').name('web').check('scale').allowed()",
        "!authorizer.serviceAccount('a', 'b').group('').resource('pods').name('web').check('scale').allowed()",
    ];

    assert_eq!(denial(policy(json!({"variables": variables}), &expressions), vec![Value::Null]), "");
}

#[test]
fn failures_and_annotations_reach_the_audit_log() {
    let spec = json!({
        "validations": [{"expression": "true"}, {"expression": "1 >\n2"}],
        "auditAnnotations": [{"key": "team", "valueExpression": "params.team"}, {"key": "none", "valueExpression": "null"}],
    });
    let params = ["a", "b", "a"].map(|team| json!({"team": team})).to_vec();
    let verdict = verdict(policy(spec, &[]), &["Warn", "Audit"], params);

    assert_eq!(verdict.denial, None);
    assert_eq!(
        verdict.warnings,
        ["Validation failed for ValidatingAdmissionPolicy 'p' with binding 'b': failed expression: 1 > 2"]
    );

    let failure = json!({
        "message": "failed expression: 1 > 2", "policy": "p", "binding": "b", "expressionIndex": 1,
        "validationActions": ["Warn", "Audit"],
    });
    let annotations = [
        ("p/team".to_string(), "a, b".to_string()),
        ("validation.policy.admission.k8s.io/validation_failure".to_string(), json!([failure]).to_string()),
    ];
    assert_eq!(verdict.annotations, annotations.into());
}

#[test]
fn work_stops_at_the_limit_of_an_expression_and_of_a_binding() {
    assert!(
        denial(policy(json!({}), &[EXPENSIVE]), vec![Value::Null]).ends_with("actual cost limit exceeded")
    );
    assert_eq!(denial(policy(json!({"failurePolicy": "Ignore"}), &[EXPENSIVE]), vec![Value::Null]), "");

    let checks = "lists.range(90).all(n, !authorizer.path('/').check('get').allowed())";
    assert_eq!(denial(policy(json!({}), &[checks]), vec![Value::Null; 10]), "");
    assert!(
        denial(policy(json!({}), &[checks]), vec![Value::Null; 12]).contains("running out of cost budget")
    );
}

#[test]
fn a_failed_validation_denies_even_if_its_message_is_too_expensive() {
    let validation =
        json!({"expression": "false", "messageExpression": format!("string({EXPENSIVE})"), "message": "no"});
    let spec = json!({"failurePolicy": "Ignore", "validations": [validation]});

    assert!(denial(policy(spec, &[]), vec![Value::Null]).ends_with("denied request: no"));
}

#[test]
fn errors_do_not_quote_the_values_of_parameters() {
    for function in
        ["int", "double", "bool", "duration", "timestamp", "url", "ip", "cidr", "quantity", "semver"]
    {
        let expression = format!("dyn({function}(params.data.key)) == 1");
        let message = denial(policy(json!({}), &[&expression]), vec![json!({"data": {"key": "hunter2"}})]);

        assert!(message.contains("resulted in error") && !message.contains("hunter2"), "{message}");
    }
}

#[test]
fn a_chain_of_variables_cannot_overflow_the_stack() {
    let chain = |length: usize| {
        let variable = |index: usize| {
            let inner = if index == 0 { "1".into() } else { format!("variables.v{}", index - 1) };
            json!({"name": format!("v{index}"), "expression": format!("{}{inner}{}", "[".repeat(20), "]".repeat(20))})
        };
        let last = format!("variables.v{0} == variables.v{0}", length - 1);

        policy(json!({"variables": (0..length).map(variable).collect::<Value>()}), &[&last])
    };

    assert_eq!(denial(chain(95), vec![Value::Null]), "");
    assert!(check(&chain(96))[0].message.contains("more than 4096 tokens"));
    assert!(check(&chain(1000))[0].message.contains("split it into several"));
}

#[test]
fn type_warnings_name_the_kind_and_the_mistake() {
    let validations = json!([
        {"expression": "object.spec.replicas > '1'", "messageExpression": "'has ' + object.spec.replicas"},
        {"expression": "object.metadata.labels.all(key, key != oldObject.spec.template.spec.containers[0].image)"},
        {"expression": "object.spec.maxRetries < 10"},
    ]);
    let policy = policy(json!({"validations": validations}), &[]);
    assert_eq!(check(&policy), []);

    let warnings = type_warnings(&policy, &[KindSchema::builtin(Deployment::KIND)], None).unwrap();
    let lines: Vec<String> =
        warnings.iter().map(|warning| format!("{} {}", warning.field, warning.text)).collect();
    assert_eq!(
        lines.concat(),
        "spec.validations[0].expression apps/v1, Kind=Deployment: ERROR: found no matching overload for '_>_' applied to '(int, string)'\n\
         spec.validations[0].messageExpression apps/v1, Kind=Deployment: ERROR: found no matching overload for '_+_' applied to '(string, int)'\n\
         spec.validations[2].expression apps/v1, Kind=Deployment: ERROR: undefined field 'maxRetries'\n"
    );
}

#[test]
fn every_built_in_kind_can_be_type_checked() {
    let policy = policy(json!({}), &["object.metadata.name != ''"]);
    let schemas: Vec<KindSchema> = api::KINDS.iter().map(KindSchema::builtin).collect();

    assert_eq!(type_warnings(&policy, &schemas, None), Ok(Vec::new()));
}
