//! On the leader: checks the types of each new generation of a policy, and records the warnings in its status.

use std::time::Duration;

use agent_cluster::store::{TransactionBuilder, read_object};
use api::errors::ApiError;
use api::kinds::Kind;
use api::typed::{CustomResourceDefinition, ValidatingAdmissionPolicy};
use api::{Object, definitions, keys};
use custom_resources::policies::{self as cel, KindSchema, TypeWarning};
use raft_store::{Entry, View};
use serde_json::{Value, json};
use tracing::debug;

use crate::objects::catalog::run_cpu_bound;
use crate::objects::{Objects, write_error};

/// The number of kinds that one policy is checked against.
const MAX_KINDS: usize = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Objects {
    /// Runs until the store stops.
    pub async fn check_policy_types(&self) {
        let prefix = keys::prefix(ValidatingAdmissionPolicy::KIND, None);
        let mut changes = self.store.subscribe().kinds(&[ValidatingAdmissionPolicy::KIND]);

        loop {
            let view = changes.view();
            let entries: Vec<Entry> = view.prefix(prefix.as_bytes(), None).cloned().collect();
            let mut wait = Duration::MAX;

            for entry in &entries {
                if let Err(error) = self.update_policy_status(&view, entry).await {
                    debug!(%error, "cannot record the type check of an admission policy");
                    wait = RETRY_DELAY;
                }
            }

            // A view that is held would keep old state in memory.
            drop(view);
            drop(entries);

            if let Ok(Err(_)) = tokio::time::timeout(wait, changes.changed()).await {
                return;
            }
        }
    }

    async fn update_policy_status(&self, view: &View, entry: &Entry) -> Result<(), ApiError> {
        let Some(mut policy) = read_object(entry) else { return Ok(()) };
        let generation = policy.generation();
        if ValidatingAdmissionPolicy::of(&policy).status().observed_generation() >= generation {
            return Ok(());
        }

        let warnings = self.type_warnings(view, &policy).await?;
        let type_checking = if warnings.is_empty() {
            json!({})
        } else {
            let to_json = |warning: &TypeWarning| json!({"fieldRef": warning.field, "warning": warning.text});
            json!({"expressionWarnings": warnings.iter().map(to_json).collect::<Value>()})
        };

        ValidatingAdmissionPolicy::edit(&mut policy).status().observed_generation().set(generation);
        ValidatingAdmissionPolicy::edit(&mut policy).status().type_checking().set_json(type_checking);

        let key = keys::object(ValidatingAdmissionPolicy::KIND, "", policy.name());
        let value = policy.without_resource_version().to_vec();
        let plan = TransactionBuilder::new().expect_unchanged(&key, Some(entry)).put(&key, value);

        self.store.transact(plan.build(), None).await.map(drop).map_err(write_error)
    }

    async fn type_warnings(&self, view: &View, policy: &Object) -> Result<Vec<TypeWarning>, ApiError> {
        let kinds = self.kinds_named_by(view, policy);
        let param_kind = self.param_kind(view, ValidatingAdmissionPolicy::of(policy).spec().param_kind());
        let view = view.clone();
        let policy = policy.clone();

        run_cpu_bound(move || {
            let schemas: Vec<KindSchema> =
                kinds.into_iter().filter_map(|kind| schema_of(&view, kind)).collect();
            let params = param_kind.and_then(|kind| schema_of(&view, kind));

            cel::type_warnings(&policy, &schemas, params.as_ref()).map_err(ApiError::Internal)
        })
        .await
    }

    /// The served kinds that a policy's rules name without a wildcard or a subresource.
    fn kinds_named_by(&self, view: &View, policy: &Object) -> Vec<&'static Kind> {
        let rules = ValidatingAdmissionPolicy::of(policy).spec().match_constraints().resource_rules();
        let is_named = |kind: &&Kind| {
            rules.clone().any(|rule| {
                rule.api_groups().any(|group| group == kind.group)
                    && rule.api_versions().any(|version| version == kind.version)
                    && rule.resources().any(|resource| resource == kind.plural)
            })
        };

        let definitions = self.catalog.definitions(view);
        let custom_kinds = definitions.iter().flat_map(|definition| definition.kinds.iter().copied());
        let named_kinds = api::kinds::builtin().chain(custom_kinds).filter(is_named);
        let mut kinds: Vec<&'static Kind> = named_kinds
            .filter_map(|kind| self.catalog.resolve(view, kind.group, kind.version, kind.plural))
            .collect();

        kinds.sort_by_key(|kind| (kind.group, kind.version, kind.kind));
        kinds.dedup();
        kinds.truncate(MAX_KINDS);
        kinds
    }
}

fn schema_of(view: &View, kind: &'static Kind) -> Option<KindSchema> {
    if !kind.is_custom() {
        return Some(KindSchema::builtin(kind));
    }

    let definition = read_object(view.get(definitions::key(kind.group, kind.plural).as_bytes())?)?;
    let mut versions = CustomResourceDefinition::of(&definition).spec().versions();
    let version = versions.find(|version| version.name() == kind.version)?;

    Some(KindSchema::custom(kind, version.schema().open_apiv3schema().json()))
}
