//! Checking, pruning, defaulting and validation, through the public interface.

use serde_json::{Value, json};

use super::Schema;

fn with_spec(spec: Value) -> Value {
    json!({"type": "object", "properties": {"spec": spec}})
}

fn check_and_compile(spec: Value) -> Schema {
    let schema = with_spec(spec);
    assert_eq!(Schema::check(&schema, "s"), []);
    Schema::compile(&schema)
}

fn summary(causes: Vec<api::Cause>) -> String {
    let causes = causes
        .iter()
        .map(|cause| format!("{} {}", cause.reason.trim_start_matches("FieldValue"), cause.field));
    causes.collect::<Vec<_>>().join(", ").replace("s.properties[spec]", "")
}

fn validation_summary(schema: &Schema, old: Option<Value>, new: Value) -> String {
    summary(schema.validate(old.map(|old| json!({"spec": old})).as_ref(), &json!({"spec": new})))
}

fn with_rule(mut schema: Value, rule: Value) -> Value {
    schema["x-kubernetes-validations"] = json!([rule]);
    schema
}

fn list_of(items: Value) -> Value {
    json!({"type": "array", "items": items})
}

fn map_list(value: Value) -> Value {
    json!({"type": "array", "maxItems": 9, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"], "items": {
        "type": "object", "required": ["name"], "properties": {"name": {"type": "string"}, "value": value},
    }})
}

#[test]
fn invalid_schemas_are_refused_by_field() {
    let text = json!({"type": "string"});
    let number = json!({"type": "integer"});
    let rule = ".x-kubernetes-validations[0]";
    for (spec, expected) in [
        (json!({}), "Required .type".to_string()),
        (json!({"type": "array"}), "Required .items".into()),
        (json!({"type": "text"}), "NotSupported .type".into()),
        (json!({"type": "string", "maxLength": "1"}), "TypeInvalid .maxLength".into()),
        (json!({"$ref": "#/a"}), "Forbidden .$ref".into()),
        (json!({"type": "string", "pattern": "(?=a)"}), "Invalid .pattern".into()),
        (json!({"type": "string", "anyOf": [{"type": "string"}]}), "Forbidden .anyOf[0].type".into()),
        (json!({"type": "string", "enum": ["a"], "default": "b"}), "NotSupported .default".into()),
        (json!({"type": "object", "default": {"a": 1}}), "Invalid .default".into()),
        (
            json!({"type": "array", "items": {"type": "object"}, "x-kubernetes-list-type": "set"}),
            "Invalid .items.x-kubernetes-map-type".into(),
        ),
        (
            with_rule(json!({"type": "integer", "default": 0}), json!({"rule": "self > 0"})),
            "Invalid .default".into(),
        ),
        (
            list_of(with_rule(number.clone(), json!({"rule": "self == oldSelf"}))),
            format!("Invalid .items{rule}.rule"),
        ),
        (
            with_rule(text.clone(), json!({"rule": "true", "fieldPath": ".a"})),
            format!("Invalid {rule}.fieldPath"),
        ),
        (
            with_rule(text.clone(), json!({"rule": "true", "reason": "Bad"})),
            format!("NotSupported {rule}.reason"),
        ),
        (
            with_rule(text.clone(), json!({"rule": "true", "optionalOldSelf": true})),
            format!("Invalid {rule}.optionalOldSelf"),
        ),
        (
            with_rule(text, json!({"rule": "true", "messageExpression": "1"})),
            format!("Invalid {rule}.messageExpression"),
        ),
        (
            with_rule(list_of(number), json!({"rule": "self.all(a, self.all(b, a <= b))"})),
            format!("Forbidden {rule}.rule, Forbidden {rule}.rule, Forbidden s"),
        ),
    ] {
        assert_eq!(summary(Schema::check(&with_spec(spec.clone()), "s")), expected, "{spec}");
    }

    let labels =
        json!({"type": "object", "properties": {"metadata": {"type": "object", "required": ["labels"]}}});
    assert_eq!(summary(Schema::check(&labels, "s")), "Forbidden s.properties[metadata]");
}

#[test]
fn oversized_schemas_are_refused_with_a_remedy() {
    let deep = (0..100).fold(json!({"type": "string"}), |items, _| list_of(items));
    let fields: serde_json::Map<_, _> = (0..100_001).map(|index| (index.to_string(), json!({}))).collect();
    for spec in [deep, json!({"type": "object", "properties": fields})] {
        let causes = Schema::check(&with_spec(spec), "s");
        assert!(causes.len() == 1 && causes[0].message.contains("replace parts of it"), "{causes:?}");
    }
}

#[test]
fn pruning_keeps_only_what_is_declared_or_preserved() {
    let schema = check_and_compile(json!({"type": "object", "properties": {
        "open": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"closed": {"type": "object"}}},
        "pod": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
        "list": list_of(json!({"type": "object"})),
        "plain": {"type": "string"}, "nullable": {"type": "string", "nullable": true, "default": "d"},
        "defaulted": {"type": "object", "default": {}, "properties": {"inner": {"type": "integer", "default": 1}}},
    }}));

    let mut object = json!({"kind": "A", "metadata": {"name": "a", "typo": 1}, "status": {}, "spec": {
        "open": {"any": {"a": null}, "closed": {"a": 1}}, "pod": {"metadata": {"name": 1}, "spec": 1}, "list": [{"a": 1}],
        "plain": null, "nullable": null, "defaulted": null,
    }});
    let pruned = schema.prune(&mut object);
    assert_eq!(pruned.unknown, ["metadata.typo", "spec.list[0].a", "spec.open.closed.a", "status"]);
    assert_eq!(pruned.mistyped, ["spec.pod.metadata.name: expected a string, got the number 1"]);

    schema.default(&mut object);
    let spec = json!({
        "open": {"any": {"a": null}, "closed": {}}, "pod": {"metadata": {"name": 1}, "spec": 1}, "list": [{}],
        "nullable": null, "defaulted": {"inner": 1},
    });
    assert_eq!(object, json!({"kind": "A", "metadata": {"name": "a"}, "spec": spec}));
    assert!(schema.has_defaults() && !check_and_compile(json!({"type": "string"})).has_defaults());
}

#[test]
fn defaults_cannot_multiply_without_bound() {
    let item =
        json!({"type": "object", "properties": {"a": {"type": "string", "default": "x".repeat(1 << 20)}}});
    let mut object = json!({"spec": vec![json!({}); 100_000]});
    check_and_compile(list_of(item)).default(&mut object);
    assert_eq!(object["spec"][10], json!({}));
}

#[test]
fn values_are_validated_with_the_reasons_of_kubernetes() {
    let either = json!([{"required": ["a"]}, {"required": ["b"]}]);
    let embedded = json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    for (spec, good, bad, expected) in [
        (json!({"type": "integer"}), json!(3.0), json!("3"), "TypeInvalid spec"),
        (json!({"x-kubernetes-int-or-string": true}), json!("a"), json!(true), "TypeInvalid spec"),
        (json!({"type": "string", "format": "date"}), json!("2024-01-01"), json!("a"), "TypeInvalid spec"),
        (json!({"type": "string", "maxLength": 1, "pattern": "é"}), json!("é"), json!("ab"), "TooLong spec"),
        (json!({"type": "number", "enum": [1, 2]}), json!(1.0), json!(3), "NotSupported spec"),
        (
            json!({"type": "number", "minimum": 1, "exclusiveMinimum": true}),
            json!(1.5),
            json!(1),
            "Invalid spec",
        ),
        (json!({"type": "number", "multipleOf": 0.1}), json!(0.3), json!(0.35), "Invalid spec"),
        (
            json!({"type": "object", "oneOf": either}),
            json!({"a": 1}),
            json!({}),
            "Invalid <nil>, Required spec.a",
        ),
        (
            json!({"type": "object", "oneOf": either}),
            json!({"b": 1}),
            json!({"a": 1, "b": 1}),
            "Invalid <nil>",
        ),
        (
            map_list(json!({"type": "integer"})),
            json!([{"name": "a"}]),
            json!([{"name": "a"}, {"name": "a"}]),
            "Duplicate spec[1]",
        ),
        (
            embedded,
            json!({"apiVersion": "v1", "kind": "Pod"}),
            json!({"kind": "1"}),
            "Required spec.apiVersion, Invalid spec.kind",
        ),
    ] {
        let schema = check_and_compile(spec.clone());
        assert_eq!(
            [validation_summary(&schema, None, good), validation_summary(&schema, None, bad)],
            ["", expected],
            "{spec}"
        );
    }
}

#[test]
fn causes_and_work_are_bounded() {
    let schema = check_and_compile(list_of(json!({"type": "string", "pattern": "(a{1,900}b){2}"})));
    assert_eq!(schema.validate(None, &json!({"spec": vec![1; 5000]})).len(), 100);
    let causes = schema.validate(None, &json!({"spec": ["a".repeat(1 << 20)]}));
    assert!(causes[0].message.contains("takes too long"), "{causes:?}");
}

#[test]
fn unchanged_invalid_values_are_accepted() {
    let schema = check_and_compile(map_list(with_rule(
        json!({"type": "integer", "maximum": 5}),
        json!({"rule": "self % 2 == 0"}),
    )));
    let items = |first: i64| json!([{"name": "b", "value": 2}, {"name": "a", "value": first}]);
    let old = Some(json!([{"name": "a", "value": 7}]));
    assert_eq!(validation_summary(&schema, old.clone(), items(7)), "");
    assert_eq!(validation_summary(&schema, old, items(9)), "Invalid spec[1].value, Invalid spec[1].value");
}

#[test]
fn transition_rules_see_the_item_with_the_same_key() {
    let growing_schema =
        check_and_compile(map_list(with_rule(json!({"type": "integer"}), json!({"rule": "self > oldSelf"}))));
    let old = json!([{"name": "a", "value": 2}]);
    let new = json!([{"name": "b", "value": 1}, {"name": "a", "value": 2}]);
    assert_eq!(validation_summary(&growing_schema, None, new.clone()), "");
    assert_eq!(validation_summary(&growing_schema, Some(old), new), "Invalid spec[1].value");

    let rule = json!({"rule": "oldSelf.hasValue() || self == 0", "optionalOldSelf": true});
    let zero_start_schema = check_and_compile(with_rule(json!({"type": "integer"}), rule));
    assert_eq!(
        [
            validation_summary(&zero_start_schema, None, json!(1)),
            validation_summary(&zero_start_schema, Some(json!(0)), json!(1))
        ],
        ["Invalid spec", ""]
    );
}

#[test]
fn a_rule_chooses_its_field_reason_and_message() {
    let rule = json!({
        "rule": "false", "reason": "FieldValueForbidden", "fieldPath": ".limits['a.b']", "message": "fixed",
        "messageExpression": "'over ' + string(self.limits.max)",
    });
    let limits = json!({"type": "object", "additionalProperties": {"type": "integer"}});
    let schema =
        check_and_compile(with_rule(json!({"type": "object", "properties": {"limits": limits}}), rule));

    let cause = |limits: Value| schema.validate(None, &json!({"spec": {"limits": limits}})).remove(0);
    assert_eq!(cause(json!({"max": 3})), api::Cause::forbidden("spec.limits[a.b]", "over 3"));
    assert_eq!(cause(json!({})).message, "Forbidden: fixed");
    assert_eq!(
        validation_summary(&schema, None, json!({"limits": 1})),
        "TypeInvalid spec.limits, Invalid <nil>"
    );
}
