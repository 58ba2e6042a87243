//! Compares `compose up -d` and `down` on a node of a three-node cluster with the same on Debian's Docker
//! daemon, which has a fourth host to itself. Both use the same Compose and the same disk.

use std::io;
use std::time::Duration;

use super::{BenchConfig, BenchError, Cluster, summarize};
use crate::wire::Bind;
use crate::{Host, TestbedConfig, clock, images};

const ROUNDS: usize = 7;
const TIMEOUT: Duration = Duration::from_secs(120);
/// Where the hosts see the clients.
const INSTALL_DIRECTORY: &str = "/opt/compose";

struct Engine<'a> {
    name: &'static str,
    host: &'a Host,
    socket: &'static str,
    up: Vec<f64>,
    down: Vec<f64>,
}

impl Engine<'_> {
    /// Runs a client and returns its duration in milliseconds.
    fn time_client(&self, client: &str, arguments: &[&str]) -> Result<f64, BenchError> {
        let program = format!("{INSTALL_DIRECTORY}/bin/{client}");
        let started_at = clock::now();
        let command = self.host.command(std::iter::once(program.as_str()).chain(arguments.iter().copied()));
        command
            .env("DOCKER_HOST", self.socket)
            .env("COMPOSE_FILE", "/srv/compose.yaml")
            .timeout(TIMEOUT)
            .run_ok()?;
        Ok(started_at.elapsed().as_secs_f64() * 1000.0)
    }
}

pub fn compare_with_docker(config: &BenchConfig) -> Result<(), BenchError> {
    let source = images::cache().join("compose");
    if !source.join("installed").exists() {
        return Err(io::Error::other("Compose is not installed: run scripts/setup.sh bench-compose").into());
    }

    let binds = vec![Bind { source, target: INSTALL_DIRECTORY.into(), writable: false }];
    let settings =
        TestbedConfig { binds, ..TestbedConfig::new("bench-compose", 4, config.directory.join("compose")) };
    let cluster = Cluster::form_untraced(settings, |_| Ok(()))?;
    let cgroup_flag =
        format!("--cgroup-parent=/{}/docker", cluster.host(3).cgroup_parent().trim_start_matches('/'));
    let _daemon = cluster.host(3).spawn(["dockerd", "--data-root=/srv/docker", &cgroup_flag])?;

    let mut engines =
        [("skein", 0, "unix:///run/skein/docker.sock"), ("Docker", 3, "unix:///run/docker.sock")].map(
            |(name, index, socket)| Engine {
                name,
                host: cluster.host(index),
                socket,
                up: vec![],
                down: vec![],
            },
        );

    for engine in &engines {
        std::fs::copy(&config.archive, engine.host.srv_path().join("image.tar"))?;
        std::fs::write(engine.host.srv_path().join("compose.yaml"), include_str!("compose.yaml"))?;
        cluster.wait_until(engine.name, || engine.time_client("docker", &["version"]).map(|_| true))?;
    }

    // Docker 20 does not read OCI archives, and skein saves in both formats.
    engines[0].time_client("docker", &["load", "-i", "/srv/image.tar"])?;
    engines[0].time_client("docker", &["save", "-o", "/srv/saved.tar", &config.image])?;
    std::fs::copy(
        cluster.host(0).srv_path().join("saved.tar"),
        cluster.host(3).srv_path().join("saved.tar"),
    )?;
    engines[1].time_client("docker", &["load", "-i", "/srv/saved.tar"])?;

    // The first round warms up.
    for round in 0..=ROUNDS {
        for engine in &mut engines {
            let up_ms = engine.time_client("docker-compose", &["up", "-d"])?;
            let fetch = ["curl", "-fsm1", &format!("{}:8080", engine.host.address())];
            cluster.wait_until("the published port", || Ok(engine.host.run(fetch)?.success()))?;

            let down_ms = engine.time_client("docker-compose", &["down"])?;
            // skein deletes files in the background, which must not slow the other engine.
            let pods = cluster.host(0).data_path().join("pods");
            cluster.wait_until("the containers' files to be deleted", || {
                // The names of skein's own entries begin with a dot.
                Ok(std::fs::read_dir(&pods)?
                    .flatten()
                    .all(|entry| entry.file_name().to_string_lossy().starts_with('.')))
            })?;

            if round > 0 {
                engine.up.push(up_ms);
                engine.down.push(down_ms);
            }
        }
    }

    for Engine { name, up, down, .. } in engines {
        println!("compose up -d of ten services, {name}: {}", summarize(up));
        println!("compose down of ten services, {name}: {}", summarize(down));
    }

    Ok(())
}
