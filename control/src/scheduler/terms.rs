//! Matches pods by namespace and labels against a `PodAffinityTerm` or `TopologySpreadConstraint`, as
//! Kubernetes does.

use api::kinds::Kind;
use api::selector::{LabelSelector, Requirement};
use api::{Object, keys};
use serde_json::{Map, Value};

use super::text;
use crate::index::{Known, World};
use crate::pod::PodFacts;
use crate::step::namespace_key;

/// What a pod wants of the domain that it comes to: all nodes with the same value of a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wish {
    /// Nobody of these is there.
    Apart,
    /// Somebody of these is there.
    Together,
    /// The more of them, the better; or the worse, below 0.
    Like(i64),
    /// It has at most so many more of them than the domain with fewest.
    Even { skew: i64, domains: i64 },
    /// The fewer of them, the better; a difference below the skew matters less.
    Sparse { skew: i64 },
}

/// One rule of a pod.
#[derive(Debug, Clone)]
pub struct Term {
    pub wish: Wish,
    /// The label whose values divide the nodes.
    pub key: String,
    namespaces: Vec<String>,
    /// Further namespaces, by their labels.
    of_namespaces: Option<LabelSelector>,
    /// `None` means nobody.
    selector: Option<LabelSelector>,
    equal: Map<String, Value>,
}

/// The rules of a pod's `podAffinity` and `podAntiAffinity`.
pub fn affinity(pod: &Object) -> Vec<Term> {
    let mut terms = Vec::new();
    for (field, required, sign) in [("podAffinity", Wish::Together, 1), ("podAntiAffinity", Wish::Apart, -1)]
    {
        let list = |when: &str| {
            pod.list(&format!("/spec/affinity/{field}/{when}DuringSchedulingIgnoredDuringExecution"))
        };
        terms.extend(list("required").iter().map(|term| Term::read(pod, term, required)));
        let preferred = list("preferred").iter().map(|wish| {
            let weight = wish["weight"].as_i64().unwrap_or(0);
            Term::read(pod, &wish["podAffinityTerm"], Wish::Like(sign * weight))
        });
        terms.extend(preferred);
    }
    terms
}

impl Term {
    pub fn read(pod: &Object, term: &Value, wish: Wish) -> Term {
        let named = term["namespaces"].as_array().into_iter().flatten().map(text);
        let mut namespaces: Vec<String> = named.map(String::from).collect();
        let others = &term["namespaceSelector"];
        if namespaces.is_empty() && others.is_null() {
            namespaces.push(pod.namespace().to_string());
        }
        Term {
            wish,
            key: text(&term["topologyKey"]).to_string(),
            namespaces,
            of_namespaces: selector(others),
            selector: selector(&term["labelSelector"]).map(|selector| narrowed(selector, pod, term)),
            equal: term["labelSelector"]["matchLabels"].as_object().cloned().unwrap_or_default(),
        }
    }

    /// Whether this pod is meant.
    pub fn means(&self, world: &World, pod: &Object) -> bool {
        let matches = self.selector.as_ref().is_some_and(|selector| selector.matches(pod.labels()));
        matches && self.reaches(world, pod.namespace())
    }

    fn reaches(&self, world: &World, namespace: &str) -> bool {
        let labelled = |selector: &LabelSelector| {
            let known = namespace_key(namespace).and_then(|key| world.get(&key));
            known.is_some_and(|known| selector.matches(known.object.labels()))
        };
        self.namespaces.iter().any(|name| name == namespace)
            || self.of_namespaces.as_ref().is_some_and(labelled)
    }

    /// Whom it means of the pods that are there, with or without a node.
    pub fn meant<'a>(&'a self, world: &'a World) -> impl Iterator<Item = (&'a Known, &'a PodFacts)> {
        let prefix =
            |kind: &str| Kind::by_name(kind).map(|kind| keys::prefix(kind, None)).unwrap_or_default();
        let namespaces = world.below(&prefix("Namespace")).map(|(_, known)| known.object.name());
        let reached = namespaces.filter(|name| self.selector.is_some() && self.reaches(world, name));
        let pods = reached.flat_map(|namespace| {
            let few = (!self.equal.is_empty()).then(|| world.pods_labelled(namespace, &self.equal));
            let all = self.equal.is_empty().then(|| {
                let prefix = Kind::by_name("Pod").map(|kind| keys::prefix(kind, Some(namespace)));
                world.below(&prefix.unwrap_or_default())
            });
            few.into_iter().flatten().chain(all.into_iter().flatten())
        });
        let facts = pods.filter_map(|(_, known)| Some((known, known.pod.as_ref()?)));
        facts.filter(|(known, _)| self.means(world, &known.object))
    }
}

fn selector(value: &Value) -> Option<LabelSelector> {
    if value.is_null() { None } else { LabelSelector::from_object(value).ok() }
}

/// Labels whose value must be the pod's own, or must not be.
fn narrowed(mut selector: LabelSelector, pod: &Object, term: &Value) -> LabelSelector {
    let own = |field: &str| {
        let keys = term[field].as_array().into_iter().flatten().map(text);
        keys.filter_map(|key| Some((key.to_string(), vec![pod.label(key)?.to_string()]))).collect::<Vec<_>>()
    };
    let equal = own("matchLabelKeys").into_iter().map(|(key, values)| Requirement::In { key, values });
    let other = own("mismatchLabelKeys").into_iter().map(|(key, values)| Requirement::NotIn { key, values });
    selector.0.extend(equal.chain(other));
    selector
}
