//! The receivers and the heartbeat in the store. Their URLs and tokens are encrypted like a Secret.

use agent_cluster::keyring::Secrets;
use agent_cluster::store::{get_json, read_json};
use api::skein_v1::{AlertFilter, NotificationFormat, WebhookTarget};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use raft_store::View;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::alert::Alert;

/// A receiver's name follows. Like [`HEARTBEAT_KEY`], it is below the prefix that a key rotation encrypts again.
pub const RECEIVER_PREFIX: &str = "s/notifications/receivers/";
pub const HEARTBEAT_KEY: &str = "s/notifications/heartbeat";
pub const MAX_RECEIVERS: usize = 10;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Receiver {
    pub name: String,
    /// Names its queue. It is random, so that a later receiver of the same name does not inherit that.
    pub id: String,
    pub format: NotificationFormat,
    /// The scheme, host and port of its URL.
    pub origin: String,
    pub sealed: String,
    /// `None` if it was added before 0.4.0. It then gets only the basic alerts, without their newer fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<AlertFilter>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silenced_until: Option<Timestamp>,
}

impl Receiver {
    /// The alert as this receiver gets it, if it does.
    pub fn select(&self, alert: &Alert) -> Option<Alert> {
        let Some(AlertFilter { namespaces, severity }) = &self.filter else {
            return alert.id.name.is_basic().then(|| Alert {
                severity: None,
                namespace: None,
                ..alert.clone()
            });
        };

        let is_in_scope =
            namespaces.is_empty() || alert.namespace.as_ref().is_some_and(|own| namespaces.contains(own));
        (is_in_scope && alert.severity >= Some(*severity)).then(|| alert.clone())
    }

    pub fn key(name: &str) -> String {
        format!("{RECEIVER_PREFIX}{name}")
    }

    pub fn get(view: &View, name: &str) -> Option<Receiver> {
        get_json(view, &Receiver::key(name))
    }

    pub fn all(view: &View) -> Vec<Receiver> {
        view.prefix(RECEIVER_PREFIX.as_bytes(), None).filter_map(read_json).collect()
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Heartbeat {
    pub every_seconds: u64,
    pub origin: String,
    pub sealed: String,
}

impl Heartbeat {
    pub fn get(view: &View) -> Option<Heartbeat> {
        get_json(view, HEARTBEAT_KEY)
    }
}

/// The field `sealed` of the record at `key`. `nonce` must be random.
pub fn seal(target: &WebhookTarget, key: &str, keys: &Secrets, nonce: [u8; 12]) -> String {
    let plaintext = Zeroizing::new(serde_json::to_vec(target).unwrap_or_default());
    STANDARD.encode(keys.seal_secret(nonce, key.as_bytes(), &plaintext).unwrap_or_default())
}

/// `None` if its data key is lost, as after a restore without the recovery key.
pub fn open(sealed: &str, key: &str, keys: &Secrets) -> Option<WebhookTarget> {
    let plaintext = keys.open_secret(key.as_bytes(), &STANDARD.decode(sealed).ok()?).ok()?;
    serde_json::from_slice(&plaintext).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use agent_cluster::keyring::data_keys::{encrypted_entries, generations_in_use};

    #[test]
    fn targets_are_bound_to_their_key_and_take_part_in_rotation() {
        let keys = Secrets::new(String::new(), [1; 32]);
        let target = WebhookTarget { url: "https://a.test/secret".into(), ..Default::default() };
        let key = Receiver::key("chat");

        let sealed = seal(&target, &key, &keys, [2; 12]);
        assert_eq!(open(&sealed, &key, &keys).unwrap().url, target.url);
        assert!(open(&sealed, HEARTBEAT_KEY, &keys).is_none());
        assert!(open(&sealed[..sealed.len() - 4], &key, &keys).is_none());

        let origin = String::new();
        let heartbeat = Heartbeat { every_seconds: 1, origin: origin.clone(), sealed: sealed.clone() };
        let receiver =
            Receiver { name: "chat".into(), id: "1".into(), origin, sealed, ..Receiver::default() };
        let view = agent_cluster::testing::view(&[
            (key, json!(receiver).to_string().into()),
            (HEARTBEAT_KEY.into(), json!(heartbeat).to_string().into()),
        ]);

        assert_eq!(encrypted_entries(&view).len(), 2);
        assert_eq!(generations_in_use(&view), [1].into());
    }
}
