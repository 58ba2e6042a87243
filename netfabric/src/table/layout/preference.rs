//! The rules of a [`Preference`]. Without one, there are none.

use crate::desired::Desired;
use crate::preference::{LIFETIME, Preference};

pub const SET: &str = "preferred";

/// Records the empty datagrams that renew the preference.
pub fn renewal(desired: &Desired) -> Option<String> {
    let Preference { address, port, .. } = desired.services.preference()?;
    let lifetime_ms = LIFETIME.as_millis();

    Some(format!(
        "ip daddr {address} udp dport {port} udp length 8 meta skuid 0 update @{SET} {{ ip daddr timeout {lifetime_ms}ms }} drop"
    ))
}

/// An ordinary translation, so policies see the same destination as without the preference.
pub fn translation(desired: &Desired) -> Option<String> {
    let Preference { address, port, endpoint } = desired.services.preference()?;

    Some(format!("ip daddr {address} tcp dport {port} ip daddr @{SET} dnat ip to {endpoint}"))
}

/// If the endpoint has just died, the client retries after a timeout. By then it is back, or no longer preferred.
pub fn retry_if_unheard(desired: &Desired) -> Option<String> {
    desired.services.preference()?;

    Some(format!("meta l4proto tcp ct state new ct original ip daddr @{SET} jump unheard"))
}
