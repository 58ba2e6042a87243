//! Measures Service overhead, DNS compared with Debian's unbound, load balancer failover, and programming
//! 10,000 Services.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use netfabric::{
    Desired, Endpoint, Fabric, FabricConfig, Ipv4Net, LocalNode, Network, NetworkId, Protocol, Service,
    ServicePort,
};
use serde_json::{Value, json};

use super::rates::{self, ROUND_SECONDS, Side, run_for_number};
use super::{BenchError, Cluster, processes, summarize};
use crate::{Host, clock, namespace};

const ROUNDS: usize = 5;
const NAMESPACE_PATH: &str = "/api/v1/namespaces/default";
const QUERY_NAME: &str = "kubernetes.default.svc.cluster.local";
/// An unused address in the testbed's subnet.
const BALANCER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);

pub fn run(cluster: &Cluster) -> Result<(), BenchError> {
    measure_throughput(cluster)?;
    measure_dns(cluster)?;
    measure_balancer_failover(cluster)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(measure_rule_programming())?)
}

/// Measures throughput between pods on different hosts. Both run this machine's iperf3.
fn measure_throughput(cluster: &Cluster) -> Result<(), BenchError> {
    let shell = |line: &str| cluster.host(0).run_ok(["sh", "-ec", line]);
    let pod_ip = super::overlay::start_pods(cluster)?;
    let vip = expose(cluster, "sink", "ClusterIP", 5201)?["spec"]["clusterIP"].take();
    let iperf_command = |address: &Value| {
        format!("skein exec source /usr/bin/iperf3 -c {address} -t 2 -f m | awk '/receiver/ {{print $7}}'")
    };
    cluster.wait_until("the service to respond", || {
        Ok(run_for_number(cluster.host(0), &iperf_command(&vip))? > 0.0)
    })?;

    let side = |name, address| Side { name, command: iperf_command(address), pids: Vec::new() };
    rates::compare(
        cluster.host(0),
        "TCP, Mbit/s",
        [side("through the VIP", &vip), side("to the pod", &pod_ip)],
    )?;
    shell("skein rm -f source sink; skein delete service sink")?;

    Ok(())
}

fn measure_dns(cluster: &Cluster) -> Result<(), BenchError> {
    let host = cluster.host(0);
    let threads = std::thread::available_parallelism()?;
    let settings = format!(
        "server:\ninterface: 127.0.0.1\nnum-threads: {threads}\nusername: \"\"\nchroot: \"\"\npidfile: \"\"\nuse-syslog: no\n\
         local-data: \"{QUERY_NAME}. 5 A 10.43.0.1\"\n"
    );
    std::fs::write(host.srv_path().join("unbound.conf"), settings)?;
    std::fs::write(host.srv_path().join("questions"), format!("{QUERY_NAME} A\n"))?;

    let _unbound = host.spawn(["unbound", "-d", "-c", "/srv/unbound.conf"])?;
    let servers = [("ours", "10.43.0.10"), ("unbound", "127.0.0.1")];
    for (name, address) in servers {
        cluster.wait_until(&format!("a response from {name}"), || {
            Ok(host.run_ok(["dig", "+short", &format!("@{address}"), QUERY_NAME])?.trim() == "10.43.0.1")
        })?;
    }

    let side = |(name, address), pids| Side {
        name,
        command: format!(
            "dnsperf -s {address} -d /srv/questions -c 8 -l {ROUND_SECONDS} | awk '/per second/ {{print $4}}'"
        ),
        pids,
    };
    let ours = side(servers[0], processes::agent(host).into_iter().collect());
    let unbound = side(servers[1], processes::named(host, "unbound"));
    rates::compare(host, "DNS, queries per second", [ours, unbound])
}

fn measure_balancer_failover(cluster: &Cluster) -> Result<(), BenchError> {
    let hosts = cluster.testbed.hosts();
    let first_host = cluster.host(0);
    first_host.run_ok(["skein", "address-pool", "add", &format!("{BALANCER_ADDRESS}-{BALANCER_ADDRESS}")])?;

    let mut web = super::start::deployment(&cluster.image, "web", 3);
    web["spec"]["template"]["spec"]["containers"][0]["command"] = json!(["httpd", "-f"]);
    cluster.api(0).post(super::start::DEPLOYMENTS, &web)?;
    expose(cluster, "web", "LoadBalancer", 80)?;

    let responds = || {
        Ok(cluster
            .testbed
            .outside()
            .connect((BALANCER_ADDRESS, 80).into(), Duration::from_millis(20))
            .is_ok())
    };
    let holds_address = |host: &&Host| {
        host.run_ok(["ip", "address", "show", "to", &BALANCER_ADDRESS.to_string()])
            .is_ok_and(|output| !output.is_empty())
    };

    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        cluster.wait_until("one node to hold the address and respond", || {
            Ok(hosts.iter().filter(holds_address).count() == 1
                && cluster.running_pod_count("web")? == 3
                && responds()?)
        })?;

        let holder = hosts.iter().find(holds_address).unwrap_or(first_host).name();
        let others: Vec<_> =
            hosts.iter().map(Host::name).filter(|name| *name != holder).chain(["outside"]).collect();
        cluster.testbed.partition(&[&[holder], &others])?;

        let started_at = clock::now();
        cluster.wait_until("a response from the next address holder", responds)?;
        times.push(started_at.elapsed().as_secs_f64() * 1000.0);
        cluster.testbed.heal()?;

        // Wait until the nodes see each other again.
        std::thread::sleep(Duration::from_secs(5));
    }

    println!("load balancer failover, from partition to first response: {}", summarize(times));
    first_host.run_ok(["sh", "-ec", "skein delete service web; skein delete addresspools --all"])?;
    cluster.delete_deployment("web")
}

/// Measures programming the Service rules, without an agent and in a separate network namespace.
async fn measure_rule_programming() -> io::Result<()> {
    let network = namespace::new_network()?;
    namespace::ip(
        &network,
        "link set lo up\nlink add eth0 up type veth\naddress add 192.0.2.1/24 dev eth0\n",
    )
    .map_err(io::Error::other)?;

    let netns = Some(format!("/proc/{}/fd/{}", std::process::id(), network.as_raw_fd()).into());
    let mut fabric = Fabric::open(FabricConfig { netns }).await.map_err(io::Error::other)?;
    let mut reconcile = async |count, first_octet| {
        let desired = Arc::new(services(count, first_octet).ok_or(io::ErrorKind::InvalidInput)?);
        let started_at = clock::now();
        match fabric.reconcile(desired).await.failures.first() {
            None => Ok(started_at.elapsed().as_secs_f64() * 1000.0),
            Some(failure) => Err(io::Error::other(format!("{failure:?}"))),
        }
    };

    let mut full_passes = Vec::new();
    let mut incremental_passes = Vec::new();
    for _ in 0..3 {
        reconcile(0, 1).await?;
        full_passes.push(reconcile(10_000, 1).await?);
        for first_octet in 2..5 {
            incremental_passes.push(reconcile(10_000, first_octet).await?);
        }
    }

    println!(
        "10,000 services programmed: {}\none of them changed: {}",
        summarize(full_passes),
        summarize(incremental_passes)
    );
    Ok(())
}

/// `count` Services with three endpoints each. `first` is the last octet of the first Service's first endpoint.
fn services(count: u16, first_octet: u8) -> Option<Desired> {
    let service = |number: u16| {
        let [high, low] = number.to_be_bytes();
        let endpoint = |last_octet| Endpoint { address: Ipv4Addr::new(10, 42, 9, last_octet), port: 8080 };
        let endpoints = [if number == 0 { first_octet } else { 1 }, 100, 200].map(endpoint).into();
        let port =
            ServicePort { protocol: Protocol::Tcp, port: 80, node_port: None, local: Vec::new(), endpoints };

        Service {
            id: format!("default/s{number:05}").as_str().into(),
            vip: Ipv4Addr::new(10, 43, 10 + high, low),
            ports: vec![port],
            traffic: Default::default(),
        }
    };

    let overlay = Ipv4Addr::new(10, 42, 0, 0);
    let cidr = Ipv4Net::new(overlay, 16).ok()?;
    let block = Ipv4Net::new(overlay, 24).ok()?;
    Some(Desired {
        node: LocalNode { name: "alone".into(), underlay: [192, 0, 2, 1].into() },
        networks: vec![Network {
            id: NetworkId(0),
            name: "default".into(),
            cidr,
            vni: 1,
            block,
            overlay,
            options: Default::default(),
        }],
        peers: Vec::new(),
        pods: Vec::new(),
        services: (0..count).map(service).collect(),
        service_cidr: Ipv4Net::new(Ipv4Addr::new(10, 43, 0, 0), 16).ok()?,
        node_port_addresses: Default::default(),
        node_port_ranges: Vec::new(),
        vxlan_port: 4789,
        encryption: Default::default(),
        checksum_offload: Default::default(),
        filters: Vec::new(),
        allowed_sources: Vec::new(),
        dead_blocks: Default::default(),
        dns: None,
    })
}

pub fn expose(cluster: &Cluster, app: &str, kind: &str, port: u16) -> Result<Value, BenchError> {
    let spec = json!({"type": kind, "selector": {"app": app}, "ports": [{"port": port}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": app}, "spec": spec});
    Ok(cluster.api(0).post(&format!("{NAMESPACE_PATH}/services"), &service)?)
}
