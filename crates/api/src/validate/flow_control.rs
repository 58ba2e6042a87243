//! Validates FlowSchemas and PriorityLevelConfigurations, so that a manifest is accepted here if Kubernetes accepts it.

use std::ops::RangeInclusive;

use serde_json::json;

use super::values::{check_name, check_not_negative, check_one_of, check_unique, items_with_paths};
use crate::errors::Cause;
use crate::names::NameForm;
use crate::object::Object;
use crate::typed::{
    FlowSchema, FlowcontrolSubject, LimitResponse, List, NonResourcePolicyRule, PolicyRulesWithSubjects,
    PriorityLevelConfiguration, QueuingConfiguration, ResourcePolicyRule,
};

/// The name of the only schema with the highest precedence, and of the only level without a limit.
const EXEMPT: &str = "exempt";
const WILDCARD: &str = "*";
const VERBS: [&str; 9] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
const MAX_PRECEDENCE: i64 = 10_000;
const MAX_QUEUES: i64 = 10_000_000;
/// A hand of queues is dealt from a hash with this many bits.
const HASH_BITS: f64 = 60.0;

pub fn check_schema(object: &Object) -> Vec<Cause> {
    let schema = FlowSchema::of(object);
    let spec = schema.spec();
    let mut causes = Vec::new();

    let highest = if object.name() == EXEMPT { 1 } else { 2 };
    check_range("spec.matchingPrecedence", spec.matching_precedence(), highest..=MAX_PRECEDENCE, &mut causes);

    let level = spec.priority_level_configuration().name();
    check_name("spec.priorityLevelConfiguration.name", level, NameForm::Subdomain, &mut causes);

    let method = spec.distinguisher_method();
    if method.exists() {
        check_one_of(
            "spec.distinguisherMethod",
            "type",
            method.type_(),
            &["ByNamespace", "ByUser"],
            &mut causes,
        );
    }

    for (at, rule) in items_with_paths("spec", "rules", spec.rules()) {
        check_rule(&at, rule, &mut causes);
    }

    check_condition_types(schema.status().conditions().map(|condition| condition.type_()), &mut causes);
    causes
}

fn check_rule(at: &str, rule: PolicyRulesWithSubjects<'_>, causes: &mut Vec<Cause>) {
    for (at, subject) in items_with_paths(at, "subjects", rule.subjects()) {
        check_subject(&at, subject, causes);
    }

    if rule.resource_rules().is_empty() && rule.non_resource_rules().is_empty() {
        causes.push(Cause::required(at, "must have resourceRules or nonResourceRules"));
    }
    for (at, rule) in items_with_paths(at, "resourceRules", rule.resource_rules()) {
        check_resource_rule(&at, rule, causes);
    }
    for (at, rule) in items_with_paths(at, "nonResourceRules", rule.non_resource_rules()) {
        check_url_rule(&at, rule, causes);
    }
}

fn check_subject(at: &str, subject: FlowcontrolSubject<'_>, causes: &mut Vec<Cause>) {
    let account = subject.service_account();
    let members = [
        Member { field: "group", selected_by: "Group", is_set: subject.group().exists() },
        Member { field: "serviceAccount", selected_by: "ServiceAccount", is_set: account.exists() },
        Member { field: "user", selected_by: "User", is_set: subject.user().exists() },
    ];
    check_one_of(at, "kind", subject.kind(), &members.each_ref().map(|member| member.selected_by), causes);
    for member in members {
        member.check(at, subject.kind(), causes);
    }

    if account.exists() {
        check_name(&format!("{at}.serviceAccount.namespace"), account.namespace(), NameForm::Label, causes);
        if account.name() != WILDCARD {
            check_name(&format!("{at}.serviceAccount.name"), account.name(), NameForm::Subdomain, causes);
        }
    }
}

/// A field that must be set if, and only if, a sibling has a certain value.
struct Member {
    field: &'static str,
    selected_by: &'static str,
    is_set: bool,
}

impl Member {
    fn check(&self, at: &str, selection: &str, causes: &mut Vec<Cause>) {
        let at = format!("{at}.{}", self.field);
        let is_selected = selection == self.selected_by;

        if is_selected && !self.is_set {
            causes.push(Cause::required(&at, &format!("must be set for {selection}")));
        } else if !is_selected && self.is_set {
            causes.push(Cause::forbidden(&at, &format!("applies only to {}", self.selected_by)));
        }
    }
}

fn check_resource_rule(at: &str, rule: ResourcePolicyRule<'_>, causes: &mut Vec<Cause>) {
    check_verbs(at, rule.verbs(), causes);
    check_wildcard(at, "apiGroups", rule.api_groups(), causes);
    check_wildcard(at, "resources", rule.resources(), causes);
    check_wildcard(at, "namespaces", rule.namespaces(), causes);

    if rule.namespaces().is_empty() && !rule.cluster_scope() {
        causes.push(Cause::required(&format!("{at}.namespaces"), "name some, or set clusterScope"));
    }
    for (at, namespace) in items_with_paths(at, "namespaces", rule.namespaces()) {
        if namespace != WILDCARD {
            check_name(&at, namespace, NameForm::Label, causes);
        }
    }
}

fn check_url_rule(at: &str, rule: NonResourcePolicyRule<'_>, causes: &mut Vec<Cause>) {
    check_verbs(at, rule.verbs(), causes);
    check_wildcard(at, "nonResourceURLs", rule.non_resource_urls(), causes);

    for (at, url) in items_with_paths(at, "nonResourceURLs", rule.non_resource_urls()) {
        let has_inner_wildcard = url.strip_suffix("/*").unwrap_or(url).contains(WILDCARD);
        let is_path =
            url.starts_with('/') && !url.contains(' ') && !url.contains("//") && !has_inner_wildcard;

        if url != WILDCARD && !is_path {
            let why = "must be * or a path without spaces, which may end with /*";
            causes.push(Cause::invalid(&at, &json!(url), why));
        }
    }
}

fn check_verbs<'a>(at: &str, verbs: List<'a, &'a str>, causes: &mut Vec<Cause>) {
    check_wildcard(at, "verbs", verbs.clone(), causes);

    for verb in verbs.filter(|verb| *verb != WILDCARD) {
        check_one_of(at, "verbs", verb, &VERBS, causes);
    }
}

fn check_wildcard<'a>(at: &str, field: &str, mut list: List<'a, &'a str>, causes: &mut Vec<Cause>) {
    if list.len() > 1 && list.any(|item| item == WILDCARD) {
        causes.push(Cause::invalid(&format!("{at}.{field}"), list.json(), "* must be the only item"));
    }
}

pub fn check_level(object: &Object) -> Vec<Cause> {
    let level = PriorityLevelConfiguration::of(object);
    let spec = level.spec();
    let limited = spec.limited();
    let exempt = spec.exempt();
    let mut causes = Vec::new();

    check_one_of("spec", "type", spec.type_(), &["Exempt", "Limited"], &mut causes);
    if (spec.type_() == "Exempt") != (object.name() == EXEMPT) {
        let why = "must be Exempt for the level named exempt, and Limited for all others";
        causes.push(Cause::invalid("spec.type", &json!(spec.type_()), why));
    }

    let member = Member { field: "limited", selected_by: "Limited", is_set: limited.exists() };
    member.check("spec", spec.type_(), &mut causes);
    if exempt.exists() && spec.type_() != "Exempt" {
        causes.push(Cause::forbidden("spec.exempt", "applies only to Exempt"));
    }

    for (at, shares, lendable_percent) in [
        ("spec.limited", limited.nominal_concurrency_shares(), limited.lendable_percent()),
        ("spec.exempt", exempt.nominal_concurrency_shares(), exempt.lendable_percent()),
    ] {
        check_not_negative(at, "nominalConcurrencyShares", shares, &mut causes);
        check_range(&format!("{at}.lendablePercent"), lendable_percent.unwrap_or(0), 0..=100, &mut causes);
    }

    if limited.exists() {
        check_not_negative(
            "spec.limited",
            "borrowingLimitPercent",
            limited.borrowing_limit_percent(),
            &mut causes,
        );
        check_response("spec.limited.limitResponse", limited.limit_response(), &mut causes);
    }

    check_condition_types(level.status().conditions().map(|condition| condition.type_()), &mut causes);
    causes
}

fn check_response(at: &str, response: LimitResponse<'_>, causes: &mut Vec<Cause>) {
    let queuing = response.queuing();
    check_one_of(at, "type", response.type_(), &["Queue", "Reject"], causes);

    let member = Member { field: "queuing", selected_by: "Queue", is_set: queuing.exists() };
    member.check(at, response.type_(), causes);

    if queuing.exists() {
        check_queuing(&format!("{at}.queuing"), queuing, causes);
    }
}

fn check_queuing(at: &str, queuing: QueuingConfiguration<'_>, causes: &mut Vec<Cause>) {
    let queues = queuing.queues();
    let hand_size = queuing.hand_size();
    check_range(&format!("{at}.queues"), queues, 1..=MAX_QUEUES, causes);
    check_range(&format!("{at}.queueLengthLimit"), queuing.queue_length_limit(), 1..=i32::MAX.into(), causes);
    check_range(&format!("{at}.handSize"), hand_size, 1..=queues.max(1), causes);

    if (queues as f64).log2() * hand_size as f64 > HASH_BITS {
        let why =
            format!("is too large for {queues} queues: handSize * log2(queues) must be at most {HASH_BITS}");
        causes.push(Cause::invalid(&format!("{at}.handSize"), &json!(hand_size), &why));
    }
}

fn check_range(at: &str, number: i64, range: RangeInclusive<i64>, causes: &mut Vec<Cause>) {
    if !range.contains(&number) {
        let why = format!("must be between {} and {}, inclusive", range.start(), range.end());
        causes.push(Cause::invalid(at, &json!(number), &why));
    }
}

fn check_condition_types<'a>(types: impl Iterator<Item = &'a str>, causes: &mut Vec<Cause>) {
    let types: Vec<(String, &str)> =
        types.enumerate().map(|(index, name)| (format!("status.conditions[{index}].type"), name)).collect();

    for (at, name) in &types {
        if name.is_empty() {
            causes.push(Cause::required(at, ""));
        }
    }
    check_unique(types, causes);
}
