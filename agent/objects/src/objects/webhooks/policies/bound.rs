//! The policies that have bindings, decoded once for each change of any of them.
//!
//! Every write consults them, and they can be larger than the shared decode cache. An agent is one process, and this
//! cache is global to it.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use agent_cluster::store::read_object;
use api::kinds::Kind;
use api::typed::{ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding};
use api::webhooks::POLICY_KINDS;
use api::{Object, definitions, keys};
use custom_resources::policies::Policy;
use parking_lot::Mutex;
use raft_store::{Revision, View};

pub struct BoundPolicy {
    pub policy: Arc<Policy>,
    /// In the order of their names.
    pub bindings: Vec<Arc<Object>>,
}

#[derive(Default)]
struct Cache {
    /// The entries that the policies were decoded from.
    sources: Vec<(Vec<u8>, Revision)>,
    policies: Arc<Vec<BoundPolicy>>,
}

static POLICY_PREFIX: LazyLock<String> =
    LazyLock::new(|| keys::prefix(ValidatingAdmissionPolicy::KIND, None));
static BINDING_PREFIX: LazyLock<String> =
    LazyLock::new(|| keys::prefix(ValidatingAdmissionPolicyBinding::KIND, None));

/// In the order of their names.
pub fn policies(view: &View) -> Arc<Vec<BoundPolicy>> {
    static CACHE: LazyLock<Mutex<Cache>> = LazyLock::new(Mutex::default);

    let sources = || {
        let entries =
            view.prefix(POLICY_PREFIX.as_bytes(), None).chain(view.prefix(BINDING_PREFIX.as_bytes(), None));
        entries.map(|entry| (entry.key(), entry.mod_revision()))
    };

    // The objects of a CustomResourceDefinition with such a name are unchecked, and never had an effect.
    let is_defined = |kind: &&Kind| view.get(definitions::key(kind.group, kind.plural).as_bytes()).is_some();
    if sources().next().is_some() && POLICY_KINDS.iter().any(is_defined) {
        return Arc::default();
    }

    let mut cache = CACHE.lock();
    if !sources().eq(cache.sources.iter().map(|(key, revision)| (key.as_slice(), *revision))) {
        cache.sources = sources().map(|(key, revision)| (key.to_vec(), revision)).collect();
        cache.policies = Arc::new(decode(view));
    }

    cache.policies.clone()
}

fn decode(view: &View) -> Vec<BoundPolicy> {
    let mut bindings = BTreeMap::<String, Vec<Arc<Object>>>::new();
    for binding in view.prefix(BINDING_PREFIX.as_bytes(), None).filter_map(read_object) {
        let policy_name = ValidatingAdmissionPolicyBinding::of(&binding).spec().policy_name().to_string();
        bindings.entry(policy_name).or_default().push(Arc::new(binding));
    }

    let mut policies = Vec::new();
    for policy in view.prefix(POLICY_PREFIX.as_bytes(), None).filter_map(read_object) {
        if let Some(bindings) = bindings.remove(policy.name()) {
            policies.push(BoundPolicy { policy: Arc::new(Policy::new(policy)), bindings });
        }
    }

    policies
}
