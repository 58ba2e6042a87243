//! The set of all Services. Copying it is cheap, and comparing it with a copy takes time only for what has changed.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::{Service, ServiceId};

/// Services in the order of their IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Services {
    by_id: OrdMap<ServiceId, Arc<Service>>,
    /// The Services that have a load balancer address.
    balanced: OrdMap<ServiceId, Arc<Service>>,
}

impl Services {
    /// Adds a Service, or replaces the one with its ID.
    pub fn insert(&mut self, service: Service) {
        if self.get(&service.id) == Some(&service) {
            return;
        }

        let service = Arc::new(service);
        match service.traffic.balancer {
            Some(_) => self.balanced.insert(service.id.clone(), service.clone()),
            None => self.balanced.remove(&service.id),
        };
        self.by_id.insert(service.id.clone(), service);
    }

    pub fn remove(&mut self, id: &ServiceId) {
        self.by_id.remove(id);
        self.balanced.remove(id);
    }

    pub fn get(&self, id: &ServiceId) -> Option<&Service> {
        self.by_id.get(id).map(Arc::as_ref)
    }

    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// The Services that have a load balancer address.
    pub fn balanced(&self) -> impl Iterator<Item = &Service> {
        self.balanced.values().map(Arc::as_ref)
    }

    /// The old and the new version of each Service that differs.
    pub(crate) fn changes_since<'a>(
        &'a self,
        old: &'a Services,
    ) -> impl Iterator<Item = (Option<&'a Service>, Option<&'a Service>)> {
        old.by_id.diff(&self.by_id).map(|item| match item {
            DiffItem::Add(_, new) => (None, Some(&**new)),
            DiffItem::Update { old, new } => (Some(&**old.1), Some(&**new.1)),
            DiffItem::Remove(_, old) => (Some(&**old), None),
        })
    }
}

impl FromIterator<Service> for Services {
    fn from_iter<I: IntoIterator<Item = Service>>(all: I) -> Self {
        let mut services = Self::default();
        for service in all {
            services.insert(service);
        }
        services
    }
}
