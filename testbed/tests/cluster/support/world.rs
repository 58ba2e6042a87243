//! The shared fixture of the cluster tests: a testbed with agents, and helpers to query them.

use std::io::{Read, Write};
use std::time::Duration;

use serde_json::{Value, json};
use testbed::formation::{Formation, init_command};
use testbed::http::Api;
use testbed::{Host, HostError, Testbed, TestbedConfig};

use crate::support::run_directory::{self, KeptOnFailure};

/// The timeout of [`World::until`].
const TIMEOUT: Duration = Duration::from_secs(60);

/// The fields are dropped in this order.
pub struct World {
    pub testbed: Testbed,
    _directory: KeptOnFailure,
}

impl World {
    /// Booted hosts on which no agent runs.
    pub fn without_agents(hosts: usize, name: &str) -> World {
        World::with_config(World::config(hosts, name))
    }

    /// The default settings, for a test that changes some of them.
    pub fn config(hosts: usize, name: &str) -> TestbedConfig {
        TestbedConfig::new(name, hosts, run_directory::create(name))
    }

    pub fn with_config(config: TestbedConfig) -> World {
        let directory = KeptOnFailure(config.directory.clone());
        World { testbed: Testbed::create(config).unwrap(), _directory: directory }
    }

    /// Hosts whose agents belong to no cluster yet.
    pub fn unjoined(hosts: usize, name: &str) -> World {
        let world = World::without_agents(hosts, name);
        world.start_agents(world.testbed.hosts()).unwrap();
        world
    }

    /// Like [`World::unjoined`], with `NAME=VALUE` in the environment of the agents alone.
    pub fn unjoined_with_variable(hosts: usize, name: &str, variable: &str) -> World {
        let world = World::without_agents(hosts, name);
        for host in world.testbed.hosts() {
            let line = format!("{variable} exec skein agent --cgroup-parent {}", host.cgroup_parent());
            host.start_program_as_agent(vec!["/bin/sh".into(), "-c".into(), line], false).unwrap();
        }

        for host in 0..hosts {
            world.wait_for_unjoined_agent(host);
        }

        world
    }

    /// Waits for an agent that belongs to no cluster.
    pub fn wait_for_unjoined_agent(&self, index: usize) {
        self.wait_for_agent(self.host(index)).unwrap();
    }

    /// Starts a host's agent through a subcommand of `testbed` that simulates a fault. It is not restarted when it exits.
    pub fn start_agent_under(&self, index: usize, subcommand: &[&str]) {
        let host = self.host(index);
        let parent = host.cgroup_parent();
        let agent = ["--", "skein", "agent", "--cgroup-parent", &parent];

        let argv = [&["/usr/local/bin/testbed"], subcommand, &agent].concat();
        // `false`: do not restart it.
        host.start_program_as_agent(argv.into_iter().map(String::from).collect(), false).unwrap();
    }

    /// Joins host `index` to the cluster of host `member`.
    pub fn join(&self, member: usize, index: usize) {
        self.join_through(self.host(member), self.host(index), &[]).unwrap();
    }

    /// A cluster, with the small image loaded.
    pub fn cluster(hosts: usize, name: &str) -> World {
        let world = World::unjoined(hosts, name);
        world.form_cluster();
        world
    }

    /// Forms one cluster of all unjoined agents, and loads the small image.
    pub fn form_cluster(&self) {
        let hosts = self.testbed.hosts();
        self.init_and_join(hosts, &init_command()).unwrap();
        self.wait_for_voters(raft_store::autopilot::wanted_voters(hosts.len(), None));
        self.wait_for_members(hosts).unwrap();

        self.load_image(0);
    }

    /// Waits until the first host reports exactly this many voters.
    pub fn wait_for_voters(&self, count: usize) {
        self.wait_for_voter_count(self.host(0), count).unwrap();
    }

    pub fn host(&self, index: usize) -> &Host {
        &self.testbed.hosts()[index]
    }

    pub fn api(&self, index: usize) -> Api {
        api_of(self.host(index))
    }

    /// Standard output of a command that must succeed.
    pub fn run(&self, index: usize, args: &[&str]) -> String {
        self.run_on(self.host(index), args).unwrap()
    }

    /// Both outputs of a command that must fail.
    pub fn fails(&self, index: usize, args: &[&str]) -> String {
        let output = self.host(index).run(args.iter().copied()).unwrap();
        assert!(!output.success(), "{args:?} succeeded: {}", output.stdout);
        format!("{}{}", output.stdout, output.stderr)
    }

    /// Everything that a host's agent has logged, over all its starts.
    pub fn agent_log(&self, index: usize) -> String {
        self.testbed.logs(self.host(index).name()).unwrap()
    }

    /// Polls a condition. On a timeout, the test fails with the end of every agent's log, and the newest warnings.
    pub fn until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let outcome = testbed::clock::poll_with_back_off(TIMEOUT, || condition().then_some(()));
        if outcome.is_none() {
            let logs: Vec<String> = self
                .testbed
                .hosts()
                .iter()
                .map(|host| format!("--- {}\n{}", host.name(), log_tail(host)))
                .collect();
            let warnings = self.newest_warnings().join("\n");
            panic!("{what}: not within {TIMEOUT:?}\n{}\n--- warnings\n{warnings}", logs.join("\n"));
        }
    }

    /// The Warning events that the first responding agent knows.
    fn newest_warnings(&self) -> Vec<String> {
        const LIMIT: usize = 20;
        const PATH: &str = "/api/v1/events?fieldSelector=type%3DWarning&resourceVersion=0";

        let read_from = |host: &Host| {
            let api = Api::for_init(host.init_pid().ok()?);
            api.with_timeout(Duration::from_secs(2)).get(PATH).ok()
        };
        let list = self.testbed.hosts().iter().find_map(read_from).unwrap_or_default();

        let describe = |event: &Value| {
            let name = &event["involvedObject"]["name"];
            format!("{} {name} {} {}", event["lastTimestamp"], event["reason"], event["message"])
        };
        let mut lines: Vec<String> = list["items"].as_array().into_iter().flatten().map(describe).collect();
        lines.sort();

        lines.split_off(lines.len().saturating_sub(LIMIT))
    }

    /// `skein join ADDRESS --token TOKEN`, from a fresh token.
    pub fn join_command(&self, index: usize) -> Vec<String> {
        self.create_join_command(self.host(index), &[]).unwrap()
    }

    /// The cluster's status as a host reports it, if its agent responds.
    pub fn status(&self, index: usize) -> Option<Value> {
        self.status_on(self.host(index))
    }

    /// Creates a namespace, and returns the API path of its ConfigMaps.
    pub fn create_namespace(&self, namespace: &str) -> String {
        self.api(0).post("/api/v1/namespaces", &json!({"metadata": {"name": namespace}})).unwrap();
        let maps = format!("/api/v1/namespaces/{namespace}/configmaps");
        self.until("the namespace has its root CA", || {
            self.api(0).get(&format!("{maps}/kube-root-ca.crt")).is_ok()
        });

        maps
    }

    /// Writes an administrator's kubeconfig to `/srv/kubeconfig` on the first host.
    pub fn write_kubeconfig(&self) {
        let kubeconfig = self.run(0, &["skein", "kubeconfig"]);
        std::fs::write(self.host(0).srv_path().join("kubeconfig"), kubeconfig).unwrap();
    }

    /// Loads `small:1` through a host, unless that host has done so before.
    pub fn load_image(&self, index: usize) {
        let path = self.host(index).srv_path().join("small.tar");
        if !path.exists() {
            testbed::small_image::write(&path).unwrap();
            self.run(index, &["skein", "image", "load", "/srv/small.tar"]);
        }
    }

    pub fn apply(&self, index: usize, document: &Value) {
        self.host(index).command(["skein", "apply", "-f", "-"]).stdin(document.to_string()).run_ok().unwrap();
    }

    /// The object, or `Null` if it cannot be read.
    pub fn get(&self, index: usize, kind: &str, name: &str) -> Value {
        let text = self.host(index).run(["skein", "get", kind, name, "-o", "json"]).unwrap().stdout;
        serde_json::from_str(&text).unwrap_or(Value::Null)
    }

    pub fn get_list(&self, index: usize, kind: &str) -> Vec<Value> {
        let text = self.run(index, &["skein", "get", kind, "-o", "json"]);
        let list: Value = serde_json::from_str(&text).unwrap();
        list["items"].as_array().cloned().unwrap_or_default()
    }

    pub fn pod_phase(&self, index: usize, name: &str) -> String {
        // Tests poll this, and a request costs a fraction of a process.
        let pod = self.api(index).get(&format!("/api/v1/namespaces/default/pods/{name}")).unwrap_or_default();
        pod["status"]["phase"].as_str().unwrap_or("").into()
    }

    fn pods_of_app(&self, index: usize, app: &str) -> Vec<Value> {
        let path = format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{app}");
        let list = self.api(index).get(&path).unwrap_or(Value::Null);
        list["items"].as_array().cloned().unwrap_or_default()
    }

    /// Nodes of the application's running pods.
    pub fn running_pod_nodes(&self, index: usize, app: &str) -> Vec<String> {
        let is_running = |pod: &Value| {
            pod["status"]["phase"] == "Running" && pod["metadata"]["deletionTimestamp"].is_null()
        };
        let pods = self.pods_of_app(index, app).into_iter().filter(is_running);
        pods.map(|pod| pod["spec"]["nodeName"].as_str().unwrap_or("").into()).collect()
    }

    /// Names of the application's pods.
    pub fn pod_names(&self, index: usize, app: &str) -> Vec<String> {
        self.pods_of_app(index, app)
            .iter()
            .map(|pod| pod["metadata"]["name"].as_str().unwrap_or("").into())
            .collect()
    }

    /// The index of the leader, according to host `seen_by`.
    pub fn leader(&self, seen_by: usize) -> Option<usize> {
        let status = self.status(seen_by)?;
        self.testbed.hosts().iter().position(|host| status["leader"] == host.name())
    }

    /// A member's state according to host `seen_by`, such as `alive`. Empty if that host does not report one.
    pub fn member_state(&self, seen_by: usize, name: &str) -> String {
        let status = self.status(seen_by).unwrap_or_default();
        let member = status["members"].as_array().into_iter().flatten().find(|member| member["name"] == name);
        member.and_then(|member| member["state"].as_str()).unwrap_or("").into()
    }

    /// A host that is neither the leader nor the first.
    pub fn follower(&self) -> usize {
        let leader = self.status(0).unwrap()["leader"].clone();
        (1..self.testbed.hosts().len()).find(|index| leader != self.host(*index).name()).unwrap()
    }

    /// An HTTP response, requested from outside over a new connection.
    pub fn http(&self, address: &str) -> Option<String> {
        self.try_http(address).ok()
    }

    /// Like [`World::http`], with the step that failed.
    pub fn try_http(&self, address: &str) -> Result<String, String> {
        let timeout = Duration::from_secs(2);
        let stream = self.testbed.outside().connect(address.parse().unwrap(), timeout);
        let mut stream = stream.map_err(|error| format!("connect: {error}"))?;
        stream.set_read_timeout(Some(testbed::slowdown::stretch(timeout))).unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").map_err(|error| format!("write: {error}"))?;

        let mut text = String::new();
        stream.read_to_string(&mut text).map_err(|error| format!("read: {error}"))?;
        Ok(text)
    }
}

/// Failures panic, with the end of the agents' logs.
impl Formation for World {
    type Error = HostError;

    fn retry(&self, what: &str, attempt: impl Fn() -> Result<(), String>) -> Result<(), HostError> {
        self.until(what, || attempt().is_ok());
        Ok(())
    }

    fn status_on(&self, host: &Host) -> Option<Value> {
        api_of(host).get("/skein/v1/cluster").ok()
    }

    fn unexpected_output(message: String) -> HostError {
        panic!("{message}")
    }

    fn run_on(&self, host: &Host, argv: &[&str]) -> Result<String, HostError> {
        match host.run(argv)?.ok() {
            Ok(text) => Ok(text),
            Err(error) => panic!("{error}\n{}", log_tail(host)),
        }
    }

    /// Waits for a response, because tests restart and reset agents, whose old socket may still exist.
    fn wait_for_agent(&self, host: &Host) -> Result<(), HostError> {
        self.until("the agent answers", || {
            let response = api_of(host).get("/skein/v1/cluster");
            response.is_err_and(|error| error.to_string().contains("not a member of a cluster"))
        });
        Ok(())
    }
}

fn api_of(host: &Host) -> Api {
    Api::for_init(host.init_pid().unwrap())
}

/// The end of an agent's log.
fn log_tail(host: &Host) -> String {
    let text = std::fs::read_to_string(host.log_path()).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(30)..].join("\n")
}

/// A pod with one container that runs a shell line.
pub fn pod(name: &str, line: &str, restart_policy: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"restartPolicy": restart_policy, "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": "small:1", "command": ["sh", "-c", line]}]},
    })
}

/// A Deployment of small web servers that respond with "hello".
pub fn web_deployment(name: &str, replicas: u32) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": {
            "metadata": {"labels": {"app": name}},
            "spec": {"terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": "small:1",
                "command": ["sh", "-c", "echo ready; httpd -f -p 8080 -h /www"], "ports": [{"containerPort": 8080}]}]},
        }},
    })
}
