//! Builds the PersistentVolume of a new replicated volume, or says why it cannot have two copies.

use api::Object;
use api::replication::{self, FINALIZER, PATH_ATTRIBUTE, PROVISIONER, Record};
use api::typed::{PersistentVolume, PersistentVolumeClaim, ReclaimPolicy};
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::inventory::{self, Inventory, PLANNED_RECORD, Preferences, Space};
use super::users;
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::template;
use crate::volumes::binding::{self, Binding};
use crate::volumes::class::{Class, PendingEvent};
use crate::volumes::directory::{self, PROVISIONED_BY};

/// A change of the voters changes no object, so a claim that waits for it is checked at this interval.
const VOTER_CHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(2);

/// A replicated volume to create.
#[derive(Clone, Copy)]
pub(crate) struct NewVolume<'a> {
    pub claim: &'a Object,
    pub class: Class<'a>,
    /// In bytes, before rounding.
    pub size: u64,
}

impl<'a> NewVolume<'a> {
    /// The volume that a claim requests.
    pub fn for_claim(claim: &'a Object, class: Class<'a>) -> NewVolume<'a> {
        NewVolume { claim, class, size: requested_bytes(claim) }
    }

    fn directory(&self) -> Option<String> {
        self.class.object.and_then(directory::of_class)
    }

    /// Succeeds if the claim, its class and the cluster allow the volume.
    pub fn check(&self, inventory: &Inventory<'_>) -> Result<(), String> {
        match self.class.provisioning_error(self.claim) {
            Some(event) => Err(event.message),
            None => inventory.check_cluster(1, &space_for(&[*self])),
        }
    }

    /// Like [`Self::check`], with the primary on this node.
    pub fn check_on(&self, primary: &str, inventory: &Inventory<'_>) -> Result<(), String> {
        self.check(inventory)?;

        inventory
            .check_node(primary, &space_for(&[*self]))
            .map_err(|reason| format!("node {primary} cannot hold a copy: {reason}"))
    }

    /// The PersistentVolume with its primary on this node, or the reason why there can be none. It is not bound, and
    /// lacks the metadata that the server sets. The leader gives it its record as soon as it is stored.
    ///
    /// The inventory accounts for it from now on, and further volumes of the same pod should prefer its nodes.
    pub fn build(
        &self,
        name: &str,
        primary: &str,
        inventory: &mut Inventory<'_>,
        preferences: &Preferences<'_>,
    ) -> Result<Object, String> {
        self.check_on(primary, inventory)?;

        let space = space_for(&[*self]);
        let secondaries = inventory.rank(&space, Some(primary), preferences);
        let secondary = secondaries.first().ok_or("no other node can hold a copy")?;
        let volume = self.on_nodes(name, primary, secondary);

        inventory.add(&volume);
        Ok(volume)
    }

    /// The field `spec.csi` of the volume with this name.
    pub fn csi_source(&self, name: &str) -> Value {
        match self.directory() {
            Some(directory) => json!({
                "driver": PROVISIONER, "volumeHandle": name, "volumeAttributes": {PATH_ATTRIBUTE: directory},
            }),
            None => json!({"driver": PROVISIONER, "volumeHandle": name}),
        }
    }

    fn on_nodes(&self, name: &str, primary: &str, secondary: &str) -> Object {
        let size = replication::rounded_size(self.size);
        let record = Record::new(0, size, primary, secondary);

        Object(json!({
            "apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {
                "name": name, "finalizers": [FINALIZER],
                "annotations": {PROVISIONED_BY: PROVISIONER, PLANNED_RECORD: record.to_json()},
            },
            "spec": {
                "capacity": {"storage": inventory::mebibytes(size)},
                "accessModes": PersistentVolumeClaim::of(self.claim).spec().access_modes().json(),
                "persistentVolumeReclaimPolicy": self.class.reclaim_policy().or(ReclaimPolicy::Delete).as_str(),
                "storageClassName": self.class.name, "volumeMode": "Filesystem", "csi": self.csi_source(name),
                "nodeAffinity": binding::affinity(primary),
            },
        }))
    }

    /// Creates the volume on two nodes that were chosen for it, and binds it to its claim.
    pub fn bind_on(
        &self,
        cx: &Context<'_>,
        claim_key: &ObjectKey,
        primary: &str,
        secondary: &str,
    ) -> Binding {
        self.bind(cx, claim_key, self.on_nodes(&self.default_name(), primary, secondary))
    }

    fn default_name(&self) -> String {
        format!("pvc-{}", self.claim.uid())
    }

    fn bind(&self, cx: &Context<'_>, claim_key: &ObjectKey, volume: Object) -> Binding {
        let new = template::complete(cx, PersistentVolume::KIND, "", volume);
        Binding { is_provisioned: true, ..binding::bind(cx, (claim_key, self.claim), new.key, new.object) }
    }
}

pub fn requested_bytes(claim: &Object) -> u64 {
    let requests = PersistentVolumeClaim::of(claim).spec().resources().requests();
    u64::try_from(requests.quantity("storage").unwrap_or_default().units()).unwrap_or(0)
}

/// The space that a node needs for one copy of each of these volumes.
pub(crate) fn space_for(volumes: &[NewVolume<'_>]) -> Space {
    let mut space = Space::default();
    for volume in volumes {
        space.add(&volume.directory().unwrap_or_default(), replication::rounded_size(volume.size));
    }

    space
}

/// Why a claim of a replicated class can get no volume, whichever node its pod is on.
pub fn obstacle(cx: &Context<'_>, claim: &Object, class: Class<'_>, step: &mut Step) -> Option<PendingEvent> {
    if let Some(event) = class.provisioning_error(claim) {
        return Some(event);
    }

    let inventory = Inventory::of(cx);
    let space = space_for(&[NewVolume::for_claim(claim, class)]);
    let message = inventory.check_cluster(1, &space).err()?;

    if inventory.lacks_voters() {
        super::check_again(cx, VOTER_CHECK_INTERVAL, step);
    } else if inventory.awaits_report(&space) {
        // Nodes report on a class soon after it is created.
        return Some(PendingEvent::normal("WaitForNodes", message));
    }

    Some(PendingEvent::warning("ProvisioningFailed", message))
}

/// Provisions a claim without the scheduler: on the node that its pod already has, or else on the best one.
pub fn provision(
    cx: &Context<'_>,
    (key, claim): (&ObjectKey, &Object),
    class: Class<'_>,
    node: Option<&str>,
) -> Result<Binding, String> {
    let mut preferences = Preferences::default();
    for (_, cached, pod) in cx.cache.pods_claiming(key) {
        preferences.pods.push(cached.object());
        for (_, record) in users::volumes_of(cx.cache, pod) {
            preferences.nodes.extend(record.replicas().map(|replica| replica.node.as_str()));
        }
    }

    let new = NewVolume::for_claim(claim, class);
    let mut inventory = Inventory::of(cx);
    let best_nodes = inventory.rank(&space_for(&[new]), None, &preferences);
    let sibling_primary = preferences.nodes.first().copied().filter(|name| best_nodes.contains(name));
    let primary = node.or(sibling_primary).or(best_nodes.first().copied());
    let primary = primary.ok_or("no node can hold a copy")?.to_string();

    let volume = new.build(&new.default_name(), &primary, &mut inventory, &preferences)?;
    Ok(new.bind(cx, key, volume))
}
