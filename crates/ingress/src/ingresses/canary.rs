//! Attaches a canary Ingress to the routes of its main Ingress, whose other annotations then apply to both.

use api::Object;
use api::ingress::NGINX_PREFIX;
use serde_json::Value;

use super::annotations::Annotations;
use super::{default_backend, default_hosts, describe, host_key, path_text, paths, service_port};
use crate::routes::{Backend, BackendId, Route, Routes, ServicePort};
use crate::split::{Canary, CanaryRules};

pub fn rules(ingress: &Object) -> Result<CanaryRules, String> {
    Annotations(ingress).canary_rules().map_err(|reason| format!("The canary gets no requests: {reason}"))
}

/// A warning for an Ingress that looks like a canary, but is a main Ingress.
pub fn unused_annotation(annotations: Annotations<'_>) -> Option<String> {
    let is_turned_off = annotations.flag("canary") == Ok(Some(false));
    let names = ["canary", "canary-weight", "canary-by-header", "canary-by-cookie"];
    let has_annotation = names.into_iter().any(|name| annotations.text(name).is_some());

    (has_annotation && !is_turned_off).then(|| {
        format!("The Ingress is no canary, and asks for all requests: set {NGINX_PREFIX}canary to \"true\"")
    })
}

/// A warning for a weight that cannot be meant as a share.
pub fn excess_weight(rules: &CanaryRules) -> Option<String> {
    let CanaryRules { weight, total_weight, .. } = rules;

    (weight > total_weight).then(|| {
        format!(
            "The canary gets all requests, because canary-weight {weight} exceeds the total of {total_weight}: lower \
             it, or raise canary-weight-total"
        )
    })
}

/// Returns messages about its problems.
pub fn add(routes: &mut Routes, ingress: &Object) -> Vec<String> {
    let rules = match rules(ingress) {
        Ok(rules) => rules,
        Err(problem) => return vec![problem],
    };

    let mut problems = Vec::from_iter(excess_weight(&rules));
    let Routes { by_host, defaults, backends, .. } = routes;

    for (host, path) in paths(ingress) {
        let (literal_path, _) = super::path_match(path, false);
        let is_main = |route: &&mut Route| {
            let has_same_text = route.path.pattern.is_some() && route.path.text == path_text(path);
            route.is_from_ingress() && (route.path.is_same(&literal_path) || has_same_text)
        };
        let main = by_host.get_mut(&host_key(host)).into_iter().flatten().find(is_main);

        if let Err(reason) = attach(main, ingress, &path["backend"], &rules, backends) {
            problems.push(format!("The canary gets no requests for {}: {reason}", describe(host, path)));
        }
    }

    if let Some(backend) = default_backend(ingress) {
        for host in default_hosts(ingress) {
            if let Err(reason) = attach(defaults.get_mut(&host), ingress, backend, &rules, backends) {
                problems.push(format!("The canary's default backend gets no requests: {reason}"));
            }
        }
    }

    problems
}

fn attach(
    main: Option<&mut Route>,
    ingress: &Object,
    backend: &Value,
    rules: &CanaryRules,
    backends: &mut Vec<Backend>,
) -> Result<(), String> {
    let namespace = ingress.namespace();
    let is_in_namespace = |route: &&mut Route| route.owner.split('/').next() == Some(namespace);
    let Some(Route { owner, handler, .. }) = main.filter(is_in_namespace) else {
        return Err(format!(
            "it needs a main Ingress in namespace {namespace} with the same host, path and path type"
        ));
    };

    let handler = handler.as_mut().map_err(|_| format!("the main Ingress {owner} is invalid"))?;
    if handler.canary.is_some() {
        return Err(format!("Ingress {owner} already has a canary"));
    }

    // The canary's own restrictions would not be enforced.
    let access_annotations = Annotations(ingress).access_annotations();
    if let Some((name, _)) = access_annotations.difference(&handler.settings.access_annotations).next() {
        return Err(format!("{name} differs from that of Ingress {owner}: remove it, or set it on both"));
    }

    let service_port = service_port(ingress, backend).ok_or("resource backends are not supported")?;
    let protocol = handler.split.backends().find_map(|main_backend| match &backends[main_backend.0] {
        Backend::Service(main_port) => main_port.protocol,
        Backend::Auth(_) => None,
    });

    handler.canary = Some(Canary::new(BackendId(backends.len()), rules.clone()).into());
    backends.push(Backend::Service(ServicePort { protocol, ..service_port }));

    Ok(())
}
