//! A client that uses Rust's `kube` crate. Runs the given command, or lists the commands if there is none.

use std::error::Error;

use futures::{AsyncBufReadExt, StreamExt, TryStreamExt};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::core::v1::{ConfigMap, Event, Namespace, Node, Pod, Service};
use kube::api::{
    AttachParams, DeleteParams, EvictParams, ListParams, LogParams, Patch, PatchParams, PostParams,
    Preconditions,
};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, Discovery};
use serde_json::{Value, from_value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

type Done = Result<(), Box<dyn Error>>;

const NAMESPACE: &str = "kube";
const KNOWN: &str = "create get list watch merge_patch strategic_patch json_patch replace dry_run apply wait logs follow_logs \
    exec exec_stdin attach port_forward scale events api_resources whoami cordon evict delete_if delete apply_on_server";

struct User {
    client: Client,
    maps: Api<ConfigMap>,
    pods: Api<Pod>,
    deployments: Api<Deployment>,
}

#[tokio::main]
async fn main() -> Done {
    let Some(command) = std::env::args().nth(1) else {
        println!("{KNOWN}");
        return Ok(());
    };

    let client = Client::try_default().await?;
    let user = User {
        maps: Api::namespaced(client.clone(), NAMESPACE),
        pods: Api::namespaced(client.clone(), NAMESPACE),
        deployments: Api::namespaced(client.clone(), NAMESPACE),
        client,
    };

    match command.as_str() {
        "create" => user.create().await,
        "get" => is(user.data().await?, json!({"a": "1"})),
        "list" => is(user.maps.list(&ListParams::default().labels("of=kube").limit(1)).await?.items.len(), 1),
        "watch" => user.watch().await,
        "merge_patch" => {
            user.patch(Patch::Merge(json!({"data": {"b": "2"}})), json!({"a": "1", "b": "2"})).await
        }
        "strategic_patch" => {
            user.patch(Patch::Strategic(json!({"data": {"b": null, "c": "3"}})), json!({"a": "1", "c": "3"}))
                .await
        }
        "json_patch" => {
            let patch = from_value(json!([{"op": "replace", "path": "/data/c", "value": "4"}]))?;
            user.patch(Patch::Json::<()>(patch), json!({"a": "1", "c": "4"})).await
        }
        "replace" => user.replace().await,
        "dry_run" => user.dry_run().await,
        "apply" => user.apply().await,
        "wait" => user.wait().await,
        "logs" => {
            let last = LogParams { tail_lines: Some(1), ..LogParams::default() };
            is(user.pods.logs(&user.pod().await?, &last).await?, "started\n".into())
        }
        "follow_logs" => {
            let follow = LogParams { follow: true, ..LogParams::default() };
            let mut lines = user.pods.log_stream(&user.pod().await?, &follow).await?.lines();
            is(lines.try_next().await?, Some("started".into()))
        }
        "exec" => {
            let mut process = user
                .pods
                .exec(&user.pod().await?, ["cat", "/www/index.html"], &AttachParams::default())
                .await?;
            let mut said = String::new();
            process.stdout().ok_or("no output")?.read_to_string(&mut said).await?;

            is(said, "hello\n".into())
        }
        "exec_stdin" => {
            let line = ["sh", "-c", "cat; exit 7"];
            let process =
                user.pods.exec(&user.pod().await?, line, &AttachParams::default().stdin(true)).await?;
            talk(process, "word", Some("7")).await
        }
        "attach" => user.attach().await,
        "port_forward" => user.port_forward().await,
        "scale" => {
            let patch = |replicas| Patch::Merge(json!({"spec": {"replicas": replicas}}));
            let two = user.deployments.patch_scale("web", &PatchParams::default(), &patch(2)).await?;
            is(two.spec.and_then(|spec| spec.replicas), Some(2))?;
            user.deployments.patch_scale("web", &PatchParams::default(), &patch(1)).await?;
            Ok(())
        }
        "events" => {
            let of_pod = ListParams::default().fields(&format!("involvedObject.name={}", user.pod().await?));
            let events = Api::<Event>::namespaced(user.client, NAMESPACE).list(&of_pod).await?;
            is(events.items.iter().any(|event| event.reason.as_deref() == Some("Scheduled")), true)
        }
        "api_resources" => {
            is(Discovery::new(user.client.clone()).run().await?.has_group("apps"), true)?;
            is(Discovery::new(user.client).run_aggregated().await?.has_group("apps"), true)
        }
        "whoami" => {
            let reviews = Api::<SelfSubjectReview>::all(user.client);
            let review = reviews.create(&PostParams::default(), &SelfSubjectReview::default()).await?;
            let groups = review.status.and_then(|status| status.user_info).and_then(|user| user.groups);
            is(groups.is_some_and(|groups| groups.iter().any(|group| group == "system:masters")), true)
        }
        "cordon" => {
            let nodes = Api::<Node>::all(user.client);
            nodes.cordon("host3").await?;
            nodes.uncordon("host3").await?;
            Ok(())
        }
        "evict" => {
            user.pods.evict(&user.pod().await?, &EvictParams::default()).await?;
            Ok(())
        }
        "delete_if" => user.delete_if().await,
        "delete" => {
            user.deployments.delete("web", &DeleteParams::foreground()).await?;
            user.pods
                .delete_collection(&DeleteParams::default().grace_period(0), &ListParams::default())
                .await?;
            Ok(())
        }
        "apply_on_server" => {
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}, "data": {"d": "4"}});
            user.maps.patch("settings", &PatchParams::apply("kube"), &Patch::Apply(map)).await?;
            Ok(())
        }
        _ => Err("no such command".into()),
    }
}

fn is<T: PartialEq + std::fmt::Debug>(found: T, wanted: T) -> Done {
    if found == wanted { Ok(()) } else { Err(format!("{found:?}, not {wanted:?}").into()) }
}

/// Says a word, ends the input, and hears it again; the command ends with this code.
async fn talk(mut process: kube::api::AttachedProcess, word: &str, code: Option<&str>) -> Done {
    let status = process.take_status().ok_or("no status")?;
    let mut input = process.stdin().ok_or("no input")?;
    input.write_all(word.as_bytes()).await?;
    input.shutdown().await?;
    drop(input);

    let mut said = String::new();
    process.stdout().ok_or("no output")?.read_to_string(&mut said).await?;
    is(said.contains(word.trim()), true)?;

    let causes =
        status.await.and_then(|status| status.details).and_then(|details| details.causes).unwrap_or_default();
    is(causes.first().and_then(|cause| cause.message.as_deref()), code)
}

impl User {
    async fn data(&self) -> Result<Value, Box<dyn Error>> {
        Ok(json!(self.maps.get("settings").await?.data))
    }

    async fn pod(&self) -> Result<String, Box<dyn Error>> {
        let pods = self.pods.list(&ListParams::default().labels("app=web")).await?;
        let lives = pods.items.into_iter().find(|pod| pod.metadata.deletion_timestamp.is_none());
        Ok(lives.and_then(|pod| pod.metadata.name).ok_or("no pod")?)
    }

    async fn create(&self) -> Done {
        let namespace: Namespace = from_value(json!({"metadata": {"name": NAMESPACE}}))?;
        Api::all(self.client.clone()).create(&PostParams::default(), &namespace).await?;

        let map = from_value(
            json!({"metadata": {"name": "settings", "labels": {"of": "kube"}}, "data": {"a": "1"}}),
        )?;
        self.maps.create(&PostParams::default(), &map).await?;

        Ok(())
    }

    async fn watch(&self) -> Done {
        let own = || watcher::Config::default().fields("metadata.name=settings");
        for settings in [own(), own().streaming_lists()] {
            let mut found = watcher(self.maps.clone(), settings).applied_objects().boxed();
            is(found.try_next().await?.and_then(|map| map.metadata.name), Some("settings".into()))?;
        }
        Ok(())
    }

    async fn patch<P: serde::Serialize + std::fmt::Debug>(&self, patch: Patch<P>, wanted: Value) -> Done {
        let map = self.maps.patch("settings", &PatchParams::default(), &patch).await?;
        is(json!(map.data), wanted)
    }

    async fn replace(&self) -> Done {
        let old = self.maps.get("settings").await?;
        let mut new = old.clone();
        new.data.get_or_insert_default().insert("c".into(), "5".into());
        self.maps.replace("settings", &PostParams::default(), &new).await?;
        refused(self.maps.replace("settings", &PostParams::default(), &old).await, 409)
    }

    async fn dry_run(&self) -> Done {
        let map = from_value(json!({"metadata": {"name": "none"}}))?;
        self.maps.create(&PostParams { dry_run: true, ..PostParams::default() }, &map).await?;
        refused(self.maps.get("none").await, 404)
    }

    async fn apply(&self) -> Done {
        let labels = json!({"app": "web"});
        let service: Service = from_value(
            json!({"metadata": {"name": "web"}, "spec": {"selector": labels, "ports": [{"port": 80}]}}),
        )?;
        Api::namespaced(self.client.clone(), NAMESPACE).create(&PostParams::default(), &service).await?;

        let container = json!({"name": "web", "image": "small:1", "command": ["sh", "-c", "echo started; exec httpd -f -p 80 -h /www"]});
        let spec = json!({"containers": [container], "terminationGracePeriodSeconds": 0});
        let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}});
        let deployment = from_value(json!({"metadata": {"name": "web"}, "spec": spec}))?;
        self.deployments.create(&PostParams::default(), &deployment).await?;

        Ok(())
    }

    async fn wait(&self) -> Done {
        await_condition(self.deployments.clone(), "web", conditions::is_deployment_completed()).await?;
        await_condition(self.pods.clone(), &self.pod().await?, conditions::is_pod_running()).await?;
        Ok(())
    }

    async fn attach(&self) -> Done {
        let container = json!({"name": "reads", "image": "small:1", "command": ["sh", "-c", "read word; echo got $word; sleep 1"], "stdin": true});
        let spec =
            json!({"containers": [container], "restartPolicy": "Never", "terminationGracePeriodSeconds": 0});
        let pod = from_value(json!({"metadata": {"name": "reads"}, "spec": spec}))?;
        self.pods.create(&PostParams::default(), &pod).await?;
        await_condition(self.pods.clone(), "reads", conditions::is_pod_running()).await?;

        talk(self.pods.attach("reads", &AttachParams::default().stdin(true)).await?, "it\n", None).await
    }

    async fn port_forward(&self) -> Done {
        let mut forwarder = self.pods.portforward(&self.pod().await?, &[80]).await?;
        let mut stream = forwarder.take_stream(80).ok_or("no stream")?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut said = String::new();
        stream.read_to_string(&mut said).await?;
        is(said.ends_with("hello\n"), true)
    }

    async fn delete_if(&self) -> Done {
        let uid = self.maps.get("settings").await?.metadata.uid;
        let only = |uid| DeleteParams::default().preconditions(Preconditions { uid, resource_version: None });
        refused(self.maps.delete("settings", &only(Some("other".into()))).await, 409)?;
        self.maps.delete("settings", &only(uid)).await?;
        Ok(())
    }
}

fn refused<T: std::fmt::Debug>(answer: kube::Result<T>, wanted: u16) -> Done {
    match answer {
        Err(kube::Error::Api(status)) => is(status.code, wanted),
        other => Err(format!("expected {wanted}: {other:?}").into()),
    }
}
