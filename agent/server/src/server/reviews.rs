//! Reviews, with which a client asks who it is and what it or another user may do. Nothing is stored.

use agent_objects::access::policy::Policy;
use agent_objects::access::rules::Rule;
use agent_objects::access::{Attributes, Caller, User, default_roles};
use agent_objects::objects::{self, FieldValidation};
use api::document::Document;
use api::errors::{ApiError, Cause};
use api::kinds::GroupKind;
use api::{Kind, Object, discovery};
use hyper::body::Incoming;
use hyper::{Method, Request};
use serde_json::{Value, json};

use super::http::{self, Reply};

const fn authorization_kind(kind: &'static str) -> GroupKind<'static> {
    GroupKind { group: "authorization.k8s.io", kind }
}

const SELF_REVIEW: GroupKind<'static> =
    GroupKind { group: "authentication.k8s.io", kind: "SelfSubjectReview" };
const RULES_REVIEW: GroupKind<'static> = authorization_kind("SelfSubjectRulesReview");
const SELF_ACCESS_REVIEW: GroupKind<'static> = authorization_kind("SelfSubjectAccessReview");

/// Answers a review with its status. `namespace` is that of the path.
pub async fn handle(
    kind: &'static Kind,
    namespace: &str,
    caller: &Caller,
    request: Request<Incoming>,
) -> Reply {
    if request.method() != Method::POST {
        return http::refuse(request, ApiError::MethodNotAllowed).await;
    }

    let accept_header = request.headers().get(hyper::header::ACCEPT).and_then(|value| value.to_str().ok());
    if accept_header
        .is_some_and(|accept_header| accept_header.split(',').all(|form| form.contains("as=Table")))
    {
        return http::refuse(request, ApiError::NotAcceptable).await;
    }

    let media_type = http::content_type(&request);
    let body = Document::from_body(&media_type, &http::body(request).await?)?;

    // A status that is sent along is overwritten.
    let (mut review, _) = objects::decoded(kind, body, FieldValidation::Ignore)?;

    let decide = || review_status(kind, namespace, &caller.authorizer.policy(), &caller.user, &review);
    let mut status = decide()?;
    // This node may not have the newest grant yet, so a denial or a list of rules is checked again.
    if status["allowed"] == false || kind.id() == RULES_REVIEW {
        caller.authorizer.catch_up().await;
        status = decide()?;
    }

    review.set(&["status"], status);
    if kind.id() == SELF_REVIEW {
        review.set(
            &["metadata", "creationTimestamp"],
            json!(api::duration::rfc3339(agent_cluster::clock::wall())),
        );
    }

    Ok(http::json(201, &review.0))
}

fn review_status(
    kind: &Kind,
    namespace: &str,
    policy: &Policy,
    user: &User,
    review: &Object,
) -> Result<Value, ApiError> {
    let spec = &review.0["spec"];
    let invalid = |field: &str, why: &str| ApiError::Invalid {
        kind: kind.kind.into(),
        group: kind.group.into(),
        name: String::new(),
        causes: vec![Cause::invalid(field, spec, why)],
    };

    match kind.id() {
        SELF_REVIEW => return Ok(json!({"userInfo": user.info()})),
        RULES_REVIEW => return Ok(rules_status(policy, user, review.text("/spec/namespace"))),
        _ => {}
    }

    let why = "exactly one of resourceAttributes and nonResourceAttributes is required";
    let permission = attributes(spec).ok_or_else(|| invalid("spec.resourceAttributes", why))?;
    if kind.namespaced && (permission.namespace != namespace || permission.path.is_some()) {
        return Err(invalid("spec.resourceAttributes.namespace", "must be the namespace of the review"));
    }

    if kind.id() == SELF_ACCESS_REVIEW {
        return Ok(if user.is_admin() && !is_meaningful(&permission) {
            json!({"allowed": false, "reason": "this cluster does not serve the resource or verb"})
        } else {
            access_status(policy, user, &permission)
        });
    }

    let groups = review.list("/spec/groups").iter().filter_map(Value::as_str).map(String::from).collect();
    let subject = User { name: review.text("/spec/user").into(), groups, ..User::default() };
    if subject == User::default() {
        return Err(invalid("spec.user", "a user or a group is required"));
    }

    Ok(access_status(policy, &subject, &permission))
}

fn attributes(spec: &Value) -> Option<Attributes<'_>> {
    let resource = &spec["resourceAttributes"];
    let url = &spec["nonResourceAttributes"];
    let field = |name: &str| resource[name].as_str().or(url[name].as_str()).unwrap_or("");
    match (resource.is_null(), url.is_null()) {
        (true, false) => Some(Attributes::url(field("verb"), field("path"))),
        (false, true) => {
            let permission = Attributes::resource(field("verb"), field("group"), field("resource"));
            let subresource =
                Some(field("subresource")).filter(|name| !name.is_empty()).unwrap_or(permission.subresource);
            Some(Attributes { subresource, ..permission.named(field("namespace"), field("name")) })
        }
        _ => None,
    }
}

/// Whether the permission means anything here. Administrators' scripts ask for that reason.
fn is_meaningful(permission: &Attributes<'_>) -> bool {
    let Attributes { verb, group, resource, subresource, path, .. } = *permission;
    path.is_some()
        || group == "skein.dev"
        // A definition or an extension server may serve it.
        || api::definitions::may_define(group, resource)
        || matches!((resource, subresource), ("nodes", "stats" | "metrics"))
        // Discovery omits this verb, which works only with a selector.
        || (group, resource, verb) == ("", "namespaces", "deletecollection")
        || matches!(verb, "bind" | "escalate" | "impersonate")
        || discovery::is_served(group, resource, subresource, verb)
}

fn access_status(policy: &Policy, user: &User, permission: &Attributes<'_>) -> Value {
    if user.is_admin() {
        return json!({"allowed": true, "reason": "administrators have full access"});
    }

    let Some(binding) = policy.grant(user, permission) else { return json!({"allowed": false}) };
    let name = match binding.namespace.as_str() {
        "" => format!("ClusterRoleBinding {:?}", binding.name),
        namespace => format!("RoleBinding \"{namespace}/{}\"", binding.name),
    };

    json!({"allowed": true, "reason": format!("allowed by {name} of {} {:?}", binding.role_kind.kind, binding.role_name)})
}

fn rules_status(policy: &Policy, user: &User, namespace: &str) -> Value {
    let rules_in = |namespace| policy.rules_of(user, namespace).concat();
    let (namespace_rules, cluster_rules) = if user.is_admin() {
        (default_roles::everything(), default_roles::everything())
    } else {
        (rules_in(namespace), rules_in(""))
    };

    let resources: Vec<&Rule> = namespace_rules.iter().filter(|rule| !rule.resources.is_empty()).collect();
    let urls: Vec<&Rule> = cluster_rules.iter().filter(|rule| !rule.urls.is_empty()).collect();
    json!({"resourceRules": resources, "nonResourceRules": urls, "incomplete": false})
}

#[cfg(test)]
mod tests {
    use api::kinds::REVIEWS;

    use super::*;

    fn review(kind: &str, spec: Value) -> Result<Value, u16> {
        let kind = REVIEWS.iter().find(|row| row.kind == kind).unwrap();
        let status =
            review_status(kind, "a", &Policy::default(), &User::root(), &Object(json!({"spec": spec})));
        status.map_err(|error| error.code_and_reason().0)
    }

    #[test]
    fn an_administrator_may_do_what_is_served() {
        let may =
            |spec: Value| review("SelfSubjectAccessReview", spec).map(|status| status["allowed"] == true);
        let resource_spec =
            |verb: &str, resource: &str| json!({"resourceAttributes": {"verb": verb, "resource": resource}});
        assert_eq!(may(resource_spec("create", "pods")), Ok(true));
        assert_eq!(may(resource_spec("impersonate", "users")), Ok(true));
        assert_eq!(may(resource_spec("create", "componentstatuses")), Ok(false));

        assert_eq!(may(json!({"nonResourceAttributes": {"verb": "get", "path": "/version"}})), Ok(true));
        assert_eq!(may(Value::Null), Err(422));
    }

    #[test]
    fn a_local_review_is_about_its_subject_in_its_namespace() {
        let may = |namespace: &str, user: &str| {
            let spec = json!({"user": user, "resourceAttributes": {"verb": "get", "resource": "pods", "namespace": namespace}});
            review("LocalSubjectAccessReview", spec).map(|status| status["allowed"] == true)
        };
        assert_eq!([may("a", "ann"), may("b", "ann"), may("a", "")], [Ok(false), Err(422), Err(422)]);
    }
}
