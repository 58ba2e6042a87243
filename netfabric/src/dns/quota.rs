//! Limits concurrent use of a resource, per client address and in total.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;

pub struct Quota {
    max_per_client: usize,
    max_total: usize,
    usage: Mutex<Usage>,
}

/// The units in use.
struct Usage {
    total: usize,
    clients: BTreeMap<IpAddr, usize>,
}

/// One unit of a quota, released on drop.
pub struct Permit(&'static Quota, IpAddr);

impl Quota {
    pub const fn new(per_client: usize, total: usize) -> Self {
        Self {
            max_per_client: per_client,
            max_total: total,
            usage: Mutex::new(Usage { total: 0, clients: BTreeMap::new() }),
        }
    }

    pub fn acquire(&'static self, client: IpAddr) -> Option<Permit> {
        let Usage { total, clients } = &mut *self.usage.lock();
        if *total >= self.max_total || clients.get(&client).is_some_and(|used| *used >= self.max_per_client) {
            return None;
        }

        *total += 1;
        *clients.entry(client).or_default() += 1;
        Some(Permit(self, client))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Usage { total, clients } = &mut *self.0.usage.lock();
        *total -= 1;
        // A client's entry goes away with its last permit.
        if let Some(used @ 2..) = clients.remove(&self.1) {
            clients.insert(self.1, used - 1);
        }
    }
}
