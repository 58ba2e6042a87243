//! Prevents privilege escalation: users can write roles and bindings only with permissions that they hold.
//!
//! The verbs `escalate` on a role and `bind` on the bound role lift this restriction.

use std::sync::Arc;

use api::Object;
use api::errors::{ApiError, Reason};
use api::kinds::Kind;
use api::typed::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};

use super::policy::{Binding, Policy};
use super::rules::Rule;
use super::{Attributes, User};

/// Bounds the time of one check: the permissions to grant, times the rules that the user holds.
const MAX_COMPARISONS: usize = 5_000_000;
/// The number of missing permissions that an error names.
const MAX_LISTED_PERMISSIONS: usize = 10;

/// What a write would grant, and what its user holds. Compared without locking the policy.
pub struct Grant {
    granted_rules: Arc<[Rule]>,
    held_rules: Vec<Arc<[Rule]>>,
}

/// `None` if the write needs no comparison.
pub fn grant_of(
    policy: &Policy,
    user: &User,
    kind: &Kind,
    old: Option<&Object>,
    new: &Object,
) -> Result<Option<Grant>, ApiError> {
    if old.is_some_and(|old| without_lifecycle(old) == without_lifecycle(new)) {
        return Ok(None);
    }

    let may =
        |verb, kind, name| policy.allows(user, &Attributes::kind(verb, kind).named(new.namespace(), name));
    let granted = match kind.id() {
        // A create is authorized without a name, so `escalate` on one name allows only updates.
        Role::ID | ClusterRole::ID if may("escalate", kind, old.map_or("", Object::name)) => return Ok(None),
        Role::ID | ClusterRole::ID => {
            // An aggregated role can select any other role.
            let aggregates = |role: &Object| ClusterRole::of(role).aggregation_rule().exists();
            let is_aggregated = aggregates(new) || old.is_some_and(aggregates);
            if is_aggregated { super::default_roles::everything().into() } else { Rule::all_of(new).into() }
        }
        RoleBinding::ID | ClusterRoleBinding::ID => {
            let Some(binding) = Binding::of(new) else { return Ok(None) };
            if may("bind", binding.role_kind, &binding.role_name) {
                return Ok(None);
            }

            let role_not_found = || ApiError::NotFound {
                resource: binding.role_kind.resource(),
                name: binding.role_name.clone(),
            };

            policy.rules(&binding).ok_or_else(role_not_found)?.clone()
        }
        _ => return Ok(None),
    };

    Ok(Some(Grant { granted_rules: granted, held_rules: policy.rules_of(user, new.namespace()) }))
}

/// Finalizers and owners grant nothing, and controllers without other rights must be able to remove them.
fn without_lifecycle(object: &Object) -> Object {
    let mut object = object.clone().without_resource_version();
    object
        .metadata_mut()
        .retain(|field, _| !matches!(field.as_str(), "finalizers" | "ownerReferences" | "managedFields"));
    object
}

impl Grant {
    pub fn check(&self, user: &User, kind: &Kind, name: &str) -> Result<(), ApiError> {
        let denied = |why| {
            Err(ApiError::DeniedFor {
                reason: Reason::MissingPermission,
                resource: kind.resource(),
                name: name.into(),
                why,
            })
        };
        let held_rules: Vec<&Rule> = self.held_rules.iter().flat_map(|rules| rules.iter()).collect();

        let size = self.granted_rules.iter().map(Rule::size).fold(0, usize::saturating_add);
        if size.saturating_mul(held_rules.len()) > MAX_COMPARISONS {
            let why = format!("the role has too many permissions ({size}) to compare with yours");
            return denied(format!(
                "{why}: split it, or ask an administrator for the verbs escalate and bind"
            ));
        }

        let permissions = self.granted_rules.iter().flat_map(Rule::permissions);
        let missing_permissions =
            permissions.filter(|permission| !held_rules.iter().any(|rule| rule.allows(permission)));
        let mut missing_permissions: Vec<String> =
            missing_permissions.take(MAX_LISTED_PERMISSIONS + 1).map(describe).collect();
        if missing_permissions.is_empty() {
            return Ok(());
        }
        if let Some(last) = missing_permissions.get_mut(MAX_LISTED_PERMISSIONS) {
            *last = "and more".into();
        }

        denied(format!(
            "user {:?} cannot grant permissions that they do not hold: {}",
            user.name,
            missing_permissions.join(", ")
        ))
    }
}

fn describe(permission: Attributes<'_>) -> String {
    let Attributes { verb, group, name, path, .. } = permission;
    let dot = if group.is_empty() { "" } else { "." };
    let target = path.map_or_else(|| format!("{}{dot}{group}", permission.full_resource()), String::from);
    format!("{verb} {target} {name}").trim_end().escape_debug().to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::testing::{binding, policy, role};
    use super::*;

    /// The status of a write by ann, who may read pods in the namespace `a`, and has the role `extra` there too.
    fn status(extra: &Object, old: Option<&Object>, new: &Object) -> u16 {
        let ann = ("User", "ann");
        let policy = policy(&[
            role("", "reader", &["get", "list"], "", "pods"),
            role("", "root", &["*"], "*", "*"),
            extra.clone(),
            binding("a", ("ClusterRole", "reader"), ann),
            binding("a", ("ClusterRole", extra.name()), ann),
        ]);

        let user = User::remote("ann", false);
        let kind = Kind::by_name(new.kind()).unwrap();
        let grant = grant_of(&policy, &user, kind, old, new);
        let result =
            grant.and_then(|grant| grant.map_or(Ok(()), |grant| grant.check(&user, kind, new.name())));

        result.map_or_else(|error| error.code_and_reason().0, |()| 200)
    }

    #[test]
    fn only_held_permissions_can_be_granted() {
        let none = role("", "extra", &[], "", "none");
        let bob = ("User", "bob");
        let mut aggregated = role("", "r", &[], "", "pods");
        aggregated.0["aggregationRule"] = json!({"clusterRoleSelectors": [{}]});

        for (new, code) in [
            (role("a", "r", &["get"], "", "pods"), 200),
            (role("a", "r", &["get", "delete"], "", "pods"), 403),
            (role("a", "r", &["*"], "", "pods"), 403),
            (role("a", "r", &["get"], "*", "pods"), 403),
            (role("a", "r", &["get"], "", "pods/log"), 403),
            (role("b", "r", &["get"], "", "pods"), 403),
            (role("", "r", &["get"], "", "pods"), 403),
            (aggregated, 403),
            (binding("a", ("ClusterRole", "reader"), bob), 200),
            (binding("a", ("ClusterRole", "root"), bob), 403),
            (binding("", ("ClusterRole", "reader"), bob), 403),
            (binding("a", ("ClusterRole", "future"), bob), 404),
        ] {
            assert_eq!(status(&none, None, &new), code, "{new:?}");
        }
    }

    #[test]
    fn escalate_bind_and_finalizer_edits_are_exempt() {
        let wildcard_role = role("a", "r", &["*"], "*", "*");
        let root_binding = binding("a", ("ClusterRole", "root"), ("User", "b"));
        let extra = |verb, resource| role("", "extra", &[verb], Role::ID.group, resource);
        let escalate = extra("escalate", "roles");
        let bind = extra("bind", "clusterroles");
        assert_eq!(
            [status(&escalate, None, &wildcard_role), status(&escalate, None, &root_binding)],
            [200, 403]
        );
        assert_eq!([status(&bind, None, &wildcard_role), status(&bind, None, &root_binding)], [403, 200]);

        let mut edited_role = wildcard_role.clone();
        edited_role.set(&["metadata", "finalizers"], json!(["a.example/b"]));
        assert_eq!(status(&bind, Some(&wildcard_role), &edited_role), 200);

        edited_role.set_label("a", "b");
        assert_eq!(
            status(&bind, Some(&wildcard_role), &edited_role),
            403,
            "a label can select a role for aggregation"
        );
    }

    #[test]
    fn oversized_role_is_rejected_without_comparison() {
        let names: Vec<String> = (0..2000).map(|number| number.to_string()).collect();
        let mut huge_role = role("a", "r", &[], "", "");
        huge_role.0["rules"] = json!([{"verbs": names, "apiGroups": names, "resources": names}]);
        assert_eq!(
            status(&role("", "extra", &["*"], "*", "*"), None, &huge_role),
            200,
            "it includes escalate"
        );

        let numbers: Vec<&str> = names.iter().map(String::as_str).collect();
        assert_eq!(status(&role("", "extra", &numbers, "*", "*"), None, &huge_role), 403);
    }
}
