//! The proxy's routing table. Objects that share no host cannot affect each other, so the table consists of
//! groups that are replaced independently. A request keeps the groups that it started with.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use api::ingress::proxies::TrustedProxies;
use rustls::sign::CertifiedKey;

use crate::backend_tls::BackendTls;
use crate::certificates;
use crate::entrance::{Entrance, Entrances};
use crate::forward::Pool;
use crate::hold::{Hold, State, Waitlist};
use crate::matching::RequestKey;
use crate::routes::{BackendId, ListenerCertificates, Route, Routes};
use crate::settings::Protocol;
use crate::target::HostKeys;
use crate::upstream::{Endpoint, EndpointKey, Endpoints};

pub struct Group {
    routes: Arc<Routes>,
    /// One pool for each backend of `routes`.
    pools: Vec<Pool>,
}

impl Group {
    /// `None` if the backend has no endpoint.
    pub fn ready_pool(&self, backend: BackendId) -> Option<&Pool> {
        self.pools.get(backend.0).filter(|pool| !pool.endpoints.is_empty())
    }

    /// Like [`Group::ready_pool`], but also a pool whose requests can wait for an endpoint.
    pub fn open_pool(&self, backend: BackendId) -> Option<&Pool> {
        self.pools.get(backend.0).filter(|pool| !pool.endpoints.is_empty() || pool.waitlist.is_some())
    }

    fn waitlists(&self) -> impl Iterator<Item = &Waitlist> {
        self.pools.iter().filter_map(|pool| pool.waitlist.as_deref())
    }
}

/// Requests with equal keys can use the same endpoints.
#[derive(PartialEq, Eq, Hash)]
struct WaitlistKey {
    backend: String,
    protocol: Protocol,
    tls: Option<BackendTls>,
}

#[derive(Default)]
pub struct Table {
    /// By the keys of [`HostKeys`].
    groups: HashMap<String, Arc<Group>>,
    /// The number of keys that are a Gateway's wildcard. Without any, a request need not look for them.
    deep_wildcards: usize,
    /// Groups share the connections to an endpoint, and a new group keeps them.
    endpoints: HashMap<EndpointKey, Weak<Endpoint>>,
    waitlists: HashMap<WaitlistKey, Weak<Waitlist>>,
    pub proxies: TrustedProxies,
    pub entrances: Entrances,
}

impl Table {
    pub fn update(&mut self, removed: &[Arc<Routes>], added: Vec<(Arc<Routes>, Vec<Endpoints>)>) {
        let added: Vec<Arc<Group>> =
            added.into_iter().map(|(routes, backends)| self.build_group(routes, backends).into()).collect();

        let mut old_groups = Vec::new();
        for host in removed.iter().flat_map(|routes| routes.hosts()) {
            let old_group = self.groups.remove(host);
            self.deep_wildcards -= usize::from(old_group.is_some() && HostKeys::is_deep_wildcard(host));
            old_groups.extend(old_group);
        }

        for group in added {
            for host in group.routes.hosts() {
                let old_group = self.groups.insert(host.clone(), group.clone());
                self.deep_wildcards += usize::from(old_group.is_none() && HostKeys::is_deep_wildcard(host));
                old_groups.extend(old_group);

                for waitlist in group.waitlists() {
                    waitlist.add_host();
                }
            }
        }

        for waitlist in old_groups.iter().flat_map(|group| group.waitlists()) {
            waitlist.remove_host();
        }
    }

    fn build_group(&mut self, routes: Arc<Routes>, backends: Vec<Endpoints>) -> Group {
        let old_group = routes.hosts().find_map(|host| self.groups.get(host)).cloned();

        let mut pools = Vec::with_capacity(backends.len());
        for (index, Endpoints { protocol, ready, lost, reach, hold }) in backends.into_iter().enumerate() {
            let tls = routes.backend_tls.get(&BackendId(index));
            let key_of = |address| EndpointKey { address, protocol, reach: reach.clone(), tls: tls.cloned() };
            for address in lost {
                if let Some(endpoint) = self.endpoints.get(&key_of(address)).and_then(Weak::upgrade) {
                    endpoint.is_lost.store(true, Relaxed);
                }
            }

            // The round robin continues where the replaced pool left off.
            let old_pool = old_group.as_ref().and_then(|old_group| old_group.pools.get(index));
            let next_index = old_pool.map_or(0, |pool| pool.next_index.load(Relaxed));
            let endpoints = ready.into_iter().map(|address| self.endpoint(key_of(address))).collect();
            let mut pool = Pool { protocol, endpoints, next_index: next_index.into(), waitlist: None };

            pool.waitlist = hold.map(|hold| self.update_waitlist(hold, &pool, tls));
            pools.push(pool);
        }

        Group { pools, routes }
    }

    /// Passes the pool's endpoints to the requests that wait for its backend.
    fn update_waitlist(&mut self, hold: Hold, pool: &Pool, tls: Option<&BackendTls>) -> Arc<Waitlist> {
        let Hold { backend, limit, phase } = hold;
        let protocol = pool.protocol;
        let pool = Pool { protocol, endpoints: pool.endpoints.clone(), next_index: 0.into(), waitlist: None };
        let state = State { pool: pool.into(), limit, phase };

        let weak_waitlist =
            self.waitlists.entry(WaitlistKey { backend, protocol, tls: tls.cloned() }).or_default();
        if let Some(waitlist) = weak_waitlist.upgrade() {
            waitlist.update(state);
            return waitlist;
        }

        let waitlist = Arc::new(Waitlist::new(state));
        *weak_waitlist = Arc::downgrade(&waitlist);
        waitlist
    }

    fn endpoint(&mut self, key: EndpointKey) -> Arc<Endpoint> {
        let weak_endpoint = self.endpoints.entry(key.clone()).or_default();
        if let Some(endpoint) = weak_endpoint.upgrade()
            && !endpoint.is_lost.load(Relaxed)
        {
            return endpoint;
        }

        let endpoint = Arc::new(Endpoint::new(key));
        *weak_endpoint = Arc::downgrade(&endpoint);
        endpoint
    }

    /// Forgets the waitlists and endpoints that nothing uses, and returns the other endpoints.
    pub fn live_endpoints(&mut self) -> Vec<Arc<Endpoint>> {
        self.waitlists.retain(|_, waitlist| waitlist.strong_count() > 0);
        self.endpoints.retain(|_, endpoint| endpoint.strong_count() > 0);
        self.endpoints.values().filter_map(Weak::upgrade).collect()
    }

    pub fn select<'a>(&self, host: &'a str) -> HostGroups<'a> {
        let keys = HostKeys(host);
        let entry = |key: &'a str| Some((key, self.groups.get(key)?.clone()));

        let mut deep_wildcards = Vec::new();
        if self.deep_wildcards > 0 {
            for key in keys.deep_wildcards() {
                deep_wildcards.extend(self.groups.get(&key).cloned().map(|group| (key, group)));
            }
        }

        HostGroups {
            nearest: [keys.exact().and_then(entry), keys.wildcard().and_then(entry)],
            deep_wildcards,
            all_hosts: entry(HostKeys::ALL),
            skipped: 0,
        }
    }
}

/// The groups that may serve a host, each with its key. Most requests need no allocation for them.
pub struct HostGroups<'a> {
    /// For the host's name, and for an Ingress's wildcard.
    nearest: [Option<(&'a str, Arc<Group>)>; 2],
    deep_wildcards: Vec<(String, Arc<Group>)>,
    all_hosts: Option<(&'a str, Arc<Group>)>,
    /// How many of the most specific are left out.
    skipped: usize,
}

/// The route for a request.
pub struct Found<'a> {
    pub route: &'a Route,
    pub group: &'a Group,
    /// The key under which the route is listed.
    pub host_key: &'a str,
}

impl HostGroups<'_> {
    /// The most specific comes first.
    fn groups(&self) -> impl Iterator<Item = (&str, &Group)> {
        let nearest = self.nearest.iter().flatten().map(|(key, group)| (*key, &**group));
        let deep_wildcards = self.deep_wildcards.iter().map(|(key, group)| (key.as_str(), &**group));
        let all_hosts = self.all_hosts.iter().map(|(key, group)| (*key, &**group));

        nearest.chain(deep_wildcards).chain(all_hosts).skip(self.skipped)
    }

    /// Leaves out the groups that are more specific than this key. If the key is gone, none remains.
    pub fn start_at(&mut self, host_key: &str) {
        let start = self.groups().position(|(key, _)| key == host_key);
        self.skipped = start.unwrap_or(usize::MAX);
    }

    pub fn find(&self, request: &RequestKey<'_>) -> Option<Found<'_>> {
        let matching_route = self.groups().find_map(|(host_key, group)| {
            Some(Found { route: group.routes.route_for(host_key, request)?, group, host_key })
        });

        matching_route.or_else(|| {
            self.groups().find_map(|(host_key, group)| {
                Some(Found { route: group.routes.default_for(host_key, request)?, group, host_key })
            })
        })
    }

    /// Whether an Ingress lists the host under `tls`.
    pub fn has_tls(&self) -> bool {
        self.groups()
            .any(|(key, group)| !key.is_empty() && group.routes.ingress_certificates.contains_key(key))
    }

    /// The most specific HTTPS listener for the host, with its key.
    pub fn tls_listener(&self, entrance: &Entrance, port: u16) -> Option<(&str, &ListenerCertificates)> {
        self.groups().find_map(|(key, group)| Some((key, group.routes.tls_listener(key, entrance, port)?)))
    }

    pub fn certificate(&self, entrance: &Entrance, port: u16, host: &str) -> Option<Arc<CertifiedKey>> {
        let certificate =
            self.groups().find_map(|(key, group)| group.routes.certificate_for(key, entrance, port, host));
        certificate.or_else(|| certificates::FALLBACK.clone())
    }
}
