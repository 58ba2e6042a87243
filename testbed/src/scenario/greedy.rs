//! The greedy client: two service accounts with the role `view` that flood every node with lists and unread watches.
//!
//! It runs in the testbed's external network, and connects only to the nodes of this run. It works in rounds, each
//! with new connections, so that it finds nodes that have restarted or joined.

pub mod flood;
mod tally;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use scenario::play::Outcome;
use serde_json::{Value, json};

use super::session::{COMMAND_LIMIT, OnNodes, RunError, Session, text_at};
use crate::bench::api::client::{ALPN, Endpoint};
use crate::clock;
use crate::cluster::{API_PORT, NodeState};
use flood::Target;
use tally::{Counts, Round};

pub const NAMESPACE: &str = "testbed-greedy";
/// One user's lists would keep its watches from opening, and its unread watches would leave its lists no memory.
pub const LISTER: &str = "lister";
pub const WATCHER: &str = "watcher";
/// Longer than the longest run.
const TOKEN_LIFETIME: &str = "720h";
/// The ConfigMaps that it reads have about 50 kB each.
const MAP_COUNT: usize = 10;
const KEYS_PER_MAP: usize = 1000;
const ROUND_LENGTH: Duration = Duration::from_secs(10);

pub struct GreedyClient {
    tls: Arc<rustls::ClientConfig>,
    lister_token: String,
    watcher_token: String,
    rounds: Mutex<Vec<Round>>,
}

impl GreedyClient {
    /// Creates the accounts, and the objects that it reads.
    pub fn install(session: &Session) -> Result<GreedyClient, RunError> {
        session.note("preparing the greedy client".to_owned());
        session.skein(&["apply", "-f", "-"], manifests().as_bytes(), COMMAND_LIMIT)?;

        let create_token = |account| {
            let args = ["create", "token", account, "-n", NAMESPACE, "--duration", TOKEN_LIFETIME];
            session.skein(&args, b"", COMMAND_LIMIT).map(|token| token.trim().to_owned())
        };
        let lister_token = create_token(LISTER)?;
        let watcher_token = create_token(WATCHER)?;

        let root_map = session.wait("the cluster's root certificate", COMMAND_LIMIT, || {
            let args = ["get", "configmap", "kube-root-ca.crt", "-n", NAMESPACE];
            session.json(&session.api_node()?, &args).map(Ok)
        })?;
        let tls = tls_config(text_at(&root_map, "/data/ca.crt"))?;

        Ok(GreedyClient { tls: Arc::new(tls), lister_token, watcher_token, rounds: Mutex::default() })
    }

    /// Floods the nodes for `duration`, or until `stop` is set.
    pub fn run(&self, session: &Session, duration: Duration, stop: &AtomicBool) {
        let end = clock::now() + duration;

        while clock::now() < end && !stop.load(Ordering::Relaxed) {
            let round_end = end.min(clock::now() + ROUND_LENGTH);
            let is_over = || clock::now() >= round_end || stop.load(Ordering::Relaxed);

            match self.play_round(session, is_over) {
                Ok(round) => self.rounds.lock().push(round),
                Err(error) => {
                    session.note(format!("the greedy client has stopped: {error}"));
                    // The earlier rounds must not pass the check for the whole run.
                    self.rounds.lock().clear();
                    return;
                }
            }
        }
    }

    fn play_round(&self, session: &Session, is_over: impl Fn() -> bool + Send) -> io::Result<Round> {
        let at_ms = session.now_ms();
        let mut nodes = session.cluster.nodes();
        nodes.retain(|node| node.state == NodeState::Running);

        let endpoint = |address: Ipv4Addr, token: &str| Endpoint {
            address: SocketAddr::from((address, API_PORT)),
            tls: self.tls.clone(),
            authorization: Some(format!("Bearer {token}")),
        };
        let targets = nodes.iter().map(|node| Target {
            lister: endpoint(node.address, &self.lister_token),
            watcher: endpoint(node.address, &self.watcher_token),
        });
        let targets: Vec<Target> = targets.collect();
        let counts: Vec<Counts> =
            session.cluster.outside().within(move || flood::run(&targets, is_over))??;

        Ok(Round { at_ms, nodes: nodes.into_iter().map(|node| node.name).zip(counts).collect() })
    }

    /// Adds its check and its history.
    pub fn add_results(&self, outcome: &mut Outcome) {
        let rounds = self.rounds.lock();
        outcome.checks.push(tally::check(&rounds));
        outcome.histories["greedy_client"] = json!(*rounds);
    }
}

pub fn manifests() -> String {
    let metadata = |name: &str| json!({"name": name, "namespace": NAMESPACE});
    let mut objects = vec![json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})];

    for account in [LISTER, WATCHER] {
        objects.push(json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata(account)}));
        objects.push(json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": metadata(account),
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
            "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": NAMESPACE}],
        }));
    }

    let data: Value = (0..KEYS_PER_MAP).map(|number| (format!("key{number}"), json!("value"))).collect();
    for number in 0..MAP_COUNT {
        let metadata = metadata(&format!("map{number}"));
        objects.push(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}));
    }

    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

/// Trusts only the cluster's own authority.
pub fn tls_config(roots_pem: &str) -> io::Result<rustls::ClientConfig> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(roots_pem.as_bytes()) {
        roots.add(certificate.map_err(io::Error::other)?).map_err(io::Error::other)?;
    }

    let provider = portable::tls::provider();
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();

    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(config)
}
