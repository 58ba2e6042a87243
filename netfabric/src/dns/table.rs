//! A table of names to which Services and pods add and remove their records independently, in any order.

use std::collections::HashMap;

use super::DOMAIN;
use super::records::RecordSet;

/// The priority of a claim to a name, highest first. Only the claims with the highest rank present are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    Cluster,
    Service,
    /// The address that stands for the pods of a stack's service.
    StableAddress,
    ReadyPod,
    UnreadyPod,
    TerminatingPod,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table(HashMap<String, Entry>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Entry {
    /// Sorted by rank. A claim without records only reserves the name against lower ranks.
    claims: Vec<(Rank, RecordSet)>,
    /// The union of the top-ranked claims, if there are several.
    merged: Option<Box<RecordSet>>,
    /// The number of claims with records for names below this one. If there are any, this name exists (RFC 8020).
    descendants: usize,
}

static EMPTY: RecordSet = RecordSet::EMPTY;

impl Table {
    pub fn get(&self, name: &str) -> Option<&RecordSet> {
        let entry = self.0.get(name)?;
        let record_set = entry
            .merged
            .as_deref()
            .or(entry.claims.first().map(|(_, record_set)| record_set))
            .unwrap_or(&EMPTY);
        (entry.descendants > 0 || *record_set != EMPTY).then_some(record_set)
    }

    /// The records of a name, if they are those of a Service.
    pub fn get_service(&self, name: &str) -> Option<&RecordSet> {
        let (rank, _) = self.0.get(name)?.claims.first()?;
        if *rank == Rank::Service { self.get(name) } else { None }
    }

    /// Adds a claim, or removes an equal one.
    pub fn set_claim(&mut self, name: &str, claim: (Rank, RecordSet), is_present: bool) {
        let has_records = claim.1 != EMPTY;
        let mut is_changed = true;
        self.update_entry(name, |entry| {
            match (entry.claims.binary_search(&claim), is_present) {
                (Ok(index) | Err(index), true) => {
                    // Most names have one claim, so the first allocation holds only one.
                    entry.claims.reserve_exact(usize::from(entry.claims.is_empty()));
                    entry.claims.insert(index, claim);
                }
                (Ok(index), false) => {
                    entry.claims.remove(index);
                }
                (Err(_), false) => is_changed = false,
            }

            entry.merged = merge(&entry.claims);
        });

        let is_in_cluster_domain = name.strip_suffix(DOMAIN).is_some_and(|start| start.ends_with('.'));
        if !(is_changed && has_records && is_in_cluster_domain) {
            return;
        }

        let parents = name.match_indices('.').map(|(dot, _)| &name[dot + 1..]);
        for parent in parents.filter(|parent| parent.len() >= DOMAIN.len()) {
            self.update_entry(parent, |entry| {
                entry.descendants = entry.descendants.saturating_add_signed(if is_present { 1 } else { -1 })
            });
        }
    }

    fn update_entry(&mut self, name: &str, change: impl FnOnce(&mut Entry)) {
        let entry = match self.0.get_mut(name) {
            Some(entry) => entry,
            None => self.0.entry(name.into()).or_default(),
        };
        change(entry);

        if entry.claims.is_empty() && entry.descendants == 0 {
            self.0.remove(name);
        }
    }
}

fn merge(claims: &[(Rank, RecordSet)]) -> Option<Box<RecordSet>> {
    let [(best_rank, first), (second_rank, _), ..] = claims else { return None };
    if best_rank != second_rank {
        return None;
    }

    let mut union = Box::new(first.clone());
    for (_, record_set) in claims[1..].iter().take_while(|(rank, _)| rank == best_rank) {
        union.addresses.extend(&record_set.addresses);
        union.services.extend_from_slice(&record_set.services);

        // Pods on the host network share the node's address, whose PTR record names only one of them.
        if *best_rank < Rank::ReadyPod {
            union.pointers.extend_from_slice(&record_set.pointers);
        }

        union.alias = union.alias.take().or_else(|| record_set.alias.clone());
    }

    union.remove_duplicates();
    Some(union)
}
