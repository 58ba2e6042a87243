//! Prints the settings, status and contents of backups.

use std::time::Duration;

use api::skein_v1::{
    BackupContents, BackupPolicy, BackupRetention, BackupRun, BackupStatus, BackupSummary, CheckResult,
    CheckStatus, Consistency, DataSubset, RepositoryCheck, VolumeCopy, changed_volume_remedy,
};

use super::format_size;
use crate::commands::cluster::recovery;
use crate::output;

pub fn print_lines(label: &str, lines: &[String]) {
    for line in lines {
        println!("{label:<12}{}", output::one_line(line));
    }
}

pub fn print_settings(status: &BackupStatus) {
    let Some(repository) = &status.repository else {
        return println!("Backups are not configured: run 'skein backup configure'.");
    };

    println!(
        "Repository: {repository}{}",
        status.node.as_ref().map_or(String::new(), |node| format!(" on {node}"))
    );

    let every =
        recovery::format_interval(status.every_s).map_or("off".into(), |every| format!("every {every}"));
    println!("Schedule:   {every}; the last {} are kept", status.keep);

    if let Some(policy) = status.policy {
        print_policy(policy);
    }
}

fn print_policy(BackupPolicy { max_pause_ms, retention, checks }: BackupPolicy) {
    if retention != BackupRetention::default() {
        let BackupRetention { daily, weekly, monthly } = retention;
        println!("Also kept:  {daily} daily, {weekly} weekly, {monthly} monthly");
    }

    match max_pause_ms {
        Some(ms) => println!("Pauses:     at most {:?}", Duration::from_millis(ms)),
        None => println!("Pauses:     off, except for annotated claims"),
    }

    match recovery::format_interval(checks.every_s) {
        Some(every) => println!("Checks:     every {every}; each reads 1/{} of the data", checks.subsets),
        None => println!("Checks:     off; turn them on with 'skein backup configure --check-every 7d'"),
    }
}

/// Names the claims that changed while they were read.
pub fn print_consistency(changed: &[String], tolerated: &[String]) {
    for claim in changed {
        let claim = output::one_line(claim);
        println!(
            "Changed:    volume {claim} changed while it was read: a database in this copy may be corrupt"
        );
    }

    if let [first, others @ ..] = changed {
        let (namespace, name) = match first.split_once('/') {
            Some(claim) if others.is_empty() => claim,
            _ => ("NAMESPACE", "NAME"),
        };
        let remedy = changed_volume_remedy(namespace, name);
        print_lines(
            "Remedy:",
            &[format!("{remedy}. If pauses are on, remove the cause that the backup's warning names")],
        );
    }

    if !tolerated.is_empty() {
        let claims = output::one_line(&tolerated.join(", "));
        println!("Note:       changed while read, as a hook or an annotation allows: {claims}");
    }
}

/// With the defaults, the next backup to the same repository would remove what these settings have kept.
pub fn warn_of_forgotten_settings(status: &BackupStatus) {
    if status.repository.is_none() {
        return;
    }

    let Some(policy) = status.policy else { return };
    let BackupRetention { daily, weekly, monthly } = policy.retention;

    let mut flags = vec![format!("--keep {}", status.keep)];
    for (period, count) in [("daily", daily), ("weekly", weekly), ("monthly", monthly)] {
        if count > 0 {
            flags.push(format!("--keep-{period} {count}"));
        }
    }
    flags.extend(policy.max_pause_ms.map(|limit| format!("--max-pause {}s", limit.div_ceil(1000))));

    output::warn(&format!(
        "the settings are forgotten too. To keep the same backups, configure the repository again with: {}",
        flags.join(" ")
    ));
}

pub fn check_failure(check: &RepositoryCheck) -> String {
    format!(
        "the repository could not be checked: {}",
        output::one_line(check.problem.as_deref().unwrap_or(""))
    )
}

pub fn print_checks(CheckStatus { pending, last, damage }: &CheckStatus) {
    print_lines("Checking:", pending.as_slice());

    if let Some(check) = last {
        let data = match check.subset {
            DataSubset::ALL => "all data".into(),
            DataSubset { number, of } => format!("subset {number} of {of}"),
        };
        println!("Last check: {:.0}, {data}: {}", check.ended, check.result.as_str());

        if check.result == CheckResult::Failed {
            print_lines("Problem:", &[check_failure(check)]);
        }
    }

    if let Some(check) = damage {
        print_lines("Damage:", check.problem.as_slice());
        println!(
            "Remedy:     Old and new backups may not restore. Configure a new repository, or repair this one \
             (start with 'restic check --read-data') and run 'skein backup check'"
        );
    }
}

fn print_run(label: &str, run: &BackupRun) {
    let duration = api::duration::human(run.ended.as_second() - run.started.as_second());
    println!("{label:<12}{}, {} after {duration}", run.id, run.result.as_str());
    print_lines("Problem:", &run.problems);
    print_lines("Warning:", &run.warnings);
    print_consistency(&[], &run.tolerated);
}

pub fn print_status(status: &BackupStatus) {
    print_settings(status);
    print_lines("Running:", status.running.as_slice());
    print_lines("Queued:", status.queued.as_slice());
    print_lines("Queued:", status.queued_volume_backup.as_slice());

    if let Some(run) = &status.last {
        print_run("Last:", run);
    }
    if let Some(time) = status.health.last_success {
        println!("Succeeded:  {time:.0}");
    }
    if status.health.is_repository_missing {
        print_lines("Problem:", &status.health.notes);
    }
    if status.health.overdue {
        println!("Problem:    a backup is overdue");
    }

    if let Some(run) = &status.last_volume_backup {
        print_run("Volumes:", run);
    }
    print_consistency(&status.changed, &[]);
    print_checks(&status.check);

    for (claim, node) in &status.restoring {
        println!("Restoring:  volume {claim} on {node}, once that node has joined and is ready");
    }
}

pub fn print_list(backups: &[BackupSummary]) {
    let row = |BackupSummary { id, cluster, time, result, bytes, volumes, purpose }: &BackupSummary| {
        let purpose = purpose.map(|purpose| format!(" ({})", purpose.as_str())).unwrap_or_default();
        vec![
            id.clone(),
            format!("{time:.0}"),
            result.as_str().into(),
            format_size(*bytes),
            format!("{cluster:.8}"),
            if volumes.is_empty() { "cluster".into() } else { volumes.join(",") + &purpose },
        ]
    };
    let headers = ["ID", "FINISHED", "RESULT", "SIZE", "CLUSTER", "CONTENTS"].map(String::from);
    output::print(&output::layout(&headers, &backups.iter().map(row).collect::<Vec<_>>()));
}

pub fn print_contents(contents: &BackupContents) {
    println!(
        "Backup:     {}\nCluster:    {}\nState of:   {:.0}",
        contents.id, contents.cluster, contents.time
    );
    if contents.volumes_only {
        println!("Contents:   only the volumes below");
    }

    print_lines("Image:", &contents.images);
    print_lines("Left out:", &contents.left_out);
    print_lines("Problem:", &contents.problems());
    print_lines("Warning:", &contents.warnings);
    print_consistency(
        &contents.claims_with(Consistency::Changed),
        &contents.claims_with(Consistency::Tolerated),
    );

    let rows = contents.volumes.iter().map(|volume| {
        let copy = volume.copy.as_ref().map(copy_cells);
        [
            vec![volume.claim.clone(), volume.node.clone()],
            copy.unwrap_or(["<none>"; 5].map(String::from)).into(),
        ]
        .concat()
    });

    let headers = ["VOLUME", "NODE", "SAVED", "SIZE", "SNAPSHOT", "CONSISTENCY", "PAUSED"].map(String::from);
    output::print(&format!("\n{}", output::layout(&headers, &rows.collect::<Vec<_>>())));
}

fn copy_cells(copy: &VolumeCopy) -> [String; 5] {
    [
        format!("{:.0}", copy.time),
        format_size(copy.bytes),
        format!("{:.8}", copy.snapshot),
        copy.consistency.map_or("<unknown>", Consistency::as_str).into(),
        copy.paused_ms.map_or("<none>".into(), |ms| format!("{ms}ms")),
    ]
}
