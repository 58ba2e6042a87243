//! Probes: single attempts from outside or inside the cluster, and a prober that repeats them at a fixed rate,
//! each on a new connection, so that a slow attempt does not delay the next.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::clock;
use crate::cluster::{Cluster, NodeState};
use crate::process::Output;
use crate::report::Sample;
use crate::session::Session;

/// A host name that stands for each node in turn, like a load balancer with health checks.
pub const ANY_NODE: &str = "any-node";
const MAX_RESPONSE_BYTES: usize = 8 << 20;
const MAX_SAMPLE_CHARACTERS: usize = 160;
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_IN_FLIGHT: usize = 64;

#[derive(Debug, Clone)]
pub struct Probe {
    pub name: String,
    pub request: Request,
    pub from: Origin,
    /// Text that the response must contain.
    pub expect: Option<String>,
    pub every: Duration,
    pub timeout: Duration,
}

#[derive(Debug, Clone)]
pub enum Request {
    Http { host: String, port: u16, path: String, header: String },
    Tcp { host: String, port: u16 },
    Dns { name: String },
    Command { line: String, directory: PathBuf },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Outside,
    /// A pod on the default network, on each node in turn.
    Cluster,
}

impl Request {
    pub fn host(&self) -> Option<&str> {
        match self {
            Request::Http { host, .. } | Request::Tcp { host, .. } => Some(host),
            Request::Dns { .. } | Request::Command { .. } => None,
        }
    }
}

impl Probe {
    /// A GET from outside, ten times a second.
    pub fn http(name: &str, host: &str, port: u16, path: &str, timeout: Duration) -> Probe {
        let request = Request::Http { host: host.into(), port, path: path.into(), header: host.into() };
        let every = Duration::from_millis(100);
        Probe { name: name.into(), request, from: Origin::Outside, expect: None, every, timeout }
    }

    fn needs_node(&self) -> bool {
        self.from == Origin::Cluster || self.request.host() == Some(ANY_NODE)
    }

    /// One attempt, through `node` if the probe needs one. Returns the response.
    pub fn attempt(&self, session: &Session, node: &str) -> Result<String, String> {
        let host =
            self.request.host().map(|host| if host == ANY_NODE { node } else { host }).unwrap_or_default();
        let named_node = session.cluster.nodes().into_iter().find(|node| node.name == host);
        let host = named_node.map_or(host.to_owned(), |node| node.address.to_string());
        let response = match self.from {
            Origin::Outside => {
                self.attempt_outside(&session.cluster, &host).map_err(|error| match error.kind() {
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => self.timeout_message(),
                    _ => error.to_string(),
                })
            }
            Origin::Cluster => self.attempt_inside(&session.cluster, node, &host),
        }?;

        match &self.expect {
            Some(expected) if !response.contains(expected) => {
                Err(format!("'{expected}' is not in the response: {response}"))
            }
            _ => Ok(response),
        }
    }

    fn timeout_message(&self) -> String {
        format!("no response within {:?}", self.timeout)
    }

    fn attempt_outside(&self, cluster: &dyn Cluster, host: &str) -> io::Result<String> {
        let deadline = clock::now() + self.timeout;
        let connect = |port: u16| {
            // Nodes have IPv4 addresses, so a name's IPv4 address comes first.
            let address = (host, port).to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
            cluster.connect(address.ok_or(io::ErrorKind::AddrNotAvailable)?, time_until(deadline)?)
        };

        match &self.request {
            Request::Http { port, path, header, .. } => http_get(connect(*port)?, header, path, deadline),
            Request::Tcp { port, .. } => connect(*port).map(|_| String::new()),
            Request::Dns { .. } => Err(io::Error::other("cluster DNS is not reachable from outside")),
            Request::Command { line, directory } => {
                let seconds = self.timeout.as_secs_f64().to_string();
                let directory = directory.to_string_lossy();
                let argv = ["env", "-C", &directory, "timeout", "-s", "KILL", &seconds, "sh", "-c", line];
                self.response_of(cluster.run_outside(&argv)?).map_err(io::Error::other)
            }
        }
    }

    fn attempt_inside(&self, cluster: &dyn Cluster, node: &str, host: &str) -> Result<String, String> {
        let run = |argv: &[&str]| cluster.run_inside(node, argv, self.timeout);
        let output = match &self.request {
            Request::Http { port, path, header, .. } => run(&[
                "wget",
                "-qO-",
                "--header",
                &format!("Host: {header}"),
                &format!("http://{host}:{port}{path}"),
            ]),
            Request::Tcp { port, .. } => run(&["nc", host, &port.to_string(), "-e", "true"]),
            Request::Dns { name } => run(&["sh", "-c", LOOKUP_SCRIPT, name, cluster.namespace()]),
            Request::Command { line, .. } => run(&["sh", "-c", line]),
        };

        self.response_of(output.map_err(|error| error.to_string())?)
    }

    fn response_of(&self, output: Output) -> Result<String, String> {
        match output {
            output if output.success() => Ok(output.stdout.trim().to_owned()),
            output if output.took >= self.timeout => Err(self.timeout_message()),
            output => Err(format!("{}: {}", output.end, (output.stderr + &output.stdout).trim())),
        }
    }
}

/// Prints the addresses of the name `$0`, trying the search domains of a pod in the namespace `$1`.
const LOOKUP_SCRIPT: &str = "for domain in '' .$1.svc.cluster.local .svc.cluster.local; do \
    case $0$domain in *.cluster.local | *.) ;; *) continue ;; esac; \
    nslookup -type=a \"$0$domain\" | sed -n '/^Name:/,$s/^Address: *//p' | grep . && exit; done; echo no address >&2; exit 1";

fn time_until(deadline: Instant) -> io::Result<Duration> {
    let remaining = deadline.checked_duration_since(clock::now()).filter(|remaining| !remaining.is_zero());
    Ok(remaining.ok_or(io::ErrorKind::TimedOut)?)
}

/// The body of a response with a status below 400. HTTP/1.0 keeps the body free of chunk markers.
fn http_get(mut stream: TcpStream, host: &str, path: &str, deadline: Instant) -> io::Result<String> {
    stream.set_write_timeout(Some(time_until(deadline)?))?;
    stream
        .write_all(format!("GET {path} HTTP/1.0\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes())?;

    let mut response = Vec::new();
    let mut buffer = [0; 4096];
    while response.len() < MAX_RESPONSE_BYTES {
        stream.set_read_timeout(Some(time_until(deadline)?))?;
        match stream.read(&mut buffer)? {
            0 => break,
            length => response.extend_from_slice(&buffer[..length]),
        }
    }

    let response = String::from_utf8_lossy(&response);
    let incomplete_error = || io::Error::other("the connection closed without a response");
    let (head, body) = response
        .split_once("\r\n\r\n")
        .or_else(|| response.split_once("\n\n"))
        .ok_or_else(incomplete_error)?;
    let status = head.lines().next().unwrap_or_default();

    match status.split(' ').nth(1).and_then(|code| code.parse::<u16>().ok()) {
        Some(200..400) => Ok(body.trim().to_owned()),
        _ => Err(io::Error::other(status.to_owned())),
    }
}

/// Repeats a probe and keeps its samples.
pub struct Prober {
    pub probe: Probe,
    /// A node that is never chosen.
    avoided_node: Option<String>,
    samples: Mutex<Vec<Sample>>,
    /// The nodes that have served this probe since they last booted or joined.
    in_service: Mutex<BTreeSet<String>>,
    in_flight: AtomicUsize,
    last_sent_ms: Mutex<Option<u64>>,
}

impl Prober {
    pub fn new(probe: Probe, avoided: Option<String>) -> Prober {
        Prober {
            probe,
            avoided_node: avoided,
            samples: Mutex::default(),
            in_service: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            last_sent_ms: Mutex::default(),
        }
    }

    pub fn samples(&self) -> Vec<Sample> {
        self.samples.lock().clone()
    }

    /// The error of the newest finished attempt, if it failed.
    pub fn current_error(&self) -> Option<String> {
        let samples = self.samples.lock();
        let newest = samples.iter().rev().take(MAX_IN_FLIGHT).max_by_key(|sample| sample.at_ms);
        newest.and_then(|sample| sample.result.clone().err())
    }

    /// An error among the samples from `seen` on, which is then moved past them.
    pub fn next_failure(&self, seen: &mut usize) -> Option<String> {
        let samples = self.samples.lock();
        let start = std::mem::replace(seen, samples.len());
        samples[start..].iter().find_map(|sample| sample.result.clone().err())
    }

    /// Waits until no attempt is in progress and the next is still some time off. Any load balancer loses a
    /// request that a dying node has already accepted.
    pub fn wait_for_gap(&self, session: &Session) {
        clock::poll(Duration::from_secs(2), Duration::from_millis(1), || {
            let half_interval_ms = self.probe.every.as_millis() as u64 / 2;
            let is_early =
                self.last_sent_ms.lock().is_some_and(|sent_ms| session.now_ms() < sent_ms + half_interval_ms);
            (is_early && self.in_flight.load(Ordering::Acquire) == 0).then_some(())
        });
    }

    /// Succeeds if the probe does, through every node that it can use.
    pub fn check(&self, session: &Session) -> Result<(), String> {
        let mut nodes = self.usable_nodes(session);
        if !self.probe.needs_node() {
            nodes.truncate(1);
        }

        for node in nodes {
            self.probe
                .attempt(session, &node)
                .map_err(|error| format!("probe {}: {error}", self.probe.name))?;
            self.in_service.lock().insert(node);
        }

        Ok(())
    }

    /// Probes until `stop` is set.
    pub fn run(&self, session: &Session, stop: &AtomicBool) {
        clock::threads(|scope| {
            let mut next_attempt = clock::now();
            for turn in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                if self.in_flight.load(Ordering::Acquire) < MAX_IN_FLIGHT {
                    self.in_flight.fetch_add(1, Ordering::AcqRel);
                    *self.last_sent_ms.lock() = Some(session.now_ms());
                    scope.spawn(move || {
                        let sample = self.sample(session, turn);
                        self.samples.lock().extend(sample);
                        self.in_flight.fetch_sub(1, Ordering::AcqRel);
                    });
                }

                next_attempt = (next_attempt + self.probe.every).max(clock::now());
                while clock::now() < next_attempt && !stop.load(Ordering::Relaxed) {
                    // A reboot can be over before the next attempt.
                    self.usable_nodes(session);
                    std::thread::sleep(
                        next_attempt.saturating_duration_since(clock::now()).min(NODE_POLL_INTERVAL),
                    );
                }
            }
        });
    }

    /// The nodes that are up. The others are no longer in service.
    fn usable_nodes(&self, session: &Session) -> Vec<String> {
        let mut nodes = session.nodes_in(&[NodeState::Running, NodeState::AgentStopped]);
        nodes.retain(|node| Some(node) != self.avoided_node.as_ref());
        nodes.retain(|node| self.probe.from == Origin::Outside || session.cluster.can_run_inside(node));
        self.in_service.lock().retain(|node| nodes.contains(node));
        nodes
    }

    /// None if the chosen node went down or is still starting while others serve: that is no outage.
    fn sample(&self, session: &Session, turn: usize) -> Option<Sample> {
        let at_ms = session.now_ms();
        let nodes = self.usable_nodes(session);
        let node = if self.probe.needs_node() { nodes.get(turn % nodes.len().max(1)).cloned() } else { None };
        let was_in_service = node.as_ref().is_some_and(|node| self.in_service.lock().contains(node));

        let result = match &node {
            None if self.probe.needs_node() => Err("no node is up".to_owned()),
            _ => self.probe.attempt(session, node.as_deref().unwrap_or_default()),
        };
        let took_ms = session.now_ms() - at_ms;

        if let Some(node) = &node {
            let is_up = self.usable_nodes(session).contains(node);
            let mut in_service = self.in_service.lock();
            if result.is_ok() && is_up {
                in_service.insert(node.clone());
            } else if result.is_err()
                && !(was_in_service && in_service.contains(node))
                && !in_service.is_empty()
            {
                return None;
            }
        }

        let shorten = |text: String| text.chars().take(MAX_SAMPLE_CHARACTERS).collect::<String>();
        let via = node.as_ref().map(|node| format!("through {node}: ")).unwrap_or_default();
        Some(Sample {
            at_ms,
            took_ms,
            node,
            result: result.map(shorten).map_err(|error| shorten(via + &error)),
        })
    }
}
