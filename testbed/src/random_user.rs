//! `testbed random-user` types seeded sequences of ordinary commands into a real cluster, and compares the result with a
//! small model.
//!
//! [`steps`] change the [`model`] and append to a [`script`], without a cluster, so a seed always gives the same commands.
//! The [`player`] runs a script, and [`checks`] judge what it observes. The model must not ask the product what is needed.

mod checks;
mod faults;
mod model;
mod player;
mod sabotage;
mod script;
mod sequence;
mod steps;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use scenario::session::EXIT_INVALID;

use crate::cluster::{ClusterConfig, ClusterError, DriverKind, Machines};
use crate::{clock, images};
use checks::{Check, Finding};
use model::Setting;
use sequence::Sequence;
use steps::Kind;

#[derive(Debug, clap::Args)]
pub struct RandomUserArgs {
    /// Seed of the first sequence. Each further one takes the next number [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// Start new sequences for this long [default: play one].
    #[arg(long, value_parser = crate::scenario::parse_minutes)]
    minutes: Option<Duration>,
    /// Steps in a sequence. Each sequence gets a new cluster.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    steps: u16,
    /// Draw no steps of these kinds. Without `add-service`, Compose is not needed.
    #[arg(long, value_name = "KINDS", value_delimiter = ',', value_parser = Kind::named)]
    omit: Vec<&'static Kind>,
    /// Play this sequence, as a failure prints it: for example 'apply:1 drain:2'.
    #[arg(long, value_name = "STEPS", conflicts_with_all = ["seed", "minutes", "steps", "omit"])]
    sequence: Option<Sequence>,
    /// Meanwhile kill, partition and stop nodes at random. A command that fails is then repeated.
    #[arg(long)]
    faults: bool,
    /// Spend this many minutes on shortening a sequence that has failed.
    #[arg(long, value_name = "MINUTES", default_value_t = 10)]
    shorten: u32,
    /// Continue with the next sequence after a failure.
    #[arg(long, requires = "minutes")]
    keep_going: bool,
    /// Print the first sequence as shell commands, and start no cluster.
    #[arg(long)]
    plan: bool,
    /// What the nodes are made of. With `qemu`, the volumes are replicated.
    #[arg(long, value_enum, default_value = "namespaces")]
    driver: DriverKind,
    #[command(flatten)]
    machines: Machines,
    /// Directory for the nodes' data, and for the logs of a failure [default: `random-user` in the testbed's cache].
    #[arg(long)]
    directory: Option<PathBuf>,
    #[arg(long, hide = true, value_enum)]
    sabotage: Option<Check>,
}

#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Command(#[from] crate::process::CommandFailed),
    #[error("{0} is missing: run 'scripts/setup.sh random-user'")]
    MissingProgram(&'static str),
    #[error("no step can begin a sequence: omit at most one of add-service and apply")]
    NoSteps,
    #[error("step {0} ({1}) has nothing to act on: remove it, or put the steps that it needs before it")]
    IdleStep(usize, &'static str),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Where a sequence has failed.
struct Failure {
    finding: Finding,
    /// The number of steps that had begun.
    step_count: usize,
}

/// Exits with 0 if all sequences passed, 1 if one failed, and 2 if one could not start.
pub fn run(args: &RandomUserArgs) -> ExitCode {
    let result = match args.machines.validate(args.driver, false) {
        Ok(()) => args.play_all().map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };

    match result {
        Ok(0) => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(EXIT_INVALID)
        }
    }
}

impl RandomUserArgs {
    fn setting(&self) -> Setting {
        Setting { has_faults: self.faults, is_replicated: self.driver == DriverKind::Qemu }
    }

    fn directory(&self) -> PathBuf {
        self.directory.clone().unwrap_or_else(|| images::cache().join("random-user"))
    }

    /// Returns the number of sequences that failed.
    fn play_all(&self) -> Result<usize, SetupError> {
        let started = clock::now();
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut failure_count = 0;
        let mut seed = self.seed.unwrap_or_else(|| std::process::id().into());

        loop {
            let drawn = || Sequence::draw(seed, self.steps.into(), &self.omit, self.setting());
            let sequence = self.sequence.clone().or_else(drawn).ok_or(SetupError::NoSteps)?;
            if let Some((number, name)) = sequence.first_idle_step(self.setting()) {
                return Err(SetupError::IdleStep(number, name));
            }

            let title = if self.sequence.is_some() { "sequence".into() } else { format!("seed {seed}") };
            if self.plan {
                print!("# {title}: {sequence}\n{}", sequence.script(self.setting()));
                return Ok(0);
            }

            println!("{title}: {sequence}");

            let failure = self.play(&sequence, Some(&title.replace(' ', "-")))?;
            let step_count = failure.as_ref().map_or(usize::MAX, |failure| failure.step_count);
            for kind in sequence.kinds().take(step_count) {
                *counts.entry(kind.name).or_default() += 1;
            }

            match failure {
                None => println!("{title}: passed"),
                Some(failure) => {
                    failure_count += 1;
                    self.report(&title, &sequence, failure)?;
                }
            }

            let has_time = self.minutes.is_some_and(|limit| started.elapsed() < limit);
            if !has_time || (failure_count > 0 && !self.keep_going) {
                break;
            }
            seed = seed.wrapping_add(1);
        }

        let counts: Vec<String> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
        println!("steps in {} s: {}", started.elapsed().as_secs(), counts.join(", "));
        Ok(failure_count)
    }

    /// The logs of a failure go to the subdirectory `evidence`, if there is one.
    fn play(&self, sequence: &Sequence, evidence: Option<&str>) -> Result<Option<Failure>, SetupError> {
        let config = ClusterConfig {
            nodes: model::NODE_COUNT,
            directory: self.directory().join("cluster"),
            driver: self.driver,
            allow_pulls: false,
            machines: self.machines.clone(),
        };

        let mut script = sequence.script(self.setting());
        if let Some(check) = self.sabotage {
            sabotage::apply(check, &mut script);
        }

        let evidence = evidence.map(|name| self.directory().join(name));
        player::play(&config, &script, self.faults.then(|| sequence.fault_seed()), evidence.as_deref())
    }

    fn report(&self, title: &str, sequence: &Sequence, mut failure: Failure) -> Result<(), SetupError> {
        println!("{title}: FAILED in step {}: {}", failure.step_count, failure.finding);
        println!("logs: {}", self.directory().join(title.replace(' ', "-")).display());

        let started = clock::now();
        let limit = Duration::from_mins(self.shorten.into());
        let check = failure.finding.check;

        let shortest = sequence.first(failure.step_count).shortened(self.setting(), |candidate| {
            if started.elapsed() >= limit {
                return Ok(None);
            }

            let Some(same) = self.play(candidate, None)?.filter(|other| other.finding.check == check) else {
                return Ok::<_, SetupError>(Some(false));
            };
            failure = same;
            Ok(Some(true))
        })?;

        let flags = if self.faults { " --faults" } else { "" };
        println!(
            "\n{}# {}",
            shortest.script(self.setting()),
            failure.finding.to_string().replace('\n', "\n# ")
        );
        println!("\nrepeat it with{flags} --sequence '{shortest}'");
        Ok(())
    }
}
