//! What happens to workloads when nodes, agents, links and clocks fail.

pub mod cautious;
pub mod fencing;
pub mod fitness;
pub mod healing;
pub mod leader;
pub mod node_failures;
pub mod node_reconnection;
pub mod partial_failures;
pub mod partitions;
pub mod prediction;
pub mod restarts;
pub mod start_failures;
pub mod wrong_clocks;
