//! `testbed run` plays a scenario file, and `testbed chaos` a random plan. Both deploy an application on a new
//! cluster, probe it while faults are injected, and write a report.

mod checks;
mod deploy;
mod diagnosis;
mod freshness;
pub(crate) mod greedy;
mod nemesis;
mod plan;
mod play;
mod pushes;
mod sabotage;
pub(crate) mod session;
mod workloads;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use std::{fs, io};

use scenario::checks::Budget;
use scenario::document;
use scenario::file::{MAX_NODES, Scenario, Site, Step};
use scenario::play::{Outcome, RESULT_FILES, report};
use scenario::session::EXIT_INVALID;
use scenario::step::Action;

use crate::cluster::{Cluster, ClusterConfig, ClusterError, DriverKind, Machines};
use crate::report::terminal;
use crate::testbed;
use crate::testbed::TestbedError;
use play::Chaos;
use sabotage::Sabotage;
use session::{EXIT_INTERRUPTED, OnNodes, RunError, Session};

const WEB_MANIFEST: &str = include_str!("../../examples/scenarios/apps/web.yaml");
const DEFAULT_SCENARIO: &str = "probes: [{name: web, http: 'http://any-node:30080/'}]";

#[derive(Debug, clap::Args)]
pub struct RunArgs {
    /// The scenario file.
    file: PathBuf,
    /// Seed for the targets `random` and `follower` [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// Only validate the file.
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, clap::Args)]
pub struct ChaosArgs {
    /// Start new episodes for this long. The last episode and the final checks take additional time.
    #[arg(long, default_value = "5", value_parser = parse_minutes)]
    minutes: Duration,
    /// Seed for the plan [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// Number of nodes [default: that of the scenario, or 3].
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=MAX_NODES as i64))]
    nodes: Option<u8>,
    /// Take the application and probes from this scenario. Its timeline and budgets are not used.
    #[arg(short, long, value_name = "SCENARIO")]
    file: Option<PathBuf>,
    /// Fail if a probe has a longer outage than this, such as 30s [default: outages are only measured].
    #[arg(long, value_name = "DURATION", value_parser = document::parse_duration)]
    max_outage: Option<Duration>,
    /// Fail if a probe's outages add up to more than this. Unlike --max-outage, it also catches a probe that
    /// fails through only some of the nodes.
    #[arg(long, value_name = "DURATION", value_parser = document::parse_duration)]
    max_total_outage: Option<Duration>,
    /// Also draw the fault slow-cpu. A seed then gives another plan.
    #[arg(long)]
    slow_cpu: bool,
    /// Also draw the fault remove-address. A seed then gives another plan.
    #[arg(long)]
    remove_address: bool,
    /// Print the first episodes of the plan, and start no cluster.
    #[arg(long, value_name = "EPISODES")]
    plan: Option<usize>,
    #[arg(long, hide = true, value_enum, value_delimiter = ',')]
    sabotage: Vec<Sabotage>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, clap::Args)]
struct CommonArgs {
    /// What the nodes are made of.
    #[arg(long, value_enum, default_value = "namespaces")]
    driver: DriverKind,
    #[command(flatten)]
    machines: Machines,
    /// Let the nodes pull images through a proxy on this machine.
    #[arg(long)]
    allow_pulls: bool,
    /// Meanwhile, flood every node's API with lists and unread watches, as a user who may only read.
    #[arg(long)]
    greedy_client: bool,
    /// Directory for the report, the evidence of a failure and the nodes' data [default: `run` or `chaos-run` in
    /// the testbed's cache].
    #[arg(long)]
    directory: Option<PathBuf>,
}

pub(crate) fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes = text.parse::<f64>().ok().filter(|minutes| *minutes > 0.0 && *minutes <= 10_080.0);
    minutes
        .map(|minutes| Duration::from_secs_f64(minutes * 60.0))
        .ok_or("expected a number above 0, up to 10080".into())
}

fn exit_invalid(error: impl std::fmt::Display) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::from(EXIT_INVALID)
}

/// Plays a scenario. Exits with 0 if it passed, 1 if it failed, and 2 if it could not start.
pub fn run(args: &RunArgs) -> ExitCode {
    let scenario = match Scenario::read(&args.file, &Site::testbed(testbed::find_skein())) {
        Ok(scenario) => scenario,
        Err(error) => return exit_invalid(error),
    };

    if args.check {
        terminal::print(&format!("{} is valid", args.file.display()));
        return ExitCode::SUCCESS;
    }

    let seed = args.seed.unwrap_or_else(|| u64::from(std::process::id()));
    run_on_new_cluster(&args.common, "run", &scenario, seed, |session| {
        play::scenario(session, &scenario, seed, args.common.greedy_client)
    })
}

/// Plays a random plan, with the exit codes of [`run`].
pub fn chaos(args: &ChaosArgs) -> ExitCode {
    let site = Site::testbed(testbed::find_skein());
    let scenario = match &args.file {
        Some(path) => Scenario::read(path, &site).map_err(exit_invalid),
        None => Scenario::parse(DEFAULT_SCENARIO, "web", Path::new("/"), &site).map_err(exit_invalid).map(
            |scenario| {
                let action =
                    Action::Apply { name: "the built-in web application".into(), text: WEB_MANIFEST.into() };
                Scenario { setup: vec![Step { line: 1, at: Duration::ZERO, action }], ..scenario }
            },
        ),
    };

    let mut scenario = match scenario {
        Ok(scenario) => scenario,
        Err(code) => return code,
    };
    scenario.name = format!("Chaos ({})", scenario.name);
    scenario.nodes = args.nodes.map_or(scenario.nodes, usize::from);

    if scenario.nodes < 3 {
        return exit_invalid("chaos needs at least three nodes: pass --nodes 3");
    }
    if args.remove_address && args.common.driver == DriverKind::Qemu {
        return exit_invalid("--remove-address needs --driver namespaces");
    }

    let seed = args.seed.unwrap_or_else(|| u64::from(std::process::id()));

    // A virtual machine sets its clock from a hardware clock that counts whole seconds.
    let skew_ms = if matches!(args.common.driver, DriverKind::Qemu) { 2000 } else { 0 };
    let chaos = Chaos {
        seed,
        duration: args.minutes,
        budget: Budget { total: args.max_total_outage, longest: args.max_outage },
        sabotage: &args.sabotage,
        has_slow_cpu: args.slow_cpu,
        removes_addresses: args.remove_address,
        has_greedy_client: args.common.greedy_client,
        has_own_application: args.file.is_some(),
        skew_ms,
    };

    if let Some(count) = args.plan {
        terminal::print(&format!(
            "The plan for --seed {seed}. {{0}}, {{1}}, ... are an episode's nodes, and {{rest}} is all but {{0}}."
        ));

        for (number, episode) in (1..=count).zip(chaos.plan(scenario.nodes)) {
            terminal::print(&format!("{number}. {episode}"));
        }

        return ExitCode::SUCCESS;
    }

    if args.file.is_some() {
        terminal::print(
            "The scenario's timeline and budgets are not used: see --max-outage and --max-total-outage.",
        );
    }

    run_on_new_cluster(&args.common, "chaos-run", &scenario, seed, |session| {
        play::chaos(session, &scenario, &chaos)
    })
}

/// Starts a cluster, runs `play` on it, and writes the results.
fn run_on_new_cluster(
    args: &CommonArgs,
    default_directory: &str,
    scenario: &Scenario,
    seed: u64,
    play: impl FnOnce(&mut Session) -> Result<Outcome, RunError>,
) -> ExitCode {
    if let Err(error) = args.machines.validate(args.driver, false) {
        return exit_invalid(error);
    }

    let directory = args.directory.clone().unwrap_or_else(|| crate::images::cache().join(default_directory));
    terminal::print(&format!("{}: starting {} nodes, seed {seed}", scenario.name, scenario.nodes));

    let mut session = match start(args, &directory, scenario.nodes) {
        Ok(session) => session,
        Err(error) => return exit_invalid(error),
    };
    if session.is_interrupted() {
        return ExitCode::from(EXIT_INTERRUPTED);
    }

    let directory = directory.canonicalize().unwrap_or(directory);
    let passed = play(&mut session)
        .and_then(|outcome| Ok(report(&session, &scenario.name, seed, outcome, &directory)?));

    if session.is_interrupted() {
        return ExitCode::from(EXIT_INTERRUPTED);
    }

    if !matches!(passed, Ok(true)) {
        match keep_evidence(&session, &directory) {
            Ok(path) => terminal::print(&format!("logs: {}\nrepeat it with --seed {seed}", path.display())),
            Err(error) => eprintln!("cannot keep the logs: {error}"),
        }
    }

    passed.map_or_else(exit_invalid, |passed| if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn start(args: &CommonArgs, directory: &Path, nodes: usize) -> Result<Session, RunError> {
    let interrupt_flag = session::on_interrupt()?;
    let cluster_directory = directory.join(testbed::RUN_SUBDIRECTORY);
    if let Some(pid) = testbed::owner_of(directory).or_else(|| testbed::owner_of(&cluster_directory)) {
        return Err(ClusterError::from(TestbedError::InUse(directory.to_owned(), pid)).into());
    }

    let results = RESULT_FILES.map(|name| directory.join(name));
    if !testbed::is_testbed(&cluster_directory) && results.iter().any(|path| path.exists()) {
        return Err(ClusterError::from(TestbedError::ForeignDirectory(directory.to_owned())).into());
    }

    // A run that cannot start must not leave an earlier run's verdict for CI to read.
    for path in &results {
        let _ = fs::remove_file(path);
    }

    let config = ClusterConfig {
        nodes,
        directory: cluster_directory,
        driver: args.driver,
        allow_pulls: args.allow_pulls,
        machines: args.machines.clone(),
    };

    Ok(Session::new(Cluster::start(&config)?, interrupt_flag))
}

fn keep_evidence(session: &Session, directory: &Path) -> io::Result<PathBuf> {
    let path = directory.join("evidence");
    fs::create_dir_all(&path)?;
    session.save_diagnostics(&path).map(|()| path)
}
