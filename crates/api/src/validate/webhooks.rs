//! Validates webhook configurations and APIServices. The API server compiles `matchConditions`.

use serde_json::{Value, json};

use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::object::Object;
use crate::typed::{
    APIService, LabelSelector, List, MatchCondition, RuleWithOperations, ServiceReference,
    WebhookClientConfig,
};
use crate::webhooks::{self, REVIEW_VERSIONS, Url, Webhook};

const MAX_CONDITIONS: usize = 64;

pub fn check(configuration: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (index, webhook) in webhooks::of(configuration).enumerate() {
        let at = format!("webhooks[{index}]");
        let name = webhook.name();
        let field = format!("{at}.name");

        if name.is_empty() {
            causes.push(Cause::required(&field, ""));
        } else if names::problem(NameForm::Subdomain, name).is_some() || name.split('.').count() < 3 {
            let why = "must be a domain name with at least three parts, such as policy.example.com";
            causes.push(Cause::invalid(&field, &json!(name), why));
        }

        check_webhook(&at, webhook, &mut causes);
        if webhooks::of(configuration).take(index).any(|other| other.name() == name) {
            causes.push(Cause::duplicate(&field, name));
        }
    }

    causes
}

fn check_webhook(at: &str, webhook: Webhook<'_>, causes: &mut Vec<Cause>) {
    for (index, rule) in webhook.rules().enumerate() {
        check_rule(&format!("{at}.rules[{index}]"), rule, causes);
    }

    if webhook.side_effects().is_none() {
        causes.push(Cause::required(&format!("{at}.sideEffects"), "use None or NoneOnDryRun"));
    }

    for (field, value, supported) in [
        ("failurePolicy", webhook.failure_policy(), ["Fail", "Ignore"]),
        ("matchPolicy", webhook.match_policy(), ["Equivalent", "Exact"]),
        ("sideEffects", webhook.side_effects(), ["None", "NoneOnDryRun"]),
        ("reinvocationPolicy", webhook.reinvocation_policy(), ["IfNeeded", "Never"]),
    ] {
        let value = value.filter(|value| !supported.contains(value));
        causes.extend(value.map(|value| Cause::not_supported(&format!("{at}.{field}"), value, &supported)));
    }

    if let Some(seconds) = webhook.timeout_seconds().filter(|seconds| !(1..=30).contains(seconds)) {
        let why = "must be between 1 and 30 seconds";
        causes.push(Cause::invalid(&format!("{at}.timeoutSeconds"), &json!(seconds), why));
    }

    check_selector(&format!("{at}.namespaceSelector"), webhook.namespace_selector(), causes);
    check_selector(&format!("{at}.objectSelector"), webhook.object_selector(), causes);
    causes.extend(check_client_config(&format!("{at}.clientConfig"), webhook.client_config()));
    check_conditions(&format!("{at}.matchConditions"), webhook.match_conditions(), causes);

    let field = format!("{at}.admissionReviewVersions");
    let mut versions = webhook.admission_review_versions();
    let why = "must include v1 or v1beta1";
    if versions.is_empty() {
        causes.push(Cause::required(&field, why));
    } else if !versions.any(|version| REVIEW_VERSIONS.contains(&version)) {
        causes.push(Cause::invalid(&field, versions.json(), why));
    }
}

pub(super) fn check_rule(at: &str, rule: RuleWithOperations<'_>, causes: &mut Vec<Cause>) {
    const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
    const SCOPES: [&str; 3] = ["*", "Cluster", "Namespaced"];

    let lists: [(&str, List<'_, &str>, &str); 4] = [
        ("operations", rule.operations(), "*"),
        ("apiGroups", rule.api_groups(), "*"),
        ("apiVersions", rule.api_versions(), "*"),
        ("resources", rule.resources(), "*/*"),
    ];

    for (name, list, wildcard) in lists {
        let field = format!("{at}.{name}");
        if list.is_empty() {
            causes.push(Cause::required(&field, ""));
        } else if list.len() > 1 && list.clone().any(|item| item == wildcard) {
            causes.push(Cause::invalid(&field, list.json(), &format!("'{wildcard}' must be the only item")));
        }

        for (index, item) in list.enumerate() {
            let field = format!("{field}[{index}]");
            match name {
                "operations" if !OPERATIONS.contains(&item) => {
                    causes.push(Cause::not_supported(&field, item, &OPERATIONS));
                }
                "apiVersions" | "resources" if item.is_empty() => causes.push(Cause::required(&field, "")),
                _ => {}
            }
        }
    }

    let scope = rule.scope().filter(|scope| !SCOPES.contains(scope));
    causes.extend(scope.map(|scope| Cause::not_supported(&format!("{at}.scope"), scope, &SCOPES)));
}

pub(super) fn check_selector(at: &str, selector: LabelSelector<'_>, causes: &mut Vec<Cause>) {
    causes.extend(super::check_labels(&format!("{at}.matchLabels"), selector.match_labels()));

    for (index, expression) in selector.match_expressions().enumerate() {
        let at = format!("{at}.matchExpressions[{index}]");
        causes.extend(check_operator(&at, expression.operator().as_str(), expression.values()));

        if !names::is_label_key(expression.key()) {
            causes.push(Cause::invalid(
                &format!("{at}.key"),
                &json!(expression.key()),
                "must be a label key",
            ));
        }
    }
}

/// Checks the operator and values of a selector's expression.
pub(super) fn check_operator(at: &str, operator: &str, values: List<'_, &str>) -> Option<Cause> {
    let field = format!("{at}.values");
    match (operator, values.is_empty()) {
        ("In" | "NotIn", false) | ("Exists" | "DoesNotExist", true) => None,
        ("In" | "NotIn", true) => Some(Cause::required(&field, "In and NotIn need values")),
        ("Exists" | "DoesNotExist", false) => {
            Some(Cause::forbidden(&field, "Exists and DoesNotExist take no values"))
        }
        _ => {
            let why = "must be In, NotIn, Exists or DoesNotExist";
            Some(Cause::invalid(&format!("{at}.operator"), &json!(operator), why))
        }
    }
}

pub(super) fn check_conditions(at: &str, conditions: List<'_, MatchCondition<'_>>, causes: &mut Vec<Cause>) {
    if conditions.len() > MAX_CONDITIONS {
        return causes
            .push(Cause::forbidden(at, &format!("at most {MAX_CONDITIONS} conditions are allowed")));
    }

    for (index, condition) in conditions.clone().enumerate() {
        let field = format!("{at}[{index}].name");
        let name = condition.name();

        if condition.expression().trim().is_empty() {
            causes.push(Cause::required(&format!("{at}[{index}].expression"), ""));
        }

        if name.is_empty() {
            causes.push(Cause::required(&field, ""));
        } else if !names::is_label_key(name) {
            causes.push(Cause::invalid(&field, &json!(name), "must have the form of a label key"));
        } else if conditions.clone().take(index).any(|other| other.name() == name) {
            causes.push(Cause::duplicate(&field, name));
        }
    }
}

fn check_client_config(at: &str, config: WebhookClientConfig<'_>) -> Vec<Cause> {
    match (config.url(), config.service().exists()) {
        (Some(url), false) => {
            let why = Url::parse(url).err();
            why.map(|why| Cause::invalid(&format!("{at}.url"), &json!(url), why)).into_iter().collect()
        }
        (None, true) => check_service(&format!("{at}.service"), config.service()),
        _ => vec![Cause::required(at, "set either url or service")],
    }
}

fn check_service(at: &str, service: ServiceReference<'_>) -> Vec<Cause> {
    let missing = [("name", service.name()), ("namespace", service.namespace())];
    let missing = missing.into_iter().filter(|(_, value)| value.is_empty());
    let mut causes: Vec<Cause> =
        missing.map(|(name, _)| Cause::required(&format!("{at}.{name}"), "")).collect();
    if let Some(port) = service.port().filter(|port| !(1..=65535).contains(port)) {
        causes.push(Cause::invalid(&format!("{at}.port"), &json!(port), "must be between 1 and 65535"));
    }

    let is_plain = |path: &&str| {
        path.is_empty()
            || path.starts_with('/')
                && path.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#".contains(&byte))
    };

    if let Some(path) = service.path().filter(|path| !is_plain(path)) {
        let why = "must start with '/', and have no query, fragment or unescaped characters";
        causes.push(Cause::invalid(&format!("{at}.path"), &json!(path), why));
    }

    causes
}

pub fn check_api_service(object: &Object) -> Vec<Cause> {
    let spec = APIService::of(object).spec();
    let mut causes = Vec::new();
    let mut require = |is_valid: bool, field: &str, value: Value, why: &str| {
        causes.extend((!is_valid).then(|| Cause::invalid(field, &value, why)));
    };
    let group = spec.group();
    let version = spec.version();

    let name = format!("{version}.{group}");
    require(
        object.name() == name,
        "metadata.name",
        json!(object.name()),
        &format!("must be VERSION.GROUP: {name:?}"),
    );

    let is_group = names::problem(NameForm::Subdomain, group).is_none() || (group, version) == ("", "v1");
    require(is_group, "spec.group", json!(group), "must be a domain name in lower case");

    let is_version = names::problem(NameForm::ServiceLabel, version).is_none();
    require(is_version, "spec.version", json!(version), "must be a DNS label that starts with a letter");

    for (field, value, max) in [
        ("spec.groupPriorityMinimum", spec.group_priority_minimum(), 20_000),
        ("spec.versionPriority", spec.version_priority(), 1_000),
    ] {
        require((1..=max).contains(&value), field, json!(value), &format!("must be between 1 and {max}"));
    }

    let has_bundle = !spec.ca_bundle().is_empty();
    let skips_verification = spec.insecure_skip_tlsverify();
    let has_service = spec.service().exists();
    require(has_service || !has_bundle, "spec.caBundle", json!("..."), "needs spec.service");

    let why = "needs spec.service, and cannot be combined with spec.caBundle";
    require(
        !skips_verification || (has_service && !has_bundle),
        "spec.insecureSkipTLSVerify",
        json!(true),
        why,
    );

    if has_service {
        causes.extend(check_service("spec.service", ServiceReference::new(spec.service().json())));
    }

    causes
}
