//! Follows a route to its Service, endpoints, pods, volumes and nodes, and finds the root cause of a problem.
//!
//! This is a synchronous core: the agent passes in a [`Source`] and the time. Every read goes through `reader`,
//! which applies the caller's rights, so a chain ends at the first object that the caller may not read. The content
//! of a Secret is never read.
//!
//! Each kind has a module that returns a `Finding`. The caller of such a module puts its own link in front of the
//! finding's causes, so a chain is built from the fault upward.
//!
//! It runs in the agent, so that all commands and the console name the same cause. `wait` and `upgrade` still
//! read a pod's status themselves, to work with older agents.
//!
//! - A full answer is not computed and then redacted, because a verdict alone can reveal a hidden object.
//!   Only the labels of namespaces are read regardless; a connection from the pod reveals as much.
//! - Nothing is stored: a condition would cost writes in every rollout, and could not depend on the reader.
//! - Listening ports are read, not probed. Test connections would fill logs, and MySQL blocks a host that
//!   keeps making them.
//! - Some reasons are chosen by a message's wording, because a pod's status has only text. The message is
//!   always shown, and the cluster test `cli::why` compares the two.

mod claims;
mod connections;
mod finding;
mod gateway_routes;
mod ingresses;
mod nodes;
mod paths;
mod pods;
mod reader;
mod services;
mod source;
mod summary;
#[cfg(test)]
mod tests;
mod workloads;

use std::cmp::Reverse;

use api::gateway::Resource;
use api::skein_v1::{Diagnosis, Health, Problems, diagnosed_kinds};
use api::typed::{CronJob, Ingress, Job, Namespace, Node, PersistentVolumeClaim, Pod, Service};
use api::{Kind, Object};
use jiff::Timestamp;

pub use connections::Destination;
use finding::Finding;
use reader::Reader;
pub use source::{Direction, Peer, Port, Separation, Source};
pub use summary::Summary;

/// The most entries in a list of problems.
const MAX_PROBLEMS: usize = 1_000;

/// Diagnoses a Node, or an object of one of the [`diagnosed_kinds`]. `None` if it is absent or may not be read.
pub fn of_object(
    source: &dyn Source,
    now: Timestamp,
    kind: &'static Kind,
    namespace: &str,
    name: &str,
) -> Option<Diagnosis> {
    let reader = Reader::new(source, now);
    let object = reader.get(kind, namespace, name).ok()?;

    Some(examine(&reader, kind, &object).into_diagnosis(kind, &object))
}

/// Finds what keeps a pod from connecting to a Service. `None` if the pod is absent or may not be read.
pub fn of_connection(
    source: &dyn Source,
    now: Timestamp,
    namespace: &str,
    pod: &str,
    destination: &Destination,
) -> Option<Diagnosis> {
    let reader = Reader::new(source, now);
    let pod = reader.get(Pod::KIND, namespace, pod).ok()?;

    Some(connections::examine(&reader, &pod, destination).into_diagnosis(Pod::KIND, &pod))
}

/// The problems of one namespace, or of all namespaces and the nodes.
pub fn problems(source: &dyn Source, now: Timestamp, namespace: Option<&str>) -> Problems {
    let reader = Reader::new(source, now);
    let mut problems = Vec::new();

    let namespaces: Vec<String> = match namespace {
        Some(namespace) => vec![namespace.into()],
        None => {
            add_problems(&reader, Node::KIND, "", &mut problems);
            source.summaries(Namespace::KIND, "").iter().map(|summary| summary.name.clone()).collect()
        }
    };

    for namespace in &namespaces {
        for kind in diagnosed_kinds() {
            add_problems(&reader, kind, namespace, &mut problems);
        }
        reader.forget();
    }

    // Nodes have no namespace, so they precede their effects.
    problems.sort_by_cached_key(|entry| (Reverse(entry.health.severity()), entry.object.clone()));
    let omitted = problems.len().saturating_sub(MAX_PROBLEMS);
    problems.truncate(MAX_PROBLEMS);

    Problems { problems, omitted, is_stale: false }
}

fn add_problems(reader: &Reader<'_>, kind: &'static Kind, namespace: &str, problems: &mut Vec<Diagnosis>) {
    let Some(index) = reader.index(kind, namespace) else { return };

    for summary in index.all() {
        // The entry of its controller covers it.
        let is_covered =
            summary.has_diagnosed_controller && (kind == Pod::KIND || workloads::is_workload(kind));
        if is_covered || (kind == Pod::KIND && !pods::is_suspect(reader, namespace, summary)) {
            continue;
        }

        let Ok(object) = reader.get(kind, namespace, &summary.name) else { continue };
        let diagnosis = examine(reader, kind, &object).into_diagnosis(kind, &object);
        if !matches!(diagnosis.health, Health::Healthy | Health::Unknown) {
            problems.push(Diagnosis { backends: Vec::new(), ..diagnosis });
        }
    }
}

fn examine(reader: &Reader<'_>, kind: &'static Kind, object: &Object) -> Finding {
    match kind.id() {
        Node::ID => nodes::examine(reader, object),
        Pod::ID => pods::examine(reader, object),
        PersistentVolumeClaim::ID => claims::examine(reader, object),
        Service::ID => services::examine(reader, object),
        Ingress::ID => ingresses::examine(reader, object),
        Job::ID => workloads::examine_job(reader, object),
        CronJob::ID => workloads::examine_cron_job(reader, object),
        _ => match Resource::of(kind) {
            Some(resource) => gateway_routes::examine(reader, resource, object),
            None => workloads::examine(reader, kind, object),
        },
    }
}
