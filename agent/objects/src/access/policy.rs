//! The cluster's roles and bindings, indexed by subject so that a decision reads only the user's own bindings.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use agent_cluster::store::object_cache::{Key, ObjectCache};
use api::kinds::Kind;
use api::typed::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use api::{Object, keys};
use raft_store::{Revision, View};

use super::User;
use super::rules::{Attributes, Rule};

/// The kinds that decisions depend on.
pub const KINDS: [&Kind; 4] = [ClusterRole::KIND, Role::KIND, ClusterRoleBinding::KIND, RoleBinding::KIND];

/// A RoleBinding, or a ClusterRoleBinding if the namespace is empty.
#[derive(Debug, PartialEq)]
pub struct Binding {
    pub namespace: String,
    pub name: String,
    pub role_kind: &'static Kind,
    pub role_name: String,
    role_key: Key,
    pub users: Vec<String>,
    pub groups: Vec<String>,
}

impl Binding {
    /// `None` if its role is invalid. Earlier releases stored such bindings; they grant nothing.
    pub fn of(object: &Object) -> Option<Binding> {
        let binding = RoleBinding::of(object);
        let namespace = object.namespace();
        let role_kind = match binding.role_ref().kind() {
            "ClusterRole" => ClusterRole::KIND,
            "Role" if !namespace.is_empty() => Role::KIND,
            _ => return None,
        };

        let mut users = Vec::new();
        let mut groups = Vec::new();
        for subject in binding.subjects() {
            match subject.kind() {
                "User" => users.push(subject.name().into()),
                "Group" => groups.push(subject.name().into()),
                "ServiceAccount" => {
                    let account_namespace = [subject.namespace(), namespace]
                        .into_iter()
                        .find(|account_namespace| !account_namespace.is_empty());
                    users.extend(account_namespace.map(|account_namespace| {
                        User::service_account(account_namespace, subject.name()).name
                    }));
                }
                _ => {}
            }
        }

        let role_name = binding.role_ref().name();
        let role_key = keys::object(role_kind, namespace, role_name).into_bytes();
        let namespace = namespace.into();
        let name = object.name().into();
        let role_name = role_name.into();

        Some(Binding { namespace, name, role_kind, role_name, role_key, users, groups })
    }
}

/// Bindings by subject, namespace and name.
#[derive(Default)]
struct Index(HashMap<String, HashMap<String, BTreeMap<String, Arc<Binding>>>>);

impl Index {
    fn insert(&mut self, subjects: &[String], binding: &Arc<Binding>) {
        for subject in subjects {
            let namespaces = self.0.entry(subject.clone()).or_default();
            namespaces
                .entry(binding.namespace.clone())
                .or_default()
                .insert(binding.name.clone(), binding.clone());
        }
    }

    fn remove(&mut self, subjects: &[String], binding: &Binding) {
        for subject in subjects {
            let Some(namespaces) = self.0.get_mut(subject) else { continue };
            let Some(bindings) = namespaces.get_mut(&binding.namespace) else { continue };

            bindings.remove(&binding.name);
            if bindings.is_empty() {
                namespaces.remove(&binding.namespace);
            }
            if namespaces.is_empty() {
                self.0.remove(subject);
            }
        }
    }

    fn get<'a>(&'a self, subject: &str, namespace: &str) -> impl Iterator<Item = &'a Arc<Binding>> + use<'a> {
        self.0
            .get(subject)
            .and_then(|namespaces| namespaces.get(namespace))
            .into_iter()
            .flat_map(BTreeMap::values)
    }
}

pub struct Policy {
    revision: Option<Revision>,
    roles: [ObjectCache<Arc<[Rule]>>; 2],
    bindings: [ObjectCache<Arc<Binding>>; 2],
    users: Index,
    groups: Index,
}

impl Default for Policy {
    fn default() -> Policy {
        let roles = |kind| ObjectCache::of(kind, |role| Some(Rule::all_of(role).into()));
        let bindings = |kind| ObjectCache::of(kind, |binding| Binding::of(binding).map(Arc::new));
        Policy {
            revision: None,
            roles: [ClusterRole::KIND, Role::KIND].map(roles),
            bindings: [ClusterRoleBinding::KIND, RoleBinding::KIND].map(bindings),
            users: Index::default(),
            groups: Index::default(),
        }
    }
}

impl Policy {
    /// Advances to this view.
    pub fn follow(&mut self, view: &View) {
        if self.revision.replace(view.revision()) == Some(view.revision()) {
            return;
        }

        for roles in &mut self.roles {
            roles.advance_to(view, |_, _, _| {});
        }

        for bindings in &mut self.bindings {
            bindings.advance_to(view, |_, old, new| {
                if let Some(old) = old {
                    self.users.remove(&old.users, old);
                    self.groups.remove(&old.groups, old);
                }

                if let Some(new) = new {
                    self.users.insert(&new.users, new);
                    self.groups.insert(&new.groups, new);
                }
            });
        }
    }

    /// The rules of a binding's role, if it exists.
    pub fn rules(&self, binding: &Binding) -> Option<&Arc<[Rule]>> {
        self.roles.iter().find_map(|roles| roles.get(&binding.role_key))
    }

    /// The bindings that apply to a user in a namespace, or cluster-wide if it is empty.
    pub fn bindings_of<'a>(
        &'a self,
        user: &'a User,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Binding>> {
        let scopes = std::iter::once("").chain(Some(namespace).filter(|namespace| !namespace.is_empty()));
        scopes.flat_map(move |scope| {
            let group_bindings = user.groups.iter().flat_map(move |group| self.groups.get(group, scope));
            self.users.get(&user.name, scope).chain(group_bindings)
        })
    }

    /// The rules that apply to a user in a namespace, each role once.
    pub fn rules_of(&self, user: &User, namespace: &str) -> Vec<Arc<[Rule]>> {
        let mut seen_roles = std::collections::HashSet::new();
        let bindings =
            self.bindings_of(user, namespace).filter(|binding| seen_roles.insert(&binding.role_key));
        bindings.filter_map(|binding| self.rules(binding)).cloned().collect()
    }

    /// The binding that grants this permission, if any.
    pub fn grant<'a>(&'a self, user: &'a User, attributes: &Attributes<'a>) -> Option<&'a Arc<Binding>> {
        let allows = |rules: &Arc<[Rule]>| rules.iter().any(|rule| rule.allows(attributes));
        self.bindings_of(user, attributes.namespace).find(|binding| self.rules(binding).is_some_and(allows))
    }

    pub fn allows(&self, user: &User, attributes: &Attributes<'_>) -> bool {
        user.is_admin() || self.grant(user, attributes).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::testing::{binding, policy, role};

    #[test]
    fn binding_grants_its_role_within_its_namespace() {
        let policy = policy(&[
            role("", "reader", &["get"], "", "pods"),
            role("a", "reader", &["get"], "", "secrets"),
            binding("a", ("ClusterRole", "reader"), ("User", "ann")),
            binding("a", ("Role", "reader"), ("ServiceAccount", "bot")),
            binding("b", ("Role", "reader"), ("User", "ann")),
            binding("", ("ClusterRole", "reader"), ("Group", "staff")),
            binding("", ("Role", "reader"), ("User", "eve")),
        ]);

        let ann = User::remote("ann", false);
        let bot = User::service_account("a", "bot");
        let staff = User::remote("bob", false).with_group("staff");
        for (user, resource, namespace, allowed) in [
            (&ann, "pods", "a", true),
            (&ann, "pods", "", false),
            (&ann, "pods", "b", false),
            (&ann, "secrets", "a", false),
            (&ann, "secrets", "b", false),
            (&bot, "secrets", "a", true),
            (&User::service_account("b", "bot"), "secrets", "a", false),
            (&staff, "pods", "", true),
            (&staff, "pods", "b", true),
            (&User::remote("staff", false), "pods", "b", false),
            (&User::remote("eve", false), "pods", "a", false),
            (&User::root(), "secrets", "", true),
        ] {
            let attributes = Attributes::resource("get", "", resource).named(namespace, "x");
            assert_eq!(policy.allows(user, &attributes), allowed, "{} {resource} {namespace}", user.name);
        }
    }
}
