//! `skein address-pool`: manages the addresses for LoadBalancer Services.
//!
//! Chooses a default name for a pool, and warns if its addresses may be unreachable.

use api::balancer::{self, Mode};
use api::prefix::Ipv4Net;
use api::skein_v1::Endpoint;
use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::kubernetes::resources;
use crate::commands::listing::ListOutput;
use crate::output;

#[derive(Debug, Subcommand)]
pub enum AddressPool {
    /// Add a pool of unused addresses from the nodes' subnet, outside any DHCP range.
    #[command(visible_alias = "create")]
    Add {
        /// A range (FIRST-LAST), a CIDR such as 192.0.2.96/28, or a single address.
        #[arg(required = true)]
        addresses: Vec<String>,
        /// Name of the pool [default: derived from its first address].
        #[arg(long)]
        name: Option<String>,
        /// Leave the announcement to a routing daemon on the nodes, such as BIRD or FRR, instead of using ARP. The
        /// addresses must be outside the nodes' subnet.
        #[arg(long)]
        routed: bool,
    },
    /// List pools, and the Service and node of each allocated address.
    #[command(visible_alias = "list")]
    Ls(ListOutput),
    /// Remove pools that have no allocated addresses.
    #[command(visible_alias = "remove")]
    Rm {
        /// Pool names, or the address ranges as they were added.
        #[arg(required = true)]
        names: Vec<String>,
    },
}

impl AddressPool {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        match self {
            AddressPool::Add { addresses, name, routed } => {
                let mode = if routed { Mode::Routed } else { Mode::Arp };
                add(client, &addresses, name, mode).await
            }
            AddressPool::Ls(format) => list(client, format).await,
            AddressPool::Rm { names } => {
                let pools = resources::all(client, "addresspools").await?;
                for name in &names {
                    let pool_with_range =
                        pools.iter().find(|pool| pool.list("/spec/addresses") == [json!(name)]);
                    resources::remove(
                        client,
                        "addresspools",
                        pool_with_range.map_or(name, |pool| pool.name()),
                    )
                    .await?;
                }
                Ok(())
            }
        }
    }
}

pub(super) async fn add(
    client: &Client,
    addresses: &[String],
    name: Option<String>,
    mode: Mode,
) -> Result<(), CommandError> {
    let first_addresses: Vec<_> =
        addresses.iter().filter_map(|text| Some(*balancer::range(text)?.start())).collect();
    let name = name.or(first_addresses.first().map(ToString::to_string)).unwrap_or("pool".into());
    let kind = resources::kind("addresspools")?;

    let mut pool = json!({"metadata": {"name": name}, "spec": {"addresses": addresses}});
    let mut path = kind.path(None);
    if mode == Mode::Routed {
        pool["spec"]["mode"] = json!(mode.as_str());
        // An older agent would otherwise drop the field, and create a pool that uses ARP.
        path += "?fieldValidation=Strict";
    }

    client.request_json(Method::POST, &path, "application/json", pool.to_string().into_bytes()).await?;
    println!("{} created", resources::title(kind, &name));

    let subnets: Vec<String> = client.fetch(&Endpoint::Subnets.path()).await?;
    let subnets: Vec<Ipv4Net> = subnets.iter().filter_map(|subnet| subnet.parse().ok()).collect();
    for first in first_addresses {
        let is_in_subnet = subnets.iter().any(|subnet| subnet.contains(first));
        match mode {
            Mode::Arp if !is_in_subnet => output::warn(&format!(
                "{first} is not in any subnet of this node: clients need a route for it to the nodes' network segment; for BGP, add the pool with --routed"
            )),
            Mode::Routed if is_in_subnet => output::warn(&format!(
                "{first} is in a subnet of this node: clients there use ARP instead of the route, and do not follow a failover"
            )),
            Mode::Arp | Mode::Routed => {}
        }
    }

    Ok(())
}

async fn list(client: &Client, format: ListOutput) -> Result<(), CommandError> {
    let pools = resources::all(client, "addresspools").await?;
    let services = resources::all(client, "services").await?;

    let mut rows = Vec::new();
    let mut entries = Vec::new();
    for pool in &pools {
        let allocations = services.iter().filter_map(|service| {
            let (address, holder) = balancer::assigned_address(service)?;
            let is_in_pool = balancer::ranges(pool).any(|range| range.contains(&address));
            is_in_pool.then(|| {
                [address.to_string(), format!("{}/{}", service.namespace(), service.name()), holder.into()]
            })
        });

        let addresses: Vec<&str> =
            pool.list("/spec/addresses").iter().filter_map(|range| range.as_str()).collect();
        let pool_columns = [pool.name().to_string(), addresses.join(",")];
        let mode = Mode::of(pool).map_or("", Mode::as_str);
        let row = |allocation: [String; 3]| [&pool_columns[..], &allocation, &[mode.to_string()]].concat();

        let allocated: Vec<_> = allocations
            .clone()
            .map(|[address, service, holder]| json!({"address": address, "service": service, "holder": holder}))
            .collect();
        entries
            .push(json!({"name": pool.name(), "addresses": addresses, "mode": mode, "allocated": allocated}));

        rows.push(row(allocations.clone().next().unwrap_or_default()));
        rows.extend(allocations.skip(1).map(row));
    }

    let headers = ["NAME", "ADDRESSES", "IN USE", "SERVICE", "HOLDER", "MODE"].map(String::from);
    format.print(&entries, || output::layout(&headers, &rows));

    Ok(())
}
