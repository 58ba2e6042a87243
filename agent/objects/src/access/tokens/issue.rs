//! Issues expiring tokens: on this node if it can open the keyring, and otherwise on a voter.
//!
//! The caller authorizes the request. A voter trusts other members with that, as it does for the administrator's
//! certificate, but builds the claims itself, from objects that exist.

use agent_cluster::clock;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::token_key::TokenKey;
use agent_cluster::keyring::{OpenError, Ring};
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::decode_object;
use api::errors::{ApiError, Cause};
use api::kinds::Kind;
use api::service_accounts::{self, AUTOMOUNT_LIFETIME_S, LIFETIMES_S};
use api::typed::{Node, Pod, Secret, ServiceAccount};
use api::{Object, keys};
use control::features;
use jiff::Timestamp;
use raft_store::{NodeId, Revision, View};
use serde::{Deserialize, Serialize};

use super::claims::{BoundClaims, Claims, ISSUER, Reference, Subject};
use crate::access::User;

/// How long an automounted token really lasts, for clients that never read it again and for long outages.
const EXTENDED_LIFETIME_S: i64 = 365 * 86_400;

/// What a token is requested for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSpec {
    pub namespace: String,
    pub account: String,
    pub audiences: Vec<String>,
    pub lifetime_s: i64,
    /// The object that the token must not outlive. An empty UID matches any.
    pub bound_to: Option<(BoundKind, Reference)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BoundKind {
    Pod,
    Secret,
    Node,
}

impl BoundKind {
    pub fn kind(self) -> &'static Kind {
        match self {
            BoundKind::Pod => Pod::KIND,
            BoundKind::Secret => Secret::KIND,
            BoundKind::Node => Node::KIND,
        }
    }
}

/// The body of [`Request::SignToken`].
#[derive(Serialize, Deserialize)]
struct SignRequest {
    spec: TokenSpec,
    /// The state that the requester has seen.
    revision: u64,
}

impl TokenSpec {
    /// The claims of a token with this ID.
    pub fn claims(&self, view: &View, now: Timestamp, id: String) -> Result<Claims, ApiError> {
        let account = self.find(view, ServiceAccount::KIND, &self.account)?;
        self.check_lifetime()?;

        let namespace = self.namespace.clone();
        let serviceaccount = reference(&account);
        let mut subject = Subject { namespace, serviceaccount, ..Subject::default() };
        if let Some((kind, requested)) = &self.bound_to {
            self.bind(view, *kind, requested, &mut subject)?;
        }

        let now_s = now.as_second();
        let mut lifetime_s = self.lifetime_s;
        if subject.pod.is_some() && lifetime_s == AUTOMOUNT_LIFETIME_S && self.audiences == [ISSUER] {
            subject.warnafter = Some(now_s + lifetime_s);
            lifetime_s = EXTENDED_LIFETIME_S;
        }

        Ok(Claims::Bound(BoundClaims {
            aud: self.audiences.clone(),
            exp: now_s + lifetime_s,
            iat: now_s,
            iss: ISSUER.into(),
            jti: id,
            subject: Box::new(subject),
            nbf: now_s,
            sub: User::service_account(&self.namespace, &self.account).name,
        }))
    }

    fn check_lifetime(&self) -> Result<(), ApiError> {
        if LIFETIMES_S.contains(&self.lifetime_s) {
            return Ok(());
        }

        let why = service_accounts::LIFETIME_RULE;
        Err(ApiError::Invalid {
            kind: "TokenRequest".into(),
            group: "authentication.k8s.io".into(),
            name: String::new(),
            causes: vec![Cause::invalid("spec.expirationSeconds", &self.lifetime_s.into(), why)],
        })
    }

    fn bind(
        &self,
        view: &View,
        kind: BoundKind,
        requested: &Reference,
        subject: &mut Subject,
    ) -> Result<(), ApiError> {
        let object = self.find(view, kind.kind(), &requested.name)?;
        match kind {
            BoundKind::Pod if service_accounts::name_of(&object) != self.account => {
                let pod = object.name();
                let pod_account = service_accounts::name_of(&object);
                return Err(ApiError::BadRequest(format!(
                    "cannot bind a token of the service account {:?} to the pod {pod:?}, which runs as {pod_account:?}",
                    self.account
                )));
            }
            BoundKind::Pod => {
                let name = Pod::of(&object).spec().node_name();
                let reference_without_uid = || Reference { name: name.into(), uid: String::new() };
                let node = self
                    .find(view, Node::KIND, name)
                    .map_or_else(|_| reference_without_uid(), |node| reference(&node));
                subject.pod = Some(reference(&object));
                subject.node = (!name.is_empty()).then_some(node);
            }
            BoundKind::Secret => subject.secret = Some(reference(&object)),
            BoundKind::Node => subject.node = Some(reference(&object)),
        }

        if requested.uid.is_empty() || requested.uid == object.uid() {
            return Ok(());
        }

        let why = format!("the object's uid is not {}: it was deleted and recreated", requested.uid);
        Err(ApiError::Conflict { resource: kind.kind().kind.into(), name: requested.name.clone(), why })
    }

    fn find(&self, view: &View, kind: &Kind, name: &str) -> Result<Object, ApiError> {
        let entry = view.get(keys::object(kind, &self.namespace, name).as_bytes());
        let entry =
            entry.ok_or_else(|| ApiError::NotFound { resource: kind.resource(), name: name.into() })?;
        decode_object(entry)
    }
}

fn reference(object: &Object) -> Reference {
    Reference { name: object.name().into(), uid: object.uid().into() }
}

/// A token for the objects in `view`.
pub async fn issue(keyring: &KeyAccess, view: &View, spec: &TokenSpec) -> Result<String, ApiError> {
    if view.version() < features::ACCESS_CONTROL {
        let why = "service account tokens are unavailable until every node is upgraded to this release";
        return Err(ApiError::Unavailable(why.into()));
    }

    let claims = spec.claims(view, clock::agreed(), clock::uuid())?;
    let ring = Ring::from_view(view).ok_or_else(|| unavailable(&OpenError::Absent))?;
    if ring.holders().contains_key(&keyring.cluster.me()) {
        return sign(keyring, &ring, &claims);
    }

    let request = SignRequest { spec: spec.clone(), revision: view.revision().0 };
    let request = Request::SignToken(serde_json::to_vec(&request).unwrap_or_default());
    let suspects = keyring.cluster.suspects();
    let leader = keyring.cluster.store.leader();
    let mut holders: Vec<NodeId> = ring.holders().into_keys().collect();
    // Nodes that are not suspected come first, and among them the leader.
    holders.sort_by_key(|holder| (suspects.contains(holder), Some(*holder) != leader));

    let mut failure = unavailable(&"no node that can open the keyring is reachable");
    for holder in holders {
        match keyring.cluster.mesh.request(holder, request.clone()).await {
            Ok(Response::Token(token)) => return Ok(token),
            Ok(Response::Refused(why)) => failure = ApiError::Unavailable(why),
            _ => {}
        }
    }

    Err(failure)
}

/// Signs any claims, if this node can open the keyring.
pub fn sign(keyring: &KeyAccess, ring: &Ring, claims: &Claims) -> Result<String, ApiError> {
    let secrets = keyring.open(ring).map_err(|error| unavailable(&error))?;
    let key = secrets.service_account_key.as_deref().and_then(TokenKey::from_pem);
    key.and_then(|key| claims.sign(&key)).ok_or_else(|| unavailable(&"the keyring has no signing key yet"))
}

fn unavailable(why: &dyn std::fmt::Display) -> ApiError {
    ApiError::Unavailable(format!("cannot sign a service account token: {why}; see 'skein cluster status'"))
}

/// Handles another member's request for a token.
pub async fn handle_request(keyring: &KeyAccess, from: NodeId, bytes: &[u8]) -> Response {
    let signing = async {
        let cluster = &keyring.cluster;
        // A stream can outlive its member's removal.
        cluster.roster.get(from).ok_or_else(|| unavailable(&"the node is not a cluster member"))?;

        let request: SignRequest = serde_json::from_slice(bytes).map_err(|error| unavailable(&error))?;
        let view = cluster.store.view_at_least(Revision(request.revision)).await;
        let view = view.ok_or_else(|| unavailable(&"the voter has not caught up"))?;
        let claims = request.spec.claims(&view, clock::agreed(), clock::uuid())?;

        sign(keyring, &Ring::from_view(&view).ok_or_else(|| unavailable(&OpenError::Absent))?, &claims)
    };

    signing.await.map_or_else(|error| Response::Refused(error.to_string()), Response::Token)
}
