//! Compiles the paths that an Ingress has on the hosts of other namespaces. They are literal, and nothing else of the
//! Ingress applies to those hosts.

use std::sync::Arc;

use api::Object;
use api::ingress::loans::{self, Loan};
use hyper::header::HeaderName;
use serde_json::json;

use super::{Common, Compiler, all_paths, path_text};
use crate::auth::AuthTarget;
use crate::routes::{Lookup, Routes};

/// With these, a response changes how a browser treats the whole host.
const HOST_WIDE_HEADERS: [&str; 3] = ["alt-svc", "service-worker-allowed", "strict-transport-security"];

/// Adds the borrowed paths that are among `granted`, and returns messages about their problems. Call it after all
/// other routes have been added, so that the owner's take precedence.
pub fn add_borrowed(
    routes: &mut Routes,
    ingress: &Object,
    granted: &[Loan<'_>],
    lookup: &mut Lookup<'_>,
) -> Vec<String> {
    let hosts = loans::borrowed_hosts(ingress);
    if hosts.is_empty() {
        return Vec::new();
    }
    if api::ingress::is_canary(ingress) {
        return vec!["The canary gets no requests on a borrowed host: remove that rule".into()];
    }

    let mut compiler = Compiler { routes, ingress, common: None, problems: Vec::new() };
    let common = compiler.read_annotations(lookup);

    // `add` has reported the problems of the annotations.
    compiler.problems.clear();
    match common.map(confined) {
        Ok(Ok(common)) => compiler.common = Some(common),
        Ok(Err(reason)) => compiler.problems.push(format!("The borrowed paths return 503: {reason}")),
        Err(_) => {}
    }

    for (host, spec) in all_paths(ingress) {
        let loan =
            Loan { borrower: ingress.namespace(), host: host.as_str().unwrap_or(""), path: path_text(spec) };
        if !hosts.contains(loan.host) || !loan.is_among(granted) {
            continue;
        }

        // A prefix of characters would also match the paths beside the lent one.
        let path_type = if spec["pathType"] == "Exact" { "Exact" } else { "Prefix" };
        let handler = compiler.handler(&spec["backend"]);
        let route = compiler.route(&json!({"path": loan.path, "pathType": path_type}), false, handler);
        compiler.insert_unless_taken(host, spec, route);
    }

    compiler.problems
}

fn confined(mut common: Common) -> Result<Common, &'static str> {
    let settings = Arc::get_mut(&mut common.settings).expect("no route has these settings yet");

    // The subrequest would reach the owner's paths, with the client's address and credentials.
    if settings.auth.as_ref().is_some_and(|auth| matches!(auth.target, AuthTarget::Proxy { host: None, .. }))
    {
        return Err("their auth-url must name a server instead of $host");
    }

    let filter = &mut settings.headers.response;
    filter.add.retain(|(name, _)| !HOST_WIDE_HEADERS.contains(&name.as_str()));
    filter.remove.extend(HOST_WIDE_HEADERS.map(HeaderName::from_static));

    Ok(common)
}
