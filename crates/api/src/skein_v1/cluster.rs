//! Bodies of the routes for the cluster and its nodes: status, setup, maintenance and diagnostics.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::fitness::Cause;
use crate::network::ClusterNetwork;

/// Response of `GET cluster`: the cluster as one node sees it. `Images` is the agent's report on image copies.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterStatus<Images> {
    pub cluster: String,
    /// The node that responds.
    pub node: String,
    pub leader: Option<String>,
    pub voters: Vec<String>,
    pub voters_pinned: Option<usize>,
    pub voters_wanted: usize,
    pub members: Vec<MemberStatus>,
    pub feed: Option<FeedStatus>,
    pub revision: u64,
    pub objects: StoreSize,
    pub applied_index: u64,
    pub term: u64,
    pub state_hash: String,
    /// Absent if encryption is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<super::EncryptionStatus>,
    pub version: VersionStatus,
    pub network: ClusterNetwork,
    /// Zero from an agent that does not have the setting.
    pub timeout_factor: u32,
    /// Absent before cluster version 8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_protection: Option<bool>,
    pub advice: Option<String>,
    pub images: Images,
    pub keyring: KeyringStatus,
    #[serde(rename = "brake")]
    pub eviction_paused: bool,
    pub epoch: u64,
    /// The records of past recoveries as they are stored, oldest first.
    pub recoveries: Vec<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_control: Option<AccessStatus>,
    /// Absent unless a repository is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups: Option<super::BackupHealth>,
    /// Absent unless an address or a name is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_address: Option<ApiAddress>,
    /// The replicated volumes that are not healthy, or nearly full. Absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unhealthy_volumes: Vec<super::UnhealthyVolume>,
    /// The credentials in use that expire soon or have just expired, earliest first. Absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expiring_credentials: Vec<super::ExpiringCredential>,
}

/// Response of `GET api-address` and `PUT api-address`.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ApiAddress {
    pub address: Option<std::net::Ipv4Addr>,
    /// The node that the address is assigned to.
    pub holder: Option<String>,
    /// The extra names in the nodes' certificates.
    pub names: Vec<String>,
}

/// Body of `PUT api-address`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ApiAddressChange {
    /// An IPv4 address or `off`.
    pub address: Option<String>,
    pub add_names: Vec<String>,
    pub remove_names: Vec<String>,
}

/// The objects that had no effect before cluster version 5. A long list ends with a count.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AccessStatus {
    /// When they took effect. `None` until every node is upgraded.
    pub since: Option<jiff::Timestamp>,
    pub bindings: Vec<String>,
    /// Those with Pod Security labels.
    pub namespaces: Vec<String>,
    pub autoscalers: Vec<String>,
    pub quotas: Vec<String>,
    pub limit_ranges: Vec<String>,
    /// Users' cluster roles with the name of a default role.
    pub kept_roles: Vec<String>,
}

impl AccessStatus {
    /// One sentence for each list that is not empty.
    pub fn notes(&self) -> Vec<String> {
        let when = match self.since {
            Some(since) => format!("took effect with the upgrade at {since}"),
            None => "take effect when every node is upgraded".into(),
        };
        let notes = [
            (format!("these role bindings {when}"), &self.bindings),
            (format!("the Pod Security labels of these namespaces {when}"), &self.namespaces),
            (format!("these autoscalers {when}"), &self.autoscalers),
            (format!("these ResourceQuotas {when}"), &self.quotas),
            (format!("these LimitRanges {when}"), &self.limit_ranges),
            ("these cluster roles replace default roles until you delete them".into(), &self.kept_roles),
        ];

        let notes = notes.into_iter().filter(|(_, names)| !names.is_empty());
        let escaped = |names: &[String]| names.join(", ").escape_debug().to_string();
        notes.map(|(what, names)| format!("{what}: {}", escaped(names))).collect()
    }
}

/// An item of the response of `GET history`, and its stored form.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryEntry {
    /// RFC 3339, by the leader's clock.
    pub time: String,
    pub event: String,
    pub node: String,
    pub detail: String,
}

/// One node in [`ClusterStatus`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MemberStatus {
    pub name: String,
    pub id: String,
    pub address: String,
    #[serde(rename = "podCIDR")]
    pub pod_cidr: String,
    pub state: MemberState,
    pub role: MemberRole,
    pub no_voter: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The oldest and the newest cluster version that it supports.
    pub versions: Option<(u32, u32)>,
    pub disk_full: bool,
    pub network_blocked: bool,
    pub peers_unreachable: bool,
    /// The names of those peers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable_nodes: Vec<String>,
    /// Why its clock is suspect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_problem: Option<String>,
    /// Why the leader has found the node unfit: the reason of a [`Cause`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unfit: Option<String>,
    /// Why it cannot start pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_failure: Option<String>,
}

impl MemberStatus {
    /// `None` if the node is fit, or if a newer release has added the reason.
    pub fn unfit_cause(&self) -> Option<Cause> {
        Cause::from_reason(self.unfit.as_deref()?)
    }
}

/// Whether a node responds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberState {
    Alive,
    Suspected,
    /// The host is up, but its agent is not running.
    AgentAway,
    Dead,
    /// A value of a newer release, kept so that it can be printed.
    #[serde(untagged)]
    Unknown(String),
}

impl MemberState {
    pub fn as_str(&self) -> &str {
        match self {
            MemberState::Alive => "alive",
            MemberState::Suspected => "suspected",
            MemberState::AgentAway => "agent-away",
            MemberState::Dead => "dead",
            MemberState::Unknown(name) => name,
        }
    }
}

impl Default for MemberState {
    fn default() -> MemberState {
        MemberState::Unknown(String::new())
    }
}

/// A node's part in consensus.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberRole {
    Leader,
    Voter,
    Learner,
    Observer,
    /// A value of a newer release, kept so that it can be printed.
    #[serde(untagged)]
    Unknown(String),
}

impl MemberRole {
    pub fn as_str(&self) -> &str {
        match self {
            MemberRole::Leader => "leader",
            MemberRole::Voter => "voter",
            MemberRole::Learner => "learner",
            MemberRole::Observer => "observer",
            MemberRole::Unknown(name) => name,
        }
    }
}

impl Default for MemberRole {
    fn default() -> MemberRole {
        MemberRole::Unknown(String::new())
    }
}

/// Where a node that does not vote replicates from, and how far it lags.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FeedStatus {
    pub from: String,
    pub hops: u32,
    pub entries_behind: u64,
    pub heard_ms_ago: u64,
}

/// The size of the cluster state, and its limit.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StoreSize {
    pub count: usize,
    pub bytes: u64,
    pub bytes_allowed: u64,
}

/// The cluster version, and the range that the responding agent supports.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VersionStatus {
    pub cluster: u32,
    pub oldest: u32,
    pub newest: u32,
    /// The nodes that must be upgraded before the cluster version rises.
    pub waits_for: Vec<String>,
}

/// Which nodes can open the keyring, and any problem with that.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KeyringStatus {
    pub holders: Vec<String>,
    pub generation: Option<u64>,
    /// Whether a recovery key exists.
    pub recovery_key: bool,
    pub note: Option<String>,
    /// The phase of an unfinished key rotation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rotation: Option<super::RotationPhase>,
}

/// Request of `POST init`. Agents before 0.2.0 ignore the network settings, and do not serve `GET init`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct InitRequest {
    #[serde(deserialize_with = "or_default")]
    pub name: Option<String>,
    #[serde(rename = "podCIDR", skip_serializing_if = "Option::is_none")]
    pub pod_cidr: Option<String>,
    #[serde(rename = "serviceCIDR", skip_serializing_if = "Option::is_none")]
    pub service_cidr: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vxlan_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise_address: Option<std::net::IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_factor: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub encrypt: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_address: Option<AddressSelector>,
}

/// Response of `GET init`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SetupSupport {
    /// Whether the agent reads `nodeAddress` and `noVoter`. Those before 0.4.0 ignore them.
    pub node_options: bool,
    /// Whether it reads `witness`.
    pub witness: bool,
}

/// An operator's choice of a node's own address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AddressSelector {
    Address(std::net::IpAddr),
    Interface(String),
}

impl From<&str> for AddressSelector {
    fn from(text: &str) -> AddressSelector {
        text.parse().map_or_else(|_| AddressSelector::Interface(text.into()), AddressSelector::Address)
    }
}

/// Request of `PUT node-address`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetNodeAddress {
    /// If absent, the node keeps the address in use, as if it had chosen it itself.
    pub selector: Option<AddressSelector>,
}

/// Response of `PUT node-address`.
#[derive(Serialize, Deserialize)]
pub struct AddressOutcome {
    #[serde(flatten)]
    pub address: NodeAddress,
    pub warning: Option<String>,
}

/// A local address of a node.
#[derive(Serialize, Deserialize)]
pub struct NodeAddress {
    pub ip: std::net::IpAddr,
    pub interface: Option<String>,
}

impl std::fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.interface {
            Some(interface) => write!(f, "{} on {interface}", self.ip),
            None => write!(f, "{}", self.ip),
        }
    }
}

/// Request and response of `PUT timeout-factor`.
#[derive(Serialize, Deserialize)]
pub struct TimeoutFactor {
    pub factor: u32,
}

/// Request and response of `PUT memory-protection`.
#[derive(Serialize, Deserialize)]
pub struct MemoryProtection {
    pub enabled: bool,
}

/// Request of `POST join`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinRequest {
    #[serde(deserialize_with = "or_default")]
    pub address: String,
    #[serde(deserialize_with = "or_default")]
    pub token: String,
    #[serde(deserialize_with = "or_default")]
    pub name: Option<String>,
    #[serde(rename = "advertiseAddress", skip_serializing_if = "Option::is_none")]
    pub advertise_address: Option<std::net::IpAddr>,
    #[serde(rename = "nodeAddress", skip_serializing_if = "Option::is_none")]
    pub node_address: Option<AddressSelector>,
    #[serde(rename = "noVoter", skip_serializing_if = "std::ops::Not::not")]
    pub no_voter: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// That of the cluster, which then also applies to the first connection.
    #[serde(rename = "timeoutFactor", skip_serializing_if = "Option::is_none")]
    pub timeout_factor: Option<u32>,
}

/// Response of `POST init`, `join` and `restore`. `Images` is as in [`ClusterStatus`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SetupResponse<Images> {
    pub cluster: String,
    pub name: String,
    pub address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_address: Option<NodeAddress>,
    /// Those of the other interfaces, if a new cluster's first node has chosen by itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_addresses: Vec<NodeAddress>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// Such as this machine's routes that overlap the cluster's ranges.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Not sent by `join`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// Not sent by `join`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub recovery_key: String,
    /// The backup's cluster. This and the following fields are sent only by `restore`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub from: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objects: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub images: Option<Images>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secrets_kept: Option<bool>,
    /// The ID of the backup, if it came from a repository.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub backup: String,
}

/// Response of `POST tokens`.
#[derive(Serialize, Deserialize)]
pub struct JoinToken {
    pub address: String,
    pub token: String,
}

/// Response of `POST recovery-key`, and request of `POST unlock`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RecoveryKey {
    pub recovery_key: String,
}

/// Request of `PUT voters`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VoterCount {
    /// `auto`, or a number, which may be a string.
    pub count: Value,
}

/// Request of `POST recover`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoverRequest {
    #[serde(deserialize_with = "or_default")]
    pub lost: Vec<String>,
    /// Perform the recovery instead of previewing it.
    #[serde(deserialize_with = "or_default")]
    pub really: bool,
}

/// Request of `PUT backups`. A null field keeps its setting.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleChange {
    /// An interval such as `6h`, or `off`.
    #[serde(deserialize_with = "or_default")]
    pub every: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub keep: Option<u64>,
}

/// Response of `GET nodes/NAME/last-copies`. `Copies` is the agent's list of images and volumes.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeData<Copies> {
    /// Whether a quorum confirmed the state that the list is based on.
    pub is_current: bool,
    pub last_copies: Copies,
}

/// Response of `POST nodes/confirm-dead`.
#[derive(Serialize, Deserialize)]
pub struct EvictionResumed {
    #[serde(rename = "brakeWasOn")]
    pub was_paused: bool,
}

/// Response of `POST locate/ADDRESS`.
#[derive(Serialize, Deserialize)]
pub struct LocatedNode {
    pub name: String,
}

/// Response of `GET nodes/NAME/usage`. A container's usage has these fields too.
#[derive(Serialize, Deserialize)]
pub struct ResourceUsage {
    pub cpu_ns: u64,
    pub memory_bytes: u64,
}

/// Response of `GET network/check`.
#[derive(Serialize, Deserialize)]
pub struct NetworkCheck {
    #[serde(rename = "machines")]
    pub nodes: Vec<NodeDifferences>,
}

/// How a node's kernel network configuration differs from the cluster state.
#[derive(Serialize, Deserialize)]
pub struct NodeDifferences {
    pub name: String,
    pub differences: Vec<String>,
}

/// Reads null, or a value of another type, as the default.
fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(input: D) -> Result<T, D::Error> {
    Ok(T::deserialize(Value::deserialize(input)?).unwrap_or_default())
}
