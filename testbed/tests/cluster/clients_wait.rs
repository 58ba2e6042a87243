//! What clients see when a node or a pod goes away.

mod holds;
mod open_connections;
mod own_api;
mod slow_nodes;
mod stacks;
mod traefik;
