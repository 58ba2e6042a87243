//! Reconciles the node's network configuration in the kernel: observe, plan, apply.
//!
//! `plan` is a pure function from the `desired` and `observed` states to an ordered list of changes
//! (`action`), which `kernel` applies. `fabric` is the driver that the agent uses. `table` is skein's
//! nftables table, `dns` is the DNS server, `arp` and `routed` announce addresses, `drill` isolates the node, and `overlap` checks whether a cluster's
//! ranges fit a host.
//!
//! Other programs' interfaces, routes and rules are never touched; `docker` only adds a chain behind Docker's rules.
//! A second pass changes nothing, and traffic keeps flowing when the fabric is dropped. The crate knows nothing about
//! Kubernetes.
//!
//! # Examples
//!
//! Before a cluster is created, check that its pod range leaves the host's networks reachable:
//!
//! ```
//! use netfabric::Ipv4Net;
//! use netfabric::overlap::{HostAddress, HostNetwork};
//!
//! // `HostNetwork::read` gets this from the kernel.
//! let address = HostAddress { link: "eth0".into(), address: [10, 42, 7, 2].into(), length: 24 };
//! let host = HostNetwork { addresses: vec![address], routes: Vec::new() };
//!
//! let pods: Ipv4Net = "10.42.0.0/16".parse()?;
//! let services: Ipv4Net = "10.43.0.0/16".parse()?;
//! assert_eq!(host.overlaps(pods).len(), 1);
//! assert_eq!(host.free_range(16, services), Some("10.44.0.0/16".parse()?));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A driver runs a pass whenever the [`Desired`] state changes, and whenever the fabric asks for one. It needs root.
//!
//! ```
//! use std::sync::Arc;
//!
//! use netfabric::{Desired, Fabric, FabricConfig, OpenError};
//! use tokio::sync::watch;
//!
//! async fn drive(mut changes: watch::Receiver<Arc<Desired>>) -> Result<(), OpenError> {
//!     let mut fabric = Fabric::open(FabricConfig::default()).await?;
//!
//!     loop {
//!         let desired = changes.borrow_and_update().clone();
//!         let report = fabric.reconcile(desired).await;
//!
//!         // One failure does not stop the pass, and the fabric asks for a retry.
//!         for failure in &report.failures {
//!             eprintln!("{failure:?}");
//!         }
//!
//!         tokio::select! {
//!             () = fabric.wait_for_drift() => {}
//!             change = changes.changed() => {
//!                 if change.is_err() {
//!                     return Ok(());
//!                 }
//!             }
//!         }
//!     }
//! }
//! ```

pub(crate) mod action;
pub mod arp;
pub mod connection_table;
mod deprecated;
pub(crate) mod desired;
pub mod dns;
pub(crate) mod docker;
pub mod docker_dns;
pub mod drill;
pub mod encryption;
pub(crate) mod fabric;
pub(crate) mod firewall;
#[doc(hidden)]
pub mod fuzzing;
pub mod handover;
mod kernel;
pub mod listener;
pub(crate) mod net;
pub(crate) mod observed;
pub mod overlap;
pub(crate) mod plan;
pub mod preference;
pub mod routed;
mod sys;
pub(crate) mod table;

pub use action::{Condition, Failure, Reason, Report, Subject};
#[doc(hidden)]
pub use deprecated::root::*;
pub use desired::{
    Allowed, Balancer, ChecksumOffload, Desired, Direction, DnsAddresses, Endpoint, Filter, Hold, Holds,
    HostPort, Interface, LocalNode, LocalPod, Network, NetworkId, NetworkOptions, NodeName, Peer,
    PeerNetwork, PodUid, PrivatePorts, Protocol, Service, ServiceId, ServicePort, Services, StableAddresses,
    Traffic,
};
pub use fabric::{Fabric, FabricConfig, OpenError, ResetError};
pub use firewall::{Hook, is_our_table};
pub use kernel::address_changes::AddressChanges;
pub use kernel::connections::end_connections;
pub use kernel::firewalls::{
    TrackingReason, blocking_legacy_firewall, may_have_unreported_drift, suspected_firewall,
    unreadable_tables,
};
pub use kernel::inside;
pub use kernel::observe::{blocking_firewall, overlay_tracking};
pub use kernel::wireguard::check_wireguard;
pub use net::{Ipv4Net, LinkName, Mac, is_our_link};
