//! Writes the Services that hold the addresses of Gateways while this node is the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::store::object_cache::{Key, ObjectCache};
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::{Freshness, Objects, Target, WriteOptions};
use api::errors::ApiError;
use api::gateway::address::{self, SERVICE_OF};
use api::gateway::{Class, Gateway, Resource};
use api::typed::Service;
use api::{Object, keys};
use control::features;
use control::gateway_addresses::{self, Change, ClassOf};
use raft_store::View;
use tokio::sync::watch;
use tracing::debug;

use super::gateway_key;

const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Why the API server has refused a Gateway's Service, by the key of the Gateway.
pub type Refusals = BTreeMap<Key, String>;

fn gateway_name(service: &Object) -> &str {
    service.annotation(SERVICE_OF).unwrap_or("")
}

/// Runs until the process ends.
pub async fn run(objects: Objects, refusals: watch::Sender<Refusals>) {
    let mut leadership = objects.store.leadership();
    while leadership.wait_for(|state| state.epoch.is_some()).await.is_ok() {
        tokio::select! {
            () = lead(&objects, &refusals) => return,
            _ = leadership.wait_for(|state| state.epoch.is_none()) => {}
        }
    }
}

async fn lead(objects: &Objects, refusals: &watch::Sender<Refusals>) {
    let kinds = [Resource::Class.kind(), Resource::Gateway.kind(), Service::KIND];
    let mut changes = objects.store.subscribe().kinds(&kinds).membership();
    let mut inputs = Inputs::new();

    loop {
        inputs.follow(&changes.view());
        let has_work = !inputs.plan().is_empty();

        // A deposed leader must not release an address because of its stale view.
        let mut new_refusals = Refusals::new();
        if has_work && let Ok(view) = objects.view(Freshness::Linearizable).await {
            inputs.follow(&view);
            new_refusals = perform_all(objects, inputs.plan()).await;
        }

        if *refusals.borrow() != new_refusals {
            refusals.send_replace(new_refusals);
        }

        tokio::select! {
            changed = changes.wait_for(|view| inputs.follow(view)) => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_DELAY), if has_work => {}
        }
    }
}

async fn perform_all(objects: &Objects, changes: Vec<Change>) -> Refusals {
    let mut refusals = Refusals::new();
    for change in &changes {
        let (Change::Create(service) | Change::Update(service) | Change::Delete(service)) = change;
        let name = service.name();

        let message = match perform(objects, change).await {
            Ok(()) | Err(ApiError::Conflict { .. }) => continue,
            Err(ApiError::AlreadyExists { .. }) => format!(
                "Its address needs the name of Service {name}: delete that Service, or rename the Gateway"
            ),
            Err(error) => format!("The Service for its address was refused: {error}"),
        };

        debug!(service = name, reason = %message, "cannot write the Service of a Gateway");
        refusals.insert(gateway_key(service.namespace(), gateway_name(service)), message);
    }

    refusals
}

async fn perform(objects: &Objects, change: &Change) -> Result<(), ApiError> {
    let options = WriteOptions::default();
    match change {
        Change::Create(service) => {
            objects.create(Service::KIND, service.namespace(), service.0.clone().into(), options).await?;
        }
        Change::Update(service) => {
            objects.update(Target::of(Service::KIND, service), service.0.clone().into(), options).await?;
        }
        Change::Delete(service) => {
            let options = DeleteOptions { uid: Some(service.uid().into()), ..DeleteOptions::default() };
            objects.delete(Target::of(Service::KIND, service), &options).await?;
        }
    }

    Ok(())
}

struct Inputs {
    /// `None` for the class of another controller.
    classes: ObjectCache<Option<Class>>,
    gateways: ObjectCache<Gateway>,
    services: ObjectCache<Object>,
}

impl Inputs {
    fn new() -> Inputs {
        Inputs {
            classes: ObjectCache::of(Resource::Class.kind(), |object| Some(Class::ours(object))),
            // A deletion in the foreground removes the Service first.
            gateways: ObjectCache::of(Resource::Gateway.kind(), |object| {
                if object.is_deleting() { None } else { Gateway::of(object) }
            }),
            services: ObjectCache::of(Service::KIND, |service| {
                address::is_service(service).then(|| service.clone())
            }),
        }
    }

    /// Advances to this view. Returns whether anything has changed.
    fn follow(&mut self, view: &View) -> bool {
        if view.version() < features::GATEWAY_ADDRESSES {
            return false;
        }

        let mut has_changed = false;
        self.classes.advance_to(view, |_, _, _| has_changed = true);
        self.gateways.advance_to(view, |_, _, _| has_changed = true);
        self.services.advance_to(view, |_, _, _| has_changed = true);
        has_changed
    }

    fn class_of(&self, gateway: &Gateway) -> ClassOf<'_> {
        let key = keys::object(Resource::Class.kind(), "", &gateway.gateway_class_name).into_bytes();
        match self.classes.get(&key) {
            Some(Some(class)) => ClassOf::Ours(class),
            Some(None) => ClassOf::Foreign,
            None => ClassOf::Missing,
        }
    }

    fn plan(&self) -> Vec<Change> {
        let gateways: Vec<_> =
            self.gateways.values().map(|gateway| (gateway, self.class_of(gateway))).collect();
        gateway_addresses::plan(&gateways, &self.services.values().collect::<Vec<_>>())
    }
}
