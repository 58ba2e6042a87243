//! Probes, termination and endpoints while a pod stops.
