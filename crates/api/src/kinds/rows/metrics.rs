//! The rows of the metrics API, whose objects are measured on request and not stored.

use super::{BASE, Kind};

const MEASURED: Kind = Kind { group: "metrics.k8s.io", version: "v1beta1", verbs: &["get", "list"], ..BASE };

pub static METRICS: [Kind; 2] = [
    Kind { kind: "NodeMetrics", plural: "nodes", namespaced: false, ..MEASURED },
    Kind { kind: "PodMetrics", plural: "pods", ..MEASURED },
];
