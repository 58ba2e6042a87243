//! Limits how many of the mesh port's slots for non-members one address may hold.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

/// The most connections of one validated address. The first half of the slots is granted without validation, so
/// this must stay below the other half.
pub const MAX_PER_ADDRESS: usize = 96;

/// The open connections of each address. Count only validated ones: anyone can forge another node's address.
#[derive(Default)]
pub struct AddressLimiter(BTreeMap<IpAddr, Weak<()>>);

/// Counts one connection against its address until it is dropped.
pub struct AddressPermit {
    _count: Arc<()>,
}

impl AddressLimiter {
    /// None if the address is at its limit.
    pub fn admit(&mut self, address: IpAddr) -> Option<AddressPermit> {
        self.0.retain(|_, count| count.strong_count() > 0);
        let count = self.0.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        self.0.insert(address, Arc::downgrade(&count));
        (Arc::strong_count(&count) <= MAX_PER_ADDRESS).then_some(AddressPermit { _count: count })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_limit_blocks_only_that_address() {
        let mut addresses = AddressLimiter::default();
        let [busy_address, other_address] = [1, 2].map(|last| IpAddr::from([127, 0, 0, last]));
        let mut permits: Vec<AddressPermit> =
            (0..1000).filter_map(|_| addresses.admit(busy_address)).collect();
        assert_eq!(permits.len(), MAX_PER_ADDRESS);
        assert!(addresses.admit(other_address).is_some());

        permits.pop();
        assert!(addresses.admit(busy_address).is_some());
        assert_eq!(addresses.0.len(), 1, "an address without connections is forgotten");
    }
}
