//! Tests a watch whose client falls behind the retained history.

use agent_cluster::store::subscriptions::Dispatcher;
use api::kinds::Kind;
use api::selector::{FieldSelector, LabelSelector};
use http_body_util::BodyExt;
use tokio::sync::watch;

use super::*;

/// Events until the watch ends.
async fn remaining_events(mut body: http::Chunks) -> Vec<Value> {
    let mut text = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        text.extend_from_slice(frame.data_ref().unwrap());
    }

    text.split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| serde_json::from_slice(line).unwrap())
        .collect()
}

fn watch_all(kind: &'static Kind) -> Watch {
    let selection = Selection {
        model: agent_objects::objects::model::Model::builtin(kind),
        namespace: None,
        labels: LabelSelector::parse("").unwrap(),
        fields: FieldSelector::parse(kind, "").unwrap(),
        cipher: Default::default(),
    };

    let include = tables::Include::Metadata;
    Watch {
        selection,
        accept: Accept::default(),
        include,
        needs_column_definitions: true,
        sends_bookmarks: true,
        objects: None,
    }
}

#[tokio::test]
async fn a_watch_without_events_ends_when_its_client_goes() {
    let view = agent_cluster::testing::view(&[]);
    let dispatcher = Dispatcher::new(&view);
    let (_view_sender, views) = watch::channel(view.clone());
    let views = dispatcher.subscriptions(views).subscribe();
    let (sender, body) = http::chunks(QUEUED_CHUNKS);
    let out = EventSender {
        sender,
        share: Share::default(),
        deadline: deadline(std::time::Duration::from_secs(3_600)),
    };
    let kind = Kind::by_name("ConfigMap").unwrap();
    let watch_task = spawn(run(views, watch_all(kind), view.revision(), Some(view.revision()), false, out));

    tokio::task::yield_now().await;
    drop(body);
    assert!(
        timeout_at(deadline(std::time::Duration::from_secs(10)), watch_task).await.is_ok(),
        "the watch is still running"
    );
}

#[tokio::test]
async fn a_list_that_the_history_overtakes_ends_without_a_bookmark() {
    let kind = Kind::by_name("ConfigMap").unwrap();
    let map = |n: usize| {
        let name = format!("m{n:03}");
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}, "data": {"pad": "x".repeat(2_000)}});
        (api::keys::object(kind, "default", &name), serde_json::to_vec(&map).unwrap())
    };

    let maps: Vec<_> = (0..400).map(map).collect();
    let [before, after] = agent_cluster::testing::views_across_compaction(&maps);
    for sends_initial_events in [true, false] {
        let watch = watch_all(kind);
        let dispatcher = Dispatcher::new(&before);
        let (view_sender, views) = watch::channel(before.clone());
        let views = dispatcher.subscriptions(views).subscribe();
        let (sender, body) = http::chunks(QUEUED_CHUNKS);
        let out = EventSender {
            sender,
            share: Share::default(),
            deadline: deadline(std::time::Duration::from_secs(60)),
        };
        let mut watch_future =
            std::pin::pin!(run(views, watch, before.revision(), None, sends_initial_events, out));

        // Some pages are produced, but not read.
        assert!(
            timeout_at(deadline(std::time::Duration::from_millis(20)), watch_future.as_mut()).await.is_err()
        );

        view_sender.send_replace(after.clone());
        let (events, ()) = tokio::join!(remaining_events(body), watch_future);
        let (last, earlier_events) = events.split_last().unwrap();
        assert_eq!((&last["type"], &last["object"]["code"]), (&json!("ERROR"), &json!(410)), "{last}");
        assert!(
            !earlier_events.is_empty() && earlier_events.len() < maps.len(),
            "{} of {}",
            earlier_events.len(),
            maps.len()
        );
        assert!(
            earlier_events.iter().all(|event| event["type"] == "ADDED"),
            "a bookmark would claim that the list is complete"
        );
    }
}
