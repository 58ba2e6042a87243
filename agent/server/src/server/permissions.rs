//! The permissions that each route requires (docs/security/access-control.md).
//!
//! They are derived from the parsed route that the handler also receives, so both read a request the same way.

use agent_objects::access::Attributes;
use agent_objects::objects::references::USER_KINDS;
use agent_operations::monitor::Report;
use api::selector::FieldSelector;
use api::skein_v1::Endpoint;
use hyper::Method;

use super::aggregation::AggregatedPath;
use super::path::{Query, Resource, Route};

const SKEIN_GROUP: &str = "skein.dev";
const CLAIMS: &str = "persistentvolumeclaims";

/// What the store stream requires.
pub fn store_stream() -> Attributes<'static> {
    Attributes::resource("create", SKEIN_GROUP, "storestreams")
}

/// What a build with an uploaded context requires, for as long as it runs.
pub fn remote_build(namespace: &str) -> Attributes<'_> {
    Attributes::resource("create", SKEIN_GROUP, "builds").named(namespace, "")
}

/// What the state of the backups requires, including their errors.
pub fn backup_status() -> Attributes<'static> {
    Attributes::resource("list", SKEIN_GROUP, "backups")
}

/// What each group of a new credential requires. The groups are in the request's body, so its handler checks this.
pub fn credential_group(group: &str) -> Attributes<'_> {
    Attributes::resource("impersonate", "", "groups").named("", group)
}

/// What the audit log calls a request that changes something although it requires no permission.
pub fn unrestricted_action(method: &Method, route: Option<&Route>) -> Option<Attributes<'static>> {
    let Some(Route::Skein(route)) = route else { return None };
    let is_renewal = Endpoint::parse(method, route) == Some(Endpoint::RenewCredential);

    is_renewal.then(|| Attributes::resource("create", SKEIN_GROUP, "credentials/renewal"))
}

/// Adds what a route needs if its result tells whether pods and workloads use something. An empty namespace is all.
fn with_workload_lists<'a>(permissions: &[Attributes<'a>], namespace: &'a str) -> Vec<Attributes<'a>> {
    let lists = USER_KINDS.map(|kind| Attributes::kind("list", kind).named(namespace, ""));
    [permissions, &lists].concat()
}

/// These verbs on the workloads and Services of a namespace.
fn on_stacks<'a>(verbs: &[&'a str], namespace: &'a str) -> Vec<Attributes<'a>> {
    let kinds = control::stack_updates::revision::KINDS;
    verbs
        .iter()
        .flat_map(|verb| kinds.map(|kind| Attributes::kind(verb, kind).named(namespace, "")))
        .collect()
}

/// What a request asks for.
pub struct RequestInfo {
    method: Method,
    lower_case_method: String,
    path: String,
    is_watch: bool,
    /// Extension servers take any value of `watch` but `false` and `0` as true.
    is_remote_watch: bool,
    /// The only name that a list's field selector admits.
    selected_name: String,
}

impl RequestInfo {
    pub fn new(method: &Method, path: &str, route: Option<&Route>, query: &Query) -> RequestInfo {
        let selector = match (route, query.get("fieldSelector")) {
            (Some(Route::Resource(resource)), Some(text)) => FieldSelector::parse(resource.kind, text).ok(),
            _ => None,
        };
        RequestInfo {
            method: method.clone(),
            lower_case_method: method.as_str().to_lowercase(),
            path: if path.is_empty() { "/" } else { path }.into(),
            is_watch: query.is_true("watch"),
            is_remote_watch: query
                .all("watch")
                .any(|value| value != "0" && !value.eq_ignore_ascii_case("false")),
            selected_name: selector
                .as_ref()
                .and_then(|fields| fields.required_value("metadata.name"))
                .unwrap_or("")
                .into(),
        }
    }

    /// All of these are required. The first describes the request. An unknown path has no route.
    pub fn permissions<'a>(&'a self, route: Option<&'a Route>) -> Vec<Attributes<'a>> {
        match route {
            Some(Route::Resource(resource) | Route::Metrics(resource)) => {
                vec![self.resource_permission(resource)]
            }
            // As the kubelet authorizes them.
            Some(Route::Report(Report::Containers | Report::Resources | Report::Probes)) => {
                vec![Attributes::resource(self.verb(), "", "nodes/metrics")]
            }
            Some(Route::Report(Report::Summary | Report::Usage)) => {
                vec![Attributes::resource(self.verb(), "", "nodes/stats")]
            }
            Some(Route::Report(Report::Pods | Report::Health)) => {
                vec![Attributes::resource(self.verb(), "", "nodes/proxy")]
            }
            Some(Route::Review(kind, namespace)) => {
                vec![Attributes::kind(self.verb(), kind).named(namespace, "")]
            }
            Some(Route::Skein(rest)) => self.skein_route_permissions(rest),
            Some(Route::Aggregated(remote)) if !remote.resource.is_empty() => {
                vec![self.aggregated_permission(remote)]
            }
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
    pub fn metric_labels(&self, route: Option<&Route>) -> [String; 2] {
        match self.permissions(route).first().filter(|permission| permission.path.is_none()) {
            Some(permission) if matches!(route, Some(Route::Aggregated(_))) => {
                [permission.verb.into(), "aggregated".into()]
            }
            Some(permission) => [permission.verb.into(), permission.full_resource()],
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

    fn resource_permission<'a>(&'a self, resource: &'a Resource) -> Attributes<'a> {
        let subresource = resource.subresource.as_deref().unwrap_or("");
        let (verb, name) = match (self.verb(), resource.name.as_deref(), subresource) {
            // A WebSocket starts with GET, which must not let a reader run commands.
            ("get", Some(name), "exec" | "attach" | "portforward") => ("create", name),
            ("get", name, "") if self.is_watch => ("watch", name.unwrap_or(&self.selected_name)),
            ("get", None, _) => ("list", self.selected_name.as_str()),
            ("delete", None, _) => ("deletecollection", ""),
            (verb, name, _) => (verb, name.unwrap_or("")),
        };

        // A binding in a namespace also applies to the Namespace object.
        let namespace = match &resource.namespace {
            Some(namespace) => namespace,
            None if resource.kind.id() == api::typed::Namespace::ID => resource.name.as_deref().unwrap_or(""),
            None => "",
        };

        Attributes { subresource, ..Attributes::kind(verb, resource.kind).named(namespace, name) }
    }

    fn aggregated_permission<'a>(&'a self, remote: &'a AggregatedPath) -> Attributes<'a> {
        let verb = match (self.verb(), remote.name.is_empty()) {
            ("get", is_collection) if remote.is_watch || (is_collection && self.is_remote_watch) => "watch",
            ("get", true) => "list",
            ("delete", true) => "deletecollection",
            (verb, _) => verb,
        };

        let attributes = Attributes::resource(verb, &remote.group, &remote.resource)
            .named(&remote.namespace, &remote.name);
        Attributes { subresource: &remote.subresource, ..attributes }
    }

    /// A request that matches no endpoint requires every permission.
    fn skein_route_permissions<'a>(&self, route: &'a str) -> Vec<Attributes<'a>> {
        // HEAD is authorized as GET, although no endpoint serves it.
        let method = if self.method == Method::HEAD { Method::GET } else { self.method.clone() };
        match Endpoint::parse(&method, route) {
            Some(endpoint) => endpoint_permissions(endpoint),
            None => vec![Attributes::everything()],
        }
    }
}

fn endpoint_permissions<'a>(endpoint: Endpoint<'a>) -> Vec<Attributes<'a>> {
    let skein = |verb, resource| Attributes::resource(verb, SKEIN_GROUP, resource);
    let core =
        |verb, resource, namespace, name| Attributes::resource(verb, "", resource).named(namespace, name);

    vec![match endpoint {
        Endpoint::CheckUnjoined
        | Endpoint::Init
        | Endpoint::Join
        | Endpoint::RestoreSnapshot
        | Endpoint::RestoreBackup => Attributes::everything(),
        // The router also restricts these to root on the agent's socket.
        Endpoint::Kubeconfig
        | Endpoint::CreateAdminCredential
        | Endpoint::CreateRecoveryKey
        | Endpoint::Unlock
        | Endpoint::GetRotation
        | Endpoint::Rotate
        | Endpoint::SetNodeAddress
        | Endpoint::Build
        | Endpoint::PlanBuild
        | Endpoint::SearchBackups => Attributes::everything(),

        Endpoint::ClusterStatus | Endpoint::History | Endpoint::RemovedNodes => {
            skein("get", "cluster/status")
        }
        // The result names pods, volumes and images of all namespaces.
        Endpoint::Failover | Endpoint::Obstacles(_) => {
            return vec![
                skein("get", "cluster/status"),
                skein("list", "images"),
                core("list", "nodes", "", ""),
                core("list", "pods", "", ""),
                core("list", "persistentvolumes", "", ""),
            ];
        }
        // These start pods or send packets.
        Endpoint::Doctor | Endpoint::CheckNetwork | Endpoint::Locate(_) => skein("create", "cluster/checks"),
        Endpoint::Subnets => skein("get", "cluster/network"),
        Endpoint::CreateJoinToken => skein("create", "cluster/jointokens"),
        Endpoint::ListJoinTokens => skein("list", "cluster/jointokens"),
        Endpoint::RevokeJoinToken(_) | Endpoint::RevokeAllJoinTokens => skein("delete", "cluster/jointokens"),
        Endpoint::SetVoters => skein("update", "cluster/voters"),
        Endpoint::SetTimeoutFactor => skein("update", "cluster/timeout-factor"),
        Endpoint::SetMemoryProtection => skein("update", "cluster/memory-protection"),
        Endpoint::GetApiAddress => skein("get", "cluster/apiaddress"),
        Endpoint::SetApiAddress => skein("update", "cluster/apiaddress"),
        Endpoint::GetEncryption => skein("get", "cluster/encryption"),
        Endpoint::SetEncryption => skein("update", "cluster/encryption"),
        Endpoint::GetImageRetention => skein("get", "cluster/image-retention"),
        Endpoint::SetImageRetention => skein("update", "cluster/image-retention"),
        Endpoint::GetRebalancing | Endpoint::PreviewRebalance => skein("get", "cluster/rebalancing"),
        Endpoint::SetRebalancing => skein("update", "cluster/rebalancing"),
        Endpoint::Rebalance => skein("create", "cluster/rebalancing"),
        Endpoint::Recover | Endpoint::ConfirmDead => skein("create", "cluster/recovery"),
        Endpoint::CompareSecrets => Attributes::everything(),

        Endpoint::NodeUsage(name) | Endpoint::RecentNodeUsage(name) => core("get", "nodes/stats", "", name),
        Endpoint::LastCopies(_) => skein("list", "images"),
        Endpoint::CopyImages(_) => skein("update", "images"),
        Endpoint::RemoveNode(name) => core("delete", "nodes", "", name),

        Endpoint::GetReboot | Endpoint::GetRebootWindow => skein("get", "cluster/reboots"),
        Endpoint::StartReboot => skein("create", "cluster/reboots"),
        Endpoint::CancelReboot => skein("delete", "cluster/reboots"),
        Endpoint::SetRebootWindow => skein("update", "cluster/reboots"),

        Endpoint::GetStackUpdate(namespace, _) => return on_stacks(&["list"], namespace),
        // It uses the namespace's pull secrets.
        Endpoint::CheckStackImages(namespace, _) => return on_stacks(&["patch"], namespace),
        // The leader writes the objects, and may restore volumes.
        Endpoint::StartStackUpdate(namespace, _)
        | Endpoint::CancelStackUpdate(namespace, _)
        | Endpoint::SetUpdatePolicy(namespace, _) => {
            let restore = vec![skein("create", "backups/restore")];
            return [restore, on_stacks(&["create", "patch", "delete"], namespace)].concat();
        }

        // The handlers of these read further objects only if the caller may.
        Endpoint::AllProblems => core("list", "pods", "", ""),
        Endpoint::Problems(namespace) => core("list", "pods", namespace, ""),
        Endpoint::DiagnoseClusterWide(api::skein_v1::CLUSTER_RESOURCE, _) => skein("get", "cluster/status"),
        // The handler refuses an unknown resource, and one of the other scope.
        Endpoint::DiagnoseClusterWide(resource, name) => {
            let (group, plural) = api::skein_v1::split_diagnosed_resource(resource);
            Attributes::resource("get", group, plural).named("", name)
        }
        Endpoint::Diagnose(namespace, resource, name) => {
            let (group, plural) = api::skein_v1::split_diagnosed_resource(resource);
            Attributes::resource("get", group, plural).named(namespace, name)
        }
        Endpoint::DiagnoseConnection(namespace, pod) => core("get", "pods", namespace, pod),
        // The users of these are in any namespace.
        Endpoint::NeededBy(_, "networks", _) => return with_workload_lists(&[skein("list", "networks")], ""),
        Endpoint::ImageNeededBy | Endpoint::DiskUsage(_) => {
            return with_workload_lists(&[skein("list", "images")], "");
        }
        Endpoint::NeededBy(namespace, resource, name) => {
            Attributes::resource("get", "", resource).named(namespace, name)
        }

        Endpoint::Notifications => skein("get", "cluster/notifications"),
        // A receiver learns about all namespaces, and its URL makes a node send requests to any address.
        Endpoint::SetReceiver(_)
        | Endpoint::RemoveReceiver(_)
        | Endpoint::TestReceiver(_)
        | Endpoint::FilterReceiver(_)
        | Endpoint::SilenceReceiver(_)
        | Endpoint::SetHeartbeat
        | Endpoint::DisableHeartbeat
        | Endpoint::TestHeartbeat => Attributes::everything(),

        Endpoint::ListDrills => skein("list", "drills"),
        Endpoint::StartDrill => skein("create", "drills"),
        Endpoint::StopAllDrills => skein("delete", "drills"),
        Endpoint::StopDrill(node) => skein("delete", "drills").named("", node),
        Endpoint::SetDrillSettings => skein("update", "cluster/drillsettings"),

        // Not `get`: a role that may read everything must not download the cluster's whole state.
        Endpoint::DownloadSnapshot => skein("create", "cluster/backups"),
        Endpoint::GetSnapshotSchedule => skein("get", "cluster/backupschedule"),
        Endpoint::SetSnapshotSchedule => skein("update", "cluster/backupschedule"),
        Endpoint::BackupStatus | Endpoint::ListBackups => backup_status(),
        // Whoever chooses the repository gets all data and keys.
        Endpoint::ConfigureBackups | Endpoint::DisableBackups => Attributes::everything(),
        Endpoint::CreateBackup | Endpoint::BackUpVolumes | Endpoint::CheckBackups => {
            skein("create", "backups")
        }
        Endpoint::InspectBackup(id) => skein("get", "backups").named("", id),
        Endpoint::RemoveBackup(id) => skein("delete", "backups").named("", id),
        Endpoint::RestoreVolumes => skein("create", "backups/restore"),

        // Whoever holds the credential acts as that user.
        Endpoint::CreateUserCredential(user) => {
            return vec![
                skein("create", "users/credentials").named("", user),
                core("impersonate", "users", "", user),
            ];
        }
        // The credential's record decides, as its issuer has set it.
        Endpoint::RenewCredential => return Vec::new(),
        Endpoint::ListCredentials => skein("list", "credentials"),
        Endpoint::RevokeCredential(id) => skein("delete", "credentials").named("", id),
        Endpoint::AddUser => skein("create", "users"),
        Endpoint::SetPassword(user) => skein("update", "users").named("", user),
        Endpoint::GetAuthentication => skein("get", "cluster/authentication"),
        // Whoever chooses the provider can act as any of its users.
        Endpoint::SetAuthentication | Endpoint::DisableAuthentication => Attributes::everything(),

        Endpoint::RegistryInfo => Attributes::url("get", "/skein/v1/registry"),
        Endpoint::ShareRepository(_) => skein("update", "repositories"),
        Endpoint::LoadImages => skein("create", "images"),
        Endpoint::RemoveImage => skein("delete", "images"),
        Endpoint::InspectImage | Endpoint::Mirrors => skein("get", "images"),
        Endpoint::SaveImages => skein("create", "images/save"),
        Endpoint::Login => skein("create", "images/login"),
        Endpoint::PullImage => skein("create", "images/pull"),
        Endpoint::PushImage => skein("create", "images/push"),
        Endpoint::TagImage => skein("create", "images/tag"),
        Endpoint::PruneBuildCache => skein("delete", "images/buildcache"),
        // The handlers of these also apply the registry's rules to each repository.
        Endpoint::CheckRemoteBuild(namespace)
        | Endpoint::RemoteBuild(namespace)
        | Endpoint::RespondToSsh(namespace) => remote_build(namespace),
        Endpoint::ListOwnImages | Endpoint::ListOwnRepositories => skein("list", "ownrepositories"),
        Endpoint::ShareOwnRepository(repository) => skein("update", "ownrepositories").named("", repository),
        // A pod could read the same from its image.
        Endpoint::InspectUsableImage(namespace) => {
            return vec![skein("get", "ownrepositories"), core("create", "pods", namespace, "")];
        }

        // The handler also requires `create` on the claims of new volumes.
        Endpoint::CreateContainer(namespace) => core("create", "pods", namespace, ""),
        Endpoint::InspectContainer(namespace, pod) | Endpoint::ContainerUsage(namespace, pod) => {
            core("get", "pods", namespace, pod)
        }
        Endpoint::RecentPodUsage(namespace, pod) => core("get", "pods", namespace, pod),
        Endpoint::CommitContainer(namespace, pod) => {
            return vec![core("create", "pods/exec", namespace, pod), skein("create", "images")];
        }
        Endpoint::RenameContainer(namespace, pod)
        | Endpoint::StartContainer(namespace, pod)
        | Endpoint::StopContainer(namespace, pod)
        | Endpoint::RestartContainer(namespace, pod)
        | Endpoint::KillContainer(namespace, pod)
        | Endpoint::PauseContainer(namespace, pod)
        | Endpoint::UnpauseContainer(namespace, pod)
        | Endpoint::ConnectContainer(namespace, pod)
        | Endpoint::DisconnectContainer(namespace, pod) => core("patch", "pods", namespace, pod),
        Endpoint::AllContainerEvents => core("watch", "pods", "", ""),
        Endpoint::ContainerEvents(namespace) => core("watch", "pods", namespace, ""),

        Endpoint::Exec(namespace, pod)
        | Endpoint::CopyFiles(namespace, pod)
        | Endpoint::ContainerChanges(namespace, pod) => core("create", "pods/exec", namespace, pod),
        Endpoint::Attach(namespace, pod) => core("create", "pods/attach", namespace, pod),
        Endpoint::PortForward(namespace, pod) => core("create", "pods/portforward", namespace, pod),
        Endpoint::Logs(namespace, pod)
        | Endpoint::DeletedPodsNamed(namespace, pod)
        | Endpoint::DeletedPodLog(namespace, pod) => core("get", "pods/log", namespace, pod),
        Endpoint::DeletedPods(namespace) => core("get", "pods/log", namespace, ""),

        Endpoint::ListVolumes(namespace) => {
            return with_workload_lists(&[core("list", CLAIMS, namespace, "")], namespace);
        }
        Endpoint::CreateVolume(namespace) => core("create", CLAIMS, namespace, ""),
        Endpoint::InspectVolume(namespace, claim) => core("get", CLAIMS, namespace, claim),
        Endpoint::ListVolumeMoves | Endpoint::ListReplicatedVolumes => skein("list", "volumemoves"),
        Endpoint::StartVolumeMove | Endpoint::SetVolumeDestination(_) => skein("create", "volumemoves"),
        Endpoint::ClearVolumeDestination(volume) => skein("delete", "volumemoves").named("", volume),
        // Unlike a move, it loses data.
        Endpoint::PromoteVolume(volume) => skein("create", "volumemoves/promote").named("", volume),
        Endpoint::RepairVolume(volume) | Endpoint::KeepVolumeCopy(volume) => {
            skein("create", "volumemoves/repair").named("", volume)
        }
        Endpoint::VerifyVolume(volume) => skein("create", "volumemoves/verify").named("", volume),
        Endpoint::CancelVolumeVerification(volume) => skein("delete", "volumemoves/verify").named("", volume),
        Endpoint::CancelVolumePromotion(volume) => skein("delete", "volumemoves/promote").named("", volume),
        Endpoint::ConvertVolume => skein("create", "volumemoves"),
        // Whoever creates PersistentVolumes can read any directory of a node.
        Endpoint::SurveyDirectory => core("create", "persistentvolumes", "", ""),
        Endpoint::GetVolumeMove(id) => skein("get", "volumemoves").named("", id),
        Endpoint::CancelVolumeMove(id) => skein("delete", "volumemoves").named("", id),

        Endpoint::ListNetworks => skein("list", "networks"),
        Endpoint::CreateNetwork => skein("create", "networks"),
        Endpoint::InspectNetwork => return vec![skein("list", "networks"), core("list", "pods", "", "")],

        // The handlers of these removals and prunes also require `delete` on each object.
        Endpoint::RemoveVolume(namespace, claim) => {
            return with_workload_lists(&[core("get", CLAIMS, namespace, claim)], namespace);
        }
        Endpoint::PruneVolumes(namespace) => {
            return with_workload_lists(&[core("list", CLAIMS, namespace, "")], namespace);
        }
        Endpoint::RemoveNetwork | Endpoint::PruneNetworks => skein("list", "networks"),
        Endpoint::PruneContainers(namespace) => core("list", "pods", namespace, ""),
        Endpoint::PruneRevisions(namespace) => return with_workload_lists(&[], namespace),
        Endpoint::PruneAllRevisions => return with_workload_lists(&[], ""),
        Endpoint::PruneImages => {
            return with_workload_lists(&[skein("list", "images"), skein("delete", "images")], "");
        }
    }]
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
            ("PATCH /skein/v1/cluster", "* *  "),
            ("POST /skein/v1/containers/a/b/unknown", "* *  "),
            ("HEAD /skein/v1/containers/a/b", "get pods a b"),
        ] {
            let (method, uri) = request.split_once(' ').unwrap();
            let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
            let route = path::parse(path, &api::Kind::by_path).unwrap();
            let info =
                RequestInfo::new(&method.parse().unwrap(), path, Some(&route), &Query::parse(Some(query)));

            let permission = info.permissions(Some(&route))[0];
            assert_eq!(
                format!(
                    "{} {} {} {}",
                    permission.verb,
                    permission.full_resource(),
                    permission.namespace,
                    permission.name
                ),
                expected
            );
        }
    }
}
