//! A short network partition does not harm workloads.
