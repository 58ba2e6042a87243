//! Validates ValidatingAdmissionPolicies and their bindings. The API server compiles the expressions.

use std::collections::BTreeSet;

use serde_json::json;

use super::webhooks::{check_conditions, check_rule, check_selector};
use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::object::Object;
use crate::typed::{
    AuditAnnotation, List, MatchResources, NamedRuleWithOperations, ParamKind, ParamRef, RuleWithOperations,
    TypeChecking, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding, Validation, Variable,
};

const MAX_ANNOTATIONS: usize = 20;
const MAX_ANNOTATION_EXPRESSION_BYTES: usize = 5 << 10;

const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];
const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];

/// The words that CEL does not accept as identifiers.
pub const RESERVED_WORDS: [&str; 21] = [
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

pub fn check(policy: &Object) -> Vec<Cause> {
    let spec = ValidatingAdmissionPolicy::of(policy).spec();
    let mut causes = Vec::new();

    causes.extend(check_choice("spec.failurePolicy", spec.failure_policy(), &["Fail", "Ignore"]));
    if spec.param_kind().exists() {
        check_param_kind(spec.param_kind(), &mut causes);
    }

    let constraints = spec.match_constraints();
    check_resources("spec.matchConstraints", constraints, &mut causes);
    if !constraints.exists() {
        causes.push(Cause::required("spec.matchConstraints", ""));
    } else if constraints.resource_rules().is_empty() {
        causes.push(Cause::required("spec.matchConstraints.resourceRules", ""));
    }

    check_conditions("spec.matchConditions", spec.match_conditions(), &mut causes);
    for (index, variable) in spec.variables().enumerate() {
        check_variable(&format!("spec.variables[{index}]"), variable, &mut causes);
    }

    if spec.validations().is_empty() && spec.audit_annotations().is_empty() {
        let why = "a policy needs at least one validation or audit annotation";
        causes.push(Cause::required("spec.validations", why));
        causes.push(Cause::required("spec.auditAnnotations", why));
    }

    for (index, validation) in spec.validations().enumerate() {
        check_validation(&format!("spec.validations[{index}]"), validation, &mut causes);
    }

    check_annotations(policy.name(), spec.audit_annotations(), &mut causes);
    check_type_warnings(ValidatingAdmissionPolicy::of(policy).status().type_checking(), &mut causes);

    causes
}

pub fn check_binding(binding: &Object) -> Vec<Cause> {
    let spec = ValidatingAdmissionPolicyBinding::of(binding).spec();
    let mut causes = Vec::new();

    causes.extend(check_name("spec.policyName", NameForm::Subdomain, spec.policy_name()));
    if spec.param_ref().exists() {
        check_param_ref(spec.param_ref(), &mut causes);
    }

    check_resources("spec.matchResources", spec.match_resources(), &mut causes);
    check_actions(spec.validation_actions(), &mut causes);

    causes
}

fn check_choice(field: &str, value: Option<&str>, supported: &[&str]) -> Option<Cause> {
    let unsupported = value.filter(|value| !supported.contains(value))?;

    Some(Cause::not_supported(field, unsupported, supported))
}

fn check_name(field: &str, form: NameForm, name: &str) -> Option<Cause> {
    if name.is_empty() {
        return Some(Cause::required(field, ""));
    }

    names::problem(form, name).map(|why| Cause::invalid(field, &json!(name), why))
}

fn check_present(field: &str, text: &str) -> Option<Cause> {
    text.trim().is_empty().then(|| Cause::required(field, ""))
}

fn check_param_kind(kind: ParamKind<'_>, causes: &mut Vec<Cause>) {
    let field = "spec.paramKind.apiVersion";
    let api_version = kind.api_version();
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let is_group = group.is_empty() || names::problem(NameForm::Subdomain, group).is_none();
    let is_version = names::problem(NameForm::ServiceLabel, version).is_none();

    if api_version.is_empty() {
        causes.push(Cause::required(field, ""));
    } else if !is_group || !is_version {
        causes.push(Cause::invalid(field, &json!(api_version), "must be VERSION or GROUP/VERSION"));
    }

    causes.extend(check_name("spec.paramKind.kind", NameForm::ServiceLabel, &kind.kind().to_lowercase()));
}

fn check_resources(at: &str, resources: MatchResources<'_>, causes: &mut Vec<Cause>) {
    causes.extend(check_choice(
        &format!("{at}.matchPolicy"),
        resources.match_policy(),
        &["Equivalent", "Exact"],
    ));
    check_selector(&format!("{at}.namespaceSelector"), resources.namespace_selector(), causes);
    check_selector(&format!("{at}.objectSelector"), resources.object_selector(), causes);

    for (index, rule) in resources.resource_rules().enumerate() {
        check_named_rule(&format!("{at}.resourceRules[{index}]"), rule, causes);
    }
    for (index, rule) in resources.exclude_resource_rules().enumerate() {
        check_named_rule(&format!("{at}.excludeResourceRules[{index}]"), rule, causes);
    }
}

fn check_named_rule(at: &str, rule: NamedRuleWithOperations<'_>, causes: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for (index, name) in rule.resource_names().enumerate() {
        let field = format!("{at}.resourceNames[{index}]");
        causes.extend(check_name(&field, NameForm::PathSegment, name));

        if !seen.insert(name) {
            causes.push(Cause::duplicate(&field, name));
        }
    }

    check_rule(at, RuleWithOperations::new(rule.json()), causes);
}

fn check_variable(at: &str, variable: Variable<'_>, causes: &mut Vec<Cause>) {
    let field = format!("{at}.name");
    let name = variable.name();
    let is_identifier = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !name.starts_with(|letter: char| letter.is_ascii_digit())
        && !RESERVED_WORDS.contains(&name);

    if name.trim().is_empty() {
        causes.push(Cause::required(&field, ""));
    } else if !is_identifier {
        let why = "must be a CEL identifier: letters, digits and '_', not starting with a digit, and no reserved word";
        causes.push(Cause::invalid(&field, &json!(name), why));
    }

    causes.extend(check_present(&format!("{at}.expression"), variable.expression()));
}

fn check_validation(at: &str, validation: Validation<'_>, causes: &mut Vec<Cause>) {
    causes.extend(check_present(&format!("{at}.expression"), validation.expression()));

    let message = validation.message();
    for (field, text) in [("messageExpression", validation.message_expression()), ("message", message)] {
        if !text.is_empty() && text.trim().is_empty() {
            causes.push(Cause::invalid(&format!("{at}.{field}"), &json!(text), "must not be blank"));
        }
    }

    if message.trim().contains(['\n', '\r']) {
        causes.push(Cause::invalid(&format!("{at}.message"), &json!(message), "must be a single line"));
    }

    causes.extend(check_choice(&format!("{at}.reason"), validation.reason(), &REASONS));
}

fn check_annotations(policy: &str, annotations: List<'_, AuditAnnotation<'_>>, causes: &mut Vec<Cause>) {
    if annotations.len() > MAX_ANNOTATIONS {
        let why = format!("at most {MAX_ANNOTATIONS} audit annotations are allowed");
        causes.push(Cause::invalid("spec.auditAnnotations", &json!(annotations.len()), &why));
        return;
    }

    for (index, annotation) in annotations.clone().enumerate() {
        let key_field = format!("spec.auditAnnotations[{index}].key");
        let key = annotation.key();
        if !names::is_label_key(&format!("{policy}/{key}")) {
            let why = "must have 1 to 63 letters, digits, '-', '_' or '.', and start and end with a letter or digit";
            causes.push(Cause::invalid(&key_field, &json!(key), why));
        } else if annotations.clone().take(index).any(|other| other.key() == key) {
            causes.push(Cause::duplicate(&key_field, key));
        }

        let value_field = format!("spec.auditAnnotations[{index}].valueExpression");
        causes.extend(check_present(&value_field, annotation.value_expression()));
        if annotation.value_expression().trim().len() > MAX_ANNOTATION_EXPRESSION_BYTES {
            let why = format!("an expression of at most {MAX_ANNOTATION_EXPRESSION_BYTES} bytes");
            causes.push(Cause::required(&value_field, &why));
        }
    }
}

fn check_type_warnings(type_checking: TypeChecking<'_>, causes: &mut Vec<Cause>) {
    for (index, warning) in type_checking.expression_warnings().enumerate() {
        let at = format!("status.typeChecking.expressionWarnings[{index}]");
        causes.extend(check_present(&format!("{at}.warning"), warning.warning()));
        causes.extend(check_present(&format!("{at}.fieldRef"), warning.field_ref()));
    }
}

fn check_param_ref(reference: ParamRef<'_>, causes: &mut Vec<Cause>) {
    let has_name = !reference.name().is_empty();
    match (has_name, reference.selector().exists()) {
        (true, false) => {
            causes.extend(check_name("spec.paramRef.name", NameForm::PathSegment, reference.name()))
        }
        (false, true) => check_selector("spec.paramRef.selector", reference.selector(), causes),
        (false, false) => causes.push(Cause::required("spec.paramRef", "set either name or selector")),
        (true, true) => {
            let why = "set either name or selector, not both";
            causes.push(Cause::forbidden("spec.paramRef.name", why));
            causes.push(Cause::forbidden("spec.paramRef.selector", why));
        }
    }

    let field = "spec.paramRef.parameterNotFoundAction";
    match reference.parameter_not_found_action() {
        None | Some("") => causes.push(Cause::required(field, "use Deny or Allow")),
        action => causes.extend(check_choice(field, action, &["Deny", "Allow"])),
    }
}

fn check_actions(actions: List<'_, &str>, causes: &mut Vec<Cause>) {
    let field = "spec.validationActions";
    let mut seen = BTreeSet::new();

    for (index, action) in actions.clone().enumerate() {
        let item_field = format!("{field}[{index}]");
        causes.extend(check_choice(&item_field, Some(action), &ACTIONS));

        if !seen.insert(action) {
            causes.push(Cause::duplicate(&item_field, action));
        }
    }

    if seen.is_empty() {
        causes.push(Cause::required(field, "list at least one of Deny, Warn and Audit"));
    } else if seen.contains("Deny") && seen.contains("Warn") {
        causes.push(Cause::invalid(
            field,
            actions.json(),
            "a denial shows the message already: remove Warn or Deny",
        ));
    }
}
