//! Limits how many of the mesh port's slots for non-members one address may hold.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

/// The most connections of one validated address. The first half of the slots is granted without validation, so
/// this must stay below the other half.
pub const PER_ADDRESS: usize = 96;

/// The open connections of each address. Count only validated ones: anyone can forge another node's address.
#[derive(Default)]
pub struct Addresses(BTreeMap<IpAddr, Weak<()>>);

/// Counts one connection against its address until it is dropped.
pub struct Share {
    _count: Arc<()>,
}

impl Addresses {
    /// None if the address is at its limit.
    pub fn admit(&mut self, address: IpAddr) -> Option<Share> {
        self.0.retain(|_, count| count.strong_count() > 0);
        let count = self.0.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        self.0.insert(address, Arc::downgrade(&count));
        (Arc::strong_count(&count) <= PER_ADDRESS).then_some(Share { _count: count })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_at_its_limit_blocks_only_itself_until_a_connection_ends() {
        let mut addresses = Addresses::default();
        let [heavy, other] = [1, 2].map(|last| IpAddr::from([127, 0, 0, last]));
        let mut held: Vec<Share> = (0..1000).filter_map(|_| addresses.admit(heavy)).collect();
        assert_eq!(held.len(), PER_ADDRESS);
        assert!(addresses.admit(other).is_some());

        held.pop();
        assert!(addresses.admit(heavy).is_some());
        assert_eq!(addresses.0.len(), 1, "an address without connections is forgotten");
    }
}
