//! The rows of the kinds that are stored only because programs list them.

use super::{BASE, Kind};
use crate::names::NameForm;
use crate::tables::inert;
use crate::validate;

const INERT: Kind = Kind { namespaced: false, is_inert: true, ..BASE };

const FLOW_CONTROL: Kind = Kind {
    group: "flowcontrol.apiserver.k8s.io",
    subresources: &["status"],
    counts_generation: true,
    ..INERT
};

pub(super) const FLOW_SCHEMA: Kind = Kind {
    kind: "FlowSchema",
    plural: "flowschemas",
    singular: "flowschema",
    type_name: "flowcontrol.v1.FlowSchema",
    columns: inert::FLOW_SCHEMA,
    cells: inert::flow_schema,
    validate: validate::flow_control::check_schema,
    ..FLOW_CONTROL
};

pub(super) const PRIORITY_LEVEL: Kind = Kind {
    kind: "PriorityLevelConfiguration",
    plural: "prioritylevelconfigurations",
    singular: "prioritylevelconfiguration",
    type_name: "flowcontrol.v1.PriorityLevelConfiguration",
    columns: inert::PRIORITY_LEVEL,
    cells: inert::priority_level,
    validate: validate::flow_control::check_level,
    ..FLOW_CONTROL
};

pub(super) const CSI_NODE: Kind = Kind {
    group: "storage.k8s.io",
    kind: "CSINode",
    plural: "csinodes",
    singular: "csinode",
    type_name: "storage.v1.CSINode",
    columns: inert::CSI_NODE,
    cells: inert::csi_node,
    validate: validate::csi::check_node,
    validate_update: validate::csi::check_node_update,
    ..INERT
};

pub(super) const STORAGE_CAPACITY: Kind = Kind {
    group: "storage.k8s.io",
    kind: "CSIStorageCapacity",
    plural: "csistoragecapacities",
    singular: "csistoragecapacity",
    namespaced: true,
    type_name: "storage.v1.CSIStorageCapacity",
    columns: inert::STORAGE_CAPACITY,
    cells: inert::storage_capacity,
    validate: validate::csi::check_capacity,
    validate_update: |old, new| validate::immutable_fields(old, new, &["nodeTopology", "storageClassName"]),
    ..INERT
};

pub(super) const VOLUME_ATTACHMENT: Kind = Kind {
    group: "storage.k8s.io",
    kind: "VolumeAttachment",
    plural: "volumeattachments",
    singular: "volumeattachment",
    subresources: &["status"],
    type_name: "storage.v1.VolumeAttachment",
    columns: inert::VOLUME_ATTACHMENT,
    cells: inert::volume_attachment,
    validate: validate::csi::check_attachment,
    validate_update: validate::csi::check_attachment_update,
    ..INERT
};

pub(super) const ATTRIBUTES_CLASS: Kind = Kind {
    group: "storage.k8s.io",
    kind: "VolumeAttributesClass",
    plural: "volumeattributesclasses",
    singular: "volumeattributesclass",
    short_names: &["vac"],
    type_name: "storage.v1.VolumeAttributesClass",
    columns: inert::ATTRIBUTES_CLASS,
    cells: inert::attributes_class,
    validate: validate::csi::check_attributes_class,
    validate_update: |old, new| validate::immutable_fields(old, new, &["driverName", "parameters"]),
    ..INERT
};

pub(super) const SERVICE_CIDR: Kind = Kind {
    group: "networking.k8s.io",
    kind: "ServiceCIDR",
    plural: "servicecidrs",
    singular: "servicecidr",
    subresources: &["status"],
    type_name: "networking.v1.ServiceCIDR",
    columns: inert::SERVICE_CIDR,
    cells: inert::service_cidr,
    validate: validate::service_ranges::check_range,
    validate_update: validate::service_ranges::check_range_update,
    ..INERT
};

pub(super) const IP_ADDRESS: Kind = Kind {
    group: "networking.k8s.io",
    kind: "IPAddress",
    plural: "ipaddresses",
    singular: "ipaddress",
    short_names: &["ip"],
    name_form: NameForm::PathSegment,
    type_name: "networking.v1.IPAddress",
    columns: inert::IP_ADDRESS,
    cells: inert::ip_address,
    validate: validate::service_ranges::check_address,
    validate_update: validate::service_ranges::check_address_update,
    ..INERT
};

const DYNAMIC_RESOURCE: Kind = Kind { group: "resource.k8s.io", columns: inert::DYNAMIC_RESOURCE, ..INERT };

pub(super) const DEVICE_CLASS: Kind = Kind {
    kind: "DeviceClass",
    plural: "deviceclasses",
    singular: "deviceclass",
    type_name: "resource.v1.DeviceClass",
    counts_generation: true,
    validate: validate::dynamic_resources::check_class,
    ..DYNAMIC_RESOURCE
};

pub(super) const RESOURCE_CLAIM: Kind = Kind {
    kind: "ResourceClaim",
    plural: "resourceclaims",
    singular: "resourceclaim",
    type_name: "resource.v1.ResourceClaim",
    namespaced: true,
    subresources: &["status"],
    columns: inert::RESOURCE_CLAIM,
    cells: inert::resource_claim,
    validate: validate::dynamic_resources::check_claim,
    validate_update: |old, new| validate::immutable_fields(old, new, &["spec"]),
    ..DYNAMIC_RESOURCE
};

pub(super) const RESOURCE_CLAIM_TEMPLATE: Kind = Kind {
    kind: "ResourceClaimTemplate",
    plural: "resourceclaimtemplates",
    singular: "resourceclaimtemplate",
    type_name: "resource.v1.ResourceClaimTemplate",
    namespaced: true,
    validate: validate::dynamic_resources::check_template,
    validate_update: |old, new| validate::immutable_fields(old, new, &["spec"]),
    ..DYNAMIC_RESOURCE
};

pub(super) const RESOURCE_SLICE: Kind = Kind {
    kind: "ResourceSlice",
    plural: "resourceslices",
    singular: "resourceslice",
    type_name: "resource.v1.ResourceSlice",
    selectable_fields: &["spec.driver", "spec.nodeName"],
    counts_generation: true,
    columns: inert::RESOURCE_SLICE,
    cells: inert::resource_slice,
    validate: validate::dynamic_resources::check_slice,
    validate_update: validate::dynamic_resources::check_slice_update,
    ..DYNAMIC_RESOURCE
};
