//! Requests that only the leader can answer, because they need the keyring: joins, certificates, a new
//! recovery key and key rotation. Any node may send them, and retries until a leader responds.

use agent_cluster::identity::pki::Credential;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::keeper::{self, KeeperError};
use agent_cluster::keyring::rotation::{self, RotationError};
use agent_cluster::keyring::signing;
use agent_cluster::keyring::{KEYRING_KEY, public_key_from_hex};
use agent_cluster::mesh::wire::{
    JoinRequest, JoinResponse, NO_VOTER_PREFIX, Request, Response, RotationOrder, WITNESS_PREFIX,
};
use agent_cores::timing;
use raft_store::{Epoch, NodeId, Supported};

use super::{join, versions};

/// Sends a request to the leader, following leadership changes until it times out.
pub async fn send(keyring: &KeyAccess, request: Request) -> Response {
    let timeout_message = match request {
        Request::SetRecovery { .. } => {
            "timed out waiting for a leader: check 'skein cluster status' and run the command again, because the previous recovery key may no longer be valid"
        }
        Request::RotateKeys(RotationOrder::Replace { .. }) => {
            "timed out waiting for a leader: check 'skein cluster status' and replace the keys again, because the previous recovery key may no longer be valid"
        }
        _ => "timed out waiting for a leader: see 'skein cluster status'",
    };

    tokio::time::timeout(timing::LEADER_REQUEST_TIMEOUT, retry_until_answered(keyring, &request))
        .await
        .unwrap_or_else(|_| Response::Refused(timeout_message.into()))
}

async fn retry_until_answered(keyring: &KeyAccess, request: &Request) -> Response {
    let cluster = &keyring.cluster;
    let mut leadership = cluster.store.leadership();
    loop {
        let leader = leadership.borrow_and_update().leader;
        let response = match leader {
            Some(leader) if leader == cluster.me() => handle(keyring, cluster.me(), request.clone()).await,
            Some(leader) => tokio::select! {
                response = cluster.mesh.request_bulk(leader, request.clone()) => response.unwrap_or(Response::NotLeader),
                _ = leadership.wait_for(|current| current.leader != Some(leader)) => Response::NotLeader,
            },
            None => Response::NotLeader,
        };

        match response {
            Response::NotLeader => tokio::time::sleep(timing::RETRY_PAUSE).await,
            response => return response,
        }
    }
}

/// Handles a request from a member or from this node, if this node is the leader.
pub async fn handle(keyring: &KeyAccess, from: NodeId, request: Request) -> Response {
    let cluster = &keyring.cluster;
    let Some(epoch) = cluster.store.leadership().borrow().epoch else { return Response::NotLeader };

    // A new cluster's keyring may not be in the store yet.
    if cluster.store.view().get(KEYRING_KEY.as_bytes()).is_none() {
        signing::wait_for_keyring(&cluster.store).await;
    }

    let result = match request {
        Request::Enrol(request) => return handle_join(keyring, &request).await,
        Request::SignClient { user, groups } => signing::sign_legacy_admin(keyring, &user, &groups),
        Request::SignCredential { user, lifetime_s } => {
            signing::sign_recorded_client(keyring, &user, lifetime_s)
        }
        Request::SignMember { signing_request, name, address } => {
            // The member may have applied a change of the extra names before this node has.
            keyring.cluster.store.linearizable_view().await;
            signing::renew_member(keyring, from, signing_request, &name, &address)
        }
        Request::SetRecovery { public } => return set_recovery(keyring, epoch, from, &public).await,
        Request::RotateKeys(order) => return rotate_keys(keyring, epoch, from, order).await,
        _ => return Response::Refused("the leader does not handle this type of request".into()),
    };

    result.unwrap_or_else(|error| Response::Refused(error.to_string()))
}

async fn handle_join(keyring: &KeyAccess, request: &JoinRequest) -> Response {
    match join::join(keyring, request).await {
        Ok(answer) => Response::Admitted(answer),
        Err(error) if error.is_leadership_error() => Response::NotLeader,
        Err(error) => {
            tracing::warn!(name = %request.name, %error, "join refused");
            Response::Admitted(JoinResponse::Refused(error.to_string()))
        }
    }
}

async fn set_recovery(keyring: &KeyAccess, epoch: Epoch, from: NodeId, public: &str) -> Response {
    let Some(public) = public_key_from_hex(public) else {
        return Response::Refused("invalid public key".into());
    };
    match keeper::set_recovery(keyring, epoch, from, public).await {
        Ok(()) => Response::Done,
        // The write may have succeeded, and only the client has the key, so it must retry until the outcome
        // is known.
        Err(KeeperError::Write(_)) => Response::NotLeader,
        Err(error) => Response::Refused(error.to_string()),
    }
}

async fn rotate_keys(keyring: &KeyAccess, epoch: Epoch, from: NodeId, order: RotationOrder) -> Response {
    match rotation::handle(keyring, epoch, from, order).await {
        Ok(()) => Response::Done,
        // The write may have succeeded, and a repeated request does nothing then.
        Err(RotationError::Write(_)) => Response::NotLeader,
        Err(error) => Response::Refused(error.to_string()),
    }
}

/// Obtains a client certificate and its key.
pub async fn sign(keyring: &KeyAccess, request: Request) -> Result<Credential, String> {
    match send(keyring, request).await {
        Response::Signed { certificate, key } => Ok(Credential { certificate, key }),
        Response::Refused(why) => Err(why),
        _ => Err("invalid response from the leader".into()),
    }
}

/// Handles a join request on any node by passing it to the leader.
pub async fn admit(keyring: &KeyAccess, request: &JoinRequest, supported: Supported) -> JoinResponse {
    // The version never decreases. If it increases right now, the new node's replica stops with an error.
    let version = keyring.cluster.store.view().version();
    if let Some(why) = versions::incompatibility(version, supported) {
        return JoinResponse::Refused(why);
    }
    if request.secret.starts_with(NO_VOTER_PREFIX) && version < control::features::RELEASE_0_4 {
        return JoinResponse::Refused(join::JoinError::NoVoterUnsupported.to_string());
    }
    if request.secret.starts_with(WITNESS_PREFIX) && version < control::features::WITNESSES {
        return JoinResponse::Refused(join::JoinError::WitnessUnsupported.to_string());
    }

    match send(keyring, Request::Enrol(request.clone())).await {
        Response::Admitted(answer) => answer,
        Response::Refused(why) => JoinResponse::Refused(why),
        _ => JoinResponse::Refused("invalid response from the leader".into()),
    }
}
