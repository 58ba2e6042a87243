//! Validates the kinds that CSI drivers use: CSINode, CSIStorageCapacity, VolumeAttachment and VolumeAttributesClass.

use serde_json::{Value, json};

use super::values::{check_immutable, check_name, check_not_negative, check_unique, items_with_paths};
use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::object::Object;
use crate::selector::LabelSelector;
use crate::typed::{
    CSINode, CSINodeDriver, CSIStorageCapacity, VolumeAttachment, VolumeAttachmentSource,
    VolumeAttributesClass,
};

const MAX_DRIVER_NAME_BYTES: usize = 63;
const MAX_NODE_ID_BYTES: usize = 256;
const MAX_PARAMETERS: usize = 512;

pub(super) fn check_driver_name(at: &str, name: &str, causes: &mut Vec<Cause>) {
    let is_subdomain = names::problem(NameForm::Subdomain, &name.to_ascii_lowercase()).is_none();
    if !is_subdomain || name.len() > MAX_DRIVER_NAME_BYTES {
        let why = format!("must be a domain name of at most {MAX_DRIVER_NAME_BYTES} characters");
        causes.push(Cause::invalid(at, &json!(name), &why));
    }
}

pub fn check_node(object: &Object) -> Vec<Cause> {
    let drivers = || items_with_paths("spec", "drivers", CSINode::of(object).spec().drivers());
    let mut causes = Vec::new();

    for (at, driver) in drivers() {
        check_node_driver(&at, driver, &mut causes);
    }
    check_unique(drivers().map(|(at, driver)| (format!("{at}.name"), driver.name())), &mut causes);

    causes
}

fn check_node_driver(at: &str, driver: CSINodeDriver<'_>, causes: &mut Vec<Cause>) {
    check_driver_name(&format!("{at}.name"), driver.name(), causes);
    check_not_negative(at, "allocatable.count", driver.allocatable().count(), causes);

    if driver.node_id().len() > MAX_NODE_ID_BYTES {
        let why = format!("must be at most {MAX_NODE_ID_BYTES} characters");
        causes.push(Cause::invalid(&format!("{at}.nodeID"), &json!(driver.node_id()), &why));
    }

    for (at, key) in items_with_paths(at, "topologyKeys", driver.topology_keys()) {
        if !names::is_label_key(key) {
            causes.push(Cause::invalid(&at, &json!(key), "must be the key of a label"));
        }
    }
    check_unique(items_with_paths(at, "topologyKeys", driver.topology_keys()), causes);
}

/// Drivers may come and go, and report a new number of volumes.
pub fn check_node_update(old: &Object, new: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();

    for (at, driver) in items_with_paths("spec", "drivers", CSINode::of(new).spec().drivers()) {
        let previous = CSINode::of(old).spec().drivers().find(|previous| previous.name() == driver.name());
        if let Some(previous) = previous
            && (previous.node_id() != driver.node_id()
                || !previous.topology_keys().eq(driver.topology_keys()))
        {
            causes.push(Cause::invalid(&at, driver.json(), "nodeID and topologyKeys are immutable"));
        }
    }

    causes
}

pub fn check_capacity(object: &Object) -> Vec<Cause> {
    let capacity = CSIStorageCapacity::of(object);
    let mut causes = Vec::new();
    check_name("storageClassName", capacity.storage_class_name(), NameForm::Subdomain, &mut causes);

    let topology = capacity.node_topology();
    if topology.exists()
        && let Err(error) = LabelSelector::from_object(topology.json())
    {
        causes.push(Cause::invalid("nodeTopology", topology.json(), &error.0));
    }

    if capacity.capacity().quantity().is_some_and(|amount| amount.0 < 0) {
        causes.push(Cause::invalid("capacity", capacity.capacity().json(), "must not be negative"));
    }

    causes
}

pub fn check_attachment(object: &Object) -> Vec<Cause> {
    let attachment = VolumeAttachment::of(object);
    let spec = attachment.spec();
    let mut causes = Vec::new();

    check_driver_name("spec.attacher", spec.attacher(), &mut causes);
    check_name("spec.nodeName", spec.node_name(), NameForm::Subdomain, &mut causes);
    check_source(spec.source(), &mut causes);

    let status = attachment.status();
    check_not_negative("status.attachError", "errorCode", status.attach_error().error_code(), &mut causes);
    check_not_negative("status.detachError", "errorCode", status.detach_error().error_code(), &mut causes);

    causes
}

fn check_source(source: VolumeAttachmentSource<'_>, causes: &mut Vec<Cause>) {
    let inline = source.inline_volume_spec();

    match (source.persistent_volume_name(), inline.exists()) {
        (Some(name), false) => {
            check_name("spec.source.persistentVolumeName", name, NameForm::Subdomain, causes)
        }
        (Some(_), true) => {
            causes.push(Cause::forbidden(
                "spec.source",
                "set only one of persistentVolumeName and inlineVolumeSpec",
            ));
        }
        (None, false) => {
            causes.push(Cause::required("spec.source", "set persistentVolumeName or inlineVolumeSpec"))
        }
        (None, true) => {
            if !inline.csi().exists() {
                causes.push(Cause::required("spec.source.inlineVolumeSpec.csi", ""));
            }
            if inline.access_modes().is_empty() {
                causes.push(Cause::required("spec.source.inlineVolumeSpec.accessModes", ""));
            }
        }
    }
}

pub fn check_attachment_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = VolumeAttachment::of(old).spec();
    let new = VolumeAttachment::of(new).spec();

    Vec::from_iter(check_immutable("spec", old.json(), new.json()))
}

pub fn check_attributes_class(object: &Object) -> Vec<Cause> {
    let class = VolumeAttributesClass::of(object);
    let parameters = class.parameters();
    let mut causes = Vec::new();
    check_driver_name("driverName", class.driver_name(), &mut causes);

    if parameters.is_empty() {
        causes.push(Cause::required("parameters", "must have at least one entry"));
    } else if parameters.iter().count() > MAX_PARAMETERS {
        let why = format!("must have at most {MAX_PARAMETERS} entries");
        causes.push(Cause::invalid("parameters", &Value::Null, &why));
    } else if parameters.get("").is_some() {
        causes.push(Cause::invalid("parameters", parameters.json(), "keys must not be empty"));
    }

    causes
}
