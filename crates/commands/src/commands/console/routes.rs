//! The API routes that the console forwards, which are only those that its pages use, and its own routes.
//!
//! A proxied pod's content must never be served from the console's origin, and a session must not be able to
//! fetch credentials that outlive it.

use super::manifests::Mode;
use crate::commands::kubernetes::discovery;

/// How a request is forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Request,
    /// A WebSocket that carries the body of a GET: a watch or a log.
    Stream,
    /// A WebSocket that carries a command's input and output.
    Terminal,
}

/// What the console does itself. The fields are a namespace or a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation<'a> {
    Manifests(Mode, &'a str),
    ListDrains,
    StartDrain(&'a str),
    StopDrain(&'a str),
}

/// Collections that are listed and watched, in one namespace or in all.
const COLLECTIONS: &[(&str, &str)] = &[
    ("/api/v1", "configmaps|events|namespaces|nodes|persistentvolumeclaims|persistentvolumes|pods|services"),
    ("/apis/apiextensions.k8s.io/v1", "customresourcedefinitions"),
    ("/apis/apps/v1", "controllerrevisions|daemonsets|deployments|replicasets|statefulsets"),
    ("/apis/autoscaling/v2", "horizontalpodautoscalers"),
    ("/apis/batch/v1", "cronjobs|jobs"),
    ("/apis/discovery.k8s.io/v1", "endpointslices"),
    ("/apis/networking.k8s.io/v1", "ingresses"),
    ("/apis/skein.dev/v1", "addresspools|images|networks"),
];

/// Methods and paths. `*` is a name, and `|` separates alternatives. `WEBSOCKET` stands for an upgraded GET.
const ROUTES: &[(&str, &str, Transport)] = &[
    ("GET", "/apis|version", Transport::Request),
    ("GET", "/skein/v1/cluster|history|failover|problems|backup-status", Transport::Request),
    ("GET", "/skein/v1/problems|backup-sets/*", Transport::Request),
    ("GET", "/skein/v1/diagnosis/nodes/*", Transport::Request),
    ("GET", "/skein/v1/diagnosis/*/*/*", Transport::Request),
    ("GET|POST", "/skein/v1/backup-sets", Transport::Request),
    ("GET", "/skein/v1/nodes/*/usage|recent-usage", Transport::Request),
    ("GET", "/skein/v1/containers/*/*/usage|recent-usage", Transport::Request),
    ("POST", "/skein/v1/containers/*/*/start|stop", Transport::Request),
    ("GET", "/apis/metrics.k8s.io/v1beta1/nodes|pods", Transport::Request),
    ("GET", "/apis/metrics.k8s.io/v1beta1/namespaces/*/pods", Transport::Request),
    ("PATCH", "/api/v1/nodes/*", Transport::Request),
    ("PATCH|PUT", "/api/v1/namespaces/*/configmaps/*", Transport::Request),
    ("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", Transport::Request),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews|selfsubjectrulesreviews",
        Transport::Request,
    ),
    ("PATCH|PUT", "/apis/apps/v1/namespaces/*/daemonsets|deployments|statefulsets/*", Transport::Request),
    ("PATCH", "/apis/apps/v1/namespaces/*/deployments|statefulsets/*/scale", Transport::Request),
    ("PUT", "/apis/batch/v1/namespaces/*/cronjobs|jobs/*", Transport::Request),
    ("DELETE", "/api/v1/namespaces/*/pods/*", Transport::Request),
    ("WEBSOCKET", "/api/v1/namespaces/*/pods/*/log", Transport::Stream),
    ("WEBSOCKET", "/skein/v1/exec/*/*", Transport::Terminal),
];

/// How to forward a request, if at all. `path` is as the browser sent it, and must be forwarded unchanged.
pub fn find(method: &str, path: &str) -> Option<Transport> {
    let is_collection = COLLECTIONS.iter().any(|(prefix, plurals)| {
        matches(&format!("{prefix}/{plurals}"), path)
            || matches(&format!("{prefix}/namespaces/*/{plurals}"), path)
    }) || is_custom_collection(path);
    match method {
        "GET" if is_collection => Some(Transport::Request),
        "WEBSOCKET" if is_collection => Some(Transport::Stream),
        _ => {
            let mut routes = ROUTES.iter();
            routes
                .find(|(methods, pattern, _)| is_among(methods, method) && matches(pattern, path))
                .map(|route| route.2)
        }
    }
}

pub fn operation<'a>(method: &str, path: &'a str) -> Option<Operation<'a>> {
    let parts: Vec<&str> = path.strip_prefix("/console/")?.split('/').collect();
    if !parts.iter().all(|part| is_name(part)) {
        return None;
    }

    match (method, parts.as_slice()) {
        ("POST", &["dry-run", namespace]) => Some(Operation::Manifests(Mode::DryRun, namespace)),
        ("POST", &["apply", namespace]) => Some(Operation::Manifests(Mode::Apply, namespace)),
        ("GET", &["drains"]) => Some(Operation::ListDrains),
        ("POST", &["drains", node]) => Some(Operation::StartDrain(node)),
        ("DELETE", &["drains", node]) => Some(Operation::StopDrain(node)),
        _ => None,
    }
}

fn is_custom_collection(path: &str) -> bool {
    // The parts are "", "apis", the group, and last the plural.
    let parts: Vec<&str> = path.split('/').collect();
    (matches("/apis/*/*/*", path) || matches("/apis/*/*/namespaces/*/*", path))
        && api::definitions::may_define(parts[2], parts[parts.len() - 1])
}

/// The format to request. A WebSocket cannot set headers, so a page asks for a table by its `includeObject` parameter.
pub fn accept(target: &str) -> &'static str {
    match target.split_once('?') {
        None if target == discovery::PATH => discovery::ACCEPT,
        Some((_, query)) if query.split('&').any(|pair| pair.starts_with("includeObject=")) => {
            "application/json;as=Table;v=v1;g=meta.k8s.io"
        }
        _ => "application/json",
    }
}

fn matches(pattern: &str, path: &str) -> bool {
    let pattern = pattern.split('/');
    let path = path.split('/');
    pattern.clone().count() == path.clone().count()
        && pattern.zip(path).all(|(pattern_part, part)| {
            if pattern_part == "*" { is_name(part) } else { is_among(pattern_part, part) }
        })
}

fn is_among(alternatives: &str, word: &str) -> bool {
    alternatives.split('|').any(|alternative| alternative == word)
}

/// Admits no escapes and no dot segments, so the agent cannot read a path differently.
fn is_name(part: &str) -> bool {
    part.starts_with(|first: char| first.is_ascii_alphanumeric())
        && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routes_of_the_pages_are_forwarded() {
        assert_eq!(find("GET", "/api/v1/pods"), Some(Transport::Request));
        assert_eq!(find("WEBSOCKET", "/apis/apps/v1/namespaces/a/deployments"), Some(Transport::Stream));
        assert_eq!(find("WEBSOCKET", "/api/v1/namespaces/a/pods/proxy/log"), Some(Transport::Stream));
        assert_eq!(find("WEBSOCKET", "/skein/v1/exec/a/web-0.b"), Some(Transport::Terminal));
        assert_eq!(find("POST", "/api/v1/namespaces/a/pods"), None);
        assert_eq!(find("WEBSOCKET", "/apis/a.test/v1/namespaces/a/users"), Some(Transport::Stream));
        assert_eq!(find("DELETE", "/apis/a.test/v1/users"), None);
    }

    #[test]
    fn an_operation_needs_its_method_and_a_plain_name() {
        assert_eq!(operation("POST", "/console/dry-run/a"), Some(Operation::Manifests(Mode::DryRun, "a")));
        assert_eq!(operation("POST", "/console/drains/host1"), Some(Operation::StartDrain("host1")));
        assert_eq!(operation("GET", "/console/apply/a"), None);
        for node in ["", "--force", "a/b", "a%2Fb", ".."] {
            assert_eq!(operation("POST", &format!("/console/drains/{node}")), None, "{node}");
        }
    }

    #[test]
    fn proxies_and_credentials_are_never_forwarded() {
        for path in [
            "/api/v1/namespaces/a/pods/b/proxy",
            "/api/v1/namespaces/a/pods/b/proxy/log",
            "/api/v1/namespaces/a/pods/b/%70roxy",
            "/api/v1/namespaces/a/pods/b%2Fproxy",
            "/api/v1/namespaces/a/pods/b%2fproxy/log",
            "/api/v1/namespaces/a/services/b/proxy/pods",
            "/api/v1/namespaces/../pods",
            "/api/v1/namespaces//pods",
            "/api/v1/nodes/a/proxy/pods",
            "/api/v1/secrets",
            "/api/v1/namespaces/a/serviceaccounts/b/token",
            "/apis/skein.dev/v1/users",
            "/apis/skein.dev/v2/users",
            "/apis/rbac.authorization.k8s.io/v1/namespaces/a/roles",
            "/apis/a.test/v1/namespaces/a/pods/b/proxy",
            "/apis/a.test/../skein.dev",
            "/skein/v1/nodes/a%2Fb/usage",
            "/skein/v1/port-forward/a/b",
            "/skein/v1/kubeconfig",
            "/skein/v1/tokens",
            "/skein/v1/recovery-key",
            "/skein/v1/recover",
            "/skein/v1/backup",
            "/skein/v1/backup-settings",
            "/skein/v1/volume-restores",
            "/skein/v1/cluster/",
        ] {
            for method in ["GET", "POST", "PUT", "PATCH", "DELETE", "WEBSOCKET"] {
                assert_eq!(find(method, path), None, "{method} {path}");
            }
        }
    }
}
