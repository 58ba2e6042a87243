//! Who makes a request, and what they may do: users, role-based access control and the default roles.
//!
//! [`rules`], [`policy`] and [`escalation`] decide. [`Authorizer`] applies them to this node's copy of the store.

pub mod activation;
pub mod credentials;
pub mod default_roles;
pub(crate) mod escalation;
pub mod keeper;
pub mod oidc;
pub mod password_hashes;
pub mod policy;
pub mod rotation;
pub mod rules;
pub(crate) mod signing_requests;
#[doc(hidden)]
pub mod testing;
pub mod tokens;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::client_limits::Share;
use agent_cluster::store::Store;
use api::errors::ApiError;
use parking_lot::{Mutex, MutexGuard};

use policy::Policy;
pub use rules::Attributes;

/// The group whose members may do everything, whatever the roles say.
pub const MASTERS: &str = "system:masters";
pub const AUTHENTICATED: &str = "system:authenticated";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// How long a denial waits for the leader to confirm that this node's roles are current.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The user who makes a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub uid: String,
    pub groups: Vec<String>,
    /// Facts about the credential, such as the pod that a token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
    /// Connected through this node's Unix socket.
    pub is_local: bool,
}

impl User {
    /// Root on this machine, by the Unix socket.
    pub fn root() -> User {
        User { is_local: true, ..User::remote("root", true) }
    }

    /// An authenticated remote user.
    pub fn remote(name: &str, is_admin: bool) -> User {
        let groups = if is_admin { vec![MASTERS.into()] } else { Vec::new() };
        User { name: name.into(), groups, ..User::default() }
    }

    pub fn service_account(namespace: &str, name: &str) -> User {
        User {
            name: format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}"),
            groups: vec!["system:serviceaccounts".into(), format!("system:serviceaccounts:{namespace}")],
            ..User::default()
        }
    }

    /// The namespace and name, if this is a service account.
    pub fn as_service_account(&self) -> Option<(&str, &str)> {
        let (namespace, name) = self.name.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')?;
        (!namespace.is_empty() && !name.is_empty() && !name.contains(':')).then_some((namespace, name))
    }

    pub fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|name| name == group)
    }

    pub fn is_admin(&self) -> bool {
        self.is_in(MASTERS)
    }

    pub fn with_group(mut self, group: &str) -> User {
        if !self.is_in(group) {
            self.groups.push(group.into());
        }
        self
    }

    /// The user as Kubernetes' `UserInfo`.
    pub fn info(&self) -> serde_json::Value {
        let mut info = serde_json::json!({"username": self.name, "groups": self.groups});
        if !self.uid.is_empty() {
            info["uid"] = self.uid.as_str().into();
        }
        if !self.extra.is_empty() {
            info["extra"] = serde_json::json!(self.extra);
        }

        info
    }
}

/// Authorizes requests by the roles and bindings in the store. Cheap to clone.
#[derive(Clone)]
pub struct Authorizer {
    store: Store,
    policy: Arc<Mutex<Policy>>,
}

impl Authorizer {
    pub fn new(store: Store) -> Authorizer {
        Authorizer { store, policy: Arc::default() }
    }

    /// The policy in this node's newest state. Hold it only briefly: every request needs it.
    pub fn policy(&self) -> MutexGuard<'_, Policy> {
        let mut policy = self.policy.lock();
        policy.follow(&self.store.view());
        policy
    }

    /// Decides by this node's state, without waiting.
    pub fn allows(&self, user: &User, attributes: &Attributes<'_>) -> bool {
        user.is_admin() || self.policy().allows(user, attributes)
    }

    /// Like [`Authorizer::allows`], but also sees a grant that another node has just acknowledged.
    pub async fn require(&self, user: &User, attributes: &Attributes<'_>) -> Result<(), ApiError> {
        if self.allows(user, attributes) {
            return Ok(());
        }

        self.catch_up().await;
        if self.allows(user, attributes) { Ok(()) } else { Err(attributes.denied(user)) }
    }

    /// Waits briefly for all acknowledged writes. Without a quorum, the local state decides.
    pub async fn catch_up(&self) {
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.store.linearizable_view()).await;
    }

    /// Returns once the user no longer has this permission.
    pub async fn until_denied(&self, user: &User, attributes: &Attributes<'_>) {
        let mut changes = self.store.subscribe().kinds(&policy::KINDS);
        let _ = changes.wait_for(|_| !self.allows(user, attributes)).await;
    }
}

/// The user of one request, and what admission reports about that request.
pub struct Caller {
    pub user: User,
    pub authorizer: Authorizer,
    pub share: Share,
    notes: Mutex<Notes>,
}

/// What admission reports besides its decision.
#[derive(Debug, Default)]
pub struct Notes {
    /// Sent to the client as `Warning` headers.
    pub warnings: Vec<String>,
    /// Added to the request's entry in the audit log.
    pub annotations: BTreeMap<String, String>,
    /// The name of the object that the request created.
    pub created_name: Option<String>,
    /// The kind in the version of the request's path, and its subresource.
    pub resource: Option<(&'static api::Kind, String)>,
    /// Each gets an entry of its own in the audit log.
    pub deletions: Vec<Deletion>,
}

/// An attempt to delete an object that the handler has selected, as in a prune.
#[derive(Debug)]
pub struct Deletion {
    pub kind: &'static api::Kind,
    pub namespace: String,
    pub name: String,
    /// The caller lacks the permission.
    pub is_denied: bool,
    /// The status code, once it is known.
    pub code: Option<u16>,
}

impl Caller {
    pub fn new(user: User, authorizer: Authorizer, share: Share) -> Caller {
        Caller { user, authorizer, share, notes: Mutex::default() }
    }

    pub fn may(&self, attributes: &Attributes<'_>) -> bool {
        self.authorizer.allows(&self.user, attributes)
    }

    pub fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock()
    }
}
