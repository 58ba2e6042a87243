//! Decides which devices each pod gets. Does no I/O.
//!
//! A pod gets all its devices or none, so two pods never wait for each other. It holds footprints and not names,
//! because a file that is generated again may number the devices differently.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use api::Object;
use api::devices::{Device, Inventory, Selection};
use runtime::cdi::{Catalog, Edits, Footprint};
use runtime::ids::PodUid;
use serde::{Deserialize, Serialize};

use super::demand::{Choice, Demand, DemandError};

#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error(transparent)]
    Demand(#[from] DemandError),
    #[error("this node has not read its CDI files yet")]
    NotScanned,
    #[error(
        "this node has no usable device of the kind {0}: check its driver and its file in /etc/cdi or /var/run/cdi, use another node (--node any), or pass device files with --device"
    )]
    NoKind(String),
    #[error("this node has no device {kind}={name}: use one of {known:.300}")]
    NoName { kind: String, name: String, known: String },
    #[error("the device {kind}={name} is in use by {holder}: stop that pod, or choose another device")]
    InUse { kind: String, name: String, holder: String },
    #[error("{count} of {kind} requested, but this node has {total}: request fewer, or use another node")]
    TooFew { kind: String, count: usize, total: usize },
    #[error(
        "this node has too few free devices of the kind {kind}: stop {holder}, which has one, or use another node"
    )]
    TooFewFree { kind: String, holder: String },
    #[error("cannot record the pod's devices: {0}")]
    Record(#[from] std::io::Error),
}

/// The devices of one pod.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Holding {
    namespace: String,
    name: String,
    devices: BTreeMap<String, Vec<Footprint>>,
    /// Its record is unreadable, so it may have any device.
    is_unknown: bool,
}

#[derive(Default)]
pub struct Ledger {
    holdings: BTreeMap<PodUid, Holding>,
    /// The devices that pods name, whether or not they have them yet.
    announced: BTreeMap<PodUid, Selection>,
}

impl Ledger {
    pub fn restore(&mut self, uid: PodUid, holding: Holding) {
        self.holdings.insert(uid, holding);
    }

    pub fn restore_unknown(&mut self, uid: PodUid) {
        self.restore(uid, Holding { is_unknown: true, ..Holding::default() });
    }

    pub fn announce(&mut self, uid: &PodUid, selection: Selection) {
        if !selection.is_empty() {
            self.announced.insert(uid.clone(), selection);
        }
    }

    /// What a pod must hold for one of its containers to start, and that container's edits.
    pub fn plan(
        &self,
        catalog: &Catalog,
        uid: &PodUid,
        pod: &Object,
        demands: &[Demand],
    ) -> Result<(Holding, Edits), DeviceError> {
        let mut holding = self.holdings.get(uid).cloned().unwrap_or_default();
        holding.namespace = pod.namespace().into();
        holding.name = pod.name().into();

        let mut plan =
            Plan { ledger: self, catalog, uid, namespace: pod.namespace(), edits: Edits::default() };
        for Demand { kind, choice } in demands {
            let held = holding.devices.entry(kind.clone()).or_default();
            match choice {
                Choice::Any { count, own } => plan.choose_any(kind, *count, own, held)?,
                // The first container may be running with them.
                Choice::Named { is_own: false, .. } if !held.is_empty() => {}
                Choice::Named { names, is_own } => *held = plan.choose_named(kind, names, *is_own)?,
            }
        }

        Ok((holding, plan.edits))
    }

    /// Returns whether the pod's holding has changed.
    pub fn commit(&mut self, uid: &PodUid, holding: Holding) -> bool {
        self.holdings.insert(uid.clone(), holding.clone()) != Some(holding)
    }

    /// Returns whether the pod had devices.
    pub fn release(&mut self, uid: &PodUid) -> bool {
        self.announced.remove(uid);
        self.holdings.remove(uid).is_some()
    }

    pub fn inventory(&self, catalog: &Catalog, kinds: &BTreeSet<String>) -> Inventory {
        let describe = |device: &Footprint| Device {
            names: catalog.names(device),
            in_use: self.holdings.values().any(|holding| holding.blocks(catalog, device)),
        };
        let of_kind =
            |kind: &String| (kind.clone(), catalog.devices(kind).into_iter().map(describe).collect());

        Inventory(kinds.iter().map(of_kind).collect())
    }
}

impl Holding {
    fn blocks(&self, catalog: &Catalog, device: &Footprint) -> bool {
        self.is_unknown || self.devices.values().flatten().any(|held| catalog.conflicts(held, device))
    }
}

/// An allocation in progress.
struct Plan<'a> {
    ledger: &'a Ledger,
    catalog: &'a Catalog,
    uid: &'a PodUid,
    namespace: &'a str,
    edits: Edits,
}

impl Plan<'_> {
    /// Fills the pod's positions. A device that has vanished is replaced only for the container that is starting.
    fn choose_any(
        &mut self,
        kind: &str,
        count: usize,
        own: &Range<usize>,
        held: &mut Vec<Footprint>,
    ) -> Result<(), DeviceError> {
        for position in 0..count {
            let is_own = own.contains(&position);
            if held.get(position).is_none_or(|device| is_own && !self.catalog.has_device(device)) {
                if position < held.len() {
                    held.remove(position);
                }

                let device = self.free_device(kind, held).ok_or_else(|| self.shortage(kind, count))?;
                held.insert(position, device);
            }

            if is_own {
                self.catalog.add_edits(&held[position], &mut self.edits);
            }
        }

        Ok(())
    }

    /// Prefers a device that no pod names, and then the last, because people name the first.
    fn free_device(&self, kind: &str, held: &[Footprint]) -> Option<Footprint> {
        let selections = self.ledger.announced.values();
        let named: BTreeSet<String> =
            selections.filter_map(|selection| selection.get(kind)).flatten().cloned().collect();

        let mut devices = self.catalog.devices(kind);
        devices.retain(|device| {
            self.holder(device).is_none() && !held.iter().any(|other| self.catalog.conflicts(other, device))
        });
        devices.into_iter().max_by_key(|device| self.catalog.names(device).is_disjoint(&named)).cloned()
    }

    fn shortage(&self, kind: &str, count: usize) -> DeviceError {
        let devices = self.catalog.devices(kind);
        let total = devices.len();

        match devices.iter().find_map(|device| self.holder(device)) {
            _ if total == 0 => DeviceError::NoKind(kind.into()),
            Some(holder) if count <= total => DeviceError::TooFewFree { kind: kind.into(), holder },
            _ => DeviceError::TooFew { kind: kind.into(), count, total },
        }
    }

    fn choose_named(
        &mut self,
        kind: &str,
        names: &BTreeSet<String>,
        is_own: bool,
    ) -> Result<Vec<Footprint>, DeviceError> {
        let mut footprints = BTreeSet::new();
        for name in names {
            let grant = self.catalog.find(kind, name).ok_or_else(|| self.unknown_name(kind, name))?;
            if let Some(holder) = grant.footprints.iter().find_map(|device| self.holder(device)) {
                return Err(DeviceError::InUse { kind: kind.into(), name: name.clone(), holder });
            }

            footprints.extend(grant.footprints);
            if is_own {
                self.edits.merge(&grant.edits);
            }
        }

        Ok(Vec::from_iter(footprints))
    }

    fn unknown_name(&self, kind: &str, name: &str) -> DeviceError {
        let devices = self.catalog.devices(kind);
        if devices.is_empty() {
            return DeviceError::NoKind(kind.into());
        }

        let mut names: BTreeSet<String> =
            devices.iter().flat_map(|device| self.catalog.names(device)).collect();
        names.insert(api::devices::ALL.into());
        DeviceError::NoName { kind: kind.into(), name: name.into(), known: Vec::from_iter(names).join(", ") }
    }

    /// Describes the other pod that has a device, without revealing the names in another namespace.
    fn holder(&self, device: &Footprint) -> Option<String> {
        let mut others = self.ledger.holdings.iter().filter(|(uid, _)| *uid != self.uid);
        let (uid, holding) = others.find(|(_, holding)| holding.blocks(self.catalog, device))?;

        Some(if holding.namespace == self.namespace {
            format!("pod {}", holding.name)
        } else {
            format!("the pod with the UID {}", uid.as_str())
        })
    }
}
