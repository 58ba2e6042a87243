//! Pod affinity, anti-affinity and topology spread constraints.
//!
//! Counts per topology domain are computed once for each group of equivalent pods, and not at all if no pod
//! has such rules. Checks that concern only the node are in [`super::filter`].

use std::cell::OnceCell;
use std::collections::BTreeMap;

use api::Object;
use api::typed::{InclusionPolicy, Pod, PodAffinityTerm, TopologySpreadConstraint, UnsatisfiableAction};

use super::Pass;
use super::filter::NodeInfo;
use super::terms::{self, Constraint, Term};
use crate::cache::{Cache, Cached};
use crate::pod::PodInfo;

/// Affinity rules of scheduled pods, which also constrain new pods, and the number of such pods on each node.
pub struct PlacedRules {
    terms: Vec<Term>,
    nodes: BTreeMap<String, i64>,
}

impl PlacedRules {
    pub fn new(text: &str, nodes: BTreeMap<String, i64>) -> PlacedRules {
        let terms = Object::from_slice(text.as_bytes()).map(|pod| terms::affinity(&pod));
        PlacedRules { terms: terms.unwrap_or_default(), nodes }
    }

    pub fn add(&mut self, node: &str) {
        *self.nodes.entry(node.to_string()).or_default() += 1;
    }

    pub fn remove(&mut self, node: &str) {
        self.nodes.entry(node.to_string()).and_modify(|count| *count -= 1);
    }

    /// Whether moving `pod` would leave one of these pods without the neighbour that its affinity requires.
    pub fn is_broken_by_move(
        &self,
        pass: &Pass<'_>,
        pod: &Object,
        from: &NodeInfo<'_>,
        to: &NodeInfo<'_>,
    ) -> bool {
        let mut terms = self.terms.iter().filter(|term| term.kind == Constraint::Affinity);
        terms.any(|term| {
            let is_near =
                |node: &NodeInfo<'_>| node.label(&term.topology_key) == from.label(&term.topology_key);
            let is_other = |other_pod: &Object| other_pod.uid() != pod.uid() && !other_pod.is_deleting();
            term.selects(pass.cx.cache, pod)
                && !is_near(to)
                && self.nodes.iter().any(|(node, count)| *count > 0 && pass.node(node).is_some_and(is_near))
                && !pass
                    .matching_pods(term)
                    .any(|(other_pod, node)| is_near(node) && is_other(other_pod.object()))
        })
    }
}

/// A rule, with the number of pods that it selects in each topology domain.
#[derive(Clone)]
struct Rule {
    kind: Constraint,
    term: Term,
    counts: BTreeMap<String, i64>,
    /// It also selects the pods being scheduled.
    selects_self: bool,
    /// The text of the scheduled pods' rules, if it is one of them.
    placed_text: Option<String>,
    /// The lowest count, until one changes.
    minimum: OnceCell<i64>,
}

/// The rules that apply to one group of equivalent pods.
#[derive(Clone)]
pub struct PodRules(Vec<Rule>);

impl PodRules {
    pub fn read(pass: &Pass<'_>, pod: &Object, info: &PodInfo) -> PodRules {
        let mut rules = Vec::new();
        if info.depends_on_pods {
            rules.extend(spread_rules(pass, pod));
            rules.extend(own_rules(pass, pod));
        }

        let cache = pass.cx.cache;
        for (text, placed) in &pass.placed_rules {
            for term in placed.terms.iter().filter(|term| term.selects(cache, pod)) {
                let kind =
                    if term.kind == Constraint::Affinity { Constraint::Preference(1) } else { term.kind };
                let mut rule = Rule::new(term, false);
                rule.kind = kind;
                rule.placed_text = Some((*text).to_string());

                for (node, count) in &placed.nodes {
                    rule.add(pass.node(node), *count);
                }

                rules.push(rule);
            }
        }

        PodRules(rules)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Counts a newly scheduled pod of the group.
    pub fn add(&mut self, node: &NodeInfo<'_>) {
        for rule in self.0.iter_mut().filter(|rule| rule.selects_self) {
            rule.add(Some(node), 1);
        }
    }

    /// Changes how often the required rules count a pod that is on this node.
    pub fn adjust_counts(&mut self, cache: &Cache, other_pod: &Cached, node: &NodeInfo<'_>, change: i64) {
        let is_required = self.requires(cache, other_pod.object());
        let other_rules = other_pod.pod.as_ref().and_then(|pod| pod.affinity_rules.as_ref());
        for rule in &mut self.0 {
            let is_counted = match (rule.kind, &rule.placed_text) {
                (Constraint::AntiAffinity, Some(text)) => other_rules == Some(text),
                (Constraint::AntiAffinity, None) => rule.term.selects(cache, other_pod.object()),
                (Constraint::Affinity, _) => is_required,
                (Constraint::HardSpread { .. }, _) => {
                    !other_pod.is_deleting() && rule.term.selects(cache, other_pod.object())
                }
                (Constraint::Preference(_) | Constraint::SoftSpread { .. }, _) => false,
            };

            if is_counted {
                rule.add(Some(node), change);
            }
        }
    }

    /// Whether another pod satisfies the group's required affinity.
    pub fn requires(&self, cache: &Cache, other_pod: &Object) -> bool {
        let mut rules = self.0.iter().filter(|rule| rule.kind == Constraint::Affinity).peekable();
        rules.peek().is_some() && rules.all(|rule| rule.term.selects(cache, other_pod))
    }

    /// Stops counting a pod of the group.
    pub fn remove(&mut self, node: &NodeInfo<'_>) {
        for rule in self.0.iter_mut().filter(|rule| rule.selects_self) {
            rule.add(Some(node), -1);
        }
    }

    /// Why the next pod cannot be scheduled on a node.
    pub fn rejection_reason(&self, node: &NodeInfo<'_>) -> Option<&'static str> {
        self.0.iter().find_map(|rule| rule.rejection_reason(node))
    }

    /// The sum of the preferences' weights, each multiplied by the selected pods in the node's domain.
    pub fn preference_weight(&self, node: &NodeInfo<'_>) -> i64 {
        let weights = self.0.iter().map(|rule| match rule.kind {
            Constraint::Preference(weight) => weight.saturating_mul(rule.count(node).unwrap_or(0)),
            _ => 0,
        });
        weights.sum()
    }

    /// The number of pods in the node's domains that soft spread constraints select; `None` if the node lacks a topology label.
    pub fn spread_count(&self, node: &NodeInfo<'_>) -> Option<i64> {
        let counts = self.0.iter().filter_map(|rule| match rule.kind {
            Constraint::SoftSpread { skew } => Some(rule.count(node).map(|count| count + skew - 1)),
            _ => None,
        });
        counts.sum()
    }

    /// Whether the pod has a soft spread constraint.
    pub fn has_soft_spread(&self) -> bool {
        self.0.iter().any(|rule| matches!(rule.kind, Constraint::SoftSpread { .. }))
    }
}

impl Rule {
    fn new(term: &Term, selects_self: bool) -> Rule {
        Rule {
            kind: term.kind,
            term: term.clone(),
            counts: BTreeMap::new(),
            selects_self,
            placed_text: None,
            minimum: OnceCell::new(),
        }
    }

    fn add(&mut self, node: Option<&NodeInfo<'_>>, count: i64) {
        if let Some(domain) = node.and_then(|node| node.label(&self.term.topology_key)) {
            *self.counts.entry(domain.to_string()).or_default() += count;
            self.minimum.take();
        }
    }

    /// The number of selected pods in the node's domain; `None` if the node has no domain.
    fn count(&self, node: &NodeInfo<'_>) -> Option<i64> {
        let domain = node.label(&self.term.topology_key)?;
        Some(self.counts.get(domain).copied().unwrap_or(0))
    }

    fn rejection_reason(&self, node: &NodeInfo<'_>) -> Option<&'static str> {
        let count = self.count(node);
        match self.kind {
            Constraint::Preference(_) | Constraint::SoftSpread { .. } => None,
            Constraint::AntiAffinity if count.unwrap_or(0) == 0 => None,
            Constraint::AntiAffinity if self.placed_text.is_some() => {
                Some("node(s) didn't satisfy existing pods anti-affinity rules")
            }
            Constraint::AntiAffinity => Some("node(s) didn't match pod anti-affinity rules"),
            Constraint::Affinity => {
                // The first pod of a group with affinity to itself has no other pod to join.
                let is_first = self.selects_self && self.counts.values().all(|count| *count == 0);
                let is_satisfied = count.is_some_and(|count| count > 0 || is_first);
                (!is_satisfied).then_some("node(s) didn't match pod affinity rules")
            }
            Constraint::HardSpread { skew, domains } => {
                let Some(count) = count else {
                    return Some(
                        "node(s) didn't match pod topology spread constraints (missing required label)",
                    );
                };

                let has_too_few_domains = (self.counts.len() as i64) < domains;
                let lowest_count = || self.counts.values().copied().min().unwrap_or(0);
                let minimum = if has_too_few_domains { 0 } else { *self.minimum.get_or_init(lowest_count) };
                let exceeds_skew = count + i64::from(self.selects_self) - minimum > skew;

                exceeds_skew.then_some("node(s) didn't match pod topology spread constraints")
            }
        }
    }
}

/// The pod's own affinity rules. A pod counts for required affinity only if it matches all such terms.
fn own_rules(pass: &Pass<'_>, pod: &Object) -> Vec<Rule> {
    let cache = pass.cx.cache;
    let terms = terms::affinity(pod);

    let matches_all_affinity = |other_pod: &Object| {
        terms
            .iter()
            .filter(|term| term.kind == Constraint::Affinity)
            .all(|term| term.selects(cache, other_pod))
    };
    let to_rule = |term: &Term| {
        let is_counted =
            |other_pod: &Object| term.kind != Constraint::Affinity || matches_all_affinity(other_pod);
        let mut rule = Rule::new(term, term.selects(cache, pod) && is_counted(pod));
        let matching = pass.matching_pods(term).filter(|(other_pod, _)| is_counted(other_pod.object()));
        for (_, node) in matching {
            rule.add(Some(node), 1);
        }

        rule
    };

    terms.iter().map(to_rule).collect()
}

fn spread_rules(pass: &Pass<'_>, pod: &Object) -> Vec<Rule> {
    let constraints = Pod::of(pod).spec().topology_spread_constraints();
    let is_hard = |constraint: &TopologySpreadConstraint<'_>| {
        constraint.when_unsatisfiable() != UnsatisfiableAction::ScheduleAnyway
    };
    let hard_topology_keys: Vec<&str> =
        constraints.clone().filter(is_hard).map(|constraint| constraint.topology_key()).collect();

    let to_rule = |constraint: TopologySpreadConstraint<'_>| {
        let kind = if is_hard(&constraint) {
            Constraint::HardSpread {
                skew: constraint.max_skew(),
                domains: constraint.min_domains().unwrap_or(1),
            }
        } else {
            Constraint::SoftSpread { skew: constraint.max_skew() }
        };

        // A constraint selects pods with the same fields as an affinity term.
        let term = Term::read(pod, PodAffinityTerm::new(constraint.json()), kind);
        let mut rule = Rule::new(&term, term.selects(pass.cx.cache, pod));

        let is_eligible = |node: &NodeInfo<'_>| {
            (constraint.node_affinity_policy() == InclusionPolicy::Ignore || node.is_selected(pod))
                && (constraint.node_taints_policy() != InclusionPolicy::Honor
                    || node.untolerated_taint(pod).is_none())
                && (!is_hard(&constraint) || hard_topology_keys.iter().all(|key| node.label(key).is_some()))
        };

        // Domains without pods count too.
        for node in pass.nodes.iter().filter(|node| is_eligible(node)) {
            rule.add(Some(node), 0);
        }

        let matching = pass
            .matching_pods(&term)
            .filter(|(other_pod, node)| !other_pod.is_deleting() && is_eligible(node));
        for (_, node) in matching {
            rule.add(Some(node), 1);
        }

        rule
    };

    constraints.map(to_rule).collect()
}
