//! The leader's use of the CA key: it signs certificates for a joining node with a valid token, for a
//! member's listed key, and for the administrator.
//!
//! Only root on a node may request the administrator's certificate. The leader trusts that node's agent to
//! check this, because the agent runs as root (docs/decisions/0206). The CA key is decrypted for each
//! signature and then wiped.

use std::time::Duration;

use raft_store::{Epoch, NodeId};

use super::keeper::{self, KeepError};
use super::{KEY, OpenError, Ring, public_of_text};
use crate::clock;
use crate::context::MemberContext;
use crate::keyring::pki::{self, Authority, Credential};
use crate::members::join;
use crate::mesh::wire::{JoinAnswer, JoinRequest, Request, Response};
use crate::timing;

/// The one administrator.
pub const ADMIN: &str = "skein-admin";
pub const ADMINS: &str = "system:masters";

/// No signature is given.
#[derive(Debug, thiserror::Error)]
pub enum SignError {
    #[error("the cluster's CA key cannot be opened: {0}; see 'skein cluster status'")]
    Open(#[from] OpenError),
    #[error("the key in the keyring is not the CA key: the keyring was modified")]
    Foreign,
    #[error("{0}")]
    Pki(#[from] pki::PkiError),
    #[error("a node's certificate can be renewed only for its own key, name and address on the member list")]
    NotItsOwn,
    #[error("certificates are signed for {ADMIN} only")]
    NotTheAdmin,
}

/// The CA with its key, on the leader.
pub fn authority(cluster: &MemberContext) -> Result<Authority, SignError> {
    let view = cluster.store.view();
    let ring = Ring::in_view(&view).ok_or(OpenError::Absent)?;
    let secrets = ring.open(&cluster.identity.cluster, cluster.me(), &cluster.seal_key)?;
    let authority =
        Authority { certificate: cluster.identity.ca_certificate.clone(), key: secrets.ca_key.clone() };
    if authority.matches()? { Ok(authority) } else { Err(SignError::Foreign) }
}

/// Has the leader do it, whoever that is by then.
pub async fn ask(cluster: &MemberContext, wish: Request) -> Response {
    let none = match wish {
        Request::SetRecovery { .. } => {
            "timed out waiting for a leader: check 'skein cluster status' and run the command again, because the previous recovery key may no longer be valid"
        }
        _ => "timed out waiting for a leader: see 'skein cluster status'",
    };
    tokio::time::timeout(timing::LEADER_ANSWER, ask_until_answered(cluster, &wish))
        .await
        .unwrap_or_else(|_| Response::Refused(none.into()))
}

async fn ask_until_answered(cluster: &MemberContext, wish: &Request) -> Response {
    let mut leadership = cluster.store.leadership();
    loop {
        let leader = leadership.borrow_and_update().leader;
        let answer = match leader {
            Some(leader) if leader == cluster.me() => answer(cluster, cluster.me(), wish.clone()).await,
            Some(leader) => tokio::select! {
                answer = cluster.mesh.request_bulk(leader, wish.clone()) => answer.unwrap_or(Response::NotLeader),
                _ = leadership.wait_for(|now| now.leader != Some(leader)) => Response::NotLeader,
            },
            None => Response::NotLeader,
        };
        match answer {
            Response::NotLeader => tokio::time::sleep(timing::RETRY_PAUSE).await,
            answer => return answer,
        }
    }
}

/// Answers a wish of a member, or this machine's own, if this machine leads.
pub async fn answer(cluster: &MemberContext, from: NodeId, wish: Request) -> Response {
    let Some(epoch) = cluster.store.leadership().borrow().epoch else { return Response::NotLeader };
    // A new leader's keyring may still be on its way into the store.
    if cluster.store.view().get(KEY.as_bytes()).is_none() {
        wait_for_keyring(cluster).await;
    }
    let answered = match wish {
        Request::Enrol(request) => return enrolled(cluster, &request).await,
        Request::SignClient { user, groups } => client(cluster, &user, &groups),
        Request::SignMember { signing_request, name, address } => {
            renewed(cluster, from, signing_request, &name, &address)
        }
        Request::SetRecovery { public } => return set_recovery(cluster, epoch, &public).await,
        _ => return Response::Refused("the leader does not handle this type of request".into()),
    };
    answered.unwrap_or_else(|error| Response::Refused(error.to_string()))
}

/// Waits a moment for the first keyring.
pub async fn wait_for_keyring(cluster: &MemberContext) -> bool {
    let mut views = cluster.store.views();
    let there = views.wait_for(|view| view.get(KEY.as_bytes()).is_some());
    matches!(tokio::time::timeout(timing::REQUEST_DEADLINE, there).await, Ok(Ok(_)))
}

async fn enrolled(cluster: &MemberContext, request: &JoinRequest) -> Response {
    match join::join(cluster, request).await {
        Ok(answer) => Response::Admitted(answer),
        Err(error) if error.is_about_the_leader() => Response::NotLeader,
        Err(error) => {
            tracing::warn!(name = %request.name, %error, "join refused");
            Response::Admitted(JoinAnswer::Refused(error.to_string()))
        }
    }
}

fn client(cluster: &MemberContext, user: &str, groups: &[String]) -> Result<Response, SignError> {
    if user != ADMIN || groups != [ADMINS] {
        return Err(SignError::NotTheAdmin);
    }
    let credential = authority(cluster)?.sign_client(user, &[ADMINS], clock::wall())?;
    Ok(Response::Signed { certificate: credential.certificate, key: credential.key })
}

/// A member's certificate for its own key: what it is called and where it is stands on the member list.
fn renewed(
    cluster: &MemberContext,
    from: NodeId,
    signing_request: String,
    name: &str,
    address: &str,
) -> Result<Response, SignError> {
    let member = cluster.roster.get(from).ok_or(SignError::NotItsOwn)?;
    if member.name != name || member.address.ip().to_string() != address {
        return Err(SignError::NotItsOwn);
    }
    let request = JoinRequest {
        secret: String::new(),
        name: member.name,
        address: member.address,
        api_port: member.api_port,
        signing_request,
    };
    let certificate = join::sign_here(&authority(cluster)?, &request, cluster.config.certificate_lifetime)?;
    let hash = pki::key_hash(&pki::certificate_der(&certificate)?)?;
    if pki::hex(&hash) != member.key {
        return Err(SignError::NotItsOwn);
    }
    Ok(Response::Certificate(certificate))
}

async fn set_recovery(cluster: &MemberContext, epoch: Epoch, public: &str) -> Response {
    let Some(public) = public_of_text(public) else { return Response::Refused("invalid public key".into()) };
    match keeper::set_recovery(cluster, epoch, public).await {
        Ok(()) => Response::Done,
        // It may have been written, by this try or by one before, and the asker alone has the key: it goes on until it knows.
        Err(KeepError::Write(_)) => Response::NotLeader,
        Err(error) => Response::Refused(error.to_string()),
    }
}

/// The administrator's certificate, for root on this machine.
pub async fn admin(cluster: &MemberContext) -> Result<Credential, String> {
    let wish = Request::SignClient { user: ADMIN.into(), groups: vec![ADMINS.into()] };
    match ask(cluster, wish).await {
        Response::Signed { certificate, key } => Ok(Credential { certificate, key }),
        Response::Refused(why) => Err(why),
        _ => Err("invalid response from the leader".into()),
    }
}

/// How long until a certificate with these bounds is to be renewed: a third of its life before its end. At once where it is not valid yet, for
/// who signed it had a wrong clock, and clients refuse it.
pub fn renew_in(validity: (i64, i64), now: i64) -> Duration {
    let (from, until) = validity;
    if now < from {
        return Duration::ZERO;
    }
    let left = (until - from - pki::BACKDATED_S).max(0) / 3;
    Duration::from_secs(u64::try_from(until - left - now).unwrap_or(0))
}

/// Whether a certificate with the bounds `new` is to take the place of one with `old`. By a leader's wrong clock it may not be valid here yet, or any more.
pub fn is_better(new: (i64, i64), old: (i64, i64), now: i64) -> bool {
    let is_valid = |(from, until): (i64, i64)| (from..=until).contains(&now);
    (is_valid(new), new.1) > (is_valid(old), old.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_that_is_good_is_not_given_up_for_one_that_is_not() {
        let good = (0, 1_000);
        assert!(is_better((400, 1_500), good, 500));
        assert!(!is_better((600, 1_700), good, 500), "signed by a clock that is ahead");
        assert!(!is_better((0, 400), good, 500), "by one that is far behind");
        assert!(!is_better((0, 900), good, 500), "it would end sooner");
        assert!(is_better((600, 1_700), good, 1_001), "any is as good as one that has expired");
    }

    #[test]
    fn a_certificate_is_renewed_when_a_third_of_its_life_is_left() {
        let week = (1_000 - pki::BACKDATED_S, 1_000 + 604_800);
        assert_eq!(renew_in(week, 1_000), Duration::from_secs(403_200));
        assert_eq!(renew_in(week, 1_000 + 403_200), Duration::ZERO);
        assert_eq!(renew_in(week, 9_000_000), Duration::ZERO, "also one that has expired");
        assert_eq!(
            renew_in((1_000 - pki::BACKDATED_S, 1_030), 1_000),
            Duration::from_secs(20),
            "a short one"
        );
        assert_eq!(renew_in(week, 1_000 - pki::BACKDATED_S - 1), Duration::ZERO, "one of tomorrow");
    }
}
