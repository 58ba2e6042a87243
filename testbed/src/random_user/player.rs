//! Plays a script on a new cluster, and gives what it observes to the checks.

mod pods;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::MutexGuard;
use serde_json::Value;

use super::checks::{self, Check, Finding, Inventory};
use super::faults::{self, Faults};
use super::script::{Action, Command, Expected, Script};
use super::{Failure, SetupError};
use crate::cluster::{Cluster, ClusterConfig};
use crate::{clock, images};

/// The user's shell runs here.
const NODE: &str = "host1";
const DIRECTORY: &str = "/srv/user";
/// Above the timeouts that the commands have themselves.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(660);
/// For how long a command is repeated while there are faults.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const DIAGNOSTICS: &str = "skein why -A; skein get all,pvc,configmaps -o wide; skein images -a; skein events; skein get deployments,replicasets,pods -o yaml";

struct Player<'a> {
    cluster: &'a Cluster,
    /// `None` without faults.
    faults: Option<&'a Faults>,
    /// The programs that each node needs, by name.
    programs: Vec<(&'static str, PathBuf)>,
}

/// How a shell line has ended.
struct Exit {
    code: Option<i32>,
    stdout: String,
    /// Both streams.
    output: String,
}

pub fn play(
    config: &ClusterConfig,
    script: &Script,
    fault_seed: Option<u64>,
    evidence: Option<&Path>,
) -> Result<Option<Failure>, SetupError> {
    let mut programs = Vec::new();
    if script.mentions("skein backup") {
        programs.push(("restic", find_program("restic")?));
    }
    let compose = script.mentions("skein stack").then(|| find_program("docker-compose")).transpose()?;

    let cluster = &Cluster::start(config)?;
    cluster.load_busybox()?;

    let faults = Faults::default();
    let player = Player { cluster, faults: fault_seed.map(|_| &faults), programs };
    player.prepare(&cluster.serving_nodes())?;
    if let Some(compose) = compose {
        player.install(NODE, "docker-compose", &compose)?;
    }

    let failure = clock::threads(|scope| {
        let faults = &faults;
        let injector = fault_seed.map(|seed| scope.spawn(move || faults.run(cluster, seed, NODE)));

        let failure = player.perform_all(script);
        faults.stop();

        let injection =
            injector.map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        injection.transpose().map(|_| failure)
    })?;

    if let (Some(_), Some(directory)) = (&failure, evidence) {
        player.save_evidence(directory)?;
    }
    Ok(failure)
}

/// The set-up puts Compose into the testbed's cache.
fn find_program(name: &'static str) -> Result<PathBuf, SetupError> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let directories =
        [images::cache().join("compose/bin")].into_iter().chain(std::env::split_paths(&search_path));

    directories
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
        .ok_or(SetupError::MissingProgram(name))
}

impl Player<'_> {
    fn prepare(&self, nodes: &[String]) -> Result<(), SetupError> {
        for node in nodes {
            for (name, path) in &self.programs {
                if !self
                    .cluster
                    .run(node, &["sh", "-c", &format!("command -v {name}")], b"", COMMAND_TIMEOUT)?
                    .success()
                {
                    self.install(node, name, path)?;
                }
            }
        }

        Ok(())
    }

    /// A node of namespaces has this machine's programs, and cannot add to them.
    fn install(&self, node: &str, name: &str, path: &Path) -> Result<(), SetupError> {
        let directory = if name == "restic" { "/usr/bin" } else { DIRECTORY };
        let line = format!(
            "mkdir -p {directory} && cd {directory} && cat >{name} && chmod +x {name} && sync {name} ."
        );

        self.cluster.run(node, &["sh", "-c", &line], &fs::read(path)?, COMMAND_TIMEOUT)?.ok()?;
        Ok(())
    }

    fn perform_all(&self, script: &Script) -> Option<Failure> {
        let mut step_count = 0;

        for step in script.0.chunk_by(|_, next| !matches!(next, Action::Step(_))) {
            // A second fault at the same time would end the quorum.
            let needs_calm = step
                .iter()
                .any(|action| matches!(action, Action::Fault(_) | Action::AddWitness | Action::Restart(_)));
            let _calm: Option<MutexGuard<'_, ()>> = self.faults.filter(|_| needs_calm).map(Faults::hold_back);

            if let Some(Action::Step(name)) = step.first() {
                step_count += 1;
                println!("  {} step {step_count}: {name}", portable::clock::wall().strftime("%T"));
            }
            if let Err(finding) = step.iter().try_for_each(|action| self.perform(action)) {
                return Some(Failure { finding, step_count });
            }
        }

        None
    }

    fn perform(&self, action: &Action) -> Result<(), Finding> {
        match action {
            Action::Step(_) => Ok(()),
            Action::Run(command) => self.run(command).map(drop),
            Action::Preview(command) => self.preview(command),
            Action::Fault(fault) => self.inject(fault),
            Action::AddWitness => self.add_witness(),
            Action::Reached(expectations) => self.check_reached(expectations),
            Action::Mark(number, expectations) => self.mark(*number, expectations),
            Action::Kept { tags, volumes } => self.check_kept(tags, volumes),
            Action::Restart(expectations) => self.restart(expectations),
            Action::Restored(expectations) => self.wait_for_all(expectations, Check::Kept),
            Action::Unharmed(line) => self.wait_until_unharmed(line),
        }
    }

    fn shell(&self, line: &str) -> Exit {
        let script = format!("mkdir -p {DIRECTORY} && cd {DIRECTORY} && PATH=$PWD:$PATH || exit\n{line}");

        match self.cluster.run(NODE, &["sh", "-c", &script], b"", COMMAND_TIMEOUT) {
            Ok(end) => {
                Exit { code: end.code(), output: format!("{}{}", end.stdout, end.stderr), stdout: end.stdout }
            }
            Err(error) => Exit { code: None, stdout: String::new(), output: error.to_string() },
        }
    }

    /// Returns the standard output, and whether the first attempt had the expected result.
    fn run(&self, Command { line, result }: &Command) -> Result<(String, bool), Finding> {
        let started = clock::now();
        let patience = self.faults.map_or(Duration::ZERO, |_| self.cluster.scaled(RETRY_TIMEOUT));
        let mut is_first = true;

        loop {
            let Exit { code, stdout, output } = self.shell(line);
            let has_succeeded = code == Some(0);

            let is_expected = match *result {
                Expected::Success => has_succeeded,
                Expected::SuccessOr(text) => has_succeeded || output.contains(text),
                Expected::Failure(_) if has_succeeded => {
                    return Check::ExitCode.fails(format!(
                        "'{line}' exited with 0, although it cannot have succeeded:\n{output}"
                    ));
                }
                Expected::Failure(text) => output.contains(text),
                Expected::Anything => true,
            };

            if is_expected {
                return Ok((stdout, is_first));
            }
            if started.elapsed() >= patience {
                return Check::ExitCode
                    .fails(format!("'{line}' failed with the exit code {}:\n{output}", code.unwrap_or(-1)));
            }

            if is_first {
                println!("  repeating after: {}", output.lines().last().unwrap_or_default());
            }
            is_first = false;
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    fn stdout(&self, line: &str) -> Result<String, Finding> {
        self.run(&Command { line: line.into(), result: Expected::Success }).map(|(stdout, _)| stdout)
    }

    fn list(&self, kinds: &str) -> Result<Vec<Value>, Finding> {
        let list: Value =
            serde_json::from_str(&self.stdout(&format!("skein get {kinds} -o json"))?).unwrap_or_default();
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    fn inventory(&self) -> Result<Inventory, Finding> {
        let entry = |object: Value| {
            let object = api::Object(object);
            (
                format!("{}/{}", object.kind().to_lowercase(), object.name()),
                object.generation().unsigned_abs(),
            )
        };

        Ok(self.list("deployments,configmaps")?.into_iter().map(entry).collect())
    }

    fn preview(&self, command: &Command) -> Result<(), Finding> {
        let before = self.inventory()?;
        let plan = self.stdout(&command.dry_run())?;
        if self.inventory()? != before {
            return Check::DryRun.fails(format!("'{}' has changed an object", command.dry_run()));
        }

        // An attempt that failed may have caused a rollback.
        let (_, is_first) = self.run(command)?;
        if is_first { checks::judge_dry_run(&plan, &before, &self.inventory()?) } else { Ok(()) }
    }

    fn inject(&self, fault: &str) -> Result<(), Finding> {
        let result = faults::inject(self.cluster, fault).map_err(SetupError::from);
        let result = result.and_then(|nodes| if fault == "add" { self.prepare(&nodes) } else { Ok(()) });
        if let Err(error) = result {
            return Check::ExitCode.fails(format!("'{fault}' failed: {error}"));
        }

        if fault.starts_with("kill") { Ok(()) } else { self.wait_for_nodes() }
    }

    fn add_witness(&self) -> Result<(), Finding> {
        let result = self.cluster.add_witness().map_err(SetupError::from);
        if let Err(error) = result.and_then(|node| self.prepare(&[node])) {
            return Check::ExitCode.fails(format!("the witness has not joined: {error}"));
        }

        self.wait_for_nodes()
    }

    /// A user waits for this after a node's start.
    fn wait_for_nodes(&self) -> Result<(), Finding> {
        let line = "skein wait --for condition=Ready nodes --all --timeout 10s && skein why cluster/quorum && skein why cluster/images";
        let is_ready = || (self.shell(line).code == Some(0)).then_some(());

        match clock::poll(self.cluster.scaled(RETRY_TIMEOUT), POLL_INTERVAL, is_ready) {
            Some(()) => Ok(()),
            None => {
                Check::Returns.fails(format!("the nodes have not returned:\n{}", self.shell(line).output))
            }
        }
    }

    fn check_kept(&self, tags: &[String], volumes: &[String]) -> Result<(), Finding> {
        let images = tags.iter().map(|tag| format!("skein image inspect {tag}"));

        for line in images.chain(volumes.iter().map(|volume| format!("skein volume inspect {volume}"))) {
            self.stdout(&line).map_err(|finding| Finding { check: Check::Kept, ..finding })?;
        }
        Ok(())
    }

    fn save_evidence(&self, directory: &Path) -> Result<(), SetupError> {
        fs::create_dir_all(directory)?;
        fs::write(directory.join("state.txt"), self.shell(DIAGNOSTICS).output)?;

        for node in self.cluster.nodes() {
            fs::write(
                directory.join(format!("{}.log", node.name)),
                self.cluster.log(&node.name).unwrap_or_default(),
            )?;
        }
        Ok(())
    }
}
