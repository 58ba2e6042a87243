//! The routes of skein's own API. The agent's router, its permissions and the command line all use this one table.

use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// What every path begins with.
pub const PATH_PREFIX: &str = "/skein/v1/";

/// Everything but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Percent-encodes a query value or a path segment.
pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Defines [`Endpoint`] from rows of the form `Variant(parameters) = METHOD [segments];`.
///
/// A row's segments serve both as the pattern that parses a path and as the expression that builds one.
macro_rules! endpoints {
    (@parameter $name:ident $lifetime:lifetime) => { &$lifetime str };
    ($(
        $(#[$doc:meta])*
        $variant:ident $(($($parameter:ident),+))? = $method:ident [$($segment:tt),+];
    )+) => {
        /// A method and a path below `/skein/v1`. The fields are the path's parameters, in order and not escaped.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Endpoint<'a> {
            $(
                #[doc = concat!("`", stringify!($method), " ", stringify!([$($segment),+]), "`")]
                #[doc = ""]
                $(#[$doc])*
                $variant $(($(endpoints!(@parameter $parameter 'a)),+))?,
            )+
        }

        impl<'a> Endpoint<'a> {
            /// Every endpoint. `value_of` is given the name of a parameter, such as `namespace`.
            pub fn all(value_of: impl Fn(&str) -> &'a str) -> Vec<Endpoint<'a>> {
                vec![$(Endpoint::$variant $(($(value_of(stringify!($parameter))),+))?),+]
            }

            pub fn method(self) -> Method {
                match self {
                    $(Endpoint::$variant { .. } => Method::$method,)+
                }
            }

            fn segments(self) -> Vec<&'a str> {
                match self {
                    $(Endpoint::$variant $(($($parameter),+))? => vec![$($segment),+],)+
                }
            }

            fn from_segments(method: &Method, segments: &[&'a str]) -> Option<Endpoint<'a>> {
                match (method, segments) {
                    $((&Method::$method, &[$($segment),+]) => Some(Endpoint::$variant $(($($parameter),+))?),)+
                    _ => None,
                }
            }
        }
    };
}

endpoints! {
    // A node that is not a member yet serves these, and also `Doctor` and `SearchBackups`.
    /// Succeeds only on a node that is waiting for `skein init` or `skein join`.
    CheckUnjoined = GET ["init"];
    Init = POST ["init"];
    Join = POST ["join"];
    RestoreSnapshot = POST ["restore"];
    RestoreBackup = POST ["backup-restore"];

    // The cluster and its settings.
    ClusterStatus = GET ["cluster"];
    History = GET ["history"];
    Failover = GET ["failover"];
    Doctor = GET ["doctor"];
    CheckNetwork = GET ["network", "check"];
    Subnets = GET ["network", "subnets"];
    CreateJoinToken = POST ["tokens"];
    ListJoinTokens = GET ["tokens"];
    RevokeJoinToken(id) = DELETE ["tokens", id];
    RevokeAllJoinTokens = DELETE ["tokens"];
    SetVoters = PUT ["voters"];
    SetTimeoutFactor = PUT ["timeout-factor"];
    SetMemoryProtection = PUT ["memory-protection"];
    GetApiAddress = GET ["api-address"];
    SetApiAddress = PUT ["api-address"];
    GetEncryption = GET ["encryption"];
    SetEncryption = PUT ["encryption"];
    GetImageRetention = GET ["image-retention"];
    SetImageRetention = PUT ["image-retention"];
    GetRebalancing = GET ["rebalancing"];
    SetRebalancing = PUT ["rebalancing"];
    PreviewRebalance = GET ["rebalance"];
    Rebalance = POST ["rebalance"];
    CreateRecoveryKey = POST ["recovery-key"];
    Unlock = POST ["unlock"];
    GetRotation = GET ["rotation"];
    Rotate = POST ["rotation"];
    Recover = POST ["recover"];
    /// Whether a setting has these secrets, which no route returns.
    CompareSecrets = POST ["secret-comparisons"];
    /// The names of former nodes. Needs a quorum.
    RemovedNodes = GET ["removed-nodes"];

    // Nodes.
    NodeUsage(name) = GET ["nodes", name, "usage"];
    /// The last ten minutes, oldest first: `[{"ageMs", "nanocores", "memoryBytes"}]`.
    RecentNodeUsage(name) = GET ["nodes", name, "recent-usage"];
    LastCopies(name) = GET ["nodes", name, "last-copies"];
    /// What speaks against the `operation` of the query.
    Obstacles(name) = GET ["nodes", name, "obstacles"];
    CopyImages(name) = POST ["nodes", name, "copy-images"];
    RemoveNode(name) = DELETE ["nodes", name];
    ConfirmDead = POST ["nodes", "confirm-dead"];
    Locate(address) = POST ["locate", address];
    /// Changes the address of the node that serves the request.
    SetNodeAddress = PUT ["node-address"];

    // Reboots.
    GetReboot = GET ["reboot"];
    StartReboot = POST ["reboot"];
    /// Responds with the status from before the cancellation.
    CancelReboot = DELETE ["reboot"];
    GetRebootWindow = GET ["reboot-window"];
    SetRebootWindow = PUT ["reboot-window"];

    // Protected updates of stacks.
    GetStackUpdate(namespace, stack) = GET ["stack-updates", namespace, stack];
    StartStackUpdate(namespace, stack) = POST ["stack-updates", namespace, stack];
    /// With `abandon` in the query, it ends at once.
    CancelStackUpdate(namespace, stack) = DELETE ["stack-updates", namespace, stack];
    SetUpdatePolicy(namespace, stack) = PUT ["stack-updates", namespace, stack, "policy"];
    /// Asks the registries about the stack's tags.
    CheckStackImages(namespace, stack) = POST ["stack-checks", namespace, stack];

    // Diagnosis.
    AllProblems = GET ["problems"];
    Problems(namespace) = GET ["problems", namespace];
    /// `resource` is as in [`super::split_diagnosed_resource`], or [`super::CLUSTER_RESOURCE`].
    DiagnoseClusterWide(resource, name) = GET ["diagnosis", resource, name];
    /// `resource` is as in [`super::split_diagnosed_resource`].
    Diagnose(namespace, resource, name) = GET ["diagnosis", namespace, resource, name];
    DiagnoseConnection(namespace, pod) = GET ["connection", namespace, pod];
    /// `resource` is the plural of one of [`crate::needs::NEEDED_KINDS`]. The namespace of a network is ignored.
    NeededBy(namespace, resource, name) = GET ["needs", namespace, resource, name];
    ImageNeededBy = GET ["images", "needs"];
    DiskUsage(namespace) = GET ["disk-usage", namespace];

    // Notifications.
    Notifications = GET ["notifications"];
    SetReceiver(name) = PUT ["notifications", "receivers", name];
    RemoveReceiver(name) = DELETE ["notifications", "receivers", name];
    TestReceiver(name) = POST ["notifications", "receivers", name, "test"];
    FilterReceiver(name) = PUT ["notifications", "receivers", name, "filter"];
    SilenceReceiver(name) = PUT ["notifications", "receivers", name, "silence"];
    SetHeartbeat = PUT ["notifications", "heartbeat"];
    DisableHeartbeat = DELETE ["notifications", "heartbeat"];
    TestHeartbeat = POST ["notifications", "heartbeat", "test"];

    // Drills.
    ListDrills = GET ["drills"];
    StartDrill = POST ["drills"];
    StopAllDrills = DELETE ["drills"];
    StopDrill(node) = DELETE ["drills", node];
    SetDrillSettings = PUT ["drill-settings"];

    // Snapshots of the cluster's state, and backups to a repository.
    DownloadSnapshot = GET ["backup"];
    GetSnapshotSchedule = GET ["backups"];
    SetSnapshotSchedule = PUT ["backups"];
    BackupStatus = GET ["backup-status"];
    ConfigureBackups = PUT ["backup-settings"];
    DisableBackups = DELETE ["backup-settings"];
    ListBackups = GET ["backup-sets"];
    CreateBackup = POST ["backup-sets"];
    BackUpVolumes = POST ["volume-backups"];
    CheckBackups = POST ["backup-checks"];
    InspectBackup(id) = GET ["backup-sets", id];
    RemoveBackup(id) = DELETE ["backup-sets", id];
    SearchBackups = POST ["backup-search"];
    RestoreVolumes = POST ["volume-restores"];

    // Users and credentials.
    Kubeconfig = GET ["kubeconfig"];
    CreateAdminCredential = POST ["credentials"];
    CreateUserCredential(user) = POST ["users", user, "credentials"];
    RenewCredential = POST ["credential-renewals"];
    ListCredentials = GET ["credentials"];
    RevokeCredential(id) = DELETE ["credentials", id];
    AddUser = POST ["users"];
    SetPassword(user) = PUT ["users", user];
    GetAuthentication = GET ["authentication"];
    SetAuthentication = PUT ["authentication"];
    DisableAuthentication = DELETE ["authentication"];

    // Images and the registry.
    RegistryInfo = GET ["registry"];
    /// The repository's name may contain slashes.
    ShareRepository(repository) = PUT ["repositories", repository];
    LoadImages = POST ["images"];
    RemoveImage = DELETE ["images"];
    InspectImage = GET ["images", "inspect"];
    Mirrors = GET ["images", "mirrors"];
    SaveImages = GET ["images", "save"];
    Login = POST ["images", "login"];
    PullImage = POST ["images", "pull"];
    PushImage = POST ["images", "push"];
    TagImage = POST ["images", "tag"];
    PruneImages = POST ["prune", "images"];
    Build = POST ["build"];
    PlanBuild = POST ["build-plan"];
    /// `keep` in the query is the number of earlier revisions that each workload keeps.
    PruneRevisions(namespace) = POST ["prune", "revisions", namespace];
    PruneAllRevisions = POST ["prune", "revisions"];
    PruneBuildCache = DELETE ["build-cache"];
    CheckRemoteBuild(namespace) = POST ["builds", namespace, "check"];
    RemoteBuild(namespace) = POST ["builds", namespace];
    RespondToSsh(namespace) = POST ["builds", namespace, "ssh"];
    ListOwnImages = GET ["own-images"];
    InspectUsableImage(namespace) = GET ["usable-images", namespace];
    ListOwnRepositories = GET ["own-repositories"];
    /// The repository's name may contain slashes.
    ShareOwnRepository(repository) = PUT ["own-repositories", repository];

    // Containers.
    CreateContainer(namespace) = POST ["containers", namespace];
    InspectContainer(namespace, pod) = GET ["containers", namespace, pod];
    ContainerUsage(namespace, pod) = GET ["containers", namespace, pod, "usage"];
    /// As for a node, summed over the pod's containers.
    RecentPodUsage(namespace, pod) = GET ["containers", namespace, pod, "recent-usage"];
    ContainerChanges(namespace, pod) = GET ["containers", namespace, pod, "changes"];
    CommitContainer(namespace, pod) = POST ["containers", namespace, pod, "commit"];
    RenameContainer(namespace, pod) = POST ["containers", namespace, pod, "rename"];
    StartContainer(namespace, pod) = POST ["containers", namespace, pod, "start"];
    StopContainer(namespace, pod) = POST ["containers", namespace, pod, "stop"];
    RestartContainer(namespace, pod) = POST ["containers", namespace, pod, "restart"];
    KillContainer(namespace, pod) = POST ["containers", namespace, pod, "kill"];
    PauseContainer(namespace, pod) = POST ["containers", namespace, pod, "pause"];
    UnpauseContainer(namespace, pod) = POST ["containers", namespace, pod, "unpause"];
    ConnectContainer(namespace, pod) = POST ["containers", namespace, pod, "connect"];
    DisconnectContainer(namespace, pod) = POST ["containers", namespace, pod, "disconnect"];
    PruneContainers(namespace) = POST ["prune", "containers", namespace];
    AllContainerEvents = GET ["container-events"];
    ContainerEvents(namespace) = GET ["container-events", namespace];

    // Streams of pods.
    Exec(namespace, pod) = POST ["exec", namespace, pod];
    Attach(namespace, pod) = POST ["attach", namespace, pod];
    CopyFiles(namespace, pod) = POST ["copy", namespace, pod];
    Logs(namespace, pod) = POST ["logs", namespace, pod];
    PortForward(namespace, pod) = POST ["port-forward", namespace, pod];
    DeletedPods(namespace) = GET ["deleted-pods", namespace];
    DeletedPodsNamed(namespace, pod) = GET ["deleted-pods", namespace, pod];
    DeletedPodLog(namespace, pod) = GET ["deleted-pods", namespace, pod, "log"];

    // Volumes.
    ListVolumes(namespace) = GET ["volumes", namespace];
    CreateVolume(namespace) = POST ["volumes", namespace];
    InspectVolume(namespace, claim) = GET ["volumes", namespace, claim];
    RemoveVolume(namespace, claim) = DELETE ["volumes", namespace, claim];
    PruneVolumes(namespace) = POST ["prune", "volumes", namespace];
    ListVolumeMoves = GET ["volume-moves"];
    StartVolumeMove = POST ["volume-moves"];
    ConvertVolume = POST ["volume-conversions"];
    SurveyDirectory = POST ["directory-surveys"];
    GetVolumeMove(id) = GET ["volume-moves", id];
    CancelVolumeMove(id) = DELETE ["volume-moves", id];
    ListReplicatedVolumes = GET ["replicated-volumes"];
    /// `volume` is the name of the PersistentVolume, here and in the next three.
    SetVolumeDestination(volume) = PUT ["replicated-volumes", volume, "destination"];
    ClearVolumeDestination(volume) = DELETE ["replicated-volumes", volume, "destination"];
    PromoteVolume(volume) = POST ["replicated-volumes", volume, "promote"];
    CancelVolumePromotion(volume) = DELETE ["replicated-volumes", volume, "promote"];
    RepairVolume(volume) = POST ["replicated-volumes", volume, "repair"];
    VerifyVolume(volume) = POST ["replicated-volumes", volume, "verification"];
    CancelVolumeVerification(volume) = DELETE ["replicated-volumes", volume, "verification"];
    KeepVolumeCopy(volume) = POST ["replicated-volumes", volume, "keep"];

    // Networks.
    ListNetworks = GET ["networks"];
    CreateNetwork = POST ["networks"];
    RemoveNetwork = DELETE ["networks"];
    InspectNetwork = GET ["networks", "inspect"];
    PruneNetworks = POST ["prune", "networks"];
}

impl<'a> Endpoint<'a> {
    /// Finds the endpoint of a request. `route` is its decoded path after [`PATH_PREFIX`], without the query.
    pub fn parse(method: &Method, route: &'a str) -> Option<Endpoint<'a>> {
        let segments = match route.split_once('/').unwrap_or((route, "")) {
            ("repositories", repository) => vec!["repositories", repository],
            ("own-repositories", repository) if !repository.is_empty() => {
                vec!["own-repositories", repository]
            }
            _ => route.split('/').collect(),
        };
        Endpoint::from_segments(method, &segments)
    }

    /// The path of a request, with its parameters escaped.
    pub fn path(self) -> String {
        let escaped: Vec<String> = self.segments().into_iter().map(escape).collect();
        format!("{PATH_PREFIX}{}", escaped.join("/"))
    }

    /// The path followed by a query, whose values must be escaped already. An empty query is omitted.
    pub fn with_query(self, query: &str) -> String {
        if query.is_empty() { self.path() } else { format!("{}?{query}", self.path()) }
    }
}

#[cfg(test)]
mod tests {
    use percent_encoding::percent_decode_str;

    use super::*;

    #[test]
    fn every_endpoint_is_parsed_from_its_path() {
        let value_of = |parameter: &str| match parameter {
            "namespace" => "team",
            "repository" => "team/app/web",
            _ => "a b?c%",
        };

        for endpoint in Endpoint::all(value_of) {
            let path = endpoint.path();
            assert!(!path.contains([' ', '?']), "{path}");

            let route = percent_decode_str(path.strip_prefix(PATH_PREFIX).unwrap()).decode_utf8().unwrap();
            assert_eq!(Endpoint::parse(&endpoint.method(), &route), Some(endpoint));
        }
    }

    #[test]
    fn unknown_paths_and_wrong_methods_match_nothing() {
        for (method, route) in [
            (Method::GET, ""),
            (Method::GET, "unknown"),
            (Method::GET, "cluster/more"),
            (Method::POST, "cluster"),
            (Method::HEAD, "cluster"),
            (Method::GET, "repositories/team/app"),
            (Method::POST, "containers/team/web/usage"),
        ] {
            assert_eq!(Endpoint::parse(&method, route), None, "{method} {route}");
        }
    }

    #[test]
    fn paths_escape_all_but_unreserved_characters() {
        assert_eq!(
            Endpoint::Exec("a-._~", "b:é").with_query("tty=true"),
            "/skein/v1/exec/a-._~/b%3A%C3%A9?tty=true"
        );
        assert_eq!(Endpoint::History.with_query(""), "/skein/v1/history");
    }
}
