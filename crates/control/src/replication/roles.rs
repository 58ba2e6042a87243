//! Plans the DRBD commands and record changes of one node for one volume.
//!
//! Two rules carry the safety of the rest:
//!
//! - A copy continues alone only after it has recorded the other as stale. It may do so only while the record calls it
//!   in sync, and DRBD calls it up to date and has no connection that could change that.
//! - A copy stops being in sync in the record before it is attached again. It gets that state back only through a
//!   connection to the other, or once the other has proven that it received no write since it was stale.
//!
//! A requested promotion would overwrite the other copy, so that copy withdraws the request before it serves.

use api::replication::ReplicaState::{InSync, Joining, New, Released, Stale, Synced, Unverified};
use api::replication::{Record, Replica, ReplicaState, Request};

use super::connecting::Attempt;
use super::{Device, Disk, Facts, Link, Peer, Role, changes};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Commit(Box<Record>),
    /// Create empty files, replacing any that exist.
    CreateFiles,
    CreateMissingFiles,
    RemoveFiles,
    /// Configure the device on the files, without a connection.
    Attach,
    /// Save the device's counter of writes, until it is detached.
    NoteWrites(u64),
    Connect,
    /// Connect, and give way to the peer if the two histories have diverged.
    ConnectDiscarding,
    /// Drop the connection without the peer's consent.
    Disconnect,
    /// Declare two empty copies identical.
    SkipInitialSync,
    /// Make the received writes durable. DRBD acknowledges them before they are.
    Flush,
    /// Become the primary with the consent of the connected peer.
    Promote,
    PromoteAlone,
    /// Like `PromoteAlone`, for a disk that DRBD knows to be outdated.
    PromoteOutdated,
    Demote,
    Resume,
    /// Kill the processes of the pods that use the volume, without waiting for them to exit.
    KillUsers,
    /// Drop the disk, without completing its I/O.
    Detach,
    /// Remove the device from the kernel.
    Down,
}

impl Action {
    fn is_promotion(&self) -> bool {
        matches!(self, Action::Promote | Action::PromoteAlone | Action::PromoteOutdated)
    }
}

/// The next actions. `record` is `None` if the volume no longer exists.
pub fn plan(record: Option<&Record>, facts: &Facts<'_>) -> Vec<Action> {
    let Some(record) = record else { return stop(facts) };
    if record.is_ending() {
        return release(record, facts);
    }

    let (Some(own), Some(other)) = (record.replica_on(facts.node), record.peer_of(facts.node)) else {
        return leave(record, facts);
    };
    if record.store != facts.store {
        return vec![commit(changes::adopted(record, facts.store))];
    }

    Planner { record, facts, own, other }.plan()
}

/// The next actions of a node that is shutting down, once its pods have stopped. They need no record.
pub fn plan_shutdown(facts: &Facts<'_>) -> Vec<Action> {
    match facts.device {
        Some(device) if device.role == Role::Primary && device.has_data() && !device.is_suspended => {
            if facts.is_mounted { Vec::new() } else { vec![Action::Down] }
        }
        _ => stop(facts),
    }
}

fn commit(record: Record) -> Action {
    Action::Commit(Box::new(record))
}

/// Removes the device. If it is a primary, no process may learn that a pending write has succeeded.
fn stop(facts: &Facts<'_>) -> Vec<Action> {
    let Some(device) = facts.device else { return Vec::new() };

    if device.role == Role::Secondary {
        vec![Action::Down]
    } else if device.disk != Disk::Diskless || device.link != Link::StandAlone {
        vec![Action::KillUsers, Action::Disconnect, Action::Detach]
    } else if device.is_suspended {
        // A container may have started since the first kill. No later one can write without a disk.
        vec![Action::KillUsers, Action::Resume]
    } else if facts.is_mounted {
        vec![Action::KillUsers]
    } else {
        vec![Action::KillUsers, Action::Down]
    }
}

/// For a volume that is being deleted.
fn release(record: &Record, facts: &Facts<'_>) -> Vec<Action> {
    if facts.device.is_some() {
        return plan_shutdown(facts);
    }

    let next = changes::without_retired(&changes::with_state(record, facts.node, Released), facts.node);
    if next == *record {
        Vec::new()
    } else if record.request == Some(Request::Delete) {
        vec![Action::RemoveFiles, commit(next)]
    } else {
        vec![commit(next)]
    }
}

/// For a node that has neither of the two copies. Files that the record does not mention are never removed.
fn leave(record: &Record, facts: &Facts<'_>) -> Vec<Action> {
    if record.involves(facts.node) && record.pending_promotion() == Some(facts.node) {
        return promote_retired(record, facts);
    }
    if facts.device.is_some() {
        return stop(facts);
    }

    let is_replaced = record.store == facts.store && record.is_redundant();
    if record.involves(facts.node) && is_replaced {
        vec![Action::RemoveFiles, commit(changes::without_retired(record, facts.node))]
    } else {
        Vec::new()
    }
}

fn promote_retired(record: &Record, facts: &Facts<'_>) -> Vec<Action> {
    if record.store != facts.store {
        return vec![commit(changes::adopted(record, facts.store))];
    }

    match facts.device {
        None => vec![Action::Attach],
        Some(device) if device.role == Role::Primary => stop(facts),
        Some(device) => {
            promote_forcibly(record, facts, device, changes::reinstated(record, facts.node, device.size))
        }
    }
}

/// `promoted` is the record afterwards.
fn promote_forcibly(record: &Record, facts: &Facts<'_>, device: Device, promoted: Record) -> Vec<Action> {
    // The other node's agent may be stopped, or too old to withdraw the request.
    let is_other_usable = super::watched_peer(record, facts.node).is_usable() && !facts.is_peer_dead;
    if is_other_usable || device.disk <= Disk::Inconsistent {
        return vec![withdraw_request(record)];
    }
    if device.link != Link::StandAlone {
        return vec![Action::Disconnect];
    }

    vec![Action::Flush, commit(promoted)]
}

fn withdraw_request(record: &Record) -> Action {
    commit(Record { request: None, ..record.clone() })
}

/// For a node that has one of the two copies.
struct Planner<'a> {
    record: &'a Record,
    facts: &'a Facts<'a>,
    own: &'a Replica,
    other: &'a Replica,
}

impl Planner<'_> {
    fn plan(&self) -> Vec<Action> {
        let device = self.facts.device;
        let is_running = device.is_some_and(|device| device.role == Role::Primary);

        if device.is_some_and(|device| self.must_stop(device)) {
            return stop(self.facts);
        }
        if self.own.state == New {
            return vec![Action::CreateFiles, self.set_own_state(Stale)];
        }
        if self.has_lost_trust() {
            return vec![self.set_own_state(Unverified)];
        }
        if !is_running && self.should_switch_roles() {
            return vec![commit(changes::switched(self.record))];
        }

        let Some(device) = device else { return self.attach() };
        if !is_running && device.disk == Disk::Diskless {
            return vec![Action::Down];
        }

        let pending_promotion = self.record.pending_promotion();
        if pending_promotion == Some(self.facts.node) {
            let promoted = changes::forcibly_promoted(self.record, self.facts.node);
            return promote_forcibly(self.record, self.facts, device, promoted);
        }

        let actions = if is_running {
            self.serve(device)
        } else if self.is_primary() {
            self.start(device)
        } else {
            self.follow(device)
        };

        // This commit competes with that of the promotion. A copy that cannot serve leaves the request alone.
        let will_serve = is_running || actions.iter().any(Action::is_promotion);
        if pending_promotion.is_some() && will_serve { vec![withdraw_request(self.record)] } else { actions }
    }

    fn is_primary(&self) -> bool {
        self.record.primary.node == self.facts.node
    }

    fn set_own_state(&self, state: ReplicaState) -> Action {
        commit(changes::with_state(self.record, self.facts.node, state))
    }

    fn must_stop(&self, device: Device) -> bool {
        if device.role == Role::Secondary {
            return self.own.state == New;
        }

        // Without its disk, or with a restored record, it may never continue alone.
        let can_resume = device.disk == Disk::UpToDate && self.record.is_confirmed;
        !self.is_primary() || !device.has_data() || (device.is_suspended && !can_resume)
    }

    /// Whether the record says more for this copy than the node can vouch for. Nothing reports the failure of a
    /// disk, so a copy that was detached may have missed writes.
    fn has_lost_trust(&self) -> bool {
        let is_up_to_date = self.facts.device.is_some_and(|device| device.disk == Disk::UpToDate);
        matches!(self.own.state, InSync | Synced) && !is_up_to_date && self.other.state.may_be_newest()
    }

    /// Switching changes no copy's state, so it is safe whenever the primary is not running.
    fn should_switch_roles(&self) -> bool {
        let has_bad_disk = self.facts.device.is_some_and(|device| device.disk <= Disk::Inconsistent);
        let is_unusable = self.own.state != InSync && (has_bad_disk || self.own.problem.is_some());

        self.is_primary()
            && self.other.state == InSync
            && (is_unusable || self.record.request == Some(Request::Handover))
    }

    fn attach(&self) -> Vec<Action> {
        // Empty files in place of lost ones would make the other copy look current.
        if self.own.state == Stale || !self.record.is_formatted() {
            vec![Action::CreateMissingFiles, Action::Attach]
        } else {
            vec![Action::Attach]
        }
    }

    /// For the primary of the record, until DRBD has that role too.
    fn start(&self, device: Device) -> Vec<Action> {
        let is_complete = self.own.state == InSync;
        let is_peer_needed = !is_complete || (self.other.state.may_be_newest() && !self.facts.is_peer_dead);

        // It restarted while the other copy was joining, and that has given up without having received a write.
        if !is_complete && self.other.state == Stale && device.disk > Disk::Inconsistent {
            let is_alone = device.link == Link::StandAlone;
            return vec![if is_alone { self.set_own_state(InSync) } else { Action::Disconnect }];
        }

        match device.link {
            Link::Connected(peer) if is_peer_needed => self.start_connected(device, peer),
            Link::StandAlone if is_complete => self.start_alone(device, self.record),
            Link::StandAlone => vec![Action::Connect],
            Link::Connecting if !is_complete => Vec::new(),
            Link::Connecting | Link::Connected(_) => vec![Action::Disconnect],
        }
    }

    fn start_alone(&self, device: Device, record: &Record) -> Vec<Action> {
        let promotion = match device.disk {
            Disk::Outdated => Action::PromoteOutdated,
            _ => Action::PromoteAlone,
        };

        if self.other.state.may_be_newest() {
            vec![Action::Flush, commit(changes::without_secondary(record)), promotion]
        } else {
            vec![promotion]
        }
    }

    fn start_connected(&self, device: Device, peer: Peer) -> Vec<Action> {
        let are_both_empty = device.disk == Disk::Inconsistent && peer.disk == Disk::Inconsistent;
        if are_both_empty && !self.record.is_formatted() {
            return vec![Action::SkipInitialSync];
        }

        // DRBD calls any disk up to date once it is connected to a peer that has none.
        if device.disk != Disk::UpToDate || peer.disk == Disk::Diskless {
            return self.report_progress(peer.sync_percent);
        }

        let mut next = self.record.clone();
        if next.is_confirmed {
            next.primary.state = InSync;
        }
        if next.secondary.state == InSync && peer.disk != Disk::UpToDate {
            next.secondary.state = Unverified;
        }

        if next == *self.record { vec![Action::Promote] } else { vec![commit(next), Action::Promote] }
    }

    /// For a running primary.
    fn serve(&self, device: Device) -> Vec<Action> {
        // It began to serve with the peer's data, and has received all of it since.
        if self.record.is_confirmed && self.own.state != InSync && device.disk == Disk::UpToDate {
            return vec![self.set_own_state(InSync)];
        }

        let may_continue_alone = self.own.state == InSync && device.disk == Disk::UpToDate;
        if may_continue_alone && self.should_drop_peer(device) {
            return self.drop_peer(device);
        }

        match device.link {
            Link::Connected(peer) => self.serve_connected(device, peer),
            Link::StandAlone if self.other.state.may_be_newest() => vec![Action::Connect],
            Link::StandAlone | Link::Connecting => self.report_progress(None),
        }
    }

    fn should_drop_peer(&self, device: Device) -> bool {
        if device.is_suspended || matches!(self.record.request, Some(Request::Replace(_))) {
            return true;
        }
        if !self.other.state.may_be_newest() {
            return device.link != Link::StandAlone;
        }

        let has_failed = match device.peer() {
            Some(peer) => peer.disk == Disk::Diskless,
            None => matches!(self.other.state, InSync | Synced) || self.other.problem.is_some(),
        };
        has_failed || self.facts.is_peer_dead
    }

    fn drop_peer(&self, device: Device) -> Vec<Action> {
        // While there is a connection, this disk can fail unnoticed and leave the peer with the only good copy.
        if device.link != Link::StandAlone {
            return vec![Action::Disconnect];
        }

        let next = match &self.record.request {
            Some(Request::Replace(node)) => changes::with_new_secondary(self.record, node),
            _ => changes::without_secondary(self.record),
        };
        if device.is_suspended { vec![commit(next), Action::Resume] } else { vec![commit(next)] }
    }

    fn serve_connected(&self, device: Device, peer: Peer) -> Vec<Action> {
        // Each side can call the secondary up to date before the other does, and a primary that does not know it
        // yet would not suspend I/O. So the secondary speaks first, and the primary confirms.
        if self.other.state == Synced && peer.disk == Disk::UpToDate {
            return vec![commit(changes::confirmed(self.record, device.disk == Disk::UpToDate))];
        }

        if super::storage::is_handing_over(self.record, self.facts) && !self.facts.is_mounted {
            return vec![Action::Demote];
        }

        self.report_progress(peer.sync_percent)
    }

    fn report_progress(&self, sync_percent: Option<u8>) -> Vec<Action> {
        let sync_percent = sync_percent.map(|percent| percent - percent % 10);
        if sync_percent == self.record.sync_percent {
            return Vec::new();
        }

        vec![commit(Record { sync_percent, ..self.record.clone() })]
    }

    /// For the secondary of the record.
    fn follow(&self, device: Device) -> Vec<Action> {
        let is_taking_over = self.own.state == InSync && self.record.request == Some(Request::Takeover);
        let is_synced =
            device.disk == Disk::UpToDate && device.peer().is_some_and(|peer| peer.role == Role::Primary);

        // Any write that it has received may be one that the primary's disk failed to store. Only the primary can
        // rule that out.
        let is_untouched = device.writes.is_some() && device.writes == self.facts.noted_writes;
        let has_failed = self.facts.attempt == Attempt::Failed;

        match (self.own.state, device.link) {
            (_, Link::StandAlone) if is_taking_over => {
                self.start_alone(device, &changes::switched(self.record))
            }
            _ if is_taking_over => vec![Action::Disconnect],
            // A primary that restarts must wait for a copy that has begun to join.
            (Stale, Link::StandAlone) if self.facts.is_peer_dead || has_failed => Vec::new(),
            (Stale, Link::StandAlone) => {
                let mut actions = Vec::from_iter(device.writes.map(Action::NoteWrites));
                actions.extend([commit(changes::joining(self.record)), Action::ConnectDiscarding]);
                actions
            }
            (Stale, _) => vec![Action::Disconnect],
            (Joining, Link::Connecting) if has_failed && is_untouched => vec![Action::Disconnect],
            (Joining, Link::StandAlone) if has_failed && is_untouched => vec![self.set_own_state(Stale)],
            (Joining, Link::StandAlone) => vec![Action::ConnectDiscarding],
            (_, Link::StandAlone) => vec![Action::Connect],
            (Joining | Unverified, _) if is_synced => vec![self.set_own_state(Synced)],
            _ => Vec::new(),
        }
    }
}
