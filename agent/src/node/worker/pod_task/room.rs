//! Periodically checks a pod's disk-backed `emptyDir` volumes against their `sizeLimit`. Volumes without a
//! limit are not measured.

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::quantity::Quantity;
use runtime::ids::{PodUid, VolumeName};
use tokio::sync::mpsc;

use crate::clock;
use crate::context::MemberContext;

const PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq)]
struct Limit {
    volume: VolumeName,
    bytes: u64,
    /// As the pod's author wrote it.
    text: String,
}

/// Says what is too much whenever it is; until nobody listens.
pub(super) fn watch(
    cluster: &Arc<MemberContext>,
    uid: &PodUid,
    pod: Option<&Object>,
) -> mpsc::Receiver<String> {
    let (sender, excess) = mpsc::channel(1);
    let limits = pod.map(limits).unwrap_or_default();
    if !limits.is_empty() {
        let (cluster, uid) = (cluster.clone(), uid.clone());
        clock::spawn(async move {
            while tokio::time::timeout(PAUSE, sender.closed()).await.is_err() {
                for Limit { volume, bytes, text } in &limits {
                    if cluster.runtime.volume_bytes(&uid, volume).await > *bytes {
                        // The kubelet's words, the blank at the end included.
                        let message =
                            format!("Usage of EmptyDir volume \"{volume}\" exceeds the limit \"{text}\". ");
                        let _ = sender.try_send(message);
                    }
                }
            }
        });
    }
    excess
}

/// Volumes in memory have theirs from the kernel.
fn limits(pod: &Object) -> Vec<Limit> {
    let volumes = pod.list("/spec/volumes").iter().filter(|volume| volume["emptyDir"]["medium"] != "Memory");
    let limits = volumes.filter_map(|volume| {
        let text = volume["emptyDir"]["sizeLimit"].as_str()?;
        let bytes = u64::try_from(Quantity::parse(text).ok()?.units()).ok().filter(|bytes| *bytes > 0)?;
        Some(Limit { volume: VolumeName::new(volume["name"].as_str()?).ok()?, bytes, text: text.into() })
    });
    limits.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_volumes_on_disk_with_a_limit_are_looked_at() {
        let volume = |name: &str, empty_dir| json!({"name": name, "emptyDir": empty_dir});
        let volumes = [
            volume("a", json!({"sizeLimit": "1Mi"})),
            volume("b", json!({})),
            volume("c", json!({"sizeLimit": "1Mi", "medium": "Memory"})),
            volume("d", json!({"sizeLimit": "0"})),
            json!({"name": "e", "hostPath": {"path": "/"}}),
        ];
        let wanted = Limit { volume: VolumeName::new("a").unwrap(), bytes: 1 << 20, text: "1Mi".into() };
        assert_eq!(limits(&Object(json!({"spec": {"volumes": volumes}}))), [wanted]);
    }
}
