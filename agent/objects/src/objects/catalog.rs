//! The cluster's CustomResourceDefinitions, parsed once for each revision.
//!
//! Routing and discovery need only a summary. A definition's schemas are compiled when one of its objects is first
//! read or written on this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::store::decode_object;
use api::definitions::{self, status, summary};
use api::errors::ApiError;
use api::kinds::Kind;
use api::managed::Topology;
use api::typed::CustomResourceDefinition;
use api::{Object, keys};
use custom_resources::columns::Columns;
use custom_resources::schema::Schema;
use parking_lot::Mutex;
use raft_store::{Entry, View};
use tokio::sync::{OnceCell, Semaphore};

/// The number of validations and compilations that run at once. More wait, and built-in kinds keep their CPU time.
const CONCURRENT_JOBS: usize = 4;

#[derive(Default)]
pub struct Catalog(Mutex<BTreeMap<Vec<u8>, Arc<Definition>>>);

/// One revision of a CustomResourceDefinition.
pub struct Definition {
    pub entry: Entry,
    pub summary: Object,
    /// The served versions.
    pub kinds: Vec<&'static Kind>,
    compiled: OnceCell<Arc<Versions>>,
}

/// By version name.
pub type Versions = BTreeMap<String, Version>;

pub struct Version {
    pub schema: Schema,
    pub columns: Columns,
    pub topology: Topology,
}

impl Catalog {
    pub fn get(&self, view: &View, group: &str, plural: &str) -> Option<Arc<Definition>> {
        let entry = view.get(definitions::key(group, plural).as_bytes())?;
        // `a.b` in the group `c` has the same key as `a` in `b.c`.
        self.get_or_parse(view, entry)
            .filter(|definition| CustomResourceDefinition::of(&definition.summary).spec().group() == group)
    }

    pub fn definitions(&self, view: &View) -> Vec<Arc<Definition>> {
        let prefix = keys::prefix(CustomResourceDefinition::KIND, None);
        view.prefix(prefix.as_bytes(), None).filter_map(|entry| self.get_or_parse(view, entry)).collect()
    }

    /// The kind that a path names. An established definition replaces the built-in kind with the same resource:
    /// one of cert-manager's, or one that was stored before a release added the kind.
    pub fn resolve(&self, view: &View, group: &str, version: &str, plural: &str) -> Option<&'static Kind> {
        let definition = if group.contains('.') { self.get(view, group, plural) } else { None };
        match definition
            .filter(|definition| status::is_condition_true(&definition.summary, status::ESTABLISHED))
        {
            Some(definition) => definition.kinds.iter().copied().find(|kind| kind.version == version),
            None => Kind::by_path(group, version, plural),
        }
    }

    fn get_or_parse(&self, view: &View, entry: &Entry) -> Option<Arc<Definition>> {
        let lock = || self.0.lock();
        if let Some(cached_definition) = lock()
            .get(entry.key())
            .filter(|cached_definition| cached_definition.entry.mod_revision() == entry.mod_revision())
        {
            return Some(cached_definition.clone());
        }

        let summary = summary::of_definition(entry.value())?;
        let kinds = definitions::served_kinds(&summary);
        let new_definition =
            Arc::new(Definition { entry: entry.clone(), summary, kinds, compiled: OnceCell::new() });
        let mut cache = lock();

        // Forgets deleted and replaced definitions, but not those that are newer than this view.
        cache.retain(|key, definition| {
            let revision = definition.entry.mod_revision();
            revision > view.revision()
                || view.get(key).is_some_and(|current_entry| current_entry.mod_revision() == revision)
        });
        cache.entry(entry.key().to_vec()).or_insert_with(|| new_definition.clone());

        Some(new_definition)
    }
}

impl Definition {
    pub async fn versions(&self) -> Result<Arc<Versions>, ApiError> {
        let compile = |entry: Entry| {
            let definition = decode_object(&entry)?;
            let versions = CustomResourceDefinition::of(&definition).spec().versions().map(|version| {
                let source = version.schema().open_apiv3schema().json();
                let schema = Schema::compile(source);
                let topology = Topology::from_open_api(source);
                (version.name().into(), Version { schema, columns: Columns::of(version), topology })
            });

            Ok(Arc::new(versions.collect()))
        };

        let entry = self.entry.clone();
        self.compiled.get_or_try_init(|| run_cpu_bound(move || compile(entry))).await.cloned()
    }
}

/// Runs CPU-bound work away from the threads that serve requests.
pub async fn run_cpu_bound<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    static JOBS: Semaphore = Semaphore::const_new(CONCURRENT_JOBS);
    // The job keeps its permit even if the client disconnects.
    let permit = JOBS.acquire().await;
    let job_result = agent_cluster::clock::blocking(move || (work(), permit).0).await;
    job_result.map_err(|error| ApiError::Internal(error.to_string()))?
}
