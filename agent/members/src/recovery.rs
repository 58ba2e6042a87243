//! Recovery from permanent quorum loss: `skein cluster recover`.
//!
//! Determines from the surviving nodes' reports whether recovery is needed, which node has the newest log,
//! and which voters the operator must declare lost. The store is not modified here: the decision is saved as
//! an order that [`order`] executes at the next start, so a power failure is harmless. [`announcement`]
//! moves the other nodes to the new cluster epoch. A surviving voter can still open the keyring; if recovery
//! starts from a node that never voted, the recovery key is needed (`agent_cluster::keyring`).

pub mod announcement;
pub mod backup;
pub(crate) mod claim;
pub mod consistency;
pub mod copies;
pub mod order;
pub mod rebuild;
pub mod survey;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use agent_cluster::cluster::Cluster;
pub use api::skein_v1::recovery::{RecoveryRecord, Schedule, Survivor, Verdict};
use parking_lot::Mutex;

use claim::RecoveryClaim;

/// The prefix of the recovery audit records. The new epoch's number follows.
pub const RECOVERY_AUDIT_PREFIX: &str = "s/recovered/";

/// This node's part in a recovery.
pub struct Recovery {
    pub cluster: Arc<Cluster>,
    claim: RecoveryClaim,
    /// Set when this node is about to restart into a new cluster epoch.
    leaving_epoch: AtomicBool,
    /// Why it did not join the last epoch that was announced.
    refused_epoch: Mutex<Option<String>>,
}

impl Recovery {
    pub fn load(cluster: Arc<Cluster>) -> Recovery {
        let claim = RecoveryClaim::load(&cluster.config.data, cluster.name(), cluster.identity.epoch);
        Recovery { cluster, claim, leaving_epoch: AtomicBool::default(), refused_epoch: Mutex::default() }
    }
}

/// The cluster epoch after `epoch`: a counter in the upper 32 bits, and random lower bits. Two recoveries
/// that could not see each other thus create different epochs, whose stores and nodes never mix.
pub fn next_epoch(epoch: u64, random: u64) -> u64 {
    (epoch_number(epoch) + 1) << 32 | random & 0xffff_ffff
}

/// The number of recoveries that led to an epoch.
pub fn epoch_number(epoch: u64) -> u64 {
    // The first binaries used a plain counter without random bits.
    if epoch >> 32 == 0 { epoch } else { epoch >> 32 }
}

/// What a node in an older epoch does when it learns of a newer one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FollowDecision {
    /// Join: the new epoch has all of this node's changes.
    Join,
    /// Join: the new epoch lacks this node's latest changes, but no majority is left that could commit them.
    JoinLosingChanges,
    /// Stay: the new epoch started from the log of `from` without changes that this node has, and these
    /// voters may continue with them.
    Stay { from: String, voters: Vec<String> },
}

/// Decides whether a node's epoch is over. `local` is its report, `voters` the voter sets that it knows, and
/// `remote` the newer epoch's past recoveries. A node that was partitioned for a long time may have started
/// that epoch without knowing the later voters.
pub fn decide_follow(local: &Survivor, voters: &[Vec<String>], remote: &[RecoveryRecord]) -> FollowDecision {
    let find_record = |records: &[RecoveryRecord], wanted: u64| {
        records.iter().find(|record| record.number == wanted).cloned()
    };
    let epoch = epoch_number(local.epoch);

    // Older binaries do not report their recoveries.
    let Some(record) = find_record(remote, epoch + 1) else { return FollowDecision::Join };

    // Log positions are comparable only if both logs descend from the same recovery.
    if find_record(remote, epoch) == find_record(&local.recoveries, epoch) && local.last <= record.last {
        return FollowDecision::Join;
    }

    match record.surviving_majority(voters) {
        Some(voters) => FollowDecision::Stay { from: record.from, voters },
        None => FollowDecision::JoinLosingChanges,
    }
}

/// Why no recovery is started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    #[error(
        "nothing to recover: {0} is in contact with a leader that has a quorum; see 'skein cluster status'"
    )]
    HasLeader(String),
    #[error(
        "nothing to recover: {0} of {1} voters are reachable, which is a quorum; they will elect a leader within a few seconds"
    )]
    Majority(usize, usize),
    #[error(
        "these voters cannot be reached: {0}. If one is still running, it would form a second cluster: make sure that each is destroyed or permanently powered off, then add {1}"
    )]
    Unreached(String, String),
    #[error(
        "{0} is reachable and belongs to a different recovery with the same epoch number, so there are now \
         two clusters. Decide which one to keep, and run 'skein node reset' on the nodes of the other"
    )]
    Parallel(String),
    #[error("{0} was declared lost but is reachable: remove it from --lost")]
    LostButReachable(String),
    #[error("{0} is not a cluster member: list the nodes with 'skein node ls'")]
    Unknown(String),
    #[error(
        "{0} is starting the new cluster epoch, and the other nodes will follow automatically; watch 'skein cluster status'"
    )]
    Starting(String),
    #[error(
        "{0} was asked to start the new cluster epoch and is not responding. Wait a few seconds and make \
         sure that its agent is running; starting the epoch on another node would create a second cluster. \
         If it is destroyed or permanently powered off, add --lost {0}"
    )]
    ClaimantUnreachable(String),
    #[error(
        "{0} is already in cluster epoch {1}: this node will join it automatically within seconds. If that epoch has no leader, run this command on that node"
    )]
    NewerEpoch(String, u64),
}

/// Plans a recovery. `voters` and `members` are names, as this node knows them. During a membership change
/// there are two voter sets, and each needs a majority. `epoch` is this node's.
pub fn plan(
    epoch: u64,
    voters: &[Vec<String>],
    members: &[String],
    survivors: &[Survivor],
    lost: &[String],
) -> Result<Verdict, RecoverError> {
    // Recovery is refused if the cluster has moved on, or still has a leader.
    if let Some(survivor_ahead) =
        survivors.iter().find(|survivor| epoch_number(survivor.epoch) > epoch_number(epoch))
    {
        return Err(RecoverError::NewerEpoch(
            survivor_ahead.name.clone(),
            epoch_number(survivor_ahead.epoch),
        ));
    }

    let same_epoch: Vec<&Survivor> = survivors.iter().filter(|survivor| survivor.epoch == epoch).collect();
    if let Some(survivor_with_leader) = same_epoch.iter().find(|survivor| survivor.led) {
        return Err(RecoverError::HasLeader(survivor_with_leader.name.clone()));
    }

    // Only known and unreachable nodes can be declared lost.
    let all_voters: BTreeSet<&String> = voters.iter().flatten().collect();
    if let Some(unknown_name) = lost.iter().find(|name| !members.contains(name) && !all_voters.contains(name))
    {
        return Err(RecoverError::Unknown(unknown_name.clone()));
    }

    let has_responded = |name: &String| same_epoch.iter().any(|survivor| survivor.name == *name);
    if let Some(reachable_name) = lost.iter().find(|name| has_responded(name)) {
        return Err(RecoverError::LostButReachable(reachable_name.clone()));
    }

    // Another recovery may be in progress.
    for (survivor, claimant) in
        same_epoch.iter().filter_map(|survivor| Some((survivor, survivor.awaits.as_ref()?)))
    {
        if claimant.name == survivor.name {
            return Err(RecoverError::Starting(claimant.name.clone()));
        }

        // A node that has since been removed from the member list can no longer start an epoch.
        let may_start = members.contains(&claimant.name) && !lost.contains(&claimant.name);
        if may_start && !has_responded(&claimant.name) {
            return Err(RecoverError::ClaimantUnreachable(claimant.name.clone()));
        }
    }

    // A set without a majority decides, if there is one.
    let count_responding = |set: &[String]| set.iter().filter(|voter| has_responded(voter)).count();
    let deciding_set =
        voters.iter().min_by_key(|set| count_responding(set) * 2 > set.len()).map_or(&[][..], Vec::as_slice);
    if count_responding(deciding_set) * 2 > deciding_set.len() {
        return Err(RecoverError::Majority(count_responding(deciding_set), deciding_set.len()));
    }

    // Every voter that did not respond must be declared lost.
    let undeclared_voters: Vec<&String> =
        all_voters.iter().copied().filter(|voter| !has_responded(voter) && !lost.contains(voter)).collect();

    let is_elsewhere =
        |survivor: &&Survivor| survivor.epoch != epoch && undeclared_voters.contains(&&survivor.name);
    if let Some(parallel_survivor) = survivors
        .iter()
        .find(|survivor| epoch_number(survivor.epoch) == epoch_number(epoch) && is_elsewhere(survivor))
    {
        return Err(RecoverError::Parallel(parallel_survivor.name.clone()));
    }

    if !undeclared_voters.is_empty() {
        let flags: Vec<String> = undeclared_voters.iter().map(|name| format!("--lost {name}")).collect();
        let descriptions: Vec<String> =
            undeclared_voters.iter().map(|name| describe_unreachable(name, members)).collect();
        return Err(RecoverError::Unreached(descriptions.join(", "), flags.join(" ")));
    }

    // Among equal logs, prefer a voter's, because it can open the keyring.
    let rank = |survivor: &Survivor| (survivor.last, all_voters.contains(&survivor.name));
    let best = same_epoch.iter().max_by(|a, b| (rank(a), &b.name).cmp(&(rank(b), &a.name)));
    let Some(best) = best else {
        return Err(RecoverError::Majority(count_responding(deciding_set), deciding_set.len()));
    };

    let is_silent = |name: &&String| !has_responded(name) && !lost.contains(name);
    Ok(Verdict {
        best: (*best).clone(),
        unconfirmed: best.last.1.saturating_sub(best.commit),
        survivors: survivors.to_vec(),
        lost: lost.to_vec(),
        silent: members.iter().filter(is_silent).cloned().collect(),
    })
}

/// Describes an unreachable voter. One that was removed from the member list is known only by its ID until it
/// is replaced.
fn describe_unreachable(voter: &String, members: &[String]) -> String {
    if members.contains(voter) {
        return voter.clone();
    }

    format!(
        "{voter} (the ID of a voter that is no longer a member: it was removed or rejoined under a new ID, and had not been replaced yet)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survivor(name: &str, last: (u64, u64)) -> Survivor {
        Survivor {
            name: name.into(),
            epoch: 0,
            led: false,
            last,
            commit: 90,
            awaits: None,
            failed: None,
            recoveries: vec![],
        }
    }

    fn names(list: &[&str]) -> Vec<String> {
        list.iter().map(|name| (*name).to_string()).collect()
    }

    fn plan_with_defaults(survivors: &[Survivor], lost: &[&str]) -> Result<Verdict, RecoverError> {
        plan(0, &[names(&["a", "b", "c"])], &names(&["a", "b", "c", "d"]), survivors, &names(lost))
    }

    #[test]
    fn the_newest_log_wins_even_if_it_is_a_non_voters() {
        let survivors = [survivor("a", (3, 100)), survivor("d", (3, 104))];
        let verdict = plan_with_defaults(&survivors, &["b", "c"]).unwrap();
        assert_eq!((verdict.best.name.as_str(), verdict.unconfirmed), ("d", 14));

        let survivors = [survivor("a", (4, 95)), survivor("d", (3, 104))];
        assert_eq!(
            plan_with_defaults(&survivors, &["b", "c"]).unwrap().best.name,
            "a",
            "a later term outranks a longer log"
        );
    }

    #[test]
    fn among_equal_logs_a_voters_is_chosen_because_it_can_open_the_keyring() {
        let survivors = [survivor("a", (3, 100)), survivor("b", (3, 100)), survivor("c", (3, 100))];
        let planned = |voters: &[&str], lost: &[&str]| {
            let voters = [names(voters)];
            plan(0, &voters, &names(&["a", "b", "c", "d", "e"]), &survivors, &names(lost)).unwrap().best.name
        };
        assert_eq!(planned(&["c", "d", "e"], &["d", "e"]), "c");
        assert_eq!(planned(&["d"], &["d"]), "a", "the first observer, whichever node decides");
    }

    #[test]
    fn every_unreachable_voter_must_be_declared_lost() {
        let error = plan_with_defaults(&[survivor("a", (3, 100))], &["b"]).unwrap_err().to_string();
        assert!(error.contains("cannot be reached: c.") && error.contains("--lost c"), "{error}");
    }

    #[test]
    fn a_removed_voter_is_explained_and_can_be_declared_lost() {
        let gone = "0123456789abcdef";
        let planned = |lost: &[&str]| {
            let voters = [names(&["a", "b", gone])];
            plan(0, &voters, &names(&["a", "b", "c"]), &[survivor("a", (3, 100))], &names(lost))
        };
        let error = planned(&["b"]).unwrap_err().to_string();
        assert!(error.contains("no longer a member") && error.contains("--lost 0123"), "{error}");
        assert_eq!(planned(&["b", gone]).unwrap().lost, ["b", gone]);
    }

    #[test]
    fn a_node_stays_with_voters_that_the_recovery_did_not_know_about() {
        let record = RecoveryRecord { number: 1, from: "c".into(), last: (3, 100), lost: names(&["a", "b"]) };
        let follows = |last: (u64, u64), sets: &[&[&str]]| {
            let sets: Vec<Vec<String>> = sets.iter().map(|set| names(set)).collect();
            decide_follow(&survivor("d", last), &sets, std::slice::from_ref(&record))
        };

        let stays = FollowDecision::Stay { from: "c".into(), voters: names(&["d", "e", "f"]) };
        assert_eq!(follows((3, 101), &[&["d", "e", "f"]]), stays);
        assert_eq!(follows((3, 100), &[&["d", "e", "f"]]), FollowDecision::Join, "nothing here is newer");
        assert_eq!(follows((3, 101), &[&["a", "b", "c"]]), FollowDecision::JoinLosingChanges);
        assert_eq!(
            follows((3, 101), &[&["a", "c", "d"]]),
            FollowDecision::JoinLosingChanges,
            "one voter is not a majority"
        );

        let both: [&[&str]; 2] = [&["d", "e", "f"], &["a", "b", "c"]];
        assert_eq!(follows((3, 101), &both), FollowDecision::JoinLosingChanges, "each set needs a majority");
        assert_eq!(
            decide_follow(&survivor("d", (9, 999)), &[names(&["d"])], &[]),
            FollowDecision::Join,
            "not reported"
        );
    }

    #[test]
    fn logs_that_diverged_at_an_earlier_recovery_are_not_compared() {
        let record =
            |number, from: &str, last| RecoveryRecord { number, from: from.into(), last, lost: vec![] };
        let second = record(2, "y", (9, 900));
        let own = Survivor {
            epoch: next_epoch(0, 1),
            recoveries: vec![record(1, "x", (3, 100))],
            ..survivor("x", (4, 110))
        };

        let voters = [names(&["x", "z", "y"])];
        let same = [own.recoveries[0].clone(), second.clone()];
        assert_eq!(decide_follow(&own, &voters, &same), FollowDecision::Join);

        let other = [record(1, "y", (3, 90)), second];
        let FollowDecision::Stay { voters, .. } = decide_follow(&own, &voters, &other) else {
            panic!("it joins the new epoch")
        };

        assert_eq!(voters, ["x", "z"]);
    }

    #[test]
    fn both_voter_sets_count_during_a_membership_change() {
        let survivors = [survivor("d", (3, 100)), survivor("e", (3, 100))];
        let members = names(&["a", "b", "c", "d", "e"]);

        let sets = [names(&["c", "d", "e"]), names(&["a", "b", "c"])];
        let planned = |lost: &[&str]| plan(0, &sets, &members, &survivors, &names(lost));
        let error = planned(&["c"]).unwrap_err();
        assert!(
            matches!(error, RecoverError::Unreached(..)),
            "a majority of only the new voters cannot elect a leader: {error}"
        );
        assert_eq!(planned(&["a", "b", "c"]).unwrap().best.name, "d");
    }

    #[test]
    fn independent_recoveries_create_different_epochs() {
        let first = next_epoch(3 << 32 | 9, 1);
        let second = next_epoch(3 << 32 | 9, 2);
        assert_ne!(first, second);
        assert_eq!((epoch_number(first), epoch_number(second)), (4, 4));
    }

    #[test]
    fn a_cluster_with_a_leader_or_a_quorum_is_not_recovered() {
        let mut led = survivor("d", (3, 100));
        led.led = true;
        assert_eq!(plan_with_defaults(&[led], &["b", "c"]), Err(RecoverError::HasLeader("d".into())));
        let two = [survivor("a", (3, 100)), survivor("b", (3, 100))];
        assert_eq!(plan_with_defaults(&two, &["c"]), Err(RecoverError::Majority(2, 3)));
    }

    #[test]
    fn a_reachable_or_unknown_node_cannot_be_declared_lost() {
        let survivors = [survivor("a", (3, 100))];
        assert_eq!(
            plan_with_defaults(&survivors, &["a", "b", "c"]),
            Err(RecoverError::LostButReachable("a".into()))
        );
        assert_eq!(plan_with_defaults(&survivors, &["b", "x"]), Err(RecoverError::Unknown("x".into())));
    }

    #[test]
    fn no_recovery_starts_while_another_is_claimed() {
        let awaits = |who: &str, whom: &str| Survivor {
            awaits: Some(claim::Claimant { name: whom.into(), epoch: 1 << 32 }),
            ..survivor(who, (3, 100))
        };
        let plan = |survivors: &[Survivor], lost: &[&str]| {
            plan_with_defaults(survivors, lost).map(|verdict| verdict.best.name)
        };

        // d was never a voter, so only this claim reveals it.
        let claimed = [awaits("a", "d")];
        assert_eq!(plan(&claimed, &["b", "c"]), Err(RecoverError::ClaimantUnreachable("d".into())));
        assert_eq!(plan(&claimed, &["b", "c", "d"]), Ok("a".into()));

        let begins = [survivor("a", (3, 100)), awaits("d", "d")];
        assert_eq!(plan(&begins, &["b", "c"]), Err(RecoverError::Starting("d".into())));

        let failed = [awaits("a", "d"), survivor("d", (3, 100))];
        assert_eq!(plan(&failed, &["b", "c"]), Ok("a".into()), "the claimant is running and has given up");
    }

    #[test]
    fn a_node_left_in_an_old_epoch_cannot_start_another_recovery() {
        let mut ahead = survivor("d", (9, 200));
        ahead.epoch = next_epoch(0, 7);
        assert_eq!(
            plan_with_defaults(&[survivor("a", (3, 100)), ahead], &["b", "c"]),
            Err(RecoverError::NewerEpoch("d".into(), 1))
        );
    }
}
