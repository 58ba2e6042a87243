//! The choice of a node's own address: the flags of `init` and `join`, and `skein node set-address`.

use std::net::IpAddr;
use std::time::Duration;

use api::skein_v1::{AddressOutcome, AddressSelector, Endpoint, SetNodeAddress};
use clap::Args;

use super::SetupResponse;
use crate::client::Client;
use crate::commands::CommandError;

/// Longer than an agent keeps responding once it has decided to restart.
const RESTART_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct AddressFlags {
    /// This node's IP address for traffic between nodes. The node never takes another by itself.
    #[arg(long = "address", value_name = "IP")]
    node_address: Option<IpAddr>,
    /// The interface for traffic between nodes. The node follows its address, and never takes another interface's.
    #[arg(long, value_name = "NAME", conflicts_with = "node_address")]
    interface: Option<String>,
}

impl AddressFlags {
    pub fn selector(self) -> Option<AddressSelector> {
        self.node_address.map(AddressSelector::Address).or(self.interface.map(AddressSelector::Interface))
    }
}

pub fn print_choice(SetupResponse { node_address, other_addresses, .. }: &SetupResponse) {
    let Some(address) = node_address else { return };
    println!("This node uses {address}.");

    if !other_addresses.is_empty() {
        let others: Vec<String> = other_addresses.iter().map(ToString::to_string).collect();
        println!(
            "It also has {}. To use another network between the nodes, run 'skein node set-address INTERFACE' before they join.",
            others.join(", ")
        );
    }
}

pub async fn set(client: &Client, target: &str) -> Result<(), CommandError> {
    let request = SetNodeAddress { selector: (target != "auto").then(|| target.into()) };
    let AddressOutcome { address, warning } = client.put(&Endpoint::SetNodeAddress.path(), &request).await?;

    tokio::time::sleep(RESTART_DELAY).await;
    client.wait_for_agent().await?;

    println!("This node uses {address}.");
    if let Some(warning) = warning {
        crate::output::warn(&warning);
    }

    Ok(())
}
