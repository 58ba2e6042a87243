//! The objects that a run creates. Each carries the run's label, and no object without it is changed or deleted.

use std::time::Duration;

use api::kinds::Kind;
use api::selector::LabelSelector;
use api::typed::{
    ConfigMap, CronJob, DaemonSet, Deployment, Ingress, Job, Namespace, PersistentVolumeClaim, Pod,
    ReplicaSet, Secret, Service, ServiceAccount, StatefulSet,
};
use hyper::Method;
use scenario::readiness::{Problem, problem_of};
use scenario::session::{json_items, text_at};
use serde_json::{Value, json};

use super::plan::Refusal;
use crate::client::{Client, ClientError};
use crate::commands::kubernetes::apply::{Applier, LAST_APPLIED};
use crate::commands::kubernetes::files::{self, Object};
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, Scope};
use crate::output;

const RUN_LABEL: &str = "skein.dev/chaos-run";
/// The kinds that may join a namespace that exists. Others, such as policies, would affect its workloads.
const KINDS_FOR_EXISTING_NAMESPACES: [&Kind; 13] = [
    Deployment::KIND,
    StatefulSet::KIND,
    DaemonSet::KIND,
    ReplicaSet::KIND,
    Job::KIND,
    CronJob::KIND,
    Pod::KIND,
    Service::KIND,
    Ingress::KIND,
    ConfigMap::KIND,
    Secret::KIND,
    PersistentVolumeClaim::KIND,
    ServiceAccount::KIND,
];
const WORKLOAD_KINDS: [&Kind; 4] = [Deployment::KIND, StatefulSet::KIND, DaemonSet::KIND, Pod::KIND];
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub struct Objects {
    id: String,
    scope: Scope,
    /// The first version of each object, with the scenario's line, in the order of creation.
    planned: Vec<(usize, Object)>,
    prober: Option<Object>,
}

fn is_kind(object: &Object, kind: &Kind) -> bool {
    object.kind.type_name == kind.type_name
}

fn path(object: &Object) -> String {
    resources::path(object.kind, &object.namespace, &object.name)
}

fn title(object: &Object) -> String {
    let title = resources::title(object.kind, &object.name);
    if object.kind.namespaced { format!("{title} in {}", object.namespace) } else { title }
}

async fn get(client: &Client, object: &Object) -> Result<Option<Value>, ClientError> {
    match client.get(&path(object)).await {
        Err(error) if error.code() == Some(404) => Ok(None),
        other => other.map(Some),
    }
}

impl Objects {
    /// `namespace` is for objects that name none.
    pub fn new(namespace: &str) -> Objects {
        let id = api::names::suffix(portable::clock::random_u64(), 8);
        let scope = Scope { namespace: namespace.into() };
        Objects { id, scope, planned: Vec::new(), prober: None }
    }

    pub fn namespace(&self) -> &str {
        &self.scope.namespace
    }

    pub fn is_empty(&self) -> bool {
        self.all().next().is_none()
    }

    fn all(&self) -> impl DoubleEndedIterator<Item = &Object> {
        self.prober.iter().chain(self.planned.iter().map(|(_, object)| object))
    }

    fn is_planned(&self, wanted_path: &str) -> bool {
        self.all().any(|object| path(object) == wanted_path)
    }

    fn creates_namespace(&self, name: &str) -> bool {
        self.is_planned(&resources::path(Namespace::KIND, "", name))
    }

    fn belongs_to_run(&self, live: &Value) -> bool {
        live["metadata"]["labels"][RUN_LABEL] == self.id
    }

    /// A manifest's objects, as this run writes them.
    pub fn parse(&self, name: &str, manifest: &str) -> Result<Vec<Object>, String> {
        let objects = files::parse(name, manifest.as_bytes(), &self.scope).into_iter();
        let mut objects: Vec<Object> =
            objects.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
        if objects.is_empty() {
            return Err(format!("{name} contains no objects"));
        }

        for object in &mut objects {
            if object.name.is_empty() {
                return Err(format!("{}: the object needs a metadata.name", object.source));
            }

            let mut edited = api::Object(object.value.take());
            edited.set_label(RUN_LABEL, &self.id);

            if is_kind(object, StatefulSet::KIND) {
                edited.set(&["spec", "persistentVolumeClaimRetentionPolicy", "whenDeleted"], json!("Delete"));
            }

            object.value = edited.0;
        }

        Ok(objects)
    }

    /// Plans a manifest, and describes what applying it does.
    pub fn add(&mut self, line: usize, name: &str, manifest: &str) -> Result<String, String> {
        let mut changes = Vec::new();
        for object in self.parse(name, manifest)? {
            let source = &object.source;
            let title = title(&object);

            if !object.kind.namespaced && !is_kind(&object, Namespace::KIND) {
                return Err(format!(
                    "{source}: {title} affects the whole cluster: apply it yourself beforehand"
                ));
            }

            let joins_existing_namespace =
                object.kind.namespaced && !self.creates_namespace(&object.namespace);
            if joins_existing_namespace
                && !KINDS_FOR_EXISTING_NAMESPACES.iter().any(|kind| is_kind(&object, kind))
            {
                return Err(format!(
                    "{source}: {title} could affect other workloads: put it in a Namespace that the manifests create"
                ));
            }

            if self.is_planned(&path(&object)) {
                changes.push(format!("update {title}"));
            } else {
                changes.push(format!("create {title}"));
                self.planned.push((line, object));
            }
        }

        Ok(changes.join(", "))
    }

    /// Accepts a `rollout` step for a workload that is planned so far, and returns its title.
    pub fn check_rollout(&self, words: &[String]) -> Result<String, String> {
        let (workload, namespace) = match words {
            [workload] => (workload, self.namespace()),
            [workload, flag, namespace] if flag == "-n" || flag == "--namespace" => {
                (workload, namespace.as_str())
            }
            _ => return Err("use 'rollout KIND/NAME' or 'rollout KIND/NAME -n NAMESPACE'".into()),
        };

        let (kind, name) = workload.split_once('/').unwrap_or_default();
        let wanted_path =
            resources::path(resources::kind(kind).map_err(|error| error.to_string())?, namespace, name);

        self.all().find(|object| path(object) == wanted_path).map(title).ok_or_else(|| {
            format!("this run has not created {workload} in namespace {namespace}, so it must not change it: add '-n NAMESPACE', or run 'skein rollout restart' while a scenario without this step probes")
        })
    }

    /// Finds the planned objects that exist, that the API rejects, or that would get mixed up with others.
    pub async fn check(&self, client: &Client) -> Result<Vec<Refusal>, CommandError> {
        let mut refusals = Vec::new();
        let mut applier = Applier::dry_run();
        for (line, object) in &self.planned {
            let check_object = async {
                if let Some(live) = get(client, object).await? {
                    return Ok(Some(already_exists_message(object, &live)));
                }

                applier.apply(client, object).await?;
                if !object.kind.namespaced || self.creates_namespace(&object.namespace) {
                    return Ok(None);
                }

                let list = async |kind: &Kind| client.get(&kind.path(Some(&object.namespace))).await;
                let pods = list(Pod::KIND).await?;
                let services = list(Service::KIND).await?;
                let has_claims = is_kind(object, StatefulSet::KIND);
                let claims = if has_claims { list(PersistentVolumeClaim::KIND).await? } else { Value::Null };

                Ok::<_, ClientError>(overlap(object, &pods, &services, &claims))
            };

            let reason = match check_object.await {
                Err(error) if error.is_unreachable() => return Err(error.into()),
                Err(error) => Some(format!("is rejected: {error}")),
                Ok(reason) => reason,
            };

            let message = reason.map(|reason| format!("{}: {} {reason}", object.source, title(object)));
            if let Some(message) = message {
                refusals.push(Refusal { line: *line, message });
            }
        }

        Ok(refusals)
    }

    /// Plans the pods that send probes inside the cluster, and describes them.
    pub async fn add_prober(&mut self, client: &Client, image: &str) -> Result<String, CommandError> {
        // With the run's label as its selector, it would adopt the manifests' pods.
        let labels = json!({"skein.dev/chaos-prober": self.id});

        let container = json!({
            "name": "prober", "image": image,
            "command": ["sh", "-c", "trap exit TERM; while :; do sleep 3600 & wait; done"],
            "securityContext": {
                "runAsNonRoot": true, "runAsUser": 65534, "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
            },
        });

        let manifest = json!({
            "apiVersion": "apps/v1", "kind": "DaemonSet",
            "metadata": {"name": format!("chaos-prober-{}", self.id), "labels": {RUN_LABEL: self.id}},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": {
                "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 1,
                "tolerations": [{"operator": "Exists"}], "containers": [container],
            }}},
        });

        let prober = files::parse_single(&manifest.to_string(), &self.scope, None)?;
        Applier::dry_run().apply(client, &prober).await?;

        let text = format!("Those pods run {image}, as {}", title(&prober));
        self.prober = Some(prober);
        Ok(text)
    }

    pub async fn create_prober(&self, client: &Client) -> Result<(), ClientError> {
        let Some(prober) = &self.prober else { return Ok(()) };
        create(client, prober).await
    }

    pub fn is_prober(&self, pod: &Value) -> bool {
        self.prober
            .as_ref()
            .is_some_and(|prober| text_at(pod, "/metadata/ownerReferences/0/name") == prober.name)
    }

    /// Creates the object, unless this run has done so. Returns whether it has to be updated instead.
    pub async fn create(&self, client: &Client, object: &Object) -> Result<bool, ClientError> {
        match get(client, object).await? {
            Some(live) if self.belongs_to_run(&live) => Ok(true),
            // This fails if somebody else has created it since the check.
            _ => create(client, object).await.map(|()| false),
        }
    }

    /// Why the workloads that exist so far are not ready.
    pub async fn problems(&self, client: &Client) -> Result<Vec<Problem>, ClientError> {
        let mut problems = Vec::new();
        for (_, object) in
            self.planned.iter().filter(|(_, o)| WORKLOAD_KINDS.iter().any(|kind| is_kind(o, kind)))
        {
            problems.extend(get(client, object).await?.as_ref().and_then(problem_of));
        }
        Ok(problems)
    }

    /// Why the pod is not ready, if its name is that of one of the run's workloads.
    pub fn pod_problem(&self, pod: &Value) -> Option<Problem> {
        let namespace = text_at(pod, "/metadata/namespace");
        let name = text_at(pod, "/metadata/name");
        self.all()
            .find(|object| object.namespace == namespace && name.starts_with(&format!("{}-", object.name)))?;

        let mut pod = pod.clone();
        pod["kind"] = json!(Pod::KIND.kind);
        problem_of(&pod)
    }

    /// Deletes what the run created, and waits until it is gone. Returns a message for each object that is left.
    pub async fn delete(&self, client: &Client) -> Vec<String> {
        let deadline = portable::clock::monotonic() + DELETE_TIMEOUT;
        let mut remaining: Vec<(&Object, String)> =
            self.all().rev().map(|object| (object, String::new())).collect();
        loop {
            for (object, _) in std::mem::take(&mut remaining) {
                match self.delete_one(client, object).await {
                    Ok(true) => {}
                    Ok(false) => remaining.push((object, "it is still terminating".into())),
                    Err(error) => remaining.push((object, error.to_string())),
                }
            }

            if remaining.is_empty() || portable::clock::monotonic() >= deadline {
                break;
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }

        remaining
            .iter()
            .map(|(object, reason)| format!("{} is left ({reason}): {}", title(object), remedy(object)))
            .collect()
    }

    /// Returns whether the object is gone.
    async fn delete_one(&self, client: &Client, object: &Object) -> Result<bool, ClientError> {
        let Some(live) = get(client, object).await?.filter(|live| self.belongs_to_run(live)) else {
            return Ok(true);
        };
        if live["metadata"]["deletionTimestamp"].is_null() {
            // A namespace waits for its contents anyway.
            let policy = if object.kind.namespaced { "Foreground" } else { "Background" };
            let options =
                json!({"propagationPolicy": policy, "preconditions": {"uid": live["metadata"]["uid"]}});
            client
                .request_json(Method::DELETE, &path(object), "application/json", options.to_string().into())
                .await?;
        }

        Ok(false)
    }
}

async fn create(client: &Client, object: &Object) -> Result<(), ClientError> {
    let mut annotated_object = api::Object(object.value.clone());
    // A later 'apply' step removes the fields that it omits.
    annotated_object.set_annotation(LAST_APPLIED, &object.value.to_string());

    let path = format!(
        "{}?fieldManager=skein-apply&fieldValidation=Strict",
        object.kind.path(Some(&object.namespace))
    );
    let response =
        client.request_json(Method::POST, &path, "application/json", annotated_object.to_vec()).await?;

    for warning in response.warnings.iter() {
        output::warn(warning);
    }

    Ok(())
}

fn remedy(object: &Object) -> String {
    let scope = if object.kind.namespaced { format!(" -n {}", object.namespace) } else { String::new() };
    format!("delete it with 'skein delete {} {}{scope}'", object.kind.singular, object.name)
}

fn already_exists_message(object: &Object, live: &Value) -> String {
    if live["metadata"]["labels"][RUN_LABEL].is_string() {
        return format!("belongs to another run: if that one was killed, {}", remedy(object));
    }
    "already exists: to probe what already runs, remove it from the manifests; otherwise rename it".into()
}

/// How a new object would get mixed up with the pods, Services and claims that its namespace has.
fn overlap(object: &Object, pods: &Value, services: &Value, claims: &Value) -> Option<String> {
    let spec = &object.value["spec"];
    let name = |other: &Value| text_at(other, "/metadata/name").to_owned();

    // A Service without pods of its own is a way to probe those that already run.
    let selector = spec.get("selector").filter(|_| !is_kind(object, Service::KIND));
    let selector = selector.and_then(|selector| LabelSelector::from_object(selector).ok());
    let is_selected =
        |pod: &&Value| selector.as_ref().is_some_and(|s| s.matches(pod["metadata"]["labels"].as_object()));

    let template = if is_kind(object, Pod::KIND) {
        &object.value
    } else if is_kind(object, CronJob::KIND) {
        &spec["jobTemplate"]["spec"]["template"]
    } else {
        &spec["template"]
    };

    let selects_template = |service: &&Value| {
        let selector = service["spec"]["selector"].as_object().filter(|labels| !labels.is_empty());
        selector
            .is_some_and(|s| LabelSelector::from_map(s).matches(template["metadata"]["labels"].as_object()))
    };

    let is_claimed = |claim: &&Value| {
        let prefix = |template| format!("{}-{}-", name(template), object.name);
        json_items(&spec["volumeClaimTemplates"]).any(|template| name(claim).starts_with(&prefix(template)))
    };
    let pod = json_items(&pods["items"]).find(is_selected).map(|pod| format!("select the pod {}", name(pod)));
    let service = json_items(&services["items"])
        .find(selects_template)
        .map(|s| format!("get the traffic of the Service {}", name(s)));
    let claim = json_items(&claims["items"])
        .find(is_claimed)
        .map(|claim| format!("take over the claim {}", name(claim)));

    pod.or(service)
        .or(claim)
        .map(|what| format!("would {what}: put it in a Namespace that the manifests create"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATEFUL_SET: &str = "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
        template: {metadata: {labels: {app: db, tier: back}}}, volumeClaimTemplates: [{metadata: {name: data}}]}}";

    #[test]
    fn kinds_that_affect_others_need_a_namespace_of_the_run() {
        let mut objects = Objects::new("shop");
        let mut add = |version: &str, kind: &str, name: &str| {
            objects.add(
                1,
                "a.yaml",
                &format!("apiVersion: {version}\nkind: {kind}\nmetadata: {{name: '{name}'}}"),
            )
        };
        assert!(
            add("networking.k8s.io/v1", "NetworkPolicy", "deny").unwrap_err().contains("other workloads")
        );
        assert!(add("v1", "Node", "host9").unwrap_err().contains("whole cluster"));
        assert!(add("v1", "Pod", "").unwrap_err().contains("metadata.name"));

        assert_eq!(add("v1", "Namespace", "shop").unwrap(), "create namespace/shop");
        assert!(add("networking.k8s.io/v1", "NetworkPolicy", "deny").is_ok());
    }

    #[test]
    fn workload_does_not_overlap_with_existing_objects() {
        let objects = Objects::new("default");
        let set = objects.parse("a.yaml", &format!("---\n{STATEFUL_SET}")).unwrap().remove(0);
        assert!(objects.belongs_to_run(&set.value) && !Objects::new("default").belongs_to_run(&set.value));
        assert_eq!(set.value["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"], "Delete");

        let overlap_with = |app: &str, tier: &str, claim: &str| {
            let pods = json!({"items": [{"metadata": {"name": "p", "labels": {"app": app}}}]});
            let services = json!({"items": [{"spec": {}}, {"spec": {"selector": {"tier": tier}}}]});
            overlap(&set, &pods, &services, &json!({"items": [{"metadata": {"name": claim}}]}))
                .unwrap_or_default()
        };
        assert_eq!(overlap_with("web", "front", "data-other-0"), "");
        assert!(overlap_with("db", "front", "a").contains("select the pod p"));
        assert!(overlap_with("web", "back", "a").contains("traffic"));
        assert!(overlap_with("web", "front", "data-db-0").contains("claim data-db-0"));
    }
}
