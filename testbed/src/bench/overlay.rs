//! Compares one TCP stream between pods on two nodes with one between the nodes themselves.
//!
//! The links are virtual, so the CPU limits the rate. Their offloads are set to resemble different network cards.

use std::io;
use std::os::fd::AsFd;

use serde_json::Value;

use super::{BenchConfig, BenchError, Cluster, median, processes};
use crate::{TestbedConfig, namespace};

const ROUNDS: usize = 5;
const IPERF: &str = "/usr/bin/iperf3";

struct Link {
    name: &'static str,
    /// Arguments of `ethtool -K`, which add to those of the links before it.
    node_features: &'static str,
    switch_features: &'static str,
}

const LINKS: [Link; 3] = [
    Link {
        name: "with tunnel offload",
        node_features: "tx-udp_tnl-segmentation on",
        switch_features: "tso on",
    },
    Link {
        name: "without tunnel offload",
        node_features: "tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off",
        switch_features: "tso on",
    },
    // As on a wire, both streams arrive in small packets. A veth merges them only if its peer has no offload.
    Link {
        name: "without any segmentation offload, with receive offload",
        node_features: "tso off gro on",
        switch_features: "tso off",
    },
];

#[derive(Default)]
struct Samples {
    gigabits_per_second: Vec<f64>,
    cpu_seconds_per_gigabyte: Vec<f64>,
}

pub fn run(config: &BenchConfig) -> Result<(), BenchError> {
    let settings = TestbedConfig::new("bench-overlay", 3, config.directory.join("overlay"));
    let cluster = Cluster::form_with_image(settings, config)?;

    let _server = cluster.host(1).spawn([IPERF, "-s"])?;
    let pod_address = start_pods(&cluster)?;
    let clients = [
        format!("{IPERF} -c {}", cluster.host(1).address()),
        format!("skein exec source {IPERF} -c {pod_address}"),
    ];
    for client in &clients {
        cluster.wait_until("iperf3's server", || Ok(Samples::default().measure(&cluster, client).is_ok()))?;
    }

    for link in LINKS {
        link.configure(&cluster)?;
        compare(&cluster, link.name, &clients)?;
    }
    Ok(())
}

/// Runs this machine's iperf3 in the pods `source` and `sink`, on two hosts. Returns the address of `sink`.
pub fn start_pods(cluster: &Cluster) -> Result<Value, BenchError> {
    let mounts = "-v /usr:/usr:ro -v /lib:/lib:ro -v /lib64:/lib64:ro";
    for (name, node) in [("source", "host1"), ("sink", "host2")] {
        let line = format!(
            "skein run -d --name {name} -l app={name} --node {node} {mounts} {} {IPERF} -s",
            cluster.image
        );
        cluster.host(0).run_ok(["sh", "-ec", &line])?;
    }

    Ok(cluster.api(0).get("/api/v1/namespaces/default/pods/sink")?["status"]["podIP"].take())
}

fn compare(cluster: &Cluster, link: &str, clients: &[String; 2]) -> Result<(), BenchError> {
    let mut samples = [Samples::default(), Samples::default()];
    for index in (0..ROUNDS).flat_map(|round| [round % 2, 1 - round % 2]) {
        samples[index].measure(cluster, &clients[index])?;
    }

    let [nodes, pods] = samples.each_ref().map(|samples| median(&samples.cpu_seconds_per_gigabyte));
    println!(
        "{link}: CPU seconds per GB between nodes {nodes:.2}, between pods {pods:.2}, {:.1} times as much",
        pods / nodes
    );

    let [nodes, pods] = samples.each_ref().map(|samples| median(&samples.gigabits_per_second));
    println!("  Gbit/s between nodes {nodes:.1}, between pods {pods:.1}");
    Ok(())
}

impl Link {
    fn configure(&self, cluster: &Cluster) -> Result<(), BenchError> {
        let switch = cluster.testbed.switch().namespace().as_fd();

        for host in cluster.testbed.hosts() {
            host.run_ok(["ethtool", "-K", "eth0"].into_iter().chain(self.node_features.split(' ')))?;

            for port in host.ports() {
                let arguments: Vec<&str> =
                    ["-K", &port].into_iter().chain(self.switch_features.split(' ')).collect();
                namespace::run_tool(switch, "ethtool", &arguments, "").map_err(io::Error::other)?;
            }
        }
        Ok(())
    }
}

impl Samples {
    fn measure(&mut self, cluster: &Cluster, client: &str) -> Result<(), BenchError> {
        let cpu_before = processes::machine_cpu_seconds();
        let output = cluster.host(0).run_ok(["sh", "-ec", &format!("{client} -t 2 --json")])?;
        let cpu_seconds = processes::machine_cpu_seconds() - cpu_before;

        let report: Value = serde_json::from_str(&output).map_err(io::Error::other)?;
        let received = |name: &str| {
            report["end"]["sum_received"][name]
                .as_f64()
                .ok_or_else(|| io::Error::other(format!("iperf3: {}", report["error"])))
        };

        self.gigabits_per_second.push(received("bits_per_second")? / 1e9);
        self.cpu_seconds_per_gigabyte.push(cpu_seconds / (received("bytes")? / 1e9));
        Ok(())
    }
}
