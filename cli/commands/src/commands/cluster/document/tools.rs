//! Installs the programs that a cluster's features need on its machines: restic, and the tools of replicated volumes.

use api::node_warnings::RESTIC_MISSING;
use api::skein_v1::{BackupStatus, Endpoint};
use api::typed::{ConditionStatus, Node};
use futures_util::{StreamExt, stream};
use portable::packages::{BACKUP_PROGRAMS, Package, REPLICATION_PROGRAMS};

use super::fields::Switch;
use super::gaps::Gaps;
use super::machines::{Plan, Step, System};
use super::model::{Document, Machine};
use super::packages::Format;
use super::survey::{MAX_CONCURRENT_MACHINES, Survey};
use crate::client::Client;
use crate::commands::docker::volume::replicated;
use crate::commands::kubernetes::resources;
use crate::output;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Needs {
    backups: bool,
    replication: bool,
}

impl Needs {
    fn of_file(document: &Document) -> Needs {
        Needs {
            backups: matches!(document.settings().backups, Some(Switch::On(_))),
            replication: document.replicated_volumes == Some(true),
        }
    }

    /// A new machine also needs what the cluster uses, unless the file says otherwise.
    async fn of_newcomer(document: &Document, client: Option<&Client>) -> Needs {
        let mut needs = Needs::of_file(document);
        let Some(client) = client else { return needs };

        if document.settings().backups.is_none() {
            needs.backups = has_backups(client).await;
        }
        if document.replicated_volumes.is_none() {
            needs.replication = replicated::list(client).await.is_ok_and(|volumes| !volumes.is_empty());
        }

        needs
    }

    /// A witness needs restic too, because the leader runs the backups.
    fn missing_packages(self, machine: &Machine, system: &System) -> Vec<&'static str> {
        let mut programs = Vec::new();
        if self.backups {
            programs.extend(BACKUP_PROGRAMS);
        }
        if self.replication && !machine.is_witness() {
            programs.extend(REPLICATION_PROGRAMS);
        }

        let name =
            if system.formats.first() == Some(&Format::Rpm) { Package::rpm_name } else { Package::deb_name };
        let missing = programs.into_iter().filter(|(program, _)| !system.programs.contains(*program));

        let mut names: Vec<&str> = missing.map(|(_, package)| name(package)).collect();
        names.dedup();
        names
    }
}

async fn has_backups(client: &Client) -> bool {
    let status = client.fetch::<BackupStatus>(&Endpoint::BackupStatus.path()).await;
    status.is_ok_and(|status| status.repository.is_some())
}

/// Whether only the machines can tell if they have what the file needs. Nodes report a missing restic once backups are on.
pub async fn may_be_missing(document: &Document, client: &Client) -> bool {
    let needs = Needs::of_file(document);
    if needs.replication || !needs.backups {
        return needs.replication;
    }

    let lacks_restic = |node: &api::Object| {
        let mut conditions = Node::of(node).status().conditions();
        conditions.any(|entry| entry.type_() == RESTIC_MISSING && entry.status() == ConditionStatus::True)
    };
    !has_backups(client).await
        || resources::all(client, "nodes").await.unwrap_or_default().iter().any(lacks_restic)
}

/// The packages that a machine lacks.
pub struct Shortage {
    pub index: usize,
    pub packages: Vec<&'static str>,
}

pub async fn plan(survey: &Survey<'_>, plan: &Plan, client: Option<&Client>) -> Vec<Shortage> {
    let of_members = Needs::of_file(survey.document);
    let has_newcomers = plan.steps.iter().any(|step| matches!(step, Step::Join(_)));
    let of_newcomers =
        if has_newcomers { Needs::of_newcomer(survey.document, client).await } else { of_members };

    let mut shortages = Vec::new();
    for (index, step) in plan.steps.iter().enumerate() {
        let needs = match step {
            Step::Keep => of_members,
            Step::Init(_) | Step::Join(_) => of_newcomers,
            Step::Skip => continue,
        };

        let packages =
            survey.system(index).map(|system| needs.missing_packages(survey.machine(index), system));
        shortages.extend(
            packages.filter(|packages| !packages.is_empty()).map(|packages| Shortage { index, packages }),
        );
    }

    shortages
}

/// A failure does not end the apply, because a node works without these programs.
pub async fn install(survey: &Survey<'_>, shortages: &[Shortage], gaps: &mut Gaps) {
    let attempts =
        stream::iter(shortages).map(async |shortage| (shortage, install_on(survey, shortage).await));
    let results: Vec<_> = attempts.buffered(MAX_CONCURRENT_MACHINES).collect().await;

    for (Shortage { index, packages }, result) in results {
        if let Err(reason) = result {
            let name = &survey.machine(*index).name.0;
            output::warn(&format!("{name}: cannot install {}: {reason}", packages.join(", ")));
            gaps.add_lack(name, packages);
        }
    }
}

async fn install_on(survey: &Survey<'_>, Shortage { index, packages }: &Shortage) -> Result<(), String> {
    let has_manager = |system: &System| system.formats.iter().any(|format| *format != Format::Tarball);
    if !survey.system(*index).is_some_and(has_manager) {
        return Err("it has no apt, dnf or zypper, or no systemd: install them there".into());
    }

    survey.report(*index, &format!("installing {}", packages.join(", ")));
    let session = survey.session(*index).map_err(|error| error.to_string())?;
    session.install_tools(packages).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::fields::Field;
    use super::*;

    #[test]
    fn each_missing_package_is_named_once_for_the_machines_package_manager() {
        let missing = |facts: &str, is_witness: bool| {
            let lines: Vec<String> = facts.split(',').map(|fact| format!("skein: {fact}")).collect();
            let machine = Machine::read(&json!({"name": "a", "witness": is_witness})).unwrap();

            let needs = Needs { backups: true, replication: true };
            needs.missing_packages(&machine, &System::from_lines(&lines)).join(" ")
        };

        assert_eq!(missing("format .deb", false), "restic drbd-utils e2fsprogs util-linux mount kmod");
        assert_eq!(missing("format .rpm,program restic", false), "drbd-utils e2fsprogs util-linux kmod");
        assert_eq!(missing("format .deb", true), "restic");
    }
}
