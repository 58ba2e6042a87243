//! The demo: it forms a cluster, runs real applications, kills nodes, and verifies every step. It uses the
//! cluster only as a user would, through the `skein` command on the hosts and through external requests.

mod application;
mod cluster;
mod console;
mod failure;
mod manifests;
mod single;
mod timeline;
mod transcript;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crate::cluster::{ClusterConfig, DriverKind, Machines};
use crate::images::{self, Images};
use crate::scenario::session::{EXIT_INTERRUPTED, OnNodes, RunError as DemoError, Session, on_interrupt};
use cluster::Cluster;
use console::Console;
use transcript::Transcript;

const HOST_COUNT: usize = 3;
const LOG_LINES: usize = 12;
const EVENT_LINES: usize = 20;

/// Settings of the demo.
#[derive(Debug, Clone)]
pub struct DemoConfig {
    pub directory: PathBuf,
    /// Exit after the last step instead of leaving the cluster running.
    pub once: bool,
    /// If a step fails, keep the cluster running until Ctrl-C.
    pub hold: bool,
}

/// Where the demo keeps hosts' data and logs.
pub fn directory() -> PathBuf {
    images::cache().join("demo")
}

/// Runs the demo. The exit code shows whether every step passed.
pub fn run(config: &DemoConfig) -> ExitCode {
    let started_at = crate::clock::now();
    let transcript = Transcript::on_stdout(started_at);
    match run_demo(config, &transcript, started_at) {
        Ok(()) => ExitCode::SUCCESS,
        Err(DemoError::Interrupted) => {
            transcript.note("interrupted; the cluster has been shut down");
            ExitCode::from(EXIT_INTERRUPTED)
        }
        Err(_) => ExitCode::FAILURE,
    }
}

fn run_demo(config: &DemoConfig, transcript: &Transcript, started_at: Instant) -> Result<(), DemoError> {
    let preparation = prepare(config, transcript);
    let (session, images) = preparation.inspect_err(|error| transcript.failed(&error.to_string()))?;
    let cluster = Cluster { session, transcript, flavor: images.flavor };

    let result = run_steps(&cluster, &images);
    if let Err(error) = &result
        && !matches!(error, DemoError::Interrupted)
    {
        transcript.failed(&error.to_string());
        print_logs(&cluster, &config.directory);
        if config.hold {
            leave_running(&cluster, config);
        }
    }

    result?;
    transcript.done(&format!("all steps passed in {:.1} s", started_at.elapsed().as_secs_f64()));

    let console = Console::start(&cluster.cluster);

    transcript.title("The web console");
    match &console {
        Ok(console) => transcript.line(&console.link),
        Err(error) => transcript.note(&error.to_string()),
    }

    if !config.once {
        leave_running(&cluster, config);
    }

    Ok(())
}

fn run_steps(cluster: &Cluster<'_>, images: &Images) -> Result<(), DemoError> {
    cluster.prepare(images)?;

    cluster.transcript.title("Applications");
    let applications = application::start(cluster)?;

    cluster.transcript.title("An agent is killed");
    failure::crash_agent(cluster, &applications)?;

    cluster.transcript.title("The leader node is killed");
    let killed_node = failure::kill_leader(cluster, &applications)?;

    cluster.transcript.title("The node comes back");
    failure::restart_node(cluster, &applications, &killed_node)?;

    cluster.transcript.title("A service with one replica loses its node");
    single::lose_node(cluster, &killed_node.name)
}

fn prepare(config: &DemoConfig, transcript: &Transcript) -> Result<(Session, Images), DemoError> {
    let interrupted = on_interrupt()?;

    transcript.title("Three hosts on this machine");
    let images = prepare_images(transcript)?;

    transcript.title("A cluster");
    let cluster = transcript.step("skein init on host1, skein join on the others", || {
        let directory = config.directory.clone();
        let driver = DriverKind::Namespaces;
        let config = ClusterConfig {
            nodes: HOST_COUNT,
            directory,
            driver,
            allow_pulls: false,
            machines: Machines::default(),
        };

        let cluster = crate::cluster::Cluster::start(&config)?;
        let addresses: Vec<String> = cluster.nodes().iter().map(|node| node.address.to_string()).collect();
        Ok((addresses.join(", "), cluster))
    })?;

    Ok((Session::new(cluster, interrupted), images))
}

fn prepare_images(transcript: &Transcript) -> Result<Images, DemoError> {
    let (images, fallback_reason) = transcript.step("images of a web server and a store", || {
        let (images, reason) = images::ensure_or_busybox(&images::cache()).map_err(std::io::Error::other)?;
        let outcome = match (&reason, images.build_time) {
            (Some(_), _) => "BusyBox instead of Debian's nginx and Redis".to_owned(),
            (None, Some(build_time)) => {
                format!("Debian's nginx and Redis, built in {:.0} s", build_time.as_secs_f64())
            }
            (None, None) => "Debian's nginx and Redis, cached".to_owned(),
        };

        Ok((outcome, (images, reason)))
    })?;

    if let Some(reason) = fallback_reason {
        transcript.line(&reason.to_string());
    }
    Ok(images)
}

fn print_logs(cluster: &Cluster<'_>, directory: &Path) {
    for argv in [
        ["skein", "get", "pods", "-o", "wide"].as_slice(),
        &["skein", "cluster", "status"],
        &["skein", "events"],
    ] {
        let output =
            cluster.node_names().iter().find_map(|host| cluster.ok(host, argv).ok()).unwrap_or_default();
        let lines: Vec<&str> = output.lines().collect();
        cluster
            .transcript
            .log(&argv.join(" "), lines.get(lines.len().saturating_sub(EVENT_LINES)..).unwrap_or_default());
    }

    for host in cluster.node_names() {
        let log = cluster.cluster.log(&host).unwrap_or_default();
        let mut tail: Vec<&str> = log.lines().rev().take(LOG_LINES).collect();
        tail.reverse();
        cluster.transcript.log(&format!("{host}, last lines of the agent log"), &tail);
    }

    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    cluster.transcript.note(&match cluster.save_diagnostics(&directory) {
        Ok(()) => format!(
            "the full agent logs and kernel network state are in {}/host*.log and host*.txt",
            directory.display()
        ),
        Err(error) => format!("cannot keep the logs: {error}"),
    });
}

/// Prints how to explore the cluster, then waits for Ctrl-C.
fn leave_running(cluster: &Cluster<'_>, config: &DemoConfig) {
    let program = std::env::current_exe().unwrap_or_else(|_| "testbed".into());
    let program = program.display();
    let is_default = config.directory == directory();
    let flag =
        if is_default { String::new() } else { format!(" --directory {}", config.directory.display()) };
    let address = cluster.cluster.nodes().first().map(|node| node.address.to_string()).unwrap_or_default();

    cluster.transcript.title("The cluster runs until Ctrl-C. In another terminal:");
    for line in [
        format!(
            "{program} shell{flag} host1                      # then: skein get pods -o wide, skein cluster status"
        ),
        format!("{program} shell{flag} host2 skein get pods -w"),
        format!("{program} shell{flag} host3 skein logs job/fill"),
        format!("{program} shell{flag} host1 curl http://{address}:{}", manifests::NODE_PORT),
        format!(
            "{program} shell{flag} host1 sh -c 'skein kubeconfig > /tmp/kubeconfig && KUBECONFIG=/tmp/kubeconfig kubectl get nodes'"
        ),
    ] {
        cluster.transcript.line(&line);
    }

    while !cluster.is_interrupted() {
        std::thread::sleep(Duration::from_millis(100));
    }

    cluster.transcript.note("shutting down the cluster");
}
