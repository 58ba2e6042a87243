//! Allocates pod IP addresses from this node's blocks.
//!
//! Allocation is round-robin, so a released address is reused as late as possible. Allocations are saved in
//! the run directory, which has the same lifetime as the sandboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use agent_network::network::Lease;
use agent_network::network::networks::Block;
use api::containers::sandbox::Report;
use api::prefix::Ipv4Net;
use netfabric::{Interface, Mac};
use parking_lot::{Mutex, MutexGuard};
use tracing::debug;

/// Addresses by pod uid.
pub struct Addresses {
    directory: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// In the order of their default routes.
    allocated: BTreeMap<String, Vec<Lease>>,
    /// The last address allocated in each block.
    last_allocated: BTreeMap<Ipv4Net, Ipv4Addr>,
    /// What each pod's status reports about its leases.
    reports: BTreeMap<String, Report>,
}

/// What a pod needs in one network.
pub struct Request {
    pub cidr: Ipv4Net,
    pub is_internal: bool,
    pub block: Block,
    pub fixed: Option<Ipv4Addr>,
    /// Its address before this boot, which it gets again if that is free.
    pub previous: Option<Ipv4Addr>,
    pub mac: Option<Mac>,
}

/// Without the block's first and last address, and the node's own.
fn pod_range(block: Ipv4Net) -> std::ops::Range<Ipv4Addr> {
    (block.address().to_bits() + 2).into()..block.last()
}

/// No address can be allocated.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error("all addresses in {0}, this node's block of the network, are in use")]
    Exhausted(Ipv4Net),
    #[error("{}: {cause}", path.display())]
    Record { path: PathBuf, cause: std::io::Error },
}

impl Addresses {
    /// Loads the allocations of a previous agent.
    pub fn open(run_directory: &std::path::Path) -> Result<Addresses, AddressError> {
        let directory = run_directory.join("addresses");
        fs::create_dir_all(&directory)
            .map_err(|cause| AddressError::Record { path: directory.clone(), cause })?;
        let entries = fs::read_dir(&directory)
            .map_err(|cause| AddressError::Record { path: directory.clone(), cause })?;

        let mut state = State::default();
        for entry in entries.flatten() {
            if let (Ok(text), Ok(uid)) = (fs::read_to_string(entry.path()), entry.file_name().into_string()) {
                state.allocated.insert(uid, text.lines().filter_map(parse).collect());
            }
        }

        Ok(Addresses { directory, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn save(&self, state: &mut State, uid: &str, leases: Vec<Lease>) -> Result<(), AddressError> {
        if state.allocated.get(uid).map_or(&[][..], Vec::as_slice) != leases {
            let path = self.directory.join(uid);
            let lines = leases.iter().map(format_lease).collect::<Vec<_>>();
            let write_result = images::files::replace(&path, lines.join("\n").as_bytes(), 0o644);
            write_result.map_err(|cause| AddressError::Record { path, cause })?;
            state.allocated.insert(uid.into(), leases);
        }

        Ok(())
    }

    /// Reserves the address that a pod had before this boot, if it is free.
    pub fn restore(&self, uid: &str, address: Ipv4Addr, block: Ipv4Net) {
        let mut state = self.state();
        let is_free = !state.allocated.contains_key(uid) && !state.allocated_in(block).contains(&address);
        if pod_range(block).contains(&address)
            && is_free
            && let Err(error) =
                self.save(&mut state, uid, vec![Lease { address, interface: Interface::default() }])
        {
            debug!(uid, %address, %error, "cannot save a pod's address");
        }
    }

    /// The address of a pod that has one network. It is allocated if necessary.
    pub fn allocate(&self, uid: &str, block: Block) -> Result<Ipv4Addr, AddressError> {
        let range = block.range;
        let request =
            Request { cidr: range, is_internal: false, block, fixed: None, previous: None, mac: None };
        self.assign(uid, &[request])?;
        self.get(uid).ok_or(AddressError::Exhausted(range))
    }

    /// Gives a pod exactly one lease for each request, and keeps those that still fit. If a block is exhausted, the
    /// other requests are served nevertheless.
    pub fn assign(&self, uid: &str, requests: &[Request]) -> Result<(), AddressError> {
        let mut state = self.state();
        let old_leases = state.allocated.get(uid).cloned().unwrap_or_default();
        // Each lease is paired with whether its network is internal.
        let mut new_leases = Vec::<(bool, Lease)>::new();
        let mut result = Ok(());

        for request in requests {
            let existing_lease = old_leases.iter().find(|lease| request.cidr.contains(lease.address));
            let Some(address) = request.fixed.or_else(|| state.choose_address(request, existing_lease))
            else {
                result = Err(AddressError::Exhausted(request.block.range));
                continue;
            };

            // A higher number than all others, so that a new network does not take over the default route.
            let leases = old_leases.iter().chain(new_leases.iter().map(|(_, lease)| lease));
            let used_numbers: BTreeSet<u16> = leases.map(|lease| lease.interface.number).collect();
            let next_number = used_numbers.last().and_then(|last| last.checked_add(1));
            let next_number = next_number
                .or_else(|| (0..u16::MAX).find(|number| !used_numbers.contains(number)))
                .unwrap_or(0);

            let number = existing_lease.map_or(next_number, |lease| lease.interface.number);
            new_leases.push((
                request.is_internal,
                Lease { address, interface: Interface { number, mac: request.mac } },
            ));
        }

        // A fixed address is taken away from any other pod that still has it.
        for address in requests.iter().filter_map(|request| request.fixed) {
            let has_address = |leases: &[Lease]| leases.iter().any(|lease| lease.address == address);
            let holder =
                state.allocated.iter().find(|(holder_uid, leases)| *holder_uid != uid && has_address(leases));
            if let Some((holder_uid, mut leases)) =
                holder.map(|(holder_uid, leases)| (holder_uid.clone(), leases.clone()))
            {
                leases.retain(|lease| lease.address != address);
                self.save(&mut state, &holder_uid, leases)?;
            }
        }

        // Internal networks come last, because the first lease has the default route.
        new_leases.sort_by_key(|(is_internal, lease)| (*is_internal, lease.interface.number));
        self.save(&mut state, uid, new_leases.into_iter().map(|(_, lease)| lease).collect()).and(result)
    }

    /// The address that has the pod's default route.
    pub fn get(&self, uid: &str) -> Option<Ipv4Addr> {
        Some(self.state().allocated.get(uid)?.first()?.address)
    }

    pub fn leases(&self, uid: &str) -> Vec<Lease> {
        self.state().allocated.get(uid).cloned().unwrap_or_default()
    }

    pub fn report(&self, uid: &str) -> Option<Report> {
        self.state().reports.get(uid).cloned()
    }

    /// Returns whether it has changed.
    pub fn set_report(&self, uid: &str, report: Report) -> bool {
        self.state().reports.insert(uid.into(), report.clone()) != Some(report)
    }

    pub fn release(&self, uid: &str) {
        let mut state = self.state();
        state.allocated.remove(uid);
        state.reports.remove(uid);
        let _ = fs::remove_file(self.directory.join(uid));
    }
}

impl State {
    fn allocated_in(&self, block: Ipv4Net) -> BTreeSet<Ipv4Addr> {
        let addresses = self.allocated.values().flatten().map(|lease| lease.address);
        addresses.filter(|address| block.contains(*address)).collect()
    }

    fn choose_address(&mut self, request: &Request, existing: Option<&Lease>) -> Option<Ipv4Addr> {
        let Block { range, reserved } = &request.block;
        let is_allowed = |address: &Ipv4Addr| range.contains(*address) && !reserved.contains(address);
        if let Some(address) = existing.map(|lease| lease.address).filter(is_allowed) {
            return Some(address);
        }

        let taken = self.allocated_in(*range);
        let is_free = |address: &Ipv4Addr| is_allowed(address) && !taken.contains(address);
        if let Some(address) =
            request.previous.filter(|address| pod_range(*range).contains(address)).filter(is_free)
        {
            return Some(address);
        }

        let last = self.last_allocated.get(range).or(taken.last()).copied();
        let address = pod_range(*range)
            .skip_while(|address| Some(*address) <= last)
            .chain(pod_range(*range))
            .find(is_free)?;
        self.last_allocated.insert(*range, address);

        Some(address)
    }
}

/// `ADDRESS [NUMBER [MAC]]`, with the MAC as a decimal number. Earlier releases read only the first form.
fn format_lease(Lease { address, interface }: &Lease) -> String {
    match *interface {
        Interface { number: 0, mac: None } => address.to_string(),
        Interface { number, mac: None } => format!("{address} {number}"),
        Interface { number, mac: Some(Mac([a, b, c, d, e, f])) } => {
            format!("{address} {number} {}", u64::from_be_bytes([0, 0, a, b, c, d, e, f]))
        }
    }
}

fn parse(line: &str) -> Option<Lease> {
    let mut words = line.split_whitespace();
    let address = words.next()?.parse().ok()?;
    let number = words.next().map_or(Ok(0), str::parse).ok()?;
    let mac = words.next().and_then(|word| word.parse().ok()).map(u64::to_be_bytes);
    Some(Lease { address, interface: Interface { number, mac: mac.map(|[_, _, bytes @ ..]| Mac(bytes)) } })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: Ipv4Net = Ipv4Net::around(Ipv4Addr::new(10, 42, 3, 0), 24);

    fn block(range: Ipv4Net) -> Block {
        Block { range, reserved: BTreeSet::new() }
    }

    #[test]
    fn network_changes_keep_the_other_leases() {
        let run = std::env::temp_dir().join(format!("skein-leases-{}", std::process::id()));
        let addresses = Addresses::open(&run).unwrap();

        let request = |second_octet| {
            let [cidr, range] =
                [16, 24].map(|length| Ipv4Net::around([10, second_octet, 0, 0].into(), length));
            Request {
                cidr,
                is_internal: second_octet == 46,
                block: block(range),
                fixed: None,
                previous: None,
                mac: None,
            }
        };

        let assign = |uid, requests: &[Request]| {
            addresses.assign(uid, requests).unwrap();
            assert_eq!(Addresses::open(&run).unwrap().leases(uid), addresses.leases(uid));
            addresses.leases(uid).iter().map(format_lease).collect::<Vec<_>>()
        };
        assert_eq!(assign("a", &[request(46), request(44)]), ["10.44.0.2 1", "10.46.0.2"]);
        assert_eq!(assign("a", &[request(45), request(44)]), ["10.44.0.2 1", "10.45.0.2 2"]);

        let fixed = Some([10, 45, 0, 2].into());
        let mac = Some(Mac([2, 0, 0, 0, 0, 0]));
        assert_eq!(assign("b", &[Request { fixed, mac, ..request(45) }]), ["10.45.0.2 0 2199023255552"]);
        assert_eq!(assign("a", &[request(45), request(44)]), ["10.44.0.2 1", "10.45.0.3 2"]);
        assert_eq!(assign("a", &[]), [""; 0]);

        fs::remove_dir_all(&run).unwrap();
    }

    #[test]
    fn pods_keep_their_addresses_across_a_reboot() {
        let run = std::env::temp_dir().join(format!("skein-kept-addresses-{}", std::process::id()));
        let addresses = Addresses::open(&run).unwrap();
        let address = |n| Ipv4Addr::new(10, 42, 3, n);
        addresses.restore("b", address(3), BLOCK);
        addresses.restore("a", address(2), BLOCK);
        addresses.restore("late", address(2), BLOCK);
        addresses.restore("of another block", Ipv4Addr::new(10, 42, 4, 9), BLOCK);
        addresses.restore("on the host's network", Ipv4Addr::new(192, 0, 2, 1), BLOCK);

        let allocated =
            ["late", "b", "a", "of another block"].map(|uid| addresses.allocate(uid, block(BLOCK)).unwrap());
        assert_eq!(allocated, [address(4), address(3), address(2), address(5)]);

        fs::remove_dir_all(&run).unwrap();
    }

    #[test]
    fn addresses_are_allocated_round_robin_and_survive_a_restart() {
        let run = std::env::temp_dir().join(format!("skein-addresses-{}", std::process::id()));
        let addresses = Addresses::open(&run).unwrap();
        let first = addresses.allocate("a", block(BLOCK)).unwrap();
        let second = addresses.allocate("b", block(BLOCK)).unwrap();
        assert_eq!((first, second), (Ipv4Addr::new(10, 42, 3, 2), Ipv4Addr::new(10, 42, 3, 3)));

        addresses.release("a");
        assert_eq!(
            addresses.allocate("c", block(BLOCK)).unwrap(),
            Ipv4Addr::new(10, 42, 3, 4),
            "a released address is not reused at once"
        );

        let reopened_addresses = Addresses::open(&run).unwrap();
        assert_eq!(reopened_addresses.allocate("b", block(BLOCK)).unwrap(), second);

        for n in 0..251 {
            reopened_addresses.allocate(&format!("x{n}"), block(BLOCK)).unwrap();
        }

        assert!(matches!(reopened_addresses.allocate("more", block(BLOCK)), Err(AddressError::Exhausted(_))));
        fs::remove_dir_all(&run).unwrap();
    }
}
