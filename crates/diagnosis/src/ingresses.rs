//! Finds whether an Ingress is served, and what the proxy makes of its rules.

mod lending;
mod login;

use std::collections::BTreeMap;
use std::rc::Rc;

use api::ingress::loans::{self, Loan};
use api::ingress::{self as rules, NGINX_PREFIX};
use api::typed::{Ingress, IngressBackend, IngressClass, Node, Secret};
use api::{Kind, Object};
use control::ingress_hosts;
use control::ingresses::SERVED;
use ingress::Routes;
use serde_json::{Value, json};

use crate::certificates::Usage;
use crate::finding::{Cause, Finding, missing_link};
use crate::paths::{self, Action, Backend, Path};
use crate::reader::Reader;
use crate::{nodes, traffic};
pub use login::is_login_outage;

/// How long a controller may take to serve a new Ingress.
const SERVING_DELAY_SECONDS: i64 = 30;

pub fn examine(reader: &Reader<'_>, ingress: &Object) -> Finding {
    let is_proxied = is_proxied(ingress);
    let causes = if is_proxied {
        [rule_causes(reader, ingress), sign_in_causes(reader, ingress), certificate_causes(reader, ingress)]
            .concat()
    } else {
        Vec::from_iter(unserved_cause(reader, ingress))
    };

    let finding = paths::examine(reader, &paths_of(reader, ingress), causes, is_proxied);
    if is_proxied { traffic::with_errors(reader, ingress, finding) } else { finding }
}

/// The controller's mark tells this also to a caller who may not read IngressClasses.
fn is_proxied(ingress: &Object) -> bool {
    ingress.annotation(SERVED).is_some()
}

fn paths_of<'a>(reader: &Reader<'_>, ingress: &'a Object) -> Vec<Path<'a>> {
    let spec = Ingress::of(ingress).spec();
    let compiled = is_proxied(ingress).then(|| compiled(reader, ingress));
    let login_causes = |host: &str| match &compiled {
        Some(compiled) => login::causes(reader, ingress, &compiled.routes, host),
        None => Vec::new(),
    };

    let needed_loans = loans::needed(ingress);
    let mut paths = Vec::new();
    for rule in spec.rules() {
        let host = if rule.host().is_empty() { "*" } else { rule.host() };
        let login_obstacles = login_causes(rule.host());

        for path in rule.http().paths() {
            let Some(action) = action(ingress, path.backend()) else { continue };

            let mut obstacles = login_obstacles.clone();
            let loan = Loan { borrower: ingress.namespace(), host: rule.host(), path: path.path() };
            if needed_loans.contains(&loan) {
                obstacles.extend(lending::cause(reader, ingress, loan));
            }

            paths.push(Path { route: format!("{host}{}", path.path()), action, obstacles });
        }
    }

    if let Some(action) = action(ingress, spec.default_backend()) {
        let host = rules::hosts(ingress).next().unwrap_or("");
        paths.push(Path { route: "(default)".into(), action, obstacles: login_causes(host) });
    }

    paths
}

/// `None` unless the backend is a Service.
fn action<'a>(ingress: &'a Object, backend: IngressBackend<'a>) -> Option<Action<'a>> {
    let service = backend.service();
    if !service.exists() {
        return None;
    }

    let port = service.port();
    let port = if port.name().is_empty() { port.number().to_string() } else { port.name().into() };
    Some(Action::Forward(Backend { namespace: ingress.namespace(), service: service.name(), port }))
}

/// Why the proxy does not serve an Ingress. `None` if another controller may.
fn unserved_cause(reader: &Reader<'_>, ingress: &Object) -> Option<Cause> {
    if let Some(message) = ingress_hosts::withheld_message(ingress) {
        return Some(Cause::failing("IngressWithheld", &message));
    }

    let Some(classes) = reader.list(IngressClass::KIND, "") else {
        return unserved_by_events(reader, ingress);
    };
    if let Some(message) = rules::unknown_class(ingress, classes.iter()) {
        let (problem, remedy) = message.split_once(": ").unwrap_or((&message, ""));
        let link = missing_link(IngressClass::KIND, "", rules::class(ingress));
        return Some(Cause::failing("MissingIngressClass", problem).remedy(remedy).via(link));
    }
    if !rules::is_ours(ingress, classes.iter()) {
        return None;
    }
    if is_new(reader, ingress) {
        return Some(Cause::progressing("AddressPending", "The Ingress has no address yet"));
    }

    let cause = Cause::failing("ProxyNotListening", "No node's Ingress proxy is listening")
        .remedy("Free the ports 80 and 443 on a node: see 'skein doctor'");
    let all_nodes = reader.list(Node::KIND, "").unwrap_or_default();
    let node_cause =
        all_nodes.iter().find_map(|node| nodes::examine(reader, node).traced(Node::KIND, node).pop());

    Some(match node_cause {
        Some(node_cause) => cause.continued_by(&node_cause),
        None => cause,
    })
}

fn is_new(reader: &Reader<'_>, ingress: &Object) -> bool {
    reader.is_within(SERVING_DELAY_SECONDS, ingress.meta().creation_timestamp().timestamp())
}

/// For a caller who may not read IngressClasses.
fn unserved_by_events(reader: &Reader<'_>, ingress: &Object) -> Option<Cause> {
    if !Ingress::of(ingress).status().load_balancer().ingress().is_empty() {
        return None;
    }

    let end = Cause::forbidden(IngressClass::KIND, "", rules::class(ingress));
    let reported = reader.events(ingress).into_iter().find_map(|event| match event.reason.as_str() {
        "UnknownClass" => Some(Cause::failing("MissingIngressClass", &event.message)),
        "PortTaken" => Some(Cause::failing("ProxyNotListening", &event.message)),
        _ => None,
    });

    Some(match reported {
        Some(cause) => cause.continued_by(&end),
        None if is_new(reader, ingress) => {
            Cause::progressing("AddressPending", "The Ingress has no address yet")
        }
        None => end,
    })
}

/// The output of the proxy's compiler.
struct Compiled {
    routes: Routes,
    /// By the name of the Ingress.
    problems: BTreeMap<String, Vec<String>>,
}

/// The Ingresses of its namespace, or this one alone if the caller may not list them.
fn compiled(reader: &Reader<'_>, ingress: &Object) -> Rc<Compiled> {
    let namespace = ingress.namespace();

    match reader.list(Ingress::KIND, namespace) {
        Some(all) => reader.memo(namespace.into(), || compile(reader, &all)),
        None => Rc::new(compile(reader, std::slice::from_ref(ingress))),
    }
}

fn sign_in_causes(reader: &Reader<'_>, ingress: &Object) -> Vec<Cause> {
    let compiled = compiled(reader, ingress);
    let hosts = Ingress::of(ingress).spec().rules().map(|rule| rule.host());

    hosts.filter_map(|host| login::sign_in_cause(reader, ingress, &compiled.routes, host)).collect()
}

fn rule_causes(reader: &Reader<'_>, ingress: &Object) -> Vec<Cause> {
    let problems = if reader.may_list(Ingress::KIND, ingress.namespace()) {
        compiled(reader, ingress).problems.get(ingress.name()).cloned().unwrap_or_default()
    } else {
        ingress::ingresses::problems_of(ingress.clone())
    };

    let causes = problems.iter().map(|problem| {
        let cause =
            Cause::failing("InvalidIngress", problem).remedy("Correct the Ingress's rules or annotations");
        // The compiler has only text for its findings, and begins so if no path is served.
        if problem.starts_with("The Ingress returns 503") { cause } else { cause.at_most_degraded() }
    });
    causes.collect()
}

/// Compiles the Ingresses of one namespace as the proxy does, but with a placeholder for each Secret and ConfigMap.
fn compile(reader: &Reader<'_>, ingresses: &[Object]) -> Compiled {
    let mut served: Vec<Object> = ingresses.iter().filter(|ingress| is_proxied(ingress)).cloned().collect();
    served.sort_by_cached_key(|ingress| {
        (
            rules::is_canary(ingress),
            ingress.meta().creation_timestamp().timestamp(),
            ingress.name().to_string(),
        )
    });

    let mut lookup = |kind: &Kind, namespace: &str, name: &str| {
        if reader.is_missing(kind, namespace, name) {
            return Err(format!("{} {name} not found in namespace {namespace}", kind.kind));
        }
        Ok(Object(if kind == Secret::KIND { json!({"data": {"auth": ""}}) } else { json!({}) }))
    };

    let mut routes = Routes::default();
    let mut problems = BTreeMap::new();
    for ingress in served.iter().map(for_placeholders) {
        let mut found = ingress::ingresses::add(&mut routes, &ingress, &mut lookup);

        // Whether these are lent is checked for each path.
        let needed = Vec::from_iter(loans::needed(&ingress));
        found.extend(ingress::ingresses::add_borrowed(&mut routes, &ingress, &needed, &mut lookup));
        problems.insert(ingress.name().to_string(), found);
    }

    let granted: Vec<Loan<'_>> = served.iter().flat_map(loans::granted).collect();
    for borrower in lending::borrowers(reader, &granted).iter().map(for_placeholders) {
        ingress::ingresses::add_borrowed(&mut routes, &borrower, &granted, &mut lookup);
    }

    Compiled { routes, problems }
}

/// A placeholder is neither a certificate nor a map of users.
fn for_placeholders(ingress: &Object) -> Object {
    let mut ingress = ingress.clone();
    ingress.set(&["spec", "tls"], Value::Null);
    ingress.set_annotation(&format!("{NGINX_PREFIX}auth-secret-type"), "");
    ingress
}

fn certificate_causes(reader: &Reader<'_>, ingress: &Object) -> Vec<Cause> {
    let borrowed = loans::borrowed_hosts(ingress);

    let mut causes = Vec::new();
    for entry in Ingress::of(ingress).spec().tls().filter(|entry| !entry.secret_name().is_empty()) {
        let hosts: Vec<&str> = entry.hosts().filter(|host| !borrowed.contains(host)).collect();
        if hosts.is_empty() && !entry.hosts().is_empty() {
            continue;
        }

        let usage = Usage {
            owner: ingress,
            title: "Ingress".into(),
            namespace: ingress.namespace(),
            secret: entry.secret_name(),
            hosts,
        };
        causes.extend(usage.causes(reader));
    }

    causes
}
