//! The status that a plan implies, and how it is merged into a stored object.

use std::collections::BTreeMap;

use api::Object;
use api::gateway::{CONTROLLER, Class, GROUP, Identity, Resource};
use serde_json::{Value, json};

use super::listeners::check_class;
use super::{GatewayPlan, ListenerPlan, PolicyPlan, Problem, Reason, RoutePlan, features};

/// The limits of the definitions.
const MAX_ADDRESSES: usize = 16;
const MAX_ANCESTORS: usize = 16;

/// The lists that have entries of several controllers, each with the field that identifies an entry.
const SHARED_LISTS: [(&str, &str); 2] = [("parents", "parentRef"), ("ancestors", "ancestorRef")];

/// The status for one generation of an object. Its conditions have no times yet.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    uid: String,
    generation: i64,
    fields: Value,
}

/// What the proxy knows about a listener beyond its plan.
#[derive(Default)]
pub struct ListenerState<'a> {
    pub attached_routes: usize,
    /// Why one of its certificates cannot be loaded.
    pub certificate_error: Option<&'a str>,
    /// A node whose proxy listens, but not on its port.
    pub node_without_port: Option<&'a str>,
}

/// Builds the conditions of one generation.
struct Conditions(i64);

impl Conditions {
    fn entry(&self, name: &str, is_true: bool, reason: &str, message: &str) -> Value {
        let status = if is_true { "True" } else { "False" };
        json!({"type": name, "status": status, "reason": reason, "message": message, "observedGeneration": self.0})
    }

    fn of_problem(&self, name: &str, is_true: bool, problem: &Problem) -> Value {
        self.entry(name, is_true, &format!("{:?}", problem.reason), &problem.message)
    }

    /// A condition that is true unless there is a problem.
    fn unless(&self, name: &str, problem: Option<&Problem>) -> Value {
        match problem {
            Some(problem) => self.of_problem(name, false, problem),
            None => self.entry(name, true, name, ""),
        }
    }
}

impl Status {
    fn new(identity: &Identity, fields: Value) -> Status {
        Status { uid: identity.uid.clone(), generation: identity.generation, fields }
    }

    /// Without the definition of its kind, it lists no features.
    pub fn of_class(class: &Class, definition: Option<&Object>) -> Status {
        let accepted =
            Conditions(class.identity.generation).unless("Accepted", check_class(class).err().as_ref());

        let mut fields = json!({"conditions": [accepted]});
        if let Some(features) = definition.and_then(features::supported) {
            fields["supportedFeatures"] = features;
        }

        Status::new(&class.identity, fields)
    }

    /// For a Gateway that names a class of skein's while that does not exist.
    pub fn of_gateway_without_class(identity: &Identity, class: &str) -> Status {
        let problem = Reason::Pending.because(format!(
            "GatewayClass {class} not found: create it with 'controllerName: {CONTROLLER}'"
        ));
        let conditions = ["Accepted", "Programmed"]
            .map(|name| Conditions(identity.generation).unless(name, Some(&problem)));

        Status::new(identity, json!({"addresses": [], "conditions": conditions, "listeners": []}))
    }

    pub fn of_gateway<'a>(
        plan: &GatewayPlan,
        addresses: Result<&[String], &Problem>,
        state_of: impl Fn(&ListenerPlan) -> ListenerState<'a>,
    ) -> Status {
        let conditions = Conditions(plan.identity.generation);
        let is_served = plan.listeners.iter().any(ListenerPlan::is_served);

        let is_open =
            |listener: &ListenerPlan| listener.is_served() && state_of(listener).node_without_port.is_none();

        let unprogrammed = if !is_served {
            Some(Reason::Invalid.because("No listener is served"))
        } else if !plan.listeners.iter().any(is_open) {
            Some(Reason::Pending.because("No listener's port is open on all nodes: see the Gateway's events"))
        } else if let Err(problem) = addresses {
            Some(problem.clone())
        } else if addresses.is_ok_and(<[String]>::is_empty) {
            Some(Reason::AddressNotAssigned.because("No node's proxy is listening: see the Gateway's events"))
        } else {
            None
        };

        let shown_addresses = if is_served { addresses.unwrap_or_default() } else { &[] };
        let addresses: Vec<Value> = shown_addresses
            .iter()
            .take(MAX_ADDRESSES)
            .map(|address| json!({"type": "IPAddress", "value": address}))
            .collect();
        let listeners: Vec<Value> = plan
            .listeners
            .iter()
            .map(|listener| listener_status(listener, state_of(listener), &conditions))
            .collect();

        let fields = json!({
            "addresses": addresses,
            "conditions": [gateway_accepted(plan, &conditions), conditions.unless("Programmed", unprogrammed.as_ref())],
            "listeners": listeners,
        });
        Status::new(&plan.identity, fields)
    }

    pub fn of_route(plan: &RoutePlan) -> Status {
        let conditions = Conditions(plan.identity.generation);
        let invalid_rules = plan.invalid_rules();
        let invalid_rules =
            (!invalid_rules.is_empty()).then(|| Reason::UnsupportedValue.because(invalid_rules.join(". ")));
        let unusable_rules = if plan.has_valid_rule() { None } else { invalid_rules.as_ref() };

        let mut parents = Vec::new();
        for (parent, attachment) in &plan.parents {
            let rejection = attachment.as_ref().err().or(unusable_rules);
            let mut entries = vec![
                conditions.unless("Accepted", rejection),
                conditions.unless("ResolvedRefs", plan.invalid_backend()),
            ];

            if let (None, Some(problem)) = (rejection, &invalid_rules) {
                entries.push(conditions.of_problem("PartiallyInvalid", true, problem));
            }

            parents.push(json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": entries}));
        }

        Status::new(&plan.identity, json!({"parents": parents}))
    }

    /// Its ancestors are the Gateways of the routes that use its Services.
    pub fn of_policy<'a>(plan: &PolicyPlan, routes: impl Iterator<Item = &'a RoutePlan>) -> Status {
        let mut rejections: BTreeMap<(&str, &str), Option<&Problem>> = BTreeMap::new();
        for route in routes {
            let verdicts = route.verdicts.values().flatten();
            for verdict in verdicts.filter(|verdict| verdict.policy.identity == plan.identity) {
                for listener in route.listeners() {
                    let rejection = rejections
                        .entry((listener.namespace.as_str(), listener.gateway.as_str()))
                        .or_default();
                    *rejection = rejection.or(verdict.rejection.as_ref());
                }
            }
        }

        let conditions = Conditions(plan.identity.generation);
        let kind = Resource::Gateway.kind().kind;
        let mut ancestors = Vec::new();
        for ((namespace, name), rejection) in rejections.into_iter().take(MAX_ANCESTORS) {
            let reference = json!({"group": GROUP, "kind": kind, "namespace": namespace, "name": name});
            let entries = [
                conditions.unless("Accepted", rejection),
                conditions.unless("ResolvedRefs", plan.unresolved.as_ref()),
            ];
            ancestors
                .push(json!({"ancestorRef": reference, "controllerName": CONTROLLER, "conditions": entries}));
        }

        Status::new(&plan.identity, json!({"ancestors": ancestors}))
    }

    /// The object with this status. `None` if it already has it, or has changed since it was planned.
    pub fn merged_into(&self, stored: &Object, now: &str) -> Option<Object> {
        if stored.uid() != self.uid || stored.generation() != self.generation {
            return None;
        }

        let old = &stored.0["status"];
        let mut new = self.fields.clone();

        if let Some(conditions) = new.get_mut("conditions") {
            merge_conditions(conditions, &old["conditions"], now);
        }

        for listener in new.get_mut("listeners").and_then(Value::as_array_mut).into_iter().flatten() {
            let old_listener = entries(&old["listeners"]).find(|other| other["name"] == listener["name"]);
            merge_conditions(&mut listener["conditions"], conditions_of(old_listener), now);
        }

        for (list, reference) in SHARED_LISTS {
            let Some(Value::Array(parents)) = new.get_mut(list) else { continue };
            *parents = merge_parents(std::mem::take(parents), &old[list], reference, now);

            // An object of other controllers is left without a status.
            if parents.is_empty() && entries(&old[list]).next().is_none() {
                return None;
            }
        }

        if new == *old {
            return None;
        }

        let mut object = stored.clone();
        object.set(&["status"], new);
        Some(object)
    }
}

fn gateway_accepted(plan: &GatewayPlan, conditions: &Conditions) -> Value {
    if let Some(problem) = &plan.rejection {
        return conditions.unless("Accepted", Some(problem));
    }

    let rejections = plan.listeners.iter().filter_map(|listener| {
        Some(format!(
            "Listener {} is not served. {}",
            listener.spec.name,
            listener.rejection.as_ref()?.message
        ))
    });
    let mut messages: Vec<String> = rejections.collect();
    let has_invalid_listener = !messages.is_empty();

    if !plan.ignored_fields.is_empty() {
        messages.push(format!("These fields have no effect: {}", plan.ignored_fields.join(", ")));
    }

    let message = messages.join(". ");
    if !has_invalid_listener {
        return conditions.entry("Accepted", true, "Accepted", &message);
    }

    let is_served = plan.listeners.iter().any(ListenerPlan::is_served);
    conditions.of_problem("Accepted", is_served, &Reason::ListenersNotValid.because(message))
}

fn listener_status(plan: &ListenerPlan, state: ListenerState<'_>, conditions: &Conditions) -> Value {
    let unloadable = state.certificate_error.map(|error| Reason::InvalidCertificateRef.because(error));
    let certificate_problem = plan.secrets.as_ref().err().or(unloadable.as_ref());
    let unsupported_kind = plan.spec.unsupported_route_kind().map(|kind| {
        Reason::InvalidRouteKinds.because(format!("{kind} is not supported: use HTTPRoute or GRPCRoute"))
    });

    let obstacle = plan.rejection.as_ref().or(certificate_problem);
    let closed_port = state.node_without_port.map(|node| {
        Reason::Pending
            .because(format!("Port {} is not open on {node}: see the Gateway's events", plan.spec.port))
    });
    let unprogrammed = obstacle.map(|problem| Reason::Invalid.because(&problem.message)).or(closed_port);

    let conflicted = match plan.conflict() {
        Some(problem) => conditions.of_problem("Conflicted", true, problem),
        None => conditions.entry("Conflicted", false, "NoConflicts", ""),
    };

    let kinds = plan.spec.route_kinds();
    let kinds: Vec<Value> =
        kinds.iter().map(|resource| json!({"group": GROUP, "kind": resource.kind().kind})).collect();

    json!({
        "name": plan.spec.name,
        "attachedRoutes": state.attached_routes,
        "supportedKinds": kinds,
        "conditions": [
            conditions.unless("Accepted", plan.rejection.as_ref()),
            conflicted,
            conditions.unless("ResolvedRefs", certificate_problem.or(unsupported_kind.as_ref())),
            conditions.unless("Programmed", unprogrammed.as_ref()),
        ],
    })
}

fn entries(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn conditions_of(entry: Option<&Value>) -> &Value {
    entry.map_or(&Value::Null, |entry| &entry["conditions"])
}

/// Keeps the time of each unchanged condition, and the conditions of other programs, whose types have a domain.
fn merge_conditions(new: &mut Value, old: &Value, now: &str) {
    let Value::Array(conditions) = new else { return };

    for condition in conditions.iter_mut() {
        let is_unchanged =
            |other: &&Value| other["type"] == condition["type"] && other["status"] == condition["status"];
        let since = entries(old).find(is_unchanged).and_then(|other| other["lastTransitionTime"].as_str());
        condition["lastTransitionTime"] = since.unwrap_or(now).into();
    }

    let is_foreign = |condition: &&Value| condition["type"].as_str().is_some_and(|name| name.contains('/'));
    conditions.extend(entries(old).filter(is_foreign).cloned());
}

/// Keeps the entries of other controllers and the order, so that two controllers do not undo each other's writes.
fn merge_parents(mut ours: Vec<Value>, old: &Value, reference: &str, now: &str) -> Vec<Value> {
    let mut merged = Vec::new();
    for old_entry in entries(old) {
        if old_entry["controllerName"] != CONTROLLER {
            merged.push(old_entry.clone());
        } else if let Some(index) = ours.iter().position(|entry| entry[reference] == old_entry[reference]) {
            let mut entry = ours.remove(index);
            merge_conditions(&mut entry["conditions"], &old_entry["conditions"], now);
            merged.push(entry);
        }
    }

    for mut entry in ours {
        merge_conditions(&mut entry["conditions"], &Value::Null, now);
        merged.push(entry);
    }

    merged
}
