//! Data of workloads survives a power cut, and is private to root.
