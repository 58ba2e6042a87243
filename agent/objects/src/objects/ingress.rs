//! The API rules of Ingresses, their classes and their certificates.

use std::sync::Arc;

use agent_cluster::store::{TransactionBuilder, list_shared, shared_object};
use api::errors::ApiError;
use api::ingress::loans::{self, BORROWED_HOSTS, LEND_PATHS};
use api::ingress::{self, REPLACES_TRAEFIK, TRAEFIK};
use api::typed::{Certificate, Ingress, IngressClass, Issuer, Service};
use api::{Kind, Object, keys};
use control::features;
use control::ingress_hosts::{self, GatewayObjects, LOCK};
use raft_store::View;

/// What fits into the transaction of a class, in Ingresses and in their bytes.
const MAX_WITHHELD: usize = 1_000;
const MAX_WITHHELD_BYTES: usize = 2 << 20;
/// The number of withheld Ingresses that a response names.
const MAX_WARNINGS: usize = 10;

pub(super) fn as_object_refs(objects: &[Arc<Object>]) -> Vec<&Object> {
    objects.iter().map(|object| &**object).collect()
}

/// Completes an Ingress, and makes concurrent checks of hosts start again if it affects them.
pub fn admit_ingress(
    old: Option<&Object>,
    new: &mut Object,
    view: &View,
) -> Result<TransactionBuilder, ApiError> {
    mark_traefik(old, new, view);

    if view.version() >= features::LENT_PATHS {
        mark_borrowed(old, new, view);
    } else if [LEND_PATHS, BORROWED_HOSTS].iter().any(|name| new.annotation(name).is_some()) {
        return Err(needs_upgrade("lending a path"));
    }

    let plan = TransactionBuilder::new();
    Ok(if ingress_hosts::changes_claim(old, new) {
        plan.put(LOCK, view.revision().0.to_string())
    } else {
        plan
    })
}

fn needs_upgrade(feature: &str) -> ApiError {
    ApiError::Unavailable(format!(
        "{feature} requires all nodes to be upgraded: 'skein cluster status' shows which are not"
    ))
}

/// The served Ingresses that may lend a path. No other is decoded.
pub(super) fn lenders(view: &View) -> Vec<Arc<Object>> {
    let finder = memchr::memmem::Finder::new(LEND_PATHS);
    let prefix = keys::prefix(Ingress::KIND, None);
    let entries = view.prefix(prefix.as_bytes(), None).filter(|entry| finder.find(entry.value()).is_some());

    entries.filter_map(shared_object).filter(|lender| is_served(lender, view)).collect()
}

fn is_served(object: &Object, view: &View) -> bool {
    let classes = list_shared(view, IngressClass::KIND, None);
    ingress_hosts::is_served(object, classes.iter().map(Arc::as_ref))
}

fn mark_borrowed(old: Option<&Object>, new: &mut Object, view: &View) {
    let mut served = if is_served(new, view) { lenders(view) } else { Vec::new() };
    if !served.is_empty() {
        let siblings = list_shared(view, Ingress::KIND, Some(new.namespace()));
        served.extend(siblings.into_iter().filter(|sibling| is_served(sibling, view)));
    }

    ingress_hosts::mark_borrowed(old, new, &as_object_refs(&served));
}

/// The warnings for an Ingress, whether or not it has been admitted yet.
pub fn ingress_warnings(requested: &Object, namespace: &str, view: &View) -> Vec<String> {
    let mut marked = requested.clone();
    marked.edit_meta().namespace().set(namespace);

    let old = agent_cluster::store::get(view, Ingress::KIND, namespace, requested.name());
    mark_borrowed(old.as_ref(), &mut marked, view);

    let mut warnings = ::ingress::ingresses::problems_of(marked.clone());
    warnings.extend(super::network::shared_hosts(&marked, namespace, view));
    warnings.extend(loans::warnings(&marked));
    if !is_taken_over(Certificate::KIND, view) {
        warnings.extend(ingress::cert_manager_warnings(&marked));
    }

    warnings
}

/// The operations that accompany the write of a class.
pub fn admit_class(class: &Object, view: &View) -> Result<TransactionBuilder, ApiError> {
    // Removing the last finalizer deletes it.
    let remains = !class.is_deleting() || !class.finalizers().is_empty();
    change_class(class.name(), remains.then_some(class), view, TransactionBuilder::new())
}

/// Adds the marks for the Ingresses that must not become served when a class is replaced by `new`, or deleted.
pub fn change_class(
    name: &str,
    new: Option<&Object>,
    view: &View,
    plan: TransactionBuilder,
) -> Result<TransactionBuilder, ApiError> {
    let mut plan =
        plan.expect_unchanged(LOCK, view.get(LOCK.as_bytes())).put(LOCK, view.revision().0.to_string());
    let mut bytes = 0;

    for (index, ingress) in ingresses_to_withhold(name, new, view).into_iter().enumerate() {
        let ingress = ingress.without_resource_version();
        let value = ingress.to_vec();
        bytes += value.len();
        if index >= MAX_WITHHELD || bytes > MAX_WITHHELD_BYTES {
            return Err(ApiError::Forbidden(format!(
                "this change of IngressClass {name} gives skein too many Ingresses that reach beyond their \
                 namespaces, such as {}/{}: delete them, or approve them with 'ingressClassName: skein'",
                ingress.namespace(),
                ingress.name()
            )));
        }

        let key = keys::object(Ingress::KIND, ingress.namespace(), ingress.name());
        plan = plan.expect_unchanged(&key, view.get(key.as_bytes())).put(&key, value);
    }

    Ok(plan)
}

fn ingresses_to_withhold(class: &str, new: Option<&Object>, view: &View) -> Vec<Object> {
    let classes = list_shared(view, IngressClass::KIND, None);
    let old_classes = as_object_refs(&classes);
    let mut new_classes: Vec<&Object> =
        old_classes.iter().copied().filter(|other| other.name() != class).chain(new).collect();
    new_classes.sort_by_key(|other| other.name());

    let ingresses = list_shared(view, Ingress::KIND, None);
    let gateways = GatewayObjects::read(view);
    ingress_hosts::withhold(
        &as_object_refs(&ingresses),
        &old_classes,
        &new_classes,
        &gateways,
        |namespace, name| {
            let service =
                view.get(keys::object(Service::KIND, namespace, name).as_bytes()).and_then(shared_object);
            service.is_some_and(|service| ingress_hosts::leaves_namespace(&service))
        },
    )
}

/// Warns about the Ingresses that are not served with this class, whether or not it is stored yet.
pub fn class_warnings(class: &Object, view: &View) -> Vec<String> {
    let stored_ingresses = list_shared(view, Ingress::KIND, None);
    let newly_withheld = ingresses_to_withhold(class.name(), Some(class), view);
    let served_ingresses = as_object_refs(&stored_ingresses)
        .into_iter()
        .filter(|candidate| ingress::is_ours(candidate, std::iter::once(class)));

    let messages = newly_withheld.iter().chain(served_ingresses).filter_map(ingress_hosts::withheld_message);
    messages.take(MAX_WARNINGS).chain(takeover_warnings(class, view)).collect()
}

/// Marks an Ingress that newly asks for Traefik while Traefik is not installed. An update keeps the mark.
fn mark_traefik(old: Option<&Object>, new: &mut Object, view: &View) {
    if ingress::class(new) != TRAEFIK || new.annotation(REPLACES_TRAEFIK).is_some() {
        return;
    }

    let is_replaced = || {
        view.version() >= features::K3S_COMPATIBILITY
            && !list_shared(view, IngressClass::KIND, None).iter().any(|class| ingress::is_traefik(class))
    };
    let mark = match old.filter(|old| ingress::class(old) == TRAEFIK) {
        Some(old) => old.annotation(REPLACES_TRAEFIK),
        None => is_replaced().then_some("true"),
    };

    if let Some(mark) = mark {
        new.set_annotation(REPLACES_TRAEFIK, mark);
    }
}

/// Warns about the Ingresses that a class takes away from the built-in proxy.
fn takeover_warnings(class: &Object, view: &View) -> Vec<String> {
    let stored_classes = list_shared(view, IngressClass::KIND, None);
    // The change may already be stored.
    let other_classes =
        stored_classes.iter().map(|other| &**other).filter(|other| other.name() != class.name());
    let mut new_classes: Vec<&Object> = other_classes.clone().chain([class]).collect();
    new_classes.sort_by_key(|other| other.name());

    let mut lost_ingresses = list_shared(view, Ingress::KIND, None);
    lost_ingresses.retain(|candidate| {
        ingress::is_ours(candidate, other_classes.clone())
            && !ingress::is_ours(candidate, new_classes.iter().copied())
    });

    Vec::from_iter(lost_ingresses.first().map(|example| {
        format!(
            "IngressClass {} takes {} Ingress(es) away from skein's proxy, such as {}/{}: set 'ingressClassName: skein' \
             on those that skein should serve",
            class.name(),
            lost_ingresses.len(),
            example.namespace(),
            example.name()
        )
    }))
}

/// Whether cert-manager's definition has replaced this built-in kind.
pub fn is_taken_over(kind: &Kind, view: &View) -> bool {
    view.get(api::definitions::key(kind.group, kind.plural).as_bytes()).is_some()
}

pub fn certificate_warnings(certificate: &Object, view: &View) -> Vec<String> {
    if is_taken_over(Certificate::KIND, view) { Vec::new() } else { api::certificates::warnings(certificate) }
}

pub fn check_issuer_version(issuer: &Object, view: &View) -> Result<(), ApiError> {
    if view.version() < features::ACME_ACCOUNT_SETTINGS
        && !is_taken_over(api::certificates::issuer_kind(issuer.kind()), view)
        && let Some(field) = api::certificates::accounts::gated_field(issuer)
    {
        return Err(needs_upgrade(&field));
    }

    if Issuer::of(issuer).spec().acme().exists() || view.version() >= features::K3S_COMPATIBILITY {
        return Ok(());
    }

    let why = "self-signed and CA issuers require all nodes to be upgraded: 'skein cluster status' shows which are not";
    Err(ApiError::Unavailable(why.into()))
}
