//! On the leader: keeps each APIService's `Available` condition, and the ConfigMap from which extension servers
//! learn whose headers to trust.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::roster::MEMBER_PREFIX as MEMBERS;
use agent_cluster::keyring::KEYRING_KEY;
use agent_cluster::keyring::trust::Trust;
use agent_cluster::store::{TransactionBuilder, read_object};
use agent_objects::objects::Objects;
use agent_objects::webhooks::Unreachable;
use api::typed::{APIService, ConfigMap, Namespace};
use api::{Object, duration, keys};
use control::features;
use raft_store::View;
use serde_json::json;

use super::{discovery, is_forwarded, peer};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time until the next check, while all servers are available and while one is not.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs until the store stops.
pub async fn run(objects: &Objects, credential: &Credential) {
    let key = keys::object(ConfigMap::KIND, NAMESPACE, NAME);
    let namespace_key = keys::object(Namespace::KIND, "", NAMESPACE);
    let subscription = objects.store.subscribe().kinds(&[APIService::KIND]).prefix(MEMBERS).membership();
    let mut changes = subscription.key(&key).key(&namespace_key).key(KEYRING_KEY);

    loop {
        let view = changes.view();
        let mut waits = Vec::new();
        if view.version() >= features::EXTENSIONS && view.get(namespace_key.as_bytes()).is_some() {
            waits.push(publish_authentication(objects, &view, &key).await);

            let prefix = keys::prefix(APIService::KIND, None);
            let services: Vec<Object> =
                view.prefix(prefix.as_bytes(), None).filter_map(read_object).collect();
            let mut checks = Vec::new();
            for service in services {
                checks.push(check_availability(objects, credential, &view, service));
            }

            waits.extend(futures_util::future::join_all(checks).await);
        }
        drop(view);

        let wait = waits.into_iter().flatten().min().unwrap_or(Duration::MAX);
        if let Ok(Err(_)) = tokio::time::timeout(wait, changes.changed()).await {
            return;
        }
    }
}

/// Writes an object unless it is stored already. Returns when to try again.
async fn write_if_changed(objects: &Objects, view: &View, key: &str, object: Object) -> Option<Duration> {
    let entry = view.get(key.as_bytes());
    let value = object.without_resource_version().to_vec();
    if entry.is_some_and(|entry| entry.value() == value) {
        return None;
    }

    let plan = TransactionBuilder::new().expect_unchanged(key, entry).put(key, value);
    objects.store.transact(plan.build(), None).await.err().map(|_| RETRY_DELAY)
}

/// There is no `client-ca-file`: an extension server would accept revoked credentials.
async fn publish_authentication(objects: &Objects, view: &View, key: &str) -> Option<Duration> {
    let name = |key: &[u8]| format!("system:node:{}", String::from_utf8_lossy(&key[MEMBERS.len()..]));
    let nodes: Vec<String> = view.prefix(MEMBERS.as_bytes(), None).map(|entry| name(entry.key())).collect();

    // An empty list would admit every certificate of the CA.
    if nodes.is_empty() {
        return None;
    }

    let stored_object = view.get(key.as_bytes()).and_then(read_object);
    let mut object = stored_object.unwrap_or_else(|| {
        let metadata = json!({"namespace": NAMESPACE, "name": NAME, "uid": clock::uuid(), "creationTimestamp": duration::rfc3339(clock::agreed())});
        Object(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}))
    });

    let roots = Trust::current(&objects.keys.cluster, view).roots();
    let mut edit = ConfigMap::edit(&mut object);
    edit.data().key("requestheader-client-ca-file").set(&roots);
    for (field, values) in [
        ("allowed-names", json!(nodes)),
        ("username-headers", json!(["X-Remote-User"])),
        ("uid-headers", json!(["X-Remote-Uid"])),
        ("group-headers", json!(["X-Remote-Group"])),
        ("extra-headers-prefix", json!(["X-Remote-Extra-"])),
    ] {
        edit.data().key(&format!("requestheader-{field}")).set(&values.to_string());
    }

    write_if_changed(objects, view, key, object).await
}

/// Returns when to check again.
async fn check_availability(
    objects: &Objects,
    credential: &Credential,
    view: &View,
    mut service: Object,
) -> Option<Duration> {
    let (reason, message) = match peer(&service, credential).destination.addresses(view) {
        _ if !is_forwarded(objects, view, &service) => ("Local", "skein serves this API itself".into()),
        Err(why @ Unreachable::Service(_)) => ("ServiceNotFound", why.to_string()),
        Err(why @ Unreachable::Port(..)) => ("ServicePortError", why.to_string()),
        Err(why @ Unreachable::Endpoints(_)) => ("MissingEndpoints", why.to_string()),
        Ok(_) => match discovery::fetch(&objects.store, credential, &service, PROBE_TIMEOUT).await {
            Ok(_) => ("Passed", "all checks passed".into()),
            Err(why) => ("FailedDiscoveryCheck", why),
        },
    };

    let is_available = matches!(reason, "Local" | "Passed");
    let interval = if is_available { CHECK_INTERVAL } else { RETRY_DELAY };
    let wait = APIService::of(&service).spec().service().exists().then_some(interval);

    let status = if is_available { "True" } else { "False" };
    let old_condition = APIService::of(&service)
        .status()
        .conditions()
        .find(|condition| condition.type_() == "Available" && condition.status() == status);

    // A failing server's message may differ each time.
    if old_condition.is_some_and(|old_condition| old_condition.reason() == reason) {
        return wait;
    }

    let transition_time = old_condition.map_or_else(
        || duration::rfc3339(clock::agreed()),
        |old_condition| old_condition.last_transition_time().as_str().into(),
    );
    let condition = json!({"type": "Available", "status": status, "lastTransitionTime": transition_time, "reason": reason, "message": message});
    APIService::edit(&mut service)
        .status()
        .conditions()
        .retain(|condition| condition.type_() != "Available")
        .push(condition);

    let key = keys::object(APIService::KIND, "", service.name());
    write_if_changed(objects, view, &key, service).await.or(wait)
}
