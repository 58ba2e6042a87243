//! Decides which Deployments may have their pods moved.

use std::fmt;

use api::annotations::REBALANCE;
use api::selector::LabelSelector;
use api::typed::{Deployment, PodDisruptionBudget, ReplicaSet, Workload};

use crate::availability::{Guard, Probation};
use crate::cache::Cached;
use crate::deployment::{self, Bounds};
use crate::fencing;
use crate::key::ObjectKey;
use crate::replica_set;
use crate::step::Context;

/// Charts set this to "false" on pods that Kubernetes' cluster autoscaler must not move.
const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";

/// What a pod would be moved for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A more even cluster, which is not worth restarting a Deployment's only replica.
    Balance,
    /// Capacity for a pod that cannot run anywhere else.
    Capacity,
}

/// Why a Deployment's pods stay where they are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    OptedOut(&'static str),
    SingleReplica,
    Fenced,
    LocalData,
    EmptyDir,
    HostPorts,
    NoSurge,
    OtherScheduler,
    Rejected,
    Paused,
    RollingOut,
    Unavailable,
    Budget(String),
}

impl Reason {
    pub fn is_temporary(&self) -> bool {
        matches!(self, Reason::Paused | Reason::RollingOut | Reason::Unavailable | Reason::Budget(_))
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::OptedOut(annotation) => write!(f, "opted out with the annotation {annotation}"),
            Reason::SingleReplica => write!(f, "has a single replica"),
            Reason::Fenced => write!(f, "its pods are fenced, so a replacement cannot start beside them"),
            Reason::LocalData => write!(f, "has a volume with local data"),
            Reason::EmptyDir => {
                write!(
                    f,
                    "has an emptyDir volume; if its data is disposable, annotate the Deployment with {REBALANCE}=true"
                )
            }
            Reason::HostPorts => write!(f, "uses the node's ports"),
            Reason::NoSurge => write!(f, "its update strategy allows no additional pod"),
            Reason::OtherScheduler => write!(f, "its pods are not placed by the default scheduler"),
            Reason::Rejected => write!(f, "cannot create new pods"),
            Reason::Paused => write!(f, "is paused"),
            Reason::RollingOut => write!(f, "a rollout or a move is in progress"),
            Reason::Unavailable => write!(f, "not all of its pods are available"),
            Reason::Budget(name) => write!(f, "the PodDisruptionBudget {name} allows no disruption"),
        }
    }
}

/// A Deployment that may not move, with one of its ReplicaSets.
pub struct Skipped<'a> {
    pub deployment: &'a Cached,
    pub set: &'a Cached,
    pub reason: Reason,
}

pub fn key_of(cached: &Cached) -> ObjectKey {
    ObjectKey::new(cached.kind, cached.namespace(), cached.name())
}

/// The Deployment of a ReplicaSet.
pub fn owner<'a>(cx: &Context<'a>, set: &Cached) -> Option<&'a Cached> {
    let (_, owner) = cx.cache.by_uid(set.controller_uid()?)?;
    (owner.kind == Deployment::KIND && !owner.is_deleting()).then_some(owner)
}

fn active_sets<'a>(cx: &Context<'a>, deployment: &'a Cached) -> impl Iterator<Item = &'a Cached> {
    let sets = cx.cache.controlled(deployment.uid(), ReplicaSet::KIND).map(|(_, set)| set);
    sets.filter(|set| Workload::of(set.object()).spec().replicas() > 0 && !set.is_deleting())
}

/// The ReplicaSets that may move, and the Deployments that may not.
pub fn classify<'a>(cx: &Context<'a>, purpose: Purpose) -> (Vec<&'a Cached>, Vec<Skipped<'a>>) {
    let mut movable_sets = Vec::new();
    let mut skipped = Vec::new();
    for (_, deployment) in
        cx.cache.of_kind(Deployment::KIND).filter(|(_, deployment)| !deployment.is_deleting())
    {
        let Some(set) = active_sets(cx, deployment).next() else { continue };
        let is_single = Deployment::of(deployment.object()).spec().replicas().unwrap_or(0) < 2;
        let reason = match spec_obstacle(cx, deployment, set) {
            reason @ Some(Reason::OptedOut(_)) => reason,
            _ if is_single && purpose == Purpose::Balance => Some(Reason::SingleReplica),
            reason => reason.or_else(|| pod_obstacle(cx, set)),
        };

        match reason {
            None => movable_sets.push(set),
            Some(reason) => skipped.push(Skipped { deployment, set, reason }),
        }
    }

    (movable_sets, skipped)
}

/// The reasons that also end a move in progress.
pub fn spec_obstacle<'a>(cx: &Context<'a>, deployment: &'a Cached, set: &Cached) -> Option<Reason> {
    let spec = Deployment::of(deployment.object()).spec();
    let pod = spec.template().spec();
    let setting = deployment.object().annotation(REBALANCE);
    let is_local = |volume: api::typed::Volume<'_>| {
        volume.persistent_volume_claim().exists()
            || volume.ephemeral().exists()
            || volume.host_path().exists()
    };
    let has_host_port = || pod.ports().any(|port| port.host_port() > 0);
    // The pods of one set all have the same rules.
    let is_fenced = || {
        cx.cache.pods_of(set.uid()).next().is_some_and(|(_, pod, _)| fencing::is_exclusive(cx, pod.object()))
    };

    Some(if setting.is_some_and(|setting| setting != "true") {
        Reason::OptedOut(REBALANCE)
    } else if spec.template().metadata().annotations().get(SAFE_TO_EVICT) == Some("false") {
        Reason::OptedOut(SAFE_TO_EVICT)
    } else if pod.volumes().any(is_local) {
        Reason::LocalData
    } else if is_fenced() {
        Reason::Fenced
    } else if setting.is_none() && pod.volumes().any(|volume| volume.empty_dir().exists()) {
        Reason::EmptyDir
    } else if pod.host_network() || has_host_port() {
        Reason::HostPorts
    } else if Bounds::of(spec).surge == 0 {
        Reason::NoSurge
    } else if !pod.node_name().is_empty()
        || !pod.scheduling_gates().is_empty()
        || !matches!(pod.scheduler_name(), "" | crate::pod::SCHEDULER)
    {
        Reason::OtherScheduler
    } else if spec.paused() {
        Reason::Paused
    } else if active_sets(cx, deployment).nth(1).is_some()
        || !deployment::has_template_of(set.object(), deployment.object())
    {
        Reason::RollingOut
    } else if !cx.is_namespace_active(set.namespace()) || replica_set::template_rejection(cx, set).is_some() {
        Reason::Rejected
    } else {
        return None;
    })
}

fn pod_obstacle<'a>(cx: &Context<'a>, set: &'a Cached) -> Option<Reason> {
    let replicas = Workload::of(set.object()).spec().replicas();
    let counts = replica_set::count_pods(cx, set.uid(), probation(set));
    if counts.active > replicas {
        Some(Reason::RollingOut)
    } else if counts.available < replicas {
        Some(Reason::Unavailable)
    } else {
        let mut pods = cx.cache.pods_of(set.uid());
        let exhausted_budget =
            pods.find_map(|(_, pod, _)| budgets(cx, pod).find(|budget| is_exhausted(budget)));
        exhausted_budget.map(|budget| Reason::Budget(budget.name().into()))
    }
}

/// How long a pod must have been ready before another may stop.
pub fn probation(set: &Cached) -> Probation {
    Probation {
        min_ready_seconds: ReplicaSet::of(set.object()).spec().min_ready_seconds(),
        guard: Guard::AllPods,
    }
}

/// The disruption budgets that select a pod.
pub fn budgets<'a>(cx: &Context<'a>, pod: &'a Cached) -> impl Iterator<Item = &'a Cached> + use<'a> {
    let budgets = cx.cache.in_namespace(PodDisruptionBudget::KIND, pod.namespace());
    budgets.map(|(_, budget)| budget).filter(|budget| {
        LabelSelector::of_budget(budget.object()).is_some_and(|selector| selector.matches(pod.labels()))
    })
}

pub fn is_exhausted(budget: &Cached) -> bool {
    PodDisruptionBudget::of(budget.object()).status().disruptions_allowed() < 1
}
