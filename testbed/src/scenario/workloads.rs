//! Drives the built-in workloads of a chaos run and records their histories. It does not check them.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use scenario::observer::{Observer, Pod};
use scenario::probe::Probe;

use super::checks::{self, AddressHolders, Barrier, Histories, Instance, IsolationAttempt};
use super::freshness::Freshness;
use super::pushes::Registry;
use super::session::{
    COMMAND_LIMIT, FIND_PROBER_SCRIPT, OnNodes, RunError, Session, json_items, repeat_until_stopped, text_at,
};
use crate::clock;
use crate::cluster::NodeState;

const MANIFESTS: &str = include_str!("workloads.yaml");
pub const NAMESPACE: &str = "chaos";
pub const DATABASE: &str = "database";
/// The node that the manifests pin the database to.
pub const DATABASE_NODE: &str = "host1";
const ADDRESS_POOL: &str = "10.77.0.240-10.77.0.249";
pub const PROGRESS_LOG: &str = "/srv/chaos/log";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a second holder, or none, may remain after everything else has converged.
const HOLDERS_TIMEOUT: Duration = Duration::from_secs(15);
/// Agents repair differences within 30 seconds.
const LEAKS_TIMEOUT: Duration = Duration::from_secs(45);
/// Prints a word for each request that gets through. `$0` is the guarded pod, `$1` the private one.
const ISOLATION_SCRIPT: &str = r#"
get() { name=$1 body=$2 url=$3; shift 3; [ "$("$@" curl -s --noproxy '*' -m 1 $url)" = $body ] && echo $name; }
pod="nsenter -t $pid -n"
get allowed guarded $0:8080 $pod & get policy guarded $0:8081 $pod &
get up private $1:8081 env & get network private $1:8081 $pod & wait"#;
const ARP_SCRIPT: &str =
    r#"busybox arping -b -w 1 -I "$(ip -o route get $0 | sed 's/.* dev \([^ ]*\).*/\1/')" $0"#;
/// `skein net check` covers bridges and VXLAN interfaces.
const RESOURCES_SCRIPT: &str = r#"
for p in /proc/[0-9]*; do
    read -r name <$p/comm && case $name in skein-shim | httpd) echo "process $name ${p#/proc/}" ;; esac
done 2>/dev/null
ip -d -o link | grep -v -e ' bridge forward_delay' -e ' vxlan ' | while read -r _ name _; do echo "interface ${name%%[@:]*}"; done
while read -r _ target _; do case $target in /run/skein/* | /var/lib/skein/*) echo "mount $target" ;; esac; done </proc/mounts
for pod in /var/lib/skein/pods/*; do [ ! -e "$pod" ] || echo "directory $pod"; done"#;

pub struct Workloads {
    pub histories: Mutex<Histories>,
    database: String,
    registry: Registry,
    freshness: Freshness,
}

/// The resources of a node that pods can leak.
pub fn resources(session: &Session, node: &str) -> Result<BTreeSet<String>, RunError> {
    Ok(session.ok(node, &["sh", "-c", RESOURCES_SCRIPT])?.lines().map(str::to_owned).collect())
}

/// The addresses of all LoadBalancer Services, including that of the Ingress proxy.
fn balancer_addresses(session: &Session) -> Result<Vec<String>, RunError> {
    let services = session.json(&session.api_node()?, &["get", "services", "-A"])?;
    let addresses =
        json_items(&services["items"]).map(|service| text_at(service, "/status/loadBalancer/ingress/0/ip"));
    Ok(addresses.filter(|address| !address.is_empty()).map(str::to_owned).collect())
}

impl Workloads {
    pub fn install(session: &Session, histories: Histories) -> Result<Workloads, RunError> {
        session.note("starting the built-in workloads".to_owned());
        let pools = session.json(&session.api_node()?, &["get", "addresspools"])?;
        // The scenario's own pool may overlap this one, and then serves these workloads too.
        match session.skein(&["address-pool", "add", ADDRESS_POOL], b"", COMMAND_LIMIT) {
            Err(error) if json_items(&pools["items"]).count() == 0 => return Err(error),
            _ => {}
        }

        session.skein(&["apply", "-f", "-"], MANIFESTS.as_bytes(), COMMAND_LIMIT)?;
        let database = session.wait("an address for the database", COMMAND_LIMIT, || {
            let service =
                session.json(&session.api_node()?, &["get", "service", DATABASE, "-n", NAMESPACE])?;
            let address = text_at(&service, "/status/loadBalancer/ingress/0/ip");
            Ok(if address.is_empty() { Err("it is pending".to_owned()) } else { Ok(address.to_owned()) })
        })?;

        let registry = Registry::prepare(session)?;
        let freshness = Freshness::install(session)?;
        Ok(Workloads { histories: Mutex::new(histories), database, registry, freshness })
    }

    pub fn database_address(&self) -> &str {
        &self.database
    }

    /// Writes, pushes and tries to break isolation until `stop` is set.
    pub fn run(&self, session: &Session, observer: &Observer, stop: &AtomicBool) {
        let repeat_numbered = |pause_ms, work: &dyn Fn(u64)| {
            let mut numbers = 0..;
            repeat_until_stopped(stop, Duration::from_millis(pause_ms), || work(numbers.next().unwrap_or(0)));
        };
        clock::threads(|scope| {
            scope.spawn(|| repeat_numbered(200, &|number| self.write(session, number)));
            scope.spawn(|| repeat_numbered(3000, &|number| self.push(session, number)));
            repeat_numbered(200, &|turn| self.probe_isolation(session, &observer.pods(), turn));
        });
    }

    fn query(
        &self,
        session: &Session,
        path: &str,
        expect: &str,
        timeout: Duration,
    ) -> Result<String, String> {
        let probe = Probe::http("database", &self.database, 80, &format!("/cgi-bin/{path}"), timeout);
        Probe { expect: Some(expect.to_owned()), ..probe }.attempt(session, "")
    }

    fn write(&self, session: &Session, number: u64) {
        if self
            .query(session, &format!("write?{number}"), &format!("stored {number};"), REQUEST_TIMEOUT)
            .is_ok()
        {
            self.histories.lock().writes.acknowledged.insert(number, session.now_ms());
        }
    }

    fn push(&self, session: &Session, number: u64) {
        if self.registry.push(session, number).unwrap_or(false) {
            self.histories.lock().pushes.acknowledged.insert(number, session.now_ms());
        }
    }

    fn probe_isolation(&self, session: &Session, pods: &[Pod], turn: u64) {
        let nodes = session.nodes_in(&[NodeState::Running, NodeState::AgentStopped]);
        let address = |workload: &str| {
            let candidates = pods.iter().filter(|pod| pod.workload == workload && !pod.address.is_empty());
            candidates.max_by_key(|pod| pod.ready).map(|pod| pod.address.as_str())
        };
        let node = nodes.get(turn as usize % nodes.len().max(1));
        let (Some(node), Some(guarded), Some(private)) =
            (node, address("chaos/guarded"), address("chaos/private"))
        else {
            return;
        };

        let at_ms = session.now_ms();
        let script = format!("{FIND_PROBER_SCRIPT}{ISOLATION_SCRIPT}");
        let Ok(output) =
            session.cluster.run(node, &["sh", "-c", &script, guarded, private], b"", REQUEST_TIMEOUT * 2)
        else {
            return;
        };

        let got_through = |word: &str| output.stdout.lines().any(|line| line == word);
        let attempt = |barrier, target: &str, control, crossed| IsolationAttempt {
            at_ms,
            barrier,
            node: node.clone(),
            target: format!("{target}:8081"),
            control,
            crossed,
        };

        self.histories.lock().isolation.extend([
            attempt(Barrier::Policy, guarded, got_through("allowed"), got_through("policy")),
            attempt(
                Barrier::Network,
                private,
                got_through("allowed") && got_through("up"),
                got_through("network"),
            ),
        ]);
    }

    /// Records the fenced pods' progress and the agents' alarms. Call it before a node is removed.
    pub fn record_progress_and_alarms(&self, session: &Session) -> Result<(), RunError> {
        for node in session.nodes_in(&[NodeState::Running]) {
            let log = session.cluster.log(&node)?;
            let progress = session.ok(&node, &["sh", "-c", "[ ! -e $0 ] || cat $0", PROGRESS_LOG])?;

            let mut histories = self.histories.lock();
            if !log.is_empty() {
                let alarms = log.lines().filter(|line| checks::is_alarm(line)).map(str::to_owned);
                histories.alarms.entry(node.clone()).or_default().extend(alarms);
            }

            for (pod, uid, at_ms) in progress.lines().filter_map(parse_progress) {
                let new_instance =
                    || Instance { pod: pod.to_owned(), node: node.clone(), first_ms: at_ms, last_ms: at_ms };
                let instance = histories.instances.entry(uid.to_owned()).or_insert_with(new_instance);
                instance.last_ms = instance.last_ms.max(at_ms);
            }
        }

        Ok(())
    }

    /// Changes endpoints and a policy, and records which Ready nodes follow.
    pub fn record_change(&self, session: &Session) -> Result<(), RunError> {
        let change = self.freshness.make_change(session)?;
        self.histories.lock().changes.push(change);
        Ok(())
    }

    /// Records which hardware addresses answer ARP for each load balancer address.
    pub fn record_holders(&self, session: &Session) -> Result<(), RunError> {
        let query_holders = |address: &String| -> Result<AddressHolders, RunError> {
            let started_at = clock::now();
            loop {
                let output = session.cluster.outside().run(["sh", "-c", ARP_SCRIPT, address])?;
                if !output.stderr.trim().is_empty() {
                    return Err(RunError::expected("a working arping", output.stderr));
                }

                let replies = output.stdout.lines().filter(|line| line.contains("reply from"));
                let answers: BTreeSet<String> =
                    replies.filter_map(|line| line.split(['[', ']']).nth(1).map(str::to_owned)).collect();
                if answers.len() == 1 || started_at.elapsed() > HOLDERS_TIMEOUT {
                    return Ok(AddressHolders { at_ms: session.now_ms(), address: address.clone(), answers });
                }
            }
        };

        let addresses = balancer_addresses(session)?;
        clock::threads(|scope| {
            let queries: Vec<_> =
                addresses.iter().map(|address| scope.spawn(|| query_holders(address))).collect();
            for holders in queries.into_iter().filter_map(|query| query.join().ok()) {
                self.histories.lock().holders.push(holders?);
            }
            Ok(())
        })
    }

    /// Reads back every write and every push.
    pub fn read_back(&self, session: &Session) {
        let log = session.wait("the database's contents", READ_TIMEOUT, || {
            Ok(self.query(session, "read", "end", READ_TIMEOUT))
        });
        let numbers =
            |log: String| log.lines().filter_map(|line| line.strip_suffix(';')?.parse().ok()).collect();
        let writes = log.map(numbers).inspect_err(|error| session.note(error.to_string())).ok();

        let pushed_numbers = self.histories.lock().pushes.acknowledged.keys().copied().collect();
        let pushes = self
            .registry
            .pull_all(session, pushed_numbers)
            .inspect_err(|error| session.note(error.to_string()))
            .ok();
        let mut histories = self.histories.lock();
        histories.writes.found = writes;
        histories.pushes.found = pushes;
    }

    /// Deletes all pods, and records what remains on each node.
    pub fn record_leftovers(&self, session: &Session) -> Result<(), RunError> {
        let kinds = "cronjobs,jobs,deployments,statefulsets,daemonsets,replicasets,pods";
        let node = session.api_node()?;
        session.wait("all pods to be deleted", COMMAND_LIMIT * 2, || {
            let remaining_objects = session.json(&node, &["get", kinds, "-A"])?;
            let namespaces: BTreeSet<&str> = json_items(&remaining_objects["items"])
                .map(|object| text_at(object, "/metadata/namespace"))
                .collect();
            for namespace in &namespaces {
                session.ok(&node, &["skein", "delete", kinds, "--all", "-n", namespace, "--no-wait"])?;
            }

            Ok(if namespaces.is_empty() { Ok(()) } else { Err(format!("some remain in {namespaces:?}")) })
        })?;

        let started_at = clock::now();
        for node in session.nodes_in(&[NodeState::Running]) {
            let listing = loop {
                let listing = resources(session, &node).map_err(|error| error.to_string());
                let is_clean = listing.as_ref().is_ok_and(|current_resources| {
                    checks::leaked_resources(&self.histories.lock().before, current_resources).is_empty()
                });
                if is_clean || started_at.elapsed() > LEAKS_TIMEOUT {
                    break listing;
                }

                session.sleep(Duration::from_millis(500))?;
            };

            self.histories.lock().after.insert(node, listing);
        }

        Ok(())
    }
}

/// The pod, UID and time of a line. A full disk or a power cut can leave incomplete lines.
fn parse_progress(line: &str) -> Option<(&str, &str, u64)> {
    let [pod, uid, seconds] = line.strip_suffix(';')?.split(' ').collect::<Vec<_>>()[..] else { return None };
    Some((pod, uid, (seconds.parse::<f64>().ok()? * 1000.0) as u64))
}
