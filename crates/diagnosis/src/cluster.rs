//! Explains what concerns the cluster as a whole: its quorum, store, keyring, backups, images, reboots and credentials.

use api::skein_v1::copies::{State, describe_problem};
use api::skein_v1::{
    BackupHealth, BackupResult, CREDENTIAL_KIND, CheckResult, ClusterPart, ClusterReason, Diagnosis,
    ExpiringCredential, Health, ObjectRef, RebootRun, RebootState, StoreSize,
};

use crate::finding::{Cause, Finding, listed};
use crate::nodes;
use crate::reader::Reader;
use crate::source::ClusterFacts;

const STORE_NEARLY_FULL_PERCENT: u64 = 80;
/// Writes fail a little before the limit, depending on their size.
const STORE_FULL_PERCENT: u64 = 99;
const NO_QUORUM: &str = "No quorum has confirmed this node's state, so nothing can be changed through it";

/// `None` if the caller may not know the state of this part.
pub fn examine(reader: &Reader<'_>, part: ClusterPart) -> Option<Diagnosis> {
    let finding = match part {
        ClusterPart::Quorum if reader.is_stale() => lost_quorum(reader),
        ClusterPart::Quorum => voters(reader, reader.cluster()?),
        ClusterPart::Store => store(&reader.cluster()?.store),
        ClusterPart::Keyring => keyring(reader.cluster()?),
        ClusterPart::Failover => failover(reader, reader.cluster()?),
        ClusterPart::Backups => backups(reader.cluster()?.backups.as_ref()),
        ClusterPart::Images => images(reader, reader.cluster()?),
        ClusterPart::Notifications => notifications(reader)?,
        ClusterPart::Reboots => reboots(reader.cluster()?.reboot.as_ref()),
    };

    Some(finding.doubted_if_stale(reader).into_entry(part.reference()))
}

/// An entry for each credential that is in use near its expiry.
pub fn credentials(reader: &Reader<'_>) -> Vec<Diagnosis> {
    let entry = |ExpiringCredential { id, expired, note }: &ExpiringCredential| {
        let message = format!("The {note}");
        let finding = if *expired {
            Finding::new("expired", [Cause::failing(ClusterReason::CredentialExpired, &message)])
        } else {
            Finding::new("expires soon", [Cause::degraded(ClusterReason::CredentialExpiring, &message)])
        };

        finding.into_entry(ObjectRef {
            kind: CREDENTIAL_KIND.into(),
            name: id.clone(),
            ..ObjectRef::default()
        })
    };

    reader.cluster().into_iter().flat_map(|facts| &facts.credentials).map(entry).collect()
}

/// Every caller learns of it, because it puts all other answers in doubt.
fn lost_quorum(reader: &Reader<'_>) -> Finding {
    let advice = reader.cluster().and_then(|facts| facts.quorum_advice.as_deref());
    let cause = Cause::failing(ClusterReason::NoQuorum, NO_QUORUM)
        .remedy(advice.unwrap_or("Ask an administrator, or see 'skein cluster status'"));

    Finding::new("lost", [cause])
}

fn voters(reader: &Reader<'_>, facts: &ClusterFacts) -> Finding {
    let present_count = facts.voter_count.saturating_sub(facts.missing_voters.len());
    let summary = format!("{present_count} of {} voters are up", facts.voter_count);
    let mut causes = Vec::new();

    if let Some(first) = facts.missing_voters.first() {
        let message = format!("Only {summary}. Missing: {}", listed(&facts.missing_voters));
        let cause = Cause::degraded(ClusterReason::VotersMissing, &message)
            .remedy("Start the missing voter, or add a node to replace it");
        causes.push(nodes::blamed_on(reader, first, cause));
    }

    if facts.has_witness && facts.worker_count < 2 {
        let message = "The cluster has a witness, but no second node that can take over its pods";
        causes.push(
            Cause::degraded(ClusterReason::WitnessWithoutStandby, message).remedy("Join an ordinary node"),
        );
    }

    Finding::new(summary, causes)
}

fn store(size: &StoreSize) -> Finding {
    let percent = size.bytes.saturating_mul(100) / size.bytes_allowed.max(1);
    let state =
        format!("The cluster's objects take {percent}% of the store's {} MiB", size.bytes_allowed >> 20);

    let cause = match percent {
        0..STORE_NEARLY_FULL_PERCENT => None,
        STORE_NEARLY_FULL_PERCENT..STORE_FULL_PERCENT => {
            Some(Cause::degraded(ClusterReason::StoreNearlyFull, &state))
        }
        STORE_FULL_PERCENT.. => Some(Cause::failing(
            ClusterReason::StoreLimitReached,
            &format!("{state}, so creating more fails"),
        )),
    };

    let remedy = "Delete large or numerous objects, such as old Helm releases, ConfigMaps and finished Jobs";
    Finding::new(format!("{percent}% full"), cause.map(|cause| cause.remedy(remedy)))
}

fn keyring(facts: &ClusterFacts) -> Finding {
    match &facts.keyring_failure {
        Some(failure) => {
            Finding::new("unavailable", [Cause::failing(ClusterReason::KeyringUnavailable, failure)])
        }
        None => Finding::healthy("the leader can open it"),
    }
}

fn failover(reader: &Reader<'_>, facts: &ClusterFacts) -> Finding {
    if !facts.is_eviction_paused {
        return Finding::healthy("active");
    }

    let cause = Cause::failing(
        ClusterReason::EvictionPaused,
        "Too many nodes failed at once, so their pods are not replaced",
    )
    .remedy("Start the nodes. If they are really down, run 'skein node confirm-dead'");
    Finding::new("paused", [nodes::blamed_on_any(reader, cause)])
}

/// The errors of a run stay out: they may quote a hook's output or the repository's address.
fn backups(health: Option<&BackupHealth>) -> Finding {
    let Some(health) = health else {
        let cause =
            Cause::new(Health::Unknown, ClusterReason::BackupsDisabled, "No repository is configured");
        return Finding::new("off", [cause.remedy("Run 'skein backup configure'")]);
    };

    if health.is_repository_missing {
        let cause = Cause::failing(
            ClusterReason::BackupRepositoryMissing,
            "The repository's directory or its node is gone",
        );
        return Finding::new("the repository is missing", [cause.remedy("See 'skein backup status'")]);
    }

    let mut finding = last_backup(health);
    let cause = match health.check_result {
        Some(CheckResult::Damaged) => Cause::failing(
            ClusterReason::BackupRepositoryDamaged,
            "The repository is damaged, so backups may not restore",
        ),
        Some(CheckResult::Failed) => {
            Cause::degraded(ClusterReason::BackupCheckFailed, "The repository could not be checked")
        }
        Some(CheckResult::Passed) | None => return finding,
    };

    finding.causes.push(cause.remedy("See 'skein backup status'"));
    Finding::new("the repository has not passed its check", finding.causes)
}

fn last_backup(health: &BackupHealth) -> Finding {
    let cause = match health.last_result {
        Some(BackupResult::Failed) => Cause::failing(ClusterReason::BackupFailed, "The last backup failed"),
        _ if health.overdue => Cause::failing(ClusterReason::BackupOverdue, "A backup is overdue"),
        Some(BackupResult::Partial) => {
            Cause::degraded(ClusterReason::BackupPartial, "The last backup lacks some volumes or images")
        }
        Some(BackupResult::Complete) => return Finding::healthy("the last backup is complete"),
        None => Cause::new(Health::Unknown, ClusterReason::NoBackupYet, "No backup has been made yet"),
    };

    Finding::new("no complete backup", [cause.remedy("See 'skein backup status'")])
}

fn images(reader: &Reader<'_>, facts: &ClusterFacts) -> Finding {
    let images = &facts.images;
    let describe =
        |names: &[String], state| if names.is_empty() { None } else { describe_problem(names, state) };
    let mut causes = Vec::new();

    if let Some(message) = describe(&images.lost, State::Lost) {
        causes.push(Cause::failing(ClusterReason::ImagesLost, &message));
    }
    if let Some(message) = describe(&images.unavailable, State::Unavailable) {
        causes.push(nodes::blamed_on_any(reader, Cause::failing(ClusterReason::ImagesUnavailable, &message)));
    }
    if let Some(message) = describe(&images.under_replicated, State::UnderReplicated) {
        // Every new image has one copy for a while.
        let health = if reader.unready_nodes().is_empty() { Health::Progressing } else { Health::Degraded };
        causes.push(nodes::blamed_on_any(
            reader,
            Cause::new(health, ClusterReason::ImagesUnderReplicated, &message),
        ));
    }

    Finding::new(if causes.is_empty() { "all have enough copies" } else { "some lack copies" }, causes)
}

/// The run's message stays out: it may name the pods of any namespace.
fn reboots(run: Option<&RebootRun>) -> Finding {
    match run.and_then(|run| Some((run.state, run.current.as_ref()?))) {
        Some((RebootState::Running, current)) => {
            Finding::healthy(format!("{} {}", current.step, current.node))
        }
        Some((RebootState::Failed, current)) => {
            let message = format!("The reboots have stopped while {} {}", current.step, current.node);
            let remedy =
                "See 'skein node reboot --status'. Then start another run, or dismiss this one with --cancel";
            Finding::new("stopped", [Cause::failing(ClusterReason::RebootFailed, &message).remedy(remedy)])
        }
        Some((RebootState::Succeeded | RebootState::Cancelled, _)) | None => {
            Finding::healthy("none is in progress")
        }
    }
}

fn notifications(reader: &Reader<'_>) -> Option<Finding> {
    let mut causes = Vec::new();
    for (name, failure) in reader.failing_receivers()? {
        let message =
            format!("The receiver {name} has accepted no message since {}: {}", failure.since, failure.error);
        let remedy = "Repair it, or change it with 'skein notifications add --replace'";
        causes.push(Cause::degraded(ClusterReason::ReceiverFails, &message).remedy(remedy));
    }

    Some(Finding::new(if causes.is_empty() { "no delivery fails" } else { "deliveries fail" }, causes))
}
