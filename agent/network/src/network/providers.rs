//! On the leader, drives [`control::floating_addresses`] for each pool of the mode `provider`: performs its calls, and
//! writes the pool's status.

pub(crate) mod protocol;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::identity::pki;
use agent_cluster::store::object_cache::ObjectCache;
use agent_cluster::store::subscriptions::Stopped;
use agent_cluster::store::{self, TransactionBuilder};
use agent_objects::objects::Objects;
use api::balancer::provider::{CA_KEY, Fault, Provider, SERVER_ID, TOKEN_KEY};
use api::network::SETTINGS_NAMESPACE;
use api::typed::{AddressPool, Node, Secret, Service};
use api::{Object, balancer, keys};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use control::floating_addresses::{self, Assigner, Call, Failure, Placement, Reply};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use http_client::{BufferedClient, Proxies};
use raft_store::{Epoch, Revision, View};
use tracing::{debug, info, warn};

use protocol::Session;

const WRITE_RETRY_MS: u64 = 1_000;
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Runs on the leader until the store stops.
pub async fn lead(objects: &Objects, epoch: Epoch) {
    let mut pools = objects.store.subscribe().kinds(&[AddressPool::KIND]);

    while pools.wait_for(|view| !provider_pools(view).is_empty()).await.is_ok() {
        if Driver::new(objects, epoch).run().await.is_err() {
            return;
        }
    }
}

fn provider_pools(view: &View) -> Vec<(Arc<Object>, Provider)> {
    let pools = store::list_shared(view, AddressPool::KIND, None).into_iter();
    pools.filter_map(|pool| Provider::of(&pool).map(|provider| (pool, provider))).collect()
}

fn secret_key(provider: &Provider) -> String {
    keys::object(Secret::KIND, SETTINGS_NAMESPACE, &provider.secret_name)
}

/// Everything on which an assigner's findings depend.
#[derive(PartialEq)]
struct Settings {
    spec: serde_json::Value,
    secret_revision: Option<Revision>,
}

struct PoolState {
    settings: Settings,
    /// Tells the outcomes of a replaced assigner's calls from its successor's.
    generation: u64,
    assigner: Assigner,
}

struct Outcome {
    generation: u64,
    call: Call,
    result: Result<Reply, Failure>,
}

struct Driver<'a> {
    objects: &'a Objects,
    epoch: Epoch,
    holders: ObjectCache<(Ipv4Addr, String)>,
    /// The names and server IDs of the nodes that may hold addresses.
    servers: ObjectCache<(String, String)>,
    /// By UID.
    pools: BTreeMap<String, PoolState>,
    last_generation: u64,
    calls: FuturesUnordered<BoxFuture<'a, Outcome>>,
}

impl<'a> Driver<'a> {
    fn new(objects: &'a Objects, epoch: Epoch) -> Driver<'a> {
        let holders = ObjectCache::of(Service::KIND, |service| {
            balancer::assigned_address(service).map(|(address, holder)| (address, holder.to_string()))
        });
        let servers = ObjectCache::of(Node::KIND, |node| {
            if !balancer::may_hold_addresses(node) {
                return None;
            }

            let id = node.annotation(SERVER_ID)?;
            Some((node.name().to_string(), id.to_string()))
        });

        let calls = FuturesUnordered::new();
        Driver { objects, epoch, holders, servers, pools: BTreeMap::new(), last_generation: 0, calls }
    }

    /// Returns once no such pool is left.
    async fn run(mut self) -> Result<(), Stopped> {
        let mut changes =
            self.objects.store.subscribe().kinds(&[AddressPool::KIND, Service::KIND, Node::KIND]);

        loop {
            let view = changes.view();
            let pools = provider_pools(&view);
            if pools.is_empty() {
                return Ok(());
            }

            changes.set_keys(pools.iter().map(|(_, provider)| secret_key(provider)));
            self.holders.advance_to(&view, |_, _, _| {});
            self.servers.advance_to(&view, |_, _, _| {});
            self.pools.retain(|uid, _| pools.iter().any(|(pool, _)| pool.uid() == uid));

            let mut due_ms = u64::MAX;
            for (pool, provider) in &pools {
                due_ms = due_ms.min(self.step(&view, pool, provider).await);
            }
            drop(view);

            let pause = Duration::from_millis(due_ms.saturating_sub(clock::millis())).min(MAX_PAUSE);
            tokio::select! {
                changed = changes.changed() => changed?,
                Some(outcome) = self.calls.next() => self.record(outcome),
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    fn record(&mut self, Outcome { generation, call, result }: Outcome) {
        if let Some(state) = self.pools.values_mut().find(|state| state.generation == generation) {
            state.assigner.record(clock::millis(), &call, result);
        }
    }

    /// Starts a pool's calls, and writes its status. Returns when the next step is due.
    async fn step(&mut self, view: &View, pool: &Object, provider: &Provider) -> u64 {
        let settings = Settings {
            spec: AddressPool::of(pool).spec().json().clone(),
            secret_revision: view.get(secret_key(provider).as_bytes()).map(|entry| entry.mod_revision()),
        };
        let current = self.pools.remove(pool.uid()).filter(|state| state.settings == settings);
        let mut state = current.unwrap_or_else(|| {
            self.last_generation += 1;
            PoolState { settings, generation: self.last_generation, assigner: Assigner::new(clock::millis()) }
        });

        let holders = self.holders.values().filter(|(address, _)| balancer::contains(pool, *address));
        let servers = self.servers.values();
        let placement = Placement {
            holders: holders.map(|(address, holder)| (*address, holder.as_str())).collect(),
            servers: servers
                .filter_map(|(node, id)| Some((node.as_str(), provider.provider_type.server_id(id)?)))
                .collect(),
        };

        let plan = state.assigner.plan(clock::millis(), &placement.wanted());
        for call in plan.calls {
            self.calls
                .push(perform(self.objects, self.epoch, provider.clone(), state.generation, call).boxed());
        }

        let key = keys::object(AddressPool::KIND, "", pool.name());
        let entry = view.get(key.as_bytes());
        let update = entry.and_then(store::read_unversioned).and_then(|stored| {
            let updated =
                floating_addresses::with_status(&stored, &state.assigner, &placement, clock::agreed());
            (updated != stored)
                .then(|| TransactionBuilder::new().expect_unchanged(&key, entry).put(&key, updated.to_vec()))
        });
        self.pools.insert(pool.uid().into(), state);

        let due_ms = plan.wake_ms.unwrap_or(u64::MAX);
        if let Some(update) = update
            && let Err(error) = self.objects.store.transact(update.build(), Some(self.epoch)).await
        {
            debug!(%error, pool = pool.name(), "cannot write the status of an address pool");
            return due_ms.min(clock::millis() + WRITE_RETRY_MS);
        }

        due_ms
    }
}

async fn perform(
    objects: &Objects,
    epoch: Epoch,
    provider: Provider,
    generation: u64,
    call: Call,
) -> Outcome {
    let started_ms = clock::millis();
    let attempt = async {
        let session = open_session(objects, &provider).await?;
        if let Call::Assign { .. } = call {
            confirm_leadership(objects, epoch).await?;
        }
        session.perform(&call).await
    };
    let result = attempt.await;

    let duration_ms = clock::millis() - started_ms;
    match (&call, &result) {
        (_, Err(failure)) => warn!(?call, error = failure.message, duration_ms, "call to a provider failed"),
        (Call::List, Ok(_)) => debug!(duration_ms, "listed the floating addresses"),
        (_, Ok(reply)) => info!(?call, ?reply, duration_ms, "moving a floating address"),
    }

    Outcome { generation, call, result }
}

/// A leader that was paused or cut off would otherwise take an address from its successor's choice.
async fn confirm_leadership(objects: &Objects, epoch: Epoch) -> Result<(), Failure> {
    let has_quorum = objects.store.linearizable_view().await.is_some();
    if has_quorum && objects.store.leadership().borrow().epoch == Some(epoch) {
        return Ok(());
    }

    Err(Failure::new(Fault::AssignmentFailed, "No quorum has confirmed the leader"))
}

async fn open_session<'a>(objects: &Objects, provider: &'a Provider) -> Result<Session<'a>, Failure> {
    let unusable = |why: &str| {
        Failure::new(
            Fault::SecretUnusable,
            format!("The Secret {SETTINGS_NAMESPACE}/{} {why}", provider.secret_name),
        )
    };

    let cipher = objects.cipher(Secret::KIND).await;
    let secret = {
        let view = objects.store.view();
        let entry = view.get(secret_key(provider).as_bytes()).ok_or_else(|| unusable("does not exist"))?;
        cipher.and_then(|cipher| cipher.read(entry)).map_err(|_| unusable("cannot be decrypted"))?
    };
    let text_of = |key| String::from_utf8(STANDARD.decode(Secret::of(&secret).data().get(key)?).ok()?).ok();

    let authorization = text_of(TOKEN_KEY).and_then(|token| protocol::authorization(&token));
    let authorization =
        authorization.ok_or_else(|| unusable("needs the key token, with one line of text"))?;

    let authorities = text_of(CA_KEY).map(|pem| pki::certificates_der(&pem));
    if authorities.as_ref().is_some_and(Vec::is_empty) {
        return Err(unusable("has no PEM certificate in its key ca.crt"));
    }

    let proxies = Proxies::from_environment();
    let proxies = proxies.map_err(|error| Failure::new(Fault::ProviderUnavailable, error.to_string()))?;
    let http = BufferedClient::trusting(proxies, authorities.unwrap_or_default()).await;

    Ok(Session { provider, authorization, http })
}
