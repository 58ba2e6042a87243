//! Runs one command on this machine against two fresh hosts: a one-node cluster, and Debian 13's Docker daemon.
//! Each has a registry of its own on the loopback interface. The hosts stop when the command exits.

use std::io;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use crate::bench::{BenchConfig, BenchError, Cluster};
use crate::formation::{self, Formation};
use crate::host::Process;
use crate::wire::Bind;
use crate::{Host, Testbed, TestbedConfig, images};

/// Where the hosts see Debian 13's `/usr`.
const DEBIAN_USR: &str = "/opt/debian-13";
const SKEIN_SOCKET: &str = "/run/skein/docker.sock";
pub(crate) const DOCKER_SOCKET: &str = "/run/docker.sock";
const REGISTRY: &str = "localhost:5004";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a command with the paths of the engines' sockets in `SKEIN_SOCKET` and `DOCKER_SOCKET`, and that of the small
/// image in `IMAGE_ARCHIVE`.
pub fn run(directory: &Path, command: &[String]) -> Result<ExitStatus, BenchError> {
    let binds = vec![dockerd_bind("parity-docker")?];
    let config = BenchConfig::with_small_image(directory)?;
    let settings = TestbedConfig { binds, ..TestbedConfig::new("engines", 2, directory.join("bed")) };
    let testbed = Testbed::create(settings)?;
    let cluster = Cluster { directory: testbed.directory().into(), testbed, image: config.image };

    let skein = cluster.host(0);
    let docker = cluster.host(1);
    let _registries = [start_registry(&cluster, skein)?, start_registry(&cluster, docker)?];
    let _daemon = start_dockerd(&cluster, docker)?;
    start_skein(&cluster, skein)?;

    let mut child = Command::new("env");
    child.args(command).env("IMAGE_ARCHIVE", config.archive);
    child.env("SKEIN_SOCKET", format!("/proc/{}/root{SKEIN_SOCKET}", skein.init_pid()?));
    child.env("DOCKER_SOCKET", format!("/proc/{}/root{DOCKER_SOCKET}", docker.init_pid()?));
    Ok(cluster.testbed.outside().within(|| child.status())??)
}

/// What the hosts need for [`start_dockerd`]. `purpose` is the set-up that provides it.
pub(crate) fn dockerd_bind(purpose: &str) -> io::Result<Bind> {
    let root = images::cache().join("dockerd");
    if !root.join("installed").exists() {
        return Err(io::Error::other(format!("dockerd is not unpacked: run scripts/setup.sh {purpose}")));
    }

    Ok(Bind { source: root.join("usr"), target: DEBIAN_USR.into(), writable: false })
}

fn start_registry(cluster: &Cluster, host: &Host) -> Result<Process, BenchError> {
    let config = format!("version: 0.1\nstorage: {{inmemory: {{}}}}\nhttp: {{addr: '{REGISTRY}'}}\n");
    std::fs::write(host.srv_path().join("registry.yml"), config)?;

    let registry = host.spawn(["docker-registry", "serve", "/srv/registry.yml"])?;
    wait_for_response(cluster, host, &[&format!("{REGISTRY}/v2/")])?;
    Ok(registry)
}

fn start_skein(cluster: &Cluster, host: &Host) -> Result<(), BenchError> {
    // The testbed blocks every registry that has no hosts.toml.
    let allow_registry = r#"mkdir "$0" && echo "server = \"$1\"" >"$0/hosts.toml""#;
    let directory = format!("/etc/skein/certs.d/{REGISTRY}");
    host.run_ok(["sh", "-c", allow_registry, &directory, &format!("http://{REGISTRY}")])?;

    let hosts = std::slice::from_ref(host);
    cluster.start_agents(hosts)?;
    cluster.init_and_join(hosts, &formation::init_command())?;
    wait_for_response(cluster, host, &["--unix-socket", SKEIN_SOCKET, "localhost/info"])
}

/// The daemon has a mount namespace of its own, in which Debian 13's programs and libraries replace the machine's.
pub(crate) fn start_dockerd(cluster: &Cluster, host: &Host) -> Result<Process, BenchError> {
    // The machine's own daemon.json must not apply.
    let config = serde_json::json!({
        "data-root": "/srv/docker",
        "cgroup-parent": format!("{}/docker", host.cgroup_parent()),
    });
    std::fs::write(host.srv_path().join("daemon.json"), config.to_string())?;

    let script = format!(
        "mount --bind {DEBIAN_USR} /usr && exec dockerd --config-file=/srv/daemon.json >/srv/dockerd.log 2>&1"
    );
    let daemon = host.spawn(["unshare", "--mount", "sh", "-c", &script])?;

    let outcome = wait_for_response(cluster, host, &["--unix-socket", DOCKER_SOCKET, "localhost/info"]);
    if outcome.is_err() {
        let log = std::fs::read_to_string(host.srv_path().join("dockerd.log"));
        eprintln!("{}", log.unwrap_or_else(|_| daemon.stderr()));
    }
    outcome.map(|()| daemon)
}

fn wait_for_response(cluster: &Cluster, host: &Host, curl_arguments: &[&str]) -> Result<(), BenchError> {
    let argv = [&["curl", "-sf"], curl_arguments].concat();
    let what = format!("a response to '{}' on {}", argv.join(" "), host.name());

    cluster.wait_until(&what, || Ok(host.command(&argv).timeout(REQUEST_TIMEOUT).run()?.success()))
}
