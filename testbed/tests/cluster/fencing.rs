//! Pods that must run at most once, during partitions and agent restarts.
