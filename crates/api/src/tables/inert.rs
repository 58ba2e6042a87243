//! The tables of the kinds that are stored only because programs list them.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{AGE, NAME, age_cell, column, flag, join, number, or_none};
use crate::kind::Column;
use crate::object::Object;
use crate::typed::{
    CSINode, FlowSchema, IPAddress, PriorityLevelConfiguration, ResourceClaim, ResourceSlice, ServiceCIDR,
    VolumeAttachment, VolumeAttributesClass,
};

// A CSIStorageCapacity has no columns of its own.
pub use super::ROLE as STORAGE_CAPACITY;
pub use super::rest::role as storage_capacity;

pub const FLOW_SCHEMA: &[Column] = &[
    NAME,
    column("PriorityLevel"),
    column("MatchingPrecedence"),
    column("DistinguisherMethod"),
    AGE,
    column("MissingPL"),
];
pub const PRIORITY_LEVEL: &[Column] = &[
    NAME,
    column("Type"),
    column("NominalConcurrencyShares"),
    column("Queues"),
    column("HandSize"),
    column("QueueLengthLimit"),
    AGE,
];
pub const CSI_NODE: &[Column] = &[NAME, number("Drivers"), AGE];
pub const VOLUME_ATTACHMENT: &[Column] = &[
    NAME,
    Column { format: "name", ..column("Attacher") },
    column("PV"),
    column("Node"),
    flag("Attached"),
    AGE,
];
pub const ATTRIBUTES_CLASS: &[Column] = &[NAME, column("DriverName"), AGE];
pub const SERVICE_CIDR: &[Column] = &[NAME, column("CIDRs"), AGE];
pub const IP_ADDRESS: &[Column] = &[NAME, column("ParentRef")];
pub const DYNAMIC_RESOURCE: &[Column] = &[NAME, AGE];
pub const RESOURCE_CLAIM: &[Column] = &[NAME, column("State"), AGE];
pub const RESOURCE_SLICE: &[Column] = &[NAME, column("Node"), column("Driver"), column("Pool"), AGE];

pub fn flow_schema(object: &Object, now: Timestamp) -> Vec<Value> {
    let schema = FlowSchema::of(object);
    let spec = schema.spec();
    let dangling = schema.status().conditions().find(|condition| condition.type_() == "Dangling");

    vec![
        json!(object.name()),
        json!(spec.priority_level_configuration().name()),
        json!(spec.matching_precedence()),
        or_none(spec.distinguisher_method().type_().into()),
        age_cell(object, now),
        json!(dangling.map_or("?", |condition| condition.status())),
    ]
}

pub fn priority_level(object: &Object, now: Timestamp) -> Vec<Value> {
    let spec = PriorityLevelConfiguration::of(object).spec();
    let queuing = spec.limited().limit_response().queuing();
    let cell = |value: Option<i64>| value.map_or_else(|| json!("<none>"), Value::from);
    let queuing_cell = |value: i64| cell(queuing.exists().then_some(value));

    vec![
        json!(object.name()),
        json!(spec.type_()),
        cell(spec.limited().nominal_concurrency_shares()),
        queuing_cell(queuing.queues()),
        queuing_cell(queuing.hand_size()),
        queuing_cell(queuing.queue_length_limit()),
        age_cell(object, now),
    ]
}

pub fn csi_node(object: &Object, now: Timestamp) -> Vec<Value> {
    vec![json!(object.name()), json!(CSINode::of(object).spec().drivers().len()), age_cell(object, now)]
}

pub fn volume_attachment(object: &Object, now: Timestamp) -> Vec<Value> {
    let attachment = VolumeAttachment::of(object);
    let spec = attachment.spec();

    vec![
        json!(object.name()),
        json!(spec.attacher()),
        json!(spec.source().persistent_volume_name().unwrap_or("")),
        json!(spec.node_name()),
        json!(attachment.status().attached()),
        age_cell(object, now),
    ]
}

pub fn attributes_class(object: &Object, now: Timestamp) -> Vec<Value> {
    vec![json!(object.name()), json!(VolumeAttributesClass::of(object).driver_name()), age_cell(object, now)]
}

pub fn service_cidr(object: &Object, now: Timestamp) -> Vec<Value> {
    let ranges = join(ServiceCIDR::of(object).spec().cidrs().map(String::from));
    vec![json!(object.name()), json!(ranges), age_cell(object, now)]
}

pub fn ip_address(object: &Object, _now: Timestamp) -> Vec<Value> {
    let parent = IPAddress::of(object).spec().parent_ref();
    let resource = match parent.group() {
        "" => parent.resource().to_lowercase(),
        group => format!("{}.{group}", parent.resource()).to_lowercase(),
    };

    let mut path = vec![resource.as_str(), parent.namespace(), parent.name()];
    path.retain(|part| !part.is_empty());

    vec![json!(object.name()), or_none(path.join("/"))]
}

pub fn resource_claim(object: &Object, now: Timestamp) -> Vec<Value> {
    let status = ResourceClaim::of(object).status();
    let states = [
        ("deleted", object.is_deleting()),
        ("pending", !status.allocation().exists() && !object.is_deleting()),
        ("allocated", status.allocation().exists()),
        ("reserved", !status.reserved_for().is_empty()),
    ];
    let states: Vec<&str> =
        states.into_iter().filter(|(_, applies)| *applies).map(|(name, _)| name).collect();

    vec![json!(object.name()), json!(states.join(",")), age_cell(object, now)]
}

pub fn resource_slice(object: &Object, now: Timestamp) -> Vec<Value> {
    let spec = ResourceSlice::of(object).spec();

    vec![
        json!(object.name()),
        json!(spec.node_name().unwrap_or("")),
        json!(spec.driver()),
        json!(spec.pool().name()),
        age_cell(object, now),
    ]
}
