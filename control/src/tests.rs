//! Controller tests against a real in-memory store.

mod affinity;
mod agent_down;
mod balancers;
mod claims;
mod cron_jobs;
mod daemon_sets;
mod default_objects;
mod disruption_budgets;
mod endpoints;
mod faults;
mod fencing_simulation;
mod fixture;
mod garbage;
mod indexed_jobs;
mod job_counts;
mod jobs;
mod placement;
mod planning_time;
mod pod_security;
mod rollouts;
mod scale;
mod stateful_sets;
mod taints;
mod typed;
mod unreachable;
mod workloads;
