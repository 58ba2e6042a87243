//! The API routes that the console forwards, which are only those that its pages use, and its own routes.
//!
//! A proxied pod's content must never be served from the console's origin, and a session must not be able to
//! issue the cluster's credentials, or read the hashes of its users' passwords.

use api::Kind;
use api::typed::User;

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

/// What the console does itself. The unnamed fields are a namespace or a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation<'a> {
    Manifests(Mode, &'a str),
    DeployStack(&'a str),
    RemoveStack { namespace: &'a str, name: &'a str },
    ListDrains,
    StartDrain(&'a str),
    StopDrain(&'a str),
}

/// What the path of a resource names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    Collection,
    Object,
}

/// Methods and paths, besides those of collections and objects. `*` is a plain name, `NAME` is that of any object,
/// and `|` separates alternatives. `WEBSOCKET` stands for an upgraded GET.
const ROUTES: &[(&str, &str, Transport)] = &[
    ("GET", "/api|apis|version", Transport::Request),
    ("GET", "/skein/v1/cluster|history|failover|problems|backup-status|notifications", Transport::Request),
    ("GET", "/skein/v1/problems|backup-sets/*", Transport::Request),
    ("GET", "/skein/v1/diagnosis/*/NAME", Transport::Request),
    ("GET", "/skein/v1/diagnosis/*/*/NAME", Transport::Request),
    ("GET", "/skein/v1/needs/*/*/NAME", Transport::Request),
    ("GET", "/skein/v1/stack-updates/*/NAME", Transport::Request),
    ("POST", "/skein/v1/stack-checks/*/NAME", Transport::Request),
    ("GET|POST", "/skein/v1/backup-sets", Transport::Request),
    ("GET", "/skein/v1/nodes/*/usage|recent-usage", Transport::Request),
    ("GET", "/skein/v1/containers/*/*/usage|recent-usage", Transport::Request),
    ("POST", "/skein/v1/containers/*/*/start|stop", Transport::Request),
    ("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", Transport::Request),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews|selfsubjectrulesreviews",
        Transport::Request,
    ),
    ("PATCH", "/apis/apps/v1/namespaces/*/deployments|statefulsets/*/scale", Transport::Request),
    ("WEBSOCKET", "/api/v1/namespaces/*/pods/*/log", Transport::Stream),
    ("WEBSOCKET", "/skein/v1/exec/*/*", Transport::Terminal),
];

/// How to forward a request, if at all. `path` is as the browser sent it, and must be forwarded unchanged.
pub fn find(method: &str, path: &str) -> Option<Transport> {
    match (method, subject_of(path)) {
        ("GET", Some(Subject::Collection)) => Some(Transport::Request),
        ("WEBSOCKET", Some(Subject::Collection)) => Some(Transport::Stream),
        ("PUT" | "PATCH" | "DELETE", Some(Subject::Object)) => Some(Transport::Request),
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
        ("POST", &["stacks", namespace]) => Some(Operation::DeployStack(namespace)),
        ("DELETE", &["stacks", namespace, name]) => Some(Operation::RemoveStack { namespace, name }),
        ("GET", &["drains"]) => Some(Operation::ListDrains),
        ("POST", &["drains", node]) => Some(Operation::StartDrain(node)),
        ("DELETE", &["drains", node]) => Some(Operation::StopDrain(node)),
        _ => None,
    }
}

/// `None` for a subresource, and for a kind that is not forwarded.
fn subject_of(path: &str) -> Option<Subject> {
    let parts: Vec<&str> = path.split('/').collect();
    let (group, version, in_group) = match parts.as_slice() {
        ["", "api", version, rest @ ..] => ("", *version, rest),
        ["", "apis", group, version, rest @ ..] if is_name(group) => (*group, *version, rest),
        _ => return None,
    };

    let in_scope = match in_group {
        ["namespaces", namespace, rest @ ..] if is_name(namespace) && !rest.is_empty() => rest,
        _ => in_group,
    };
    let (plural, subject) = match in_scope {
        [plural] => (*plural, Subject::Collection),
        [plural, name] if is_object_name(name) => (*plural, Subject::Object),
        _ => return None,
    };

    let is_forwarded = match Kind::by_path(group, version, plural) {
        Some(kind) => kind.id() != User::ID,
        None => is_name(version) && is_name(plural) && api::definitions::may_define(group, plural),
    };
    is_forwarded.then_some(subject)
}

/// The format to request. A WebSocket cannot set headers, so a page asks for a table by its `includeObject` parameter.
pub fn accept(target: &str) -> &'static str {
    match target.split_once('?') {
        None if target == discovery::PATH || target == "/api" => discovery::ACCEPT,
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
        && pattern.zip(path).all(|(pattern_part, part)| match pattern_part {
            "*" => is_name(part),
            "NAME" => is_object_name(part),
            _ => is_among(pattern_part, part),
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

/// Names such as a role's need escapes. None may decode to a separator, a dot segment or another escape.
fn is_object_name(part: &str) -> bool {
    let lowercase = part.to_ascii_lowercase();
    !matches!(part, "" | "." | "..") && !["%2f", "%2e", "%25"].iter().any(|escape| lowercase.contains(escape))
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
    fn an_object_of_any_kind_is_changed_and_deleted() {
        for path in [
            "/api/v1/namespaces/a",
            "/api/v1/namespaces/a/secrets/b",
            "/apis/rbac.authorization.k8s.io/v1/clusterroles/system%3Aa",
            "/apis/skein.dev/v1/addresspools/a",
            "/apis/a.test/v1/namespaces/a/users/b",
        ] {
            for method in ["PUT", "PATCH", "DELETE"] {
                assert_eq!(find(method, path), Some(Transport::Request), "{method} {path}");
            }
        }
    }

    #[test]
    fn any_kind_is_diagnosed() {
        assert!(find("GET", "/skein/v1/diagnosis/a/users.a.test/b").is_some());
        assert!(find("GET", "/skein/v1/diagnosis/clusterroles.rbac.authorization.k8s.io/a%3Ab").is_some());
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
            "/api/v1/namespaces/a/pods/%2E%2e",
            "/api/v1/namespaces/a/pods/b%252Fproxy",
            "/api/v1/namespaces/a/pods/..",
            "/api/v1/namespaces/a/pods/",
            "/api/v1/namespaces/a/finalize",
            "/api/v1/namespaces/a/serviceaccounts/b/token",
            "/apis/skein.dev/v1/users",
            "/apis/skein.dev/v2/users",
            "/apis/skein.dev/v1/users/a",
            "/apis/skein.dev/v1/watch/users",
            "/apis/certificates.k8s.io/v1/certificatesigningrequests/a/approval",
            "/apis/a.test/v1/namespaces/a/pods/b/proxy",
            "/apis/a.test/../skein.dev",
            "/skein/v1/nodes/a%2Fb/usage",
            "/skein/v1/port-forward/a/b",
            "/skein/v1/kubeconfig",
            "/skein/v1/notifications/receivers/a",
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
