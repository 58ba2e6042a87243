//! Obtains and refreshes the tokens of one pod's projected volumes.
//!
//! This runs next to the pod's task, so that it neither delays a start nor holds up probes. A token that cannot be
//! refreshed stays in use. Tokens are saved in the runtime directory for the next agent, and never on disk.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::events::Report;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::token_key::PublicKey;
use agent_cluster::keyring::{KEYRING_KEY, Ring};
use agent_cluster::store::shared_object;
use agent_cores::pods::fields::non_empty;
use agent_objects::access::tokens::claims::{Claims, ISSUER, Reference};
use agent_objects::access::tokens::issue::{self, BoundKind, TokenSpec};
use api::service_accounts::{self, DEFAULT_LIFETIME_S};
use api::typed::{Pod, ServiceAccount, ServiceAccountTokenProjection};
use api::{Object, keys};
use images::files;
use raft_store::View;
use runtime::ids::PodUid;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

/// How long a container waits for a token that cannot be issued. Its account may be a moment behind it.
const START_WAIT_MS: u64 = 2_000;
/// The bounds of the delay after a failure. The longer one also limits the effect of a jump of the clock.
const MIN_DELAY: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(60);
/// The delay before a token is requested again from a voter whose clock is wrong.
const WRONG_CLOCK_DELAY: Duration = Duration::from_secs(10);
/// The age at which even a long-lived token is refreshed.
const MAX_AGE_S: i64 = 86_400;
/// How far the clock of the voter that signs a token may be ahead.
const MAX_CLOCK_SKEW_S: i64 = 60;

/// What distinguishes the tokens of one pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct TokenParams {
    audience: String,
    lifetime_s: i64,
}

impl TokenParams {
    fn of(projection: ServiceAccountTokenProjection<'_>) -> TokenParams {
        let audience = non_empty(projection.audience()).unwrap_or(ISSUER).into();
        TokenParams { audience, lifetime_s: projection.expiration_seconds().unwrap_or(DEFAULT_LIFETIME_S) }
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct IssuedToken {
    wanted: TokenParams,
    token: String,
    account_uid: String,
    /// By this node's clock.
    issued_s: i64,
}

impl IssuedToken {
    /// A token is refreshed after 80 % of its lifetime, or when its account is recreated or the clock is set back.
    fn is_fresh(&self, account_uid: &str, now_s: i64) -> bool {
        let max_age_s = (self.wanted.lifetime_s / 5 * 4).min(MAX_AGE_S);
        self.account_uid == account_uid
            && (0..max_age_s).contains(&(now_s - self.issued_s))
            && self.has_fresh_claims(now_s)
    }

    /// A rotation replaces the key before it rejects the tokens of the old one.
    fn is_signed_by(&self, key: &PublicKey) -> bool {
        Claims::verified(&self.token, std::slice::from_ref(key)).is_some()
    }

    /// The claims are by the clock of the voter that signed them, which may have been wrong.
    fn has_fresh_claims(&self, now_s: i64) -> bool {
        let Some(Claims::Bound(claims)) = Claims::unverified(&self.token) else { return true };
        let expires_s = claims.subject.warnafter.unwrap_or(claims.exp);
        let refresh_s = expires_s - self.wanted.lifetime_s / 5;

        (claims.nbf - MAX_CLOCK_SKEW_S..refresh_s).contains(&now_s)
    }
}

#[derive(Clone, Default, PartialEq, Eq)]
struct State {
    tokens: Vec<IssuedToken>,
    /// Why a token could not be issued.
    failure: Option<String>,
    /// Containers need not wait any longer.
    is_settled: bool,
}

/// The pod task's handle on the tokens. Dropping it stops their refresh.
pub struct PodTokens {
    state: watch::Receiver<State>,
    path: PathBuf,
    saved: Vec<IssuedToken>,
    task: JoinHandle<()>,
}

impl PodTokens {
    /// `wake` is notified when a token changes.
    pub fn start(
        host: &super::PodHost,
        uid: &PodUid,
        pod: watch::Receiver<Option<Object>>,
        wake: Arc<Notify>,
    ) -> PodTokens {
        let path = host.runtime.document_path(uid).with_file_name("tokens.json");
        let saved: Vec<IssuedToken> = std::fs::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default();
        let (sender, state) = watch::channel(State { tokens: saved.clone(), ..State::default() });
        let task = clock::spawn_in_span(keep_fresh(host.objects.keys.clone(), pod, sender, wake));

        PodTokens { state, path, saved, task }
    }

    pub fn reader(&self) -> TokenReader {
        TokenReader { state: self.state.clone() }
    }

    /// Call it once the pod has a sandbox. After a failure, the next agent requests new tokens.
    pub fn save(&mut self) {
        let state = self.state.borrow();
        if state.tokens != self.saved && files::write_json(&self.path, &state.tokens).is_ok() {
            self.saved.clone_from(&state.tokens);
        }
    }
}

impl Drop for PodTokens {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads a pod's current tokens.
#[derive(Clone)]
pub struct TokenReader {
    state: watch::Receiver<State>,
}

impl TokenReader {
    /// Waits until every token exists, or could not be issued for a while.
    pub async fn wait_until_settled(&self) {
        let _ = self.state.clone().wait_for(|state| state.is_settled).await;
    }

    pub fn get(&self, projection: ServiceAccountTokenProjection<'_>) -> Result<String, String> {
        let state = self.state.borrow();
        let params = TokenParams::of(projection);
        let token = state
            .tokens
            .iter()
            .find(|issued_token| issued_token.wanted == params)
            .map(|issued_token| issued_token.token.clone());
        token.ok_or_else(|| state.failure.clone().unwrap_or_else(|| "it has not been issued".into()))
    }
}

/// The tokens that a pod's volumes need.
fn wanted(pod: &Object, account: Option<&Object>) -> BTreeSet<TokenParams> {
    // Admission could not know the setting of an account that did not exist yet.
    let created_at = |object: &Object| object.meta().creation_timestamp().timestamp();
    let is_declined = account.is_some_and(|account| created_at(account) >= created_at(pod))
        && !service_accounts::automounts(pod, account);
    let volumes = Pod::of(pod).spec().volumes();
    let volumes = volumes.filter(|volume| !(is_declined && service_accounts::is_automounted(*volume)));
    let sources = volumes.flat_map(|volume| volume.projected().sources());

    sources
        .map(|source| source.service_account_token())
        .filter(|token| token.exists())
        .map(TokenParams::of)
        .collect()
}

/// Returns at once for a pod without tokens.
async fn keep_fresh(
    keyring: KeyAccess,
    mut pod_updates: watch::Receiver<Option<Object>>,
    sender: watch::Sender<State>,
    wake: Arc<Notify>,
) {
    let mut changes = keyring.cluster.store.subscribe();
    let started_ms = clock::millis();
    let mut delay = MIN_DELAY;
    let mut reported_failure = None;
    loop {
        let current = pod_updates.borrow_and_update().clone();
        let Some(pod) = current.filter(|pod| !Pod::of(pod).has_ended()) else {
            // A recovery from quorum loss can bring the pod back.
            sender.send_modify(|state| state.is_settled = true);

            if pod_updates.changed().await.is_err() {
                return;
            }
            continue;
        };

        if wanted(&pod, None).is_empty() {
            return;
        }

        let key = keys::object(ServiceAccount::KIND, pod.namespace(), service_accounts::name_of(&pod));
        changes.set_keys([key.clone(), KEYRING_KEY.into()]);

        let view = changes.view();
        let mut state = sender.borrow().clone();
        let account = view.get(key.as_bytes()).and_then(shared_object);
        let has_all = refresh(&keyring, &view, &pod, account.as_deref(), &mut state).await;
        drop(view);

        let is_overdue = clock::millis() - started_ms >= START_WAIT_MS;
        state.is_settled |= has_all || is_overdue;

        if is_overdue && state.failure != reported_failure && !pod.is_deleting() {
            reported_failure.clone_from(&state.failure);
            if let Some(failure) = &reported_failure {
                let message = format!("Cannot get a service account token: {failure}");
                Report::warning(Pod::KIND, &pod, "TokenUnavailable", &message)
                    .send_in_background(&keyring.cluster);
            }
        }

        delay = match state.failure {
            Some(_) if is_overdue => (delay * 2).min(MAX_DELAY),
            _ => MIN_DELAY,
        };

        let now_s = clock::agreed().as_second();
        let wait = match state.failure {
            Some(_) => delay,
            None if state.tokens.iter().all(|issued_token| issued_token.has_fresh_claims(now_s)) => MAX_DELAY,
            None => WRONG_CLOCK_DELAY,
        };

        if sender.send_replace(state).tokens != sender.borrow().tokens {
            wake.notify_one();
        }
        if let Ok(Err(_)) = tokio::time::timeout(wait, changes.changed()).await {
            return;
        }
    }
}

/// Requests the tokens that are missing or old. Returns whether all exist.
async fn refresh(
    keyring: &KeyAccess,
    view: &View,
    pod: &Object,
    account: Option<&Object>,
    state: &mut State,
) -> bool {
    let account_uid = account.map_or("", Object::uid);
    let required_params = wanted(pod, account);
    let rotated_key = Ring::from_view(view).and_then(|ring| ring.rotated_token_key());
    state.failure = None;

    // A token that the pod already has is kept fresh in any case.
    let all_params: BTreeSet<TokenParams> = state
        .tokens
        .iter()
        .map(|issued_token| issued_token.wanted.clone())
        .chain(required_params.clone())
        .collect();
    for params in all_params {
        let now_s = clock::agreed().as_second();
        let is_usable = |issued_token: &IssuedToken| {
            issued_token.is_fresh(account_uid, now_s)
                && rotated_key.as_ref().is_none_or(|key| issued_token.is_signed_by(key))
        };
        if state.tokens.iter().any(|issued_token| issued_token.wanted == params && is_usable(issued_token)) {
            continue;
        }

        let spec = TokenSpec {
            namespace: pod.namespace().into(),
            account: service_accounts::name_of(pod).into(),
            audiences: vec![params.audience.clone()],
            lifetime_s: params.lifetime_s,
            bound_to: Some((BoundKind::Pod, Reference { name: pod.name().into(), uid: pod.uid().into() })),
        };

        match issue::issue(keyring, view, &spec).await {
            Ok(token) => {
                state.tokens.retain(|issued_token| issued_token.wanted != params);
                state.tokens.push(IssuedToken {
                    wanted: params,
                    token,
                    account_uid: account_uid.into(),
                    issued_s: now_s,
                });
            }
            Err(error) => {
                state.failure = Some(error.to_string());
                break;
            }
        }
    }

    required_params
        .iter()
        .all(|params| state.tokens.iter().any(|issued_token| issued_token.wanted == *params))
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::json;

    use super::*;
    use agent_cluster::keyring::token_key::ALGORITHM;

    #[test]
    fn token_is_refreshed_before_it_expires() {
        let is_fresh = |lifetime_s, account: &str, now_s| {
            let wanted = TokenParams { audience: String::new(), lifetime_s };
            IssuedToken { wanted, token: String::new(), account_uid: "a".into(), issued_s: 0 }
                .is_fresh(account, now_s)
        };
        assert!(is_fresh(600, "a", 479) && !is_fresh(600, "a", 480) && !is_fresh(600, "a", -1));
        assert!(!is_fresh(600, "b", 1) && !is_fresh(1 << 32, "a", MAX_AGE_S));
        assert!(480 + MAX_DELAY.as_secs() < 600, "the shortest token is checked in time");
    }

    #[test]
    fn token_signed_by_a_wrong_clock_is_refreshed() {
        const NOW_S: i64 = 1_800_000_000;

        let is_fresh = |signed_s: i64, lifetime_s: i64, warn_after_s: Option<i64>| {
            let subject =
                json!({"namespace": "a", "serviceaccount": {"name": "b"}, "warnafter": warn_after_s});
            let claims = json!({
                "aud": [], "iss": ISSUER, "jti": "", "sub": "", "kubernetes.io": subject,
                "iat": signed_s, "nbf": signed_s, "exp": signed_s + lifetime_s,
            });
            let parts =
                [json!({"alg": ALGORITHM}), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));

            let wanted = TokenParams { audience: String::new(), lifetime_s: 3600 };
            IssuedToken { wanted, token: parts.join("."), account_uid: "a".into(), issued_s: NOW_S }
                .is_fresh("a", NOW_S)
        };

        assert!(
            is_fresh(NOW_S, 3600, None)
                && is_fresh(NOW_S + 30, 3600, None)
                && is_fresh(NOW_S - 2879, 3600, None)
        );

        assert!(!is_fresh(0, 3600, None), "signed in 1970");
        assert!(!is_fresh(NOW_S - 2880, 3600, None), "about to expire");
        assert!(!is_fresh(NOW_S + 86_400, 3600, None), "not valid yet");
        assert!(!is_fresh(NOW_S - 86_400, 365 * 86_400, Some(NOW_S - 82_800)), "past its requested lifetime");
    }

    #[test]
    fn later_account_can_still_decline_the_token() {
        let metadata = |second: u32| json!({"creationTimestamp": format!("2026-01-01T00:00:0{second}Z")});
        let mut pod = Object(json!({"metadata": metadata(1), "spec": {"containers": [{"name": "c"}]}}));
        service_accounts::admit(&mut pod, None, 0);

        for (created, automounts, count) in [(2, true, 1), (2, false, 0), (0, false, 1)] {
            let account = json!({"metadata": metadata(created), "automountServiceAccountToken": automounts});
            assert_eq!(wanted(&pod, Some(&Object(account))).len(), count);
        }
    }
}
