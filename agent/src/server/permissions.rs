//! The permissions that each route requires (docs/security/access-control.md).
//!
//! They are derived from the parsed route that the handler also receives, so both read a request the same way.

use api::selector::FieldSelector;
use hyper::Method;

use super::aggregation::Remote;
use super::path::{Query, Resource, Route};
use crate::access::Attributes;
use crate::monitor::Report;
use crate::objects::references::USER_KINDS;

const OWN: &str = "skein.dev";
const CLAIMS: &str = "persistentvolumeclaims";

/// What the store stream requires.
pub fn store_stream() -> Attributes<'static> {
    Attributes::resource("create", OWN, "storestreams")
}

/// What each group of a new credential requires. The groups are in the request's body, so its handler checks this.
pub fn credential_group(group: &str) -> Attributes<'_> {
    Attributes::resource("impersonate", "", "groups").named("", group)
}

/// Adds what a route needs if its result tells whether pods and workloads use something. An empty namespace is all.
fn with_users<'a>(permissions: &[Attributes<'a>], namespace: &'a str) -> Vec<Attributes<'a>> {
    let lists = USER_KINDS.map(|kind| Attributes::kind("list", kind).named(namespace, ""));
    [permissions, &lists].concat()
}

/// What a request asks for.
pub struct Asked {
    method: Method,
    lower_case_method: String,
    path: String,
    is_watch: bool,
    /// Extension servers take any value of `watch` but `false` and `0` as true.
    is_remote_watch: bool,
    /// The only name that a list's field selector admits.
    selected: String,
}

impl Asked {
    pub fn new(method: &Method, path: &str, route: Option<&Route>, query: &Query) -> Asked {
        let selected = match (route, query.get("fieldSelector")) {
            (Some(Route::Resource(resource)), Some(text)) => FieldSelector::parse(resource.kind, text).ok(),
            _ => None,
        };
        Asked {
            method: method.clone(),
            lower_case_method: method.as_str().to_lowercase(),
            path: if path.is_empty() { "/" } else { path }.into(),
            is_watch: query.is_true("watch"),
            is_remote_watch: query
                .all("watch")
                .any(|value| value != "0" && !value.eq_ignore_ascii_case("false")),
            selected: selected.as_ref().and_then(|fields| fields.wants("metadata.name")).unwrap_or("").into(),
        }
    }

    /// All of these are required. The first describes the request. An unknown path has no route.
    pub fn permissions<'a>(&'a self, route: Option<&'a Route>) -> Vec<Attributes<'a>> {
        match route {
            Some(Route::Resource(resource) | Route::Metrics(resource)) => vec![self.of_resource(resource)],
            // As the kubelet authorizes them.
            Some(Route::Report(Report::Containers | Report::Resources)) => {
                vec![Attributes::resource(self.verb(), "", "nodes/metrics")]
            }
            Some(Route::Report(Report::Summary | Report::Usage)) => {
                vec![Attributes::resource(self.verb(), "", "nodes/stats")]
            }
            Some(Route::Review(kind, namespace)) => {
                vec![Attributes::kind(self.verb(), kind).named(namespace, "")]
            }
            Some(Route::Own(rest)) => self.of_own_route(rest),
            Some(Route::Aggregated(remote)) if !remote.resource.is_empty() => vec![self.of_remote(remote)],
            None
            | Some(
                Route::Version
                | Route::Report(Report::Metrics)
                | Route::Aggregated(_)
                | Route::Core
                | Route::Groups
                | Route::Group(_)
                | Route::GroupVersion(..)
                | Route::Issuer
                | Route::IssuerKeys
                | Route::OpenApiIndex
                | Route::OpenApi(_)
                | Route::OpenApiV2,
            ) => vec![Attributes::url(&self.lower_case_method, &self.path)],
        }
    }

    /// The verb and resource for metrics. They come from fixed tables, whatever the client sends.
    pub fn labels(&self, route: Option<&Route>) -> [String; 2] {
        match self.permissions(route).first().filter(|wanted| wanted.path.is_none()) {
            Some(wanted) if matches!(route, Some(Route::Aggregated(_))) => {
                [wanted.verb.into(), "aggregated".into()]
            }
            Some(wanted) => [wanted.verb.into(), wanted.full_resource()],
            None => [self.verb().into(), String::new()],
        }
    }

    fn verb(&self) -> &str {
        match self.method {
            Method::GET | Method::HEAD => "get",
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            // Not the method's name, with which a client could choose its verb on a proxy.
            _ => "*",
        }
    }

    fn of_resource<'a>(&'a self, resource: &'a Resource) -> Attributes<'a> {
        let subresource = resource.subresource.as_deref().unwrap_or("");
        let (verb, name) = match (self.verb(), resource.name.as_deref(), subresource) {
            // A WebSocket starts with GET, which must not let a reader run commands.
            ("get", Some(name), "exec" | "attach" | "portforward") => ("create", name),
            ("get", name, "") if self.is_watch => ("watch", name.unwrap_or(&self.selected)),
            ("get", None, _) => ("list", self.selected.as_str()),
            ("delete", None, _) => ("deletecollection", ""),
            (verb, name, _) => (verb, name.unwrap_or("")),
        };

        // A binding in a namespace also applies to the Namespace object.
        let own = resource.name.as_deref().filter(|_| resource.kind.id() == api::typed::Namespace::ID);
        let namespace = resource.namespace.as_deref().or(own).unwrap_or("");

        Attributes { subresource, ..Attributes::kind(verb, resource.kind).named(namespace, name) }
    }

    fn of_remote<'a>(&'a self, remote: &'a Remote) -> Attributes<'a> {
        let verb = match (self.verb(), remote.name.is_empty()) {
            ("get", is_collection) if remote.is_watch || (is_collection && self.is_remote_watch) => "watch",
            ("get", true) => "list",
            ("delete", true) => "deletecollection",
            (verb, _) => verb,
        };

        let whole = Attributes::resource(verb, &remote.group, &remote.resource)
            .named(&remote.namespace, &remote.name);
        Attributes { subresource: &remote.subresource, ..whole }
    }

    /// A route that is missing here requires every permission.
    fn of_own_route<'a>(&'a self, rest: &'a str) -> Vec<Attributes<'a>> {
        let verb = self.verb();
        let own = |verb, resource| Attributes::resource(verb, OWN, resource);
        let core =
            |verb, resource, namespace, name| Attributes::resource(verb, "", resource).named(namespace, name);
        let parts: Vec<&str> = rest.split('/').collect();

        vec![match (verb, parts.as_slice()) {
            ("get", ["registry"]) => Attributes::url(verb, "/skein/v1/registry"),
            ("get", ["cluster" | "history"]) => own(verb, "cluster/status"),
            // The result names pods, volumes and images of all namespaces.
            ("get", ["failover"]) => {
                let lists = ["nodes", "pods", "persistentvolumes"].map(|kind| core("list", kind, "", ""));
                return [own(verb, "cluster/status"), own("list", "images")]
                    .into_iter()
                    .chain(lists)
                    .collect();
            }
            ("create", ["containers", namespace, name, "connect" | "disconnect"]) => {
                core("patch", "pods", namespace, name)
            }
            ("create", ["volumes", namespace]) => core(verb, CLAIMS, namespace, ""),
            ("get", ["volumes", namespace, name]) => core(verb, CLAIMS, namespace, name),
            ("create", ["networks"]) => own(verb, "networks"),
            ("get", ["networks", "inspect"]) => {
                return vec![own("list", "networks"), core("list", "pods", "", "")];
            }
            // The handlers of these removals and prunes also require `delete` on each object.
            ("delete", ["volumes", namespace, name]) => {
                return with_users(&[core("get", CLAIMS, namespace, name)], namespace);
            }
            ("get", ["volumes", namespace]) | ("create", ["prune", "volumes", namespace]) => {
                return with_users(&[core("list", CLAIMS, namespace, "")], namespace);
            }
            ("get" | "delete", ["networks"]) | ("create", ["prune", "networks"]) => own("list", "networks"),
            ("create", ["prune", "containers", namespace]) => core("list", "pods", namespace, ""),
            ("create", ["prune", "images"]) => {
                return with_users(&[own("list", "images"), own("delete", "images")], "");
            }
            ("get", ["network", "subnets"]) => own(verb, "cluster/network"),
            // These start pods or send packets.
            ("get", ["doctor"] | ["network", "check"]) | ("create", ["locate", _]) => {
                own("create", "cluster/checks")
            }
            ("get" | "update", ["api-address"]) => own(verb, "cluster/apiaddress"),
            ("get" | "update", ["encryption"]) => own(verb, "cluster/encryption"),
            ("update", ["voters"]) => own(verb, "cluster/voters"),
            ("update", ["timeout-factor"]) => own(verb, "cluster/timeout-factor"),
            ("get" | "update", ["rebalancing"]) | ("get" | "create", ["rebalance"]) => {
                own(verb, "cluster/rebalancing")
            }
            ("create", ["recover"] | ["nodes", "confirm-dead"]) => own(verb, "cluster/recovery"),
            // Not `get`: a role that may read everything must not download the cluster's whole state.
            ("get", ["backup"]) => own("create", "cluster/backups"),
            ("get" | "update", ["backups"]) => own(verb, "cluster/backupschedule"),
            ("get", ["backup-status"] | ["backup-sets"]) => own("list", "backups"),
            ("create", ["backup-sets"]) => own(verb, "backups"),
            ("get" | "delete", ["backup-sets", id]) => own(verb, "backups").named("", id),
            // Whoever chooses the repository gets all data and keys.
            ("update" | "delete", ["backup-settings"]) => Attributes::everything(),
            ("create", ["volume-restores"]) => own(verb, "backups/restore"),
            ("get", ["drills"]) => own("list", "drills"),
            ("create" | "delete", ["drills"]) => own(verb, "drills"),
            ("delete", ["drills", name]) => own(verb, "drills").named("", name),
            ("update", ["drill-settings"]) => own(verb, "cluster/drillsettings"),
            ("get", ["volume-moves"]) => own("list", "volumemoves"),
            ("create", ["volume-moves"]) => own(verb, "volumemoves"),
            ("get" | "delete", ["volume-moves", id]) => own(verb, "volumemoves").named("", id),
            ("create", ["tokens"]) => own(verb, "cluster/jointokens"),
            ("create", ["users"]) => own(verb, "users"),
            ("update", ["users", name]) => own(verb, "users").named("", name),
            // Whoever holds the credential acts as that user.
            ("create", ["users", name, "credentials"]) => {
                let issue = own(verb, "users/credentials").named("", name);
                return vec![issue, core("impersonate", "users", "", name)];
            }
            ("get", ["credentials"]) => own("list", "credentials"),
            ("delete", ["credentials", id]) => own(verb, "credentials").named("", id),
            ("update", ["repositories", ..]) => own(verb, "repositories"),
            ("create" | "delete", ["images"]) | ("get", ["images", "inspect" | "mirrors"]) => {
                own(verb, "images")
            }
            ("get", ["images", "save"]) => own("create", "images/save"),
            ("create", ["images", "tag"]) => own(verb, "images/tag"),
            ("create", ["images", "pull"]) => own(verb, "images/pull"),
            ("create", ["images", "push"]) => own(verb, "images/push"),
            ("create", ["images", "login"]) => own(verb, "images/login"),
            ("delete", ["build-cache"]) => own(verb, "images/buildcache"),
            ("get", ["nodes", _, "last-copies"]) => own("list", "images"),
            ("create", ["nodes", _, "copy-images"]) => own("update", "images"),
            ("get", ["nodes", name, "usage"]) => core(verb, "nodes/stats", "", name),
            ("delete", ["nodes", name]) => core(verb, "nodes", "", name),
            // The handler also requires `create` on the claims of new volumes.
            ("create", ["containers", namespace]) => core(verb, "pods", namespace, ""),
            ("get", ["containers", namespace, name]) => core(verb, "pods", namespace, name),
            ("create", ["containers", namespace, name, "rename"]) => core("patch", "pods", namespace, name),
            ("get", ["containers", namespace, name, "usage"]) => core(verb, "pods", namespace, name),
            ("get", ["containers", namespace, name, "changes"]) | ("create", ["exec", namespace, name]) => {
                core("create", "pods/exec", namespace, name)
            }
            ("create", ["containers", namespace, name, "commit"]) => {
                return vec![core(verb, "pods/exec", namespace, name), own(verb, "images")];
            }
            (
                "create",
                ["containers", namespace, name, "start" | "stop" | "restart" | "kill" | "pause" | "unpause"],
            ) => core("patch", "pods", namespace, name),
            ("get", ["container-events"]) => core("watch", "pods", "", ""),
            ("get", ["container-events", namespace]) => core("watch", "pods", namespace, ""),
            ("get", ["deleted-pods", namespace]) => core(verb, "pods/log", namespace, ""),
            ("get", ["deleted-pods", namespace, name] | ["deleted-pods", namespace, name, "log"]) => {
                core(verb, "pods/log", namespace, name)
            }
            ("create", ["copy", namespace, name]) => core(verb, "pods/exec", namespace, name),
            ("create", ["logs", namespace, name]) => core("get", "pods/log", namespace, name),
            ("create", ["attach", namespace, name]) => core(verb, "pods/attach", namespace, name),
            ("create", ["port-forward", namespace, name]) => core(verb, "pods/portforward", namespace, name),
            _ => Attributes::everything(),
        }]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::path;

    #[test]
    fn a_request_maps_to_a_verb_a_resource_and_a_scope() {
        for (request, expected) in [
            ("GET /api/v1/pods", "list pods  "),
            ("GET /api/v1/namespaces/a/pods?watch=1&fieldSelector=metadata.name%3Db", "watch pods a b"),
            ("GET /api/v1/namespaces/a/pods?fieldSelector=metadata.name!%3Db", "list pods a "),
            ("GET /api/v1/namespaces/a/pods/c?watch=1&fieldSelector=metadata.name%3Db", "watch pods a c"),
            ("POST /api/v1/namespaces/a/pods?fieldSelector=metadata.name%3Db", "create pods a "),
            ("DELETE /api/v1/namespaces/a/pods", "deletecollection pods a "),
            ("GET /api/v1/namespaces/a/pods/b/log?watch=1", "get pods/log a b"),
            ("GET /api/v1/namespaces/a/pods/b/%65xec", "create pods/exec a b"),
            ("list /api/v1/namespaces/a/pods/b/proxy/c", "* pods/proxy a b"),
            ("PATCH /api/v1/namespaces/a", "patch namespaces a a"),
            ("GET /api/v1/namespaces?fieldSelector=metadata.name%3Da", "list namespaces  a"),
            ("POST /skein/v1/exec/a/b", "create pods/exec a b"),
            ("GET /skein/v1/unknown", "* *  "),
        ] {
            let (method, uri) = request.split_once(' ').unwrap();
            let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
            let route = path::parse(path, &api::Kind::by_path).unwrap();
            let asked = Asked::new(&method.parse().unwrap(), path, Some(&route), &Query::parse(Some(query)));

            let found = asked.permissions(Some(&route))[0];
            assert_eq!(
                format!("{} {} {} {}", found.verb, found.full_resource(), found.namespace, found.name),
                expected
            );
        }
    }
}
