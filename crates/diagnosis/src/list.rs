//! Builds the list of problems, and decodes only the objects that may have one.

use std::cmp::Reverse;

use api::Kind;
use api::skein_v1::{ClusterPart, Diagnosis, Health, Problems};
use api::typed::{CertificateSigningRequest, Namespace, PersistentVolume, Pod, Secret};
use jiff::Timestamp;

use crate::finding::{Cause, reference};
use crate::reader::Reader;
use crate::source::Source;
use crate::summary::Summary;
use crate::{certificates, claims, cluster, pods, rules, warnings, workloads};

/// The most entries in a list of problems.
pub const MAX_PROBLEMS: usize = 1_000;

/// The problems of one namespace, or of the whole cluster.
pub fn problems(source: &dyn Source, now: Timestamp, namespace: Option<&str>) -> Problems {
    let mut problems = survey(source, now, namespace);
    problems.retain(|entry| entry.health != Health::Unknown);

    let omitted = problems.len().saturating_sub(MAX_PROBLEMS);
    truncate(&mut problems);

    Problems { problems, omitted, is_stale: source.unreachable_nodes().is_some() }
}

/// Reserves up to half of the list for the nodes and the cluster, so that failing pods do not hide their warnings.
fn truncate(entries: &mut Vec<Diagnosis>) {
    let is_cluster_wide = |entry: &Diagnosis| entry.object.namespace.is_empty();
    let mut reserved = entries.iter().filter(|entry| is_cluster_wide(entry)).count().min(MAX_PROBLEMS / 2);

    for entry in std::mem::take(entries) {
        if is_cluster_wide(&entry) {
            reserved = reserved.saturating_sub(1);
        }
        if entries.len() + reserved < MAX_PROBLEMS {
            entries.push(entry);
        }
    }
}

/// Like [`problems`], but without a limit, and with what could not be checked.
pub fn survey(source: &dyn Source, now: Timestamp, namespace: Option<&str>) -> Vec<Diagnosis> {
    let reader = Reader::new(source, now);
    let mut entries = Vec::new();

    // The cluster-wide kinds have the empty namespace.
    let mut namespaces = vec![namespace.unwrap_or("").to_string()];
    if namespace.is_none() {
        namespaces.extend(source.summaries(Namespace::KIND, "").iter().map(|summary| summary.name.clone()));
        entries.extend(ClusterPart::ALL.into_iter().filter_map(|part| cluster::examine(&reader, part)));
        entries.extend(cluster::credentials(&reader));
    } else if reader.is_stale() {
        entries.extend(cluster::examine(&reader, ClusterPart::Quorum));
    }
    entries.retain(|entry| entry.health != Health::Healthy);

    for namespace in &namespaces {
        for kind in source.kinds(namespace).into_iter().filter(|kind| is_listed(kind)) {
            add_entries(&reader, kind, namespace, &mut entries);
        }
        reader.forget();
    }

    // Nodes and the cluster's parts have no namespace, so they precede their effects.
    let quorum = ClusterPart::Quorum.reference();
    entries.sort_by_cached_key(|entry| {
        (Reverse(entry.health.severity()), entry.object != quorum, entry.object.clone())
    });
    entries
}

/// Sums up the faults of the objects in a namespace.
pub(crate) fn namespace_cause(source: &dyn Source, now: Timestamp, namespace: &str) -> Option<Cause> {
    let entries = survey(source, now, Some(namespace));
    let worst =
        entries.iter().find(|entry| entry.health.is_fault() && entry.object.namespace == namespace)?;
    let message = format!("It has objects with problems, such as {}", worst.object.path());

    Some(Cause::degraded("ObjectsUnhealthy", &message).remedy(&format!("See 'skein why -n {namespace}'")))
}

/// Whether the objects of a kind can tell of a problem. A signing request that is refused is none.
fn is_listed(kind: &Kind) -> bool {
    let has_status = kind.is_custom() || kind.subresources.contains(&"status");
    (has_status || rules::exist_for(kind) || kind == Secret::KIND) && kind != CertificateSigningRequest::KIND
}

fn add_entries(reader: &Reader<'_>, kind: &'static Kind, namespace: &str, entries: &mut Vec<Diagnosis>) {
    let Some(index) = reader.index(kind, namespace) else { return };

    for summary in index.all().filter(|summary| needs_entry(reader, kind, namespace, summary)) {
        let finding = if kind == Secret::KIND {
            certificates::examine_secret(reader, namespace, &summary.name)
        } else {
            let Ok(object) = reader.get(kind, namespace, &summary.name) else { continue };
            let is_covered = kind == PersistentVolume::KIND && claims::is_claimed(&object);
            if is_covered || (kind == Pod::KIND && pods::is_seen_by_its_user(&object)) {
                continue;
            }
            rules::examine(reader, kind, &object)
        };
        if finding.causes.is_empty() {
            continue;
        }

        let mut entry = finding.into_entry(reference(kind, namespace, &summary.name));
        entry.backends.clear();
        entry.notes.clear();
        for cause in &mut entry.causes {
            cause.log = None;
        }
        entries.push(entry);
    }
}

/// Whether an object may have a problem that the entry of its controller does not cover.
fn needs_entry(reader: &Reader<'_>, kind: &Kind, namespace: &str, summary: &Summary) -> bool {
    match kind.id() {
        Pod::ID => !summary.has_diagnosed_controller && pods::is_suspect(reader, namespace, summary),
        Secret::ID => summary.is_suspect,
        _ if workloads::is_workload(kind) => !summary.has_diagnosed_controller,
        _ if rules::exist_for(kind) => true,
        _ => {
            summary.controller.is_empty()
                && (summary.is_suspect || warnings::is_suspect(reader, namespace, &summary.uid))
        }
    }
}
