//! The rows of kinds and API versions that newer ones have replaced, but that clients still use.

use super::{BASE, Kind};
use crate::{tables, validate};

pub(super) const REPLICATION_CONTROLLER: Kind = Kind {
    kind: "ReplicationController",
    plural: "replicationcontrollers",
    singular: "replicationcontroller",
    short_names: &["rc"],
    categories: &["all"],
    subresources: &["scale", "status"],
    type_name: "core.v1.ReplicationController",
    selectable_fields: &["status.replicas"],
    counts_generation: true,
    columns: tables::REPLICA_SET,
    cells: tables::replica_set,
    validate: validate::workload::check_replication_controller,
    ..BASE
};

pub(super) const POD_TEMPLATE: Kind = Kind {
    kind: "PodTemplate",
    plural: "podtemplates",
    singular: "podtemplate",
    type_name: "core.v1.PodTemplate",
    counts_generation: true,
    columns: tables::POD_TEMPLATE,
    cells: tables::workload::pod_template,
    validate: validate::workload::check_pod_template,
    ..BASE
};

/// Other API versions of stored kinds; see [`crate::conversion`]. Their cells and field selectors read the stored form.
pub static OLDER: [Kind; 2] = [
    Kind {
        group: "autoscaling",
        kind: "HorizontalPodAutoscaler",
        plural: "horizontalpodautoscalers",
        singular: "horizontalpodautoscaler",
        verbs: &["create", "delete", "get", "list", "patch", "update", "watch"],
        type_name: "autoscaling.v1.HorizontalPodAutoscaler",
        columns: tables::AUTOSCALER,
        cells: tables::rest::autoscaler,
        ..BASE
    },
    Kind {
        group: "events.k8s.io",
        kind: "Event",
        plural: "events",
        singular: "event",
        short_names: &["ev"],
        type_name: "events.v1.Event",
        selectable_fields: &[
            "regarding.kind",
            "regarding.namespace",
            "regarding.name",
            "regarding.uid",
            "regarding.apiVersion",
            "regarding.resourceVersion",
            "regarding.fieldPath",
            "reason",
            "reportingController",
            "type",
        ],
        columns: tables::EVENT,
        cells: tables::event,
        ..BASE
    },
];
