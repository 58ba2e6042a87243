//! Turns what an operator has specified into the choice of an address.

use std::net::{IpAddr, SocketAddr};

use agent_cluster::config::{Config, ConfigError};
use agent_cluster::identity::address_choice::{Choice, Pin};
use api::skein_v1::AddressSelector;

use super::host::{Host, source_address};
use super::policy::record;

/// The machine cannot use what was specified.
#[derive(Debug, thiserror::Error)]
pub enum SelectionError {
    #[error(
        "{ip} is not an IPv4 address of a network interface here: use one of these: {available}. For an address that NAT translates, use --advertise-address"
    )]
    Address { ip: IpAddr, available: String },
    #[error("no interface \"{name}\" is up and has an IPv4 address: use one of these: {available}")]
    Interface { name: String, available: String },
    #[error(
        "the agent's --address, or --advertise-address, already selects {0}: use that address, or remove the flag (the agent's flags are in /etc/default/skein)"
    )]
    Conflict(IpAddr),
    #[error(transparent)]
    Config(#[from] ConfigError),
}

/// The address of a new member, which joins through `dialled` or creates a cluster.
pub fn choose(
    config: &Config,
    selector: Option<&AddressSelector>,
    dialled: Option<SocketAddr>,
) -> Result<Choice, SelectionError> {
    let host = Host::read();
    let advertised = config.advertise_address.filter(|ip| host.find(*ip).is_some());
    let configured = advertised.or(config.address);
    if let Some(selector) = selector {
        return select(&host, selector, configured);
    }

    let ip = configured.or_else(|| source_address(dialled?)).map_or_else(|| config.own_address(), Ok)?;
    Ok(record(&host, ip, advertised.and(Some(Pin::Interface))))
}

/// `configured` is the address that the agent's flags require.
pub(super) fn select(
    host: &Host,
    selector: &AddressSelector,
    configured: Option<IpAddr>,
) -> Result<Choice, SelectionError> {
    let available = host.usable().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let (address, pin) = match selector {
        AddressSelector::Address(ip) => {
            let address = host.find(*ip).filter(|address| !address.ip.is_loopback());
            (address.ok_or(SelectionError::Address { ip: *ip, available })?, Pin::Address)
        }
        AddressSelector::Interface(name) => {
            let addresses = host.usable().filter(|address| address.interface == *name);
            let address = addresses.min_by_key(|address| Some(address.ip) != configured);
            (address.ok_or(SelectionError::Interface { name: name.clone(), available })?, Pin::Interface)
        }
    };

    match configured {
        Some(configured) if configured != address.ip => Err(SelectionError::Conflict(configured)),
        _ => Ok(record(host, address.ip, Some(pin))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(text: &str, configured: Option<[u8; 4]>) -> Result<Choice, SelectionError> {
        let host = Host::sample("lo=127.0.0.1 eth0=203.0.113.1 eth1=10.0.0.1 eth1=10.0.0.2 !eth2=10.1.0.1");
        select(&host, &AddressSelector::from(text), configured.map(IpAddr::from))
    }

    #[test]
    fn selection_is_pinned_as_it_was_specified() {
        for (text, last_octet, pin) in [("eth1", 1, Pin::Interface), ("10.0.0.2", 2, Pin::Address)] {
            let choice = selected(text, None).unwrap();
            assert_eq!(choice.address, IpAddr::from([10, 0, 0, last_octet]));
            assert_eq!(choice.pin, Some(pin));
        }
    }

    #[test]
    fn unusable_selection_is_refused_with_the_alternatives() {
        for text in ["", "lo", "eth2", "eth9", "127.0.0.1", "0.0.0.0", "10.0.0.9", "10.0.0.1/24", "::1"] {
            let message = selected(text, None).unwrap_err().to_string();
            assert!(
                message.contains(": 203.0.113.1 on eth0, 10.0.0.1 on eth1, 10.0.0.2 on eth1"),
                "{message}"
            );
        }
    }

    #[test]
    fn selection_must_agree_with_the_agent_flag() {
        assert!(selected("eth1", Some([10, 0, 0, 2])).is_ok());
        assert!(matches!(selected("eth0", Some([10, 0, 0, 2])), Err(SelectionError::Conflict(_))));
    }
}
