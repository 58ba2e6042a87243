//! `skein cluster apply --upgrade`: upgrades the members to the given packages.
//!
//! One member runs `skein upgrade`, which takes a snapshot and rolls a failed node back. Only then does each machine
//! install its package, because a package manager cannot undo a binary that does not start.

use std::collections::BTreeMap;

use api::skein_v1::Endpoint;

use super::machines::{Plan, Refusal, Step, System};
use super::packages::{Format, Package};
use super::survey::{Survey, refusal_error};
use crate::commands::CommandError;
use crate::commands::cluster::ClusterStatus;
use crate::commands::cluster::upgrade::Pace;

/// Returns whether it has changed anything.
pub async fn run(
    survey: &Survey<'_>,
    plan: &Plan,
    packages: &[Package],
    pace: Pace,
) -> Result<bool, CommandError> {
    let Some(client) = survey.cluster_client(plan)? else { return Ok(false) };
    let mut outdated =
        outdated_members(survey, plan, packages).map_err(|refusals| refusal_error(&refusals))?;

    // A member that was not checked, or is not listed, may be outdated too.
    let status: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await?;
    if outdated.is_empty() && status.version.waits_for.is_empty() {
        return Ok(false);
    }

    let gateway = plan.gateway;
    let files = one_per_architecture(packages, survey.system(gateway).map_or(&[], |system| &system.formats));
    survey.report(gateway, "upgrading the binaries of all nodes");
    let result = survey.session(gateway)?.upgrade_cluster(&files, pace).await;
    result.map_err(|error| survey.failure(gateway, &format!("the upgrade has stopped: {error}")))?;

    // The leader is last, so that there is only one election.
    let status: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await?;
    outdated.sort_by_key(|(index, _)| status.leader.as_ref() == Some(&survey.machine(*index).name.0));

    for (index, package) in outdated {
        let session = survey.session(index)?;
        let install = async || session.install(package).await.map_err(|error| error.to_string());

        survey.report(index, &format!("installing {}", package.name));
        let result = pace.restart_agent(&client, &survey.machine(index).name.0, install).await;
        result.map_err(|reason| survey.failure(index, &reason))?;
    }

    Ok(true)
}

/// The members that have not installed their package yet, each with that package.
fn outdated_members<'a>(
    survey: &Survey<'_>,
    plan: &Plan,
    packages: &'a [Package],
) -> Result<Vec<(usize, &'a Package)>, Vec<Refusal>> {
    let mut outdated = Vec::new();
    let mut refusals = Vec::new();

    for index in (0..plan.steps.len()).filter(|index| plan.steps[*index] == Step::Keep) {
        let Some(system) = survey.system(index) else { continue };
        let name = survey.machine(index).name.to_string();

        match package_for(system, packages) {
            _ if system.formats.is_empty() => refusals.push(Refusal::NoSystemd(name)),
            None => refusals.push(Refusal::NoPackage(name, system.architecture.clone())),
            Some(package) if system.package.as_ref() == Some(&package.checksum) => {}
            Some(package) => outdated.push((index, package)),
        }
    }

    if refusals.is_empty() { Ok(outdated) } else { Err(refusals) }
}

/// A machine keeps its way of installation if it can. A package may take over from a tarball, but not the reverse.
fn package_for<'a>(system: &System, packages: &'a [Package]) -> Option<&'a Package> {
    let formats = match system.managed_by {
        Some(format) => vec![format],
        None => [&[Format::Tarball], system.formats.as_slice()].concat(),
    };

    formats
        .iter()
        .find_map(|format| packages.iter().find(|package| package.fits(*format, &system.architecture)))
}

/// Prefers the formats that the upgrading machine can unpack.
fn one_per_architecture<'a>(packages: &'a [Package], formats: &[Format]) -> Vec<&'a Package> {
    let mut ranked: Vec<&Package> = packages.iter().collect();
    ranked.sort_by_key(|package| !formats.contains(&package.format));

    let mut chosen = BTreeMap::new();
    for package in ranked {
        chosen.entry(package.architecture()).or_insert(package);
    }

    chosen.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packages(names: &str) -> Vec<Package> {
        let package = |name: &str| Package {
            name: name.into(),
            format: Format::of(name).unwrap(),
            content: Vec::new(),
            checksum: String::new(),
        };
        names.split(' ').map(package).collect()
    }

    #[test]
    fn a_machine_keeps_its_way_of_installation() {
        for (managed_by, names, expected) in [
            (Some(Format::Deb), "amd64.tar.gz arm64.deb amd64.deb", Some("amd64.deb")),
            (Some(Format::Deb), "amd64.tar.gz", None),
            (None, "amd64.deb amd64.tar.gz", Some("amd64.tar.gz")),
            (None, "x86_64.rpm amd64.deb", Some("amd64.deb")),
        ] {
            let formats = vec![Format::Deb, Format::Tarball];
            let system = System { architecture: "x86_64".into(), formats, managed_by, ..System::default() };

            let packages = packages(names);
            assert_eq!(
                package_for(&system, &packages).map(|package| package.name.as_str()),
                expected,
                "{names}"
            );
        }
    }

    #[test]
    fn each_architecture_has_one_file_that_can_be_unpacked() {
        let packages = packages("amd64.rpm amd64.deb arm64.tar.gz");
        let chosen = one_per_architecture(&packages, &[Format::Deb, Format::Tarball]);

        assert_eq!(
            chosen.iter().map(|package| package.name.as_str()).collect::<Vec<_>>(),
            ["arm64.tar.gz", "amd64.deb"]
        );
    }
}
