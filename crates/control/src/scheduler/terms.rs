//! Matches pods by namespace and labels against a `PodAffinityTerm` or `TopologySpreadConstraint`, as
//! Kubernetes does.

use api::Object;
use api::selector::{LabelSelector, Requirement};
use api::typed::{self, List, Namespace, Pod, PodAffinityTerm, WeightedPodAffinityTerm};
use serde_json::{Map, Value};

use crate::cache::{Cache, Cached};
use crate::pod::PodInfo;
use crate::step::namespace_key;

/// What a pod requires or prefers of its topology domain: the nodes that share the value of a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Constraint {
    /// The domain has none of the selected pods.
    AntiAffinity,
    /// The domain has at least one of the selected pods.
    Affinity,
    /// A weight for each selected pod; negative for anti-affinity.
    Preference(i64),
    /// The domain has at most `skew` more selected pods than the domain with the fewest.
    HardSpread { skew: i64, domains: i64 },
    /// Fewer selected pods are better. Differences below the skew matter less.
    SoftSpread { skew: i64 },
}

/// One rule of a pod.
#[derive(Debug, Clone)]
pub struct Term {
    pub kind: Constraint,
    /// The topology key.
    pub topology_key: String,
    namespaces: Vec<String>,
    /// Further namespaces, by their labels.
    namespace_selector: Option<LabelSelector>,
    /// `None` selects no pods.
    selector: Option<LabelSelector>,
    match_labels: Map<String, Value>,
}

/// The rules of a pod's `podAffinity` and `podAntiAffinity`.
pub fn affinity(pod: &Object) -> Vec<Term> {
    let affinity = Pod::of(pod).spec().affinity();
    let required =
        |terms: List<'_, PodAffinityTerm<'_>>, kind| terms.map(|term| Term::read(pod, term, kind)).collect();

    let preferred = |terms: List<'_, WeightedPodAffinityTerm<'_>>, sign: i64| {
        terms
            .map(|term| {
                Term::read(pod, term.pod_affinity_term(), Constraint::Preference(sign * term.weight()))
            })
            .collect()
    };

    let terms: [Vec<Term>; 4] = [
        required(
            affinity.pod_affinity().required_during_scheduling_ignored_during_execution(),
            Constraint::Affinity,
        ),
        preferred(affinity.pod_affinity().preferred_during_scheduling_ignored_during_execution(), 1),
        required(
            affinity.pod_anti_affinity().required_during_scheduling_ignored_during_execution(),
            Constraint::AntiAffinity,
        ),
        preferred(affinity.pod_anti_affinity().preferred_during_scheduling_ignored_during_execution(), -1),
    ];

    terms.into_iter().flatten().collect()
}

impl Term {
    pub fn read(pod: &Object, term: PodAffinityTerm<'_>, kind: Constraint) -> Term {
        let mut namespaces: Vec<String> = term.namespaces().map(String::from).collect();
        if namespaces.is_empty() && !term.namespace_selector().exists() {
            namespaces.push(pod.namespace().to_string());
        }

        Term {
            kind,
            topology_key: term.topology_key().to_string(),
            namespaces,
            namespace_selector: selector(term.namespace_selector()),
            selector: selector(term.label_selector()).map(|selector| with_label_keys(selector, pod, term)),
            match_labels: term.label_selector().match_labels().as_object().cloned().unwrap_or_default(),
        }
    }

    /// Whether the term selects this pod.
    pub fn selects(&self, cache: &Cache, pod: &Object) -> bool {
        let matches = self.selector.as_ref().is_some_and(|selector| selector.matches(pod.labels()));
        matches && self.includes_namespace(cache, pod.namespace())
    }

    fn includes_namespace(&self, cache: &Cache, namespace: &str) -> bool {
        let matches_labels = |selector: &LabelSelector| {
            cache.get(&namespace_key(namespace)).is_some_and(|cached| selector.matches(cached.labels()))
        };

        self.namespaces.iter().any(|name| name == namespace)
            || self.namespace_selector.as_ref().is_some_and(matches_labels)
    }

    /// The existing pods that the term selects, scheduled or not.
    pub fn selected_pods<'a>(&'a self, cache: &'a Cache) -> impl Iterator<Item = (&'a Cached, &'a PodInfo)> {
        let namespaces = cache.of_kind(Namespace::KIND).map(|(_, cached)| cached.name());
        let included_namespaces =
            namespaces.filter(|name| self.selector.is_some() && self.includes_namespace(cache, name));
        let pods = included_namespaces.flat_map(|namespace| {
            let pods_by_label = (!self.match_labels.is_empty())
                .then(|| cache.pods_with_labels(namespace, &self.match_labels));
            let all_pods = self.match_labels.is_empty().then(|| cache.in_namespace(Pod::KIND, namespace));
            pods_by_label.into_iter().flatten().chain(all_pods.into_iter().flatten())
        });

        let info = pods.filter_map(|(_, cached)| Some((cached, cached.pod.as_ref()?)));
        info.filter(|(cached, _)| self.selects(cache, cached.object()))
    }
}

fn selector(selector: typed::LabelSelector<'_>) -> Option<LabelSelector> {
    LabelSelector::from_object(selector.json()).ok().filter(|_| selector.exists())
}

/// Adds the requirements of `matchLabelKeys` and `mismatchLabelKeys`, with the pod's own values.
fn with_label_keys(mut selector: LabelSelector, pod: &Object, term: PodAffinityTerm<'_>) -> LabelSelector {
    let pod_label = |key: &str| Some((key.to_string(), vec![pod.label(key)?.to_string()]));
    let matching =
        term.match_label_keys().filter_map(pod_label).map(|(key, values)| Requirement::In { key, values });
    let mismatching = term
        .mismatch_label_keys()
        .filter_map(pod_label)
        .map(|(key, values)| Requirement::NotIn { key, values });
    selector.0.extend(matching.chain(mismatching));

    selector
}
