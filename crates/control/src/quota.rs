//! Charges writes to ResourceQuotas, and keeps their status current. The API server charges in the same way.
//!
//! A write that needs more of a quota raises its `status.used` in the same transaction, so two such writes conflict
//! and the status never understates. Only [`reconcile`] lowers it, from the stored objects.

use std::borrow::Cow;
use std::collections::BTreeMap;

use api::kinds::Kind;
use api::quantity::Quantity;
use api::quota::{self, Meter};
use api::resources::{self, Section};
use api::typed::{PersistentVolumeClaim, Pod, ResourceQuota, Service, StorageClass};
use api::{Object, keys};
use jiff::Timestamp;
use raft_store::{Change, Entry, View};

use crate::cache::Cache;
use crate::features;
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use crate::volumes::class;

/// The kinds whose objects use more than a count.
const METERED_KINDS: [&Kind; 3] = [Pod::KIND, Service::KIND, PersistentVolumeClaim::KIND];

/// One write: the object before and after.
#[derive(Debug, Clone, Copy)]
pub struct Transition<'a> {
    pub kind: &'static Kind,
    pub old: Option<&'a Object>,
    pub new: Option<&'a Object>,
}

/// A resource of which a write would use more than the quota allows.
struct Excess<'a> {
    name: &'a str,
    requested: Quantity,
    used: Quantity,
    limit: Quantity,
}

fn decode(entry: &Entry) -> Option<Object> {
    Object::from_slice(entry.value()).ok()
}

pub fn meter(view: &View, now: Timestamp) -> Meter {
    let prefix = keys::prefix(StorageClass::KIND, None);
    let classes: Vec<Object> = view.prefix(prefix.as_bytes(), None).filter_map(decode).collect();
    Meter { now, default_class: class::default_of(classes.iter()).map(String::from) }
}

fn hard_limits(quota: &Object) -> impl Iterator<Item = (&str, Quantity)> {
    ResourceQuota::of(quota).spec().hard().iter().filter_map(|(name, limit)| Some((name, limit.quantity()?)))
}

/// The quota with the writes added to its status; `None` if they do not increase its usage. `recount` is called for a
/// resource whose recorded usage is missing or would exceed the limit.
pub fn charge(
    meter: &Meter,
    quota: &Object,
    writes: &[Transition<'_>],
    mut recount: impl FnMut(&str, Option<Quantity>) -> Quantity,
) -> Result<Option<Object>, String> {
    let in_scope = |kind, object: &&Object| quota::is_in_scope(quota, kind, object);
    let pods = writes.iter().filter(|write| write.kind == Pod::KIND && write.old.is_none());
    let mut pods = pods.filter_map(|write| write.new).filter(|pod| in_scope(Pod::KIND, pod));
    if let Some(missing) = pods.find_map(|pod| quota::unspecified(quota, pod)) {
        return Err(format!("failed quota: {}: must specify {missing}", quota.name()));
    }

    let mut charged_quota = None;
    let mut excesses = Vec::new();
    for (name, limit) in hard_limits(quota) {
        let usage = |kind, object: Option<&Object>| {
            object
                .filter(|object| in_scope(kind, object))
                .map_or(0, |object| meter.usage(name, kind, object).0)
        };

        let demands = writes
            .iter()
            .map(|write| usage(write.kind, write.new).saturating_sub(usage(write.kind, write.old)));
        let demand = demands.fold(0, i128::saturating_add);
        if demand <= 0 {
            continue;
        }

        let plus_demand = |used: Quantity| Quantity(used.0.saturating_add(demand));
        let recorded = ResourceQuota::of(quota).status().used().quantity(name);

        let used =
            recorded.filter(|used| plus_demand(*used) <= limit).unwrap_or_else(|| recount(name, recorded));
        if plus_demand(used) > limit {
            excesses.push(Excess { name, requested: Quantity(demand), used, limit });
        }

        // The value has to change: writing the same bytes would not make a concurrent write conflict.
        let total = plus_demand(used.max(recorded.unwrap_or_default()));
        let charged_quota = charged_quota.get_or_insert_with(|| quota.clone());
        ResourceQuota::edit(charged_quota).status().used().key(name).set_json(quota::format(name, total));
    }

    if excesses.is_empty() {
        return Ok(charged_quota);
    }

    let format_amounts = |amount: fn(&Excess<'_>) -> Quantity| {
        let items = excesses
            .iter()
            .map(|excess| format!("{}={}", excess.name, quota::format(excess.name, amount(excess))));
        items.collect::<Vec<_>>().join(",")
    };
    let requested = format_amounts(|excess| excess.requested);
    let used = format_amounts(|excess| excess.used);
    let limited = format_amounts(|excess| excess.limit);

    Err(format!("exceeded quota: {}, requested: {requested}, used: {used}, limited: {limited}", quota.name()))
}

/// Counts what a namespace's objects use. Each object is decoded at most once.
pub struct Census<'a> {
    view: &'a View,
    /// In a simulation, the objects are in the cache only.
    simulated_cache: Option<&'a Cache>,
    meter: &'a Meter,
    namespace: &'a str,
    objects: BTreeMap<&'static str, Vec<Cow<'a, Object>>>,
}

impl<'a> Census<'a> {
    pub fn new(view: &'a View, meter: &'a Meter, namespace: &'a str) -> Census<'a> {
        Census { view, simulated_cache: None, meter, namespace, objects: BTreeMap::new() }
    }

    pub fn usage(&mut self, quota: &Object, name: &str) -> Quantity {
        let Some((group, plural)) = quota::resource_of(name) else { return Quantity(0) };
        let view = self.view;
        let prefix = keys::prefix_of_resource(group, plural, self.namespace);
        let Some(kind) = METERED_KINDS.into_iter().find(|kind| (kind.group, kind.plural) == (group, plural))
        else {
            let count = view.prefix(prefix.as_bytes(), None).count();
            // A `Quantity` is in thousandths.
            return Quantity(if quota::is_unscoped(quota) { count as i128 * 1000 } else { 0 });
        };

        let objects = self.objects.entry(kind.plural).or_insert_with(|| match self.simulated_cache {
            Some(cache) => cache
                .in_namespace(kind, self.namespace)
                .map(|(_, cached)| Cow::Borrowed(cached.object()))
                .collect(),
            None => view.prefix(prefix.as_bytes(), None).filter_map(decode).map(Cow::Owned).collect(),
        });

        let in_scope = objects.iter().filter(|object| quota::is_in_scope(quota, kind, object));
        Quantity(in_scope.map(|object| self.meter.usage(name, kind, object).0).fold(0, i128::saturating_add))
    }

    /// When the next of the counted pods stops counting.
    fn next_release(&self) -> Option<Timestamp> {
        let pods = self.objects.get(Pod::KIND.plural)?.iter();
        pods.filter_map(|pod| quota::released_at(pod)).filter(|at| *at > self.meter.now).min()
    }
}

/// The namespace whose quotas must be recounted after this change.
pub(crate) fn affected_by(cache: &Cache, change: &Change) -> Option<String> {
    let key = str::from_utf8(change.key()).ok()?;
    let namespace = keys::namespace_of(key)?;
    let mut quotas =
        cache.in_namespace(ResourceQuota::KIND, namespace).map(|(_, cached)| cached.object()).peekable();
    quotas.peek()?;

    let is_of_kind = |kind: &Kind| key.starts_with(&keys::prefix(kind, None));
    let is_affected = match (&change.before, &change.after) {
        _ if is_of_kind(ResourceQuota::KIND) => true,
        // Most pod changes are status updates from the node, which affect usage only during a resize.
        (Some(before), Some(after)) if is_of_kind(Pod::KIND) => {
            let usage_inputs = |entry| {
                let pod = decode(entry)?;
                let has_ended = Pod::of(&pod).has_ended();
                let charged = Section::ALL.map(|section| {
                    api::resize::RESOURCES.map(|name| resources::charged(&pod, section, name))
                });
                Some((has_ended, quota::released_at(&pod), pod.generation(), pod.uid().to_string(), charged))
            };
            usage_inputs(before) != usage_inputs(after)
        }
        (Some(_), Some(_)) => METERED_KINDS.into_iter().any(is_of_kind),
        _ => quotas
            .flat_map(hard_limits)
            .filter_map(|(name, _)| quota::resource_of(name))
            .any(|(group, plural)| key.starts_with(&keys::prefix_of_resource(group, plural, namespace))),
    };

    is_affected.then(|| namespace.into())
}

/// Rewrites the status of a namespace's quotas, one step for each.
pub(crate) fn reconcile(cx: &Context<'_>, namespace: &str) -> Vec<Step> {
    if cx.version < features::EXTENSIONS {
        return Vec::new();
    }

    let meter = meter(cx.view, cx.now.wall);
    let simulated = cx.is_simulation.then_some(cx.cache);
    let mut census = Census { simulated_cache: simulated, ..Census::new(cx.view, &meter, namespace) };

    // A planned charge is for objects that the store does not have yet. The count is repeated once it has.
    let is_stored = |key: &ObjectKey, quota: &Object| {
        cx.is_simulation || cx.view.get(key.as_str().as_bytes()).and_then(decode).as_ref() == Some(quota)
    };
    let quotas = cx.cache.in_namespace(ResourceQuota::KIND, namespace);

    let steps = quotas.filter(|(key, cached)| is_stored(key, cached.object())).map(|(key, cached)| {
        let quota = cached.object();
        let mut updated = cached.object().clone();
        let mut step = Step::default();
        let mut edit = ResourceQuota::edit(&mut updated);
        let mut status = edit.status();
        status.hard().set_or_omit(ResourceQuota::of(quota).spec().hard());
        status.used().remove();

        for (name, _) in hard_limits(quota).filter(|(name, _)| quota::resource_of(name).is_some()) {
            status.used().key(name).set_json(quota::format(name, census.usage(quota, name)));
        }

        step.wake = census.next_release();
        step.put_changed(key, cached, updated);
        step
    });

    steps.collect()
}
