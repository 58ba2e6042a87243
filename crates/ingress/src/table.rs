//! The proxy's routing table. Ingresses that share no host cannot affect each other, so the table consists of
//! groups that are replaced independently. A request keeps the groups that it started with.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use api::ingress::proxies::TrustedProxies;
use rustls::sign::CertifiedKey;

use crate::certificates;
use crate::forward::Pool;
use crate::routes::{Route, Routes};
use crate::settings::Protocol;
use crate::target::host_keys;
use crate::upstream::{Address, Endpoint, Endpoints};

pub struct Group {
    routes: Arc<Routes>,
    /// One pool for each backend of `routes`.
    pub pools: Vec<Pool>,
}

#[derive(Default)]
pub struct Table {
    /// By the keys of [`host_keys`].
    groups: HashMap<String, Arc<Group>>,
    /// Groups share the connections to an endpoint, and a new group keeps them.
    endpoints: HashMap<(Address, Protocol), Weak<Endpoint>>,
    pub proxies: TrustedProxies,
}

impl Table {
    pub fn update(&mut self, removed: &[Arc<Routes>], added: Vec<(Arc<Routes>, Vec<Endpoints>)>) {
        let added: Vec<Arc<Group>> =
            added.into_iter().map(|(routes, backends)| self.build_group(routes, backends).into()).collect();

        for host in removed.iter().flat_map(|routes| routes.hosts()) {
            self.groups.remove(host);
        }

        for group in added {
            self.groups.extend(group.routes.hosts().map(|host| (host.clone(), group.clone())));
        }
    }

    fn build_group(&mut self, routes: Arc<Routes>, backends: Vec<Endpoints>) -> Group {
        let old_group = routes.hosts().find_map(|host| self.groups.get(host)).cloned();

        let mut pools = Vec::with_capacity(backends.len());
        for (index, Endpoints { protocol, ready, lost }) in backends.into_iter().enumerate() {
            for address in lost {
                if let Some(endpoint) = self.endpoints.get(&(address, protocol)).and_then(Weak::upgrade) {
                    endpoint.is_lost.store(true, Relaxed);
                }
            }

            // The round robin continues where the replaced pool left off.
            let old_pool = old_group.as_ref().and_then(|old_group| old_group.pools.get(index));
            let next_index = old_pool.map_or(0, |pool| pool.next_index.load(Relaxed));
            let endpoints = ready.into_iter().map(|address| self.endpoint(address, protocol)).collect();
            pools.push(Pool { endpoints, next_index: next_index.into() });
        }

        Group { pools, routes }
    }

    fn endpoint(&mut self, address: Address, protocol: Protocol) -> Arc<Endpoint> {
        let weak_endpoint = self.endpoints.entry((address.clone(), protocol)).or_default();
        if let Some(endpoint) = weak_endpoint.upgrade()
            && !endpoint.is_lost.load(Relaxed)
        {
            return endpoint;
        }

        let endpoint = Arc::new(Endpoint::new(address, protocol));
        *weak_endpoint = Arc::downgrade(&endpoint);
        endpoint
    }

    /// Forgets the endpoints that nothing uses, and returns the others.
    pub fn live_endpoints(&mut self) -> Vec<Arc<Endpoint>> {
        self.endpoints.retain(|_, endpoint| endpoint.strong_count() > 0);
        self.endpoints.values().filter_map(Weak::upgrade).collect()
    }

    pub fn select<'a>(&self, host: &'a str) -> HostGroups<'a> {
        HostGroups(host_keys(host).map(|key| Some((key?, self.groups.get(key?)?.clone()))))
    }
}

/// The groups for a host's name, for its wildcard and for all hosts, each with that key.
pub struct HostGroups<'a>([Option<(&'a str, Arc<Group>)>; 3]);

impl HostGroups<'_> {
    fn groups(&self) -> impl Iterator<Item = (&str, &Group)> {
        self.0.iter().flatten().map(|(key, group)| (*key, &**group))
    }

    /// The route for a normalized path.
    pub fn find(&self, path: &str) -> Option<(&Route, &Group)> {
        let route =
            self.groups().find_map(|(key, group)| Some((group.routes.route_for_path(key, path)?, group)));
        route
            .or_else(|| self.groups().find_map(|(key, group)| Some((group.routes.defaults.get(key)?, group))))
    }

    /// Whether an Ingress lists the host under `tls`.
    pub fn has_tls(&self) -> bool {
        self.groups().any(|(key, group)| !key.is_empty() && group.routes.certificates.contains_key(key))
    }

    pub fn certificate(&self) -> Option<Arc<CertifiedKey>> {
        let certificate = self.groups().find_map(|(key, group)| group.routes.certificates.get(key)?.clone());
        certificate.or_else(|| certificates::FALLBACK.clone())
    }
}
