//! Reads the parameters of a binding, and checks that whoever names parameters may read them.

use agent_cluster::store::shared_object;
use api::errors::ApiError;
use api::kinds::Kind;
use api::selector::LabelSelector;
use api::typed::{ParamKind, ParamRef, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding};
use api::{Cause, Object, conversion, keys};
use custom_resources::policies::Misconfigured;
use raft_store::{Entry, View};
use serde_json::Value;

use crate::access::{Attributes, Caller};
use crate::objects::Objects;

impl Objects {
    /// The values of `params` for a request in this namespace, which is empty for a cluster-wide object.
    pub(super) async fn params(
        &self,
        view: &View,
        policy: &Object,
        binding: &Object,
        request_namespace: &str,
    ) -> Result<Vec<Value>, Misconfigured> {
        let param_kind = ValidatingAdmissionPolicy::of(policy).spec().param_kind();
        if !param_kind.exists() {
            return Ok(vec![Value::Null]);
        }

        let kind = self.param_kind(view, param_kind).ok_or_else(|| {
            let (group, version) = group_and_version(param_kind);
            let name = format!("{group}/{version}, Kind={}", param_kind.kind());
            Misconfigured::Policy(format!("failed to find resource referenced by paramKind: '{name}'"))
        })?;

        let reference = ValidatingAdmissionPolicyBinding::of(binding).spec().param_ref();
        if !reference.exists() {
            return Ok(vec![Value::Null]);
        }

        let entries = select(view, kind, reference, request_namespace).map_err(Misconfigured::Binding)?;
        let mut params = Vec::new();
        for entry in &entries {
            let param = self.read_param(kind, entry).await;
            params.push(param.map_err(|error| Misconfigured::Binding(error.to_string()))?);
        }

        Ok(params)
    }

    /// `None` if the kind is not served, or its objects are not in the store.
    pub(super) fn param_kind(&self, view: &View, param_kind: ParamKind<'_>) -> Option<&'static Kind> {
        let (group, version) = group_and_version(param_kind);
        let is_named =
            |kind: &&Kind| (kind.group, kind.version, kind.kind) == (group, version, param_kind.kind());
        let named_kind = Kind::of(param_kind.api_version(), param_kind.kind()).or_else(|| {
            let definitions = self.catalog.definitions(view);
            definitions.iter().find_map(|definition| definition.kinds.iter().copied().find(is_named))
        })?;

        self.catalog.resolve(view, group, version, named_kind.plural)
    }

    async fn read_param(&self, kind: &'static Kind, entry: &Entry) -> Result<Value, ApiError> {
        Ok(match kind.storage_version() {
            Some(stored_kind) => conversion::in_version_of(kind, self.present(stored_kind, entry).await?).0,
            None => self.present(kind, entry).await?.0,
        })
    }

    /// Messages can show the content of parameters, so naming them needs the permission to read them.
    pub(super) fn check_param_access(
        &self,
        view: &View,
        kind: &Kind,
        old: Option<&Object>,
        new: &Object,
    ) -> Option<Cause> {
        let caller = self.caller.as_deref()?;

        if kind == ValidatingAdmissionPolicy::KIND {
            self.check_param_kind(caller, view, old, new)
        } else {
            self.check_param_ref(caller, view, old, new)
        }
    }

    fn check_param_kind(
        &self,
        caller: &Caller,
        view: &View,
        old: Option<&Object>,
        new: &Object,
    ) -> Option<Cause> {
        let param_kind = ValidatingAdmissionPolicy::of(new).spec().param_kind();
        let old_kind = old.map(|old| ValidatingAdmissionPolicy::of(old).spec().param_kind().json());
        if !param_kind.exists() || old_kind == Some(param_kind.json()) {
            return None;
        }

        check_permission(caller, "spec.paramKind", &self.reading("get", view, param_kind))
    }

    fn check_param_ref(
        &self,
        caller: &Caller,
        view: &View,
        old: Option<&Object>,
        new: &Object,
    ) -> Option<Cause> {
        let spec = ValidatingAdmissionPolicyBinding::of(new).spec();
        let reference = spec.param_ref();
        let is_unchanged = old.map(ValidatingAdmissionPolicyBinding::of).is_some_and(|old| {
            old.spec().policy_name() == spec.policy_name()
                && old.spec().param_ref().json() == reference.json()
        });
        if !reference.exists() || is_unchanged {
            return None;
        }

        let key = keys::object(ValidatingAdmissionPolicy::KIND, "", spec.policy_name());
        let policy = view.get(key.as_bytes()).and_then(shared_object);
        let param_kind =
            policy.as_deref().map(|policy| ValidatingAdmissionPolicy::of(policy).spec().param_kind());

        // Without a policy that names the kind, it could become any.
        let verb = if reference.name().is_empty() { "list" } else { "get" };
        let permission = match param_kind.filter(|param_kind| param_kind.exists()) {
            Some(param_kind) => self.reading(verb, view, param_kind),
            None => Attributes::resource(verb, "*", "*"),
        };

        check_permission(caller, "spec.paramRef", &permission.named(reference.namespace(), reference.name()))
    }

    /// The permission to read all objects of the kind. One that is not served yet could become any of its group.
    fn reading<'a>(&self, verb: &'a str, view: &View, param_kind: ParamKind<'a>) -> Attributes<'a> {
        let resource = self.param_kind(view, param_kind).map_or("*", |kind| kind.plural);

        Attributes::resource(verb, group_and_version(param_kind).0, resource)
    }
}

fn check_permission(caller: &Caller, field: &str, permission: &Attributes<'_>) -> Option<Cause> {
    if caller.may(permission) {
        return None;
    }

    let why =
        format!("naming parameters needs the permission to read them: {}", permission.denied(&caller.user));
    Some(Cause::forbidden(field, &why))
}

fn group_and_version(param_kind: ParamKind<'_>) -> (&str, &str) {
    let api_version = param_kind.api_version();

    api_version.split_once('/').unwrap_or(("", api_version))
}

/// The entries that a `paramRef` names. The texts of the errors are those of Kubernetes, which tools match.
fn select(
    view: &View,
    kind: &Kind,
    reference: ParamRef<'_>,
    request_namespace: &str,
) -> Result<Vec<Entry>, String> {
    let namespace = match (kind.namespaced, reference.namespace(), request_namespace) {
        (false, "", _) => None,
        (false, ..) => {
            return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".into());
        }
        (true, "", "") => {
            return Err(
                "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources"
                    .into(),
            );
        }
        (true, "", namespace) | (true, namespace, _) => Some(namespace),
    };

    let stored_kind = kind.storage_version().unwrap_or(kind);
    let entries: Vec<Entry> = if reference.name().is_empty() {
        let selector =
            LabelSelector::from_object(reference.selector().json()).map_err(|error| error.to_string())?;
        let is_selected =
            |entry: &&Entry| shared_object(entry).is_some_and(|param| selector.matches(param.labels()));
        let prefix = keys::prefix(stored_kind, namespace);

        view.prefix(prefix.as_bytes(), None).filter(is_selected).cloned().collect()
    } else {
        let key = keys::object(stored_kind, namespace.unwrap_or(""), reference.name());

        view.get(key.as_bytes()).cloned().into_iter().collect()
    };

    if entries.is_empty() && reference.parameter_not_found_action() != Some("Allow") {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".into());
    }

    Ok(entries)
}
