//! What holds cost a Service that has none: compares its request rates with those of a build without that feature.

use std::io;

use serde_json::json;

use super::ingress::{load_command, start_site};
use super::rates::{self, Side};
use super::{BenchConfig, BenchError, Cluster, other_binary, processes};
use crate::TestbedConfig;

const NEW_CONNECTIONS: &str = "-H 'Connection: close'";
const PROXY: &str = "127.0.0.1";

struct Site {
    name: &'static str,
    cluster: Cluster,
    cluster_ip: String,
}

impl Site {
    fn start(name: &'static str, settings: TestbedConfig, config: &BenchConfig) -> Result<Site, BenchError> {
        let cluster = Cluster::form_with_image(settings, config)?;
        let service = start_site(&cluster)?;
        let cluster_ip = service["spec"]["clusterIP"].as_str().unwrap_or_default().to_owned();

        for address in [PROXY, &cluster_ip] {
            cluster.wait_until("the site", || Ok(cluster.host(0).run_ok(["curl", "-f", address]).is_ok()))?;
        }

        Ok(Site { name, cluster, cluster_ip })
    }

    fn through_cluster_ip(&self) -> Side {
        let command = load_command(NEW_CONNECTIONS, &format!("http://{}", self.cluster_ip));
        Side { name: self.name, command, pids: Vec::new() }
    }

    fn through_proxy(&self, flags: &str) -> Side {
        let command = load_command(flags, &format!("http://{PROXY}"));
        Side { name: self.name, command, pids: Vec::from_iter(processes::agent(self.cluster.host(0))) }
    }
}

pub fn run(config: &BenchConfig) -> Result<(), BenchError> {
    let Some(binary) = other_binary()? else {
        return Err(io::Error::other("set SKEIN_OTHER to the skein binary to compare with").into());
    };

    let settings = |name: &str| TestbedConfig::new(name, 3, config.directory.join(name));
    let ours = Site::start("ours", settings("bench-holds"), config)?;
    let other =
        Site::start("other", TestbedConfig { skein: Some(binary), ..settings("bench-other") }, config)?;

    // Another Service has a hold, so that the rules for holds are in place.
    let metadata = json!({"name": "held", "annotations": {"skein.dev/hold": "30s"}});
    let spec = json!({"selector": {"app": "site"}, "ports": [{"port": 80}]});
    let held = json!({"metadata": metadata, "spec": spec});
    ours.cluster.api(0).post("/api/v1/namespaces/default/services", &held)?;

    let sites = [&ours, &other];
    let hosts = sites.map(|site| site.cluster.host(0));
    rates::compare_hosts(
        hosts,
        "ClusterIP, new connections per second",
        sites.map(Site::through_cluster_ip),
    )?;

    for (case, flags) in [("keep-alive", ""), ("new connections", NEW_CONNECTIONS)] {
        let sides = sites.map(|site| site.through_proxy(flags));
        rates::compare_hosts(hosts, &format!("Ingress requests per second, {case}"), sides)?;
    }

    Ok(())
}
