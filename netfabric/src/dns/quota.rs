//! Limits concurrent use of a resource, per client address and in total.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;

pub struct Quota {
    per_client: usize,
    total: usize,
    used: Mutex<Usage>,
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
        Self { per_client, total, used: Mutex::new(Usage { total: 0, clients: BTreeMap::new() }) }
    }

    pub fn acquire(&'static self, client: IpAddr) -> Option<Permit> {
        let Usage { total, clients } = &mut *self.used.lock();
        if *total >= self.total || clients.get(&client).is_some_and(|used| *used >= self.per_client) {
            return None;
        }

        *total += 1;
        *clients.entry(client).or_default() += 1;
        Some(Permit(self, client))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Usage { total, clients } = &mut *self.0.used.lock();
        *total -= 1;
        // A client's entry goes away with its last permit.
        if let Some(used @ 2..) = clients.remove(&self.1) {
            clients.insert(self.1, used - 1);
        }
    }
}
