//! The one list of problems, and the diagnosis of single objects. It runs the `diagnosis` core on this node's state,
//! for the API, notifications, `doctor` and the metrics.
//!
//! The core does no I/O. A first pass therefore notes what it wants from other nodes, and if there is anything, a
//! second pass runs once they have answered. Nothing is written to the store.

mod certificates;
mod facts;
pub mod listeners;
pub mod proxies;
mod source;

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_members::members::lifecycle::Lifecycle;
use agent_objects::access::Caller;
use agent_objects::objects::sealed::Cipher;
use agent_objects::objects::{Objects, no_leader};
use api::errors::ApiError;
use api::skein_v1::{DeliveryFailure, Problems};
use api::typed::Secret;
use diagnosis::Source;
use jiff::Timestamp;
use raft_store::View;
use runtime::Runtime;
use tokio::sync::Semaphore;

pub use facts::quorum_advice;
use listeners::Listeners;
use proxies::Proxies;
use source::StoreSource;

/// A node that is down must not delay its own diagnosis for long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long lists share the answers of other nodes.
const CACHE_LIFETIME_MS: u64 = 10_000;

/// Limits the cores that diagnoses can take from the API and the controllers.
static CALLER_SLOTS: Semaphore = Semaphore::const_new(2);

/// Whom a diagnosis is for.
#[derive(Clone)]
pub enum Audience {
    Caller(Arc<Caller>),
    /// The notifications, which cover every object, and which no client may delay.
    Receivers,
    /// The metrics, which cover every object too.
    Scraper,
}

/// Whether what other nodes have answered lately may be used again. Consoles poll the lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reuse {
    Recent,
    Nothing,
}

pub struct Inspection<T> {
    pub result: T,
    /// No quorum has confirmed the state.
    pub is_stale: bool,
    /// How long the core has run.
    pub cost: Duration,
}

/// What a pass has wanted and not had.
#[derive(Default)]
struct Questions {
    listeners: listeners::Wanted,
    proxies: bool,
    cipher: bool,
}

/// The inputs of a pass.
#[derive(Clone)]
struct Inputs {
    inspector: Arc<Inspector>,
    audience: Audience,
    view: View,
    /// `None` if a quorum has confirmed the view.
    unreachable_nodes: Option<Vec<String>>,
    listeners: Listeners,
    proxies: Option<Arc<Proxies>>,
    cipher: Option<Arc<Cipher>>,
}

pub struct Inspector {
    pub objects: Objects,
    pub runtime: Arc<Runtime>,
    pub lifecycle: Lifecycle,
    /// Supplied by the notifications, which depend on this module.
    pub failing_receivers: fn(&View) -> Vec<(String, DeliveryFailure)>,
}

impl Inspector {
    fn cluster(&self) -> &Cluster {
        &self.objects.keys.cluster
    }

    /// The problems of one namespace, or of the whole cluster.
    pub async fn problems(
        self: &Arc<Self>,
        audience: Audience,
        namespace: Option<&str>,
    ) -> Result<Problems, ApiError> {
        let namespace = namespace.map(String::from);
        let core = move |source: &dyn Source, now| diagnosis::problems(source, now, namespace.as_deref());

        Ok(self.run(audience, Reuse::Recent, core).await?.result)
    }

    /// Runs a function of the core.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        audience: Audience,
        reuse: Reuse,
        core: impl Fn(&dyn Source, Timestamp) -> T + Clone + Send + 'static,
    ) -> Result<Inspection<T>, ApiError> {
        let mut inputs = self.inputs(audience, reuse).await?;

        let (first, questions) = pass(inputs.clone(), core.clone()).await?;
        if questions.listeners.is_empty() && !questions.proxies && !questions.cipher {
            return Ok(first);
        }

        self.answer(questions, &mut inputs).await;
        let (second, _) = pass(inputs, core).await?;
        Ok(Inspection { cost: first.cost + second.cost, ..second })
    }

    async fn inputs(self: &Arc<Self>, audience: Audience, reuse: Reuse) -> Result<Inputs, ApiError> {
        let cluster = self.cluster();
        let store = &cluster.store;

        // An election is worth waiting for.
        let may_have_quorum = store.leader().is_some() || facts::reaches_majority(cluster);
        let current = if may_have_quorum { store.linearizable_view().await } else { None };
        let unreachable_nodes = current.is_none().then(|| facts::suspected_nodes(cluster));

        Ok(Inputs {
            inspector: self.clone(),
            audience,
            view: current.or_else(|| store.try_local_view()).ok_or_else(no_leader)?,
            unreachable_nodes,
            listeners: if reuse == Reuse::Recent { listeners::recent() } else { Listeners::new() },
            proxies: if reuse == Reuse::Recent { proxies::recent() } else { None },
            cipher: None,
        })
    }

    async fn answer(&self, questions: Questions, inputs: &mut Inputs) {
        let cluster = self.cluster();
        let view = &inputs.view;

        let proxies =
            async { if questions.proxies { Some(proxies::fetch(cluster, view).await) } else { None } };
        // Without the keys, everything but the certificates is still checked.
        let cipher = async { if questions.cipher { self.cipher().await } else { None } };
        let listeners = listeners::fetch(cluster, &self.runtime, view, questions.listeners);
        let (listeners, proxies, cipher) = tokio::join!(listeners, proxies, cipher);

        inputs.listeners.extend(listeners);
        inputs.proxies = proxies.or(inputs.proxies.take());
        inputs.cipher = cipher;
    }

    async fn cipher(&self) -> Option<Arc<Cipher>> {
        let cipher = tokio::time::timeout(REQUEST_TIMEOUT, self.objects.cipher(Secret::KIND)).await;
        cipher.ok()?.ok().map(Arc::new)
    }
}

async fn pass<T: Send + 'static>(
    inputs: Inputs,
    core: impl FnOnce(&dyn Source, Timestamp) -> T + Send + 'static,
) -> Result<(Inspection<T>, Questions), ApiError> {
    let permit = match inputs.audience {
        Audience::Caller(_) | Audience::Scraper => CALLER_SLOTS.acquire().await.ok(),
        Audience::Receivers => None,
    };

    let work = clock::blocking(move || {
        let _permit = permit;
        let started_ms = clock::millis();
        let source = StoreSource::new(&inputs);
        let result = core(&source, clock::agreed());

        let cost = Duration::from_millis(clock::millis().saturating_sub(started_ms));
        (Inspection { result, is_stale: inputs.unreachable_nodes.is_some(), cost }, source.into_questions())
    });
    work.await.map_err(|error| ApiError::Internal(format!("the diagnosis failed: {error}")))
}
