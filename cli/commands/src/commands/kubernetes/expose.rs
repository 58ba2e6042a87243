//! `skein expose`: creates a Service for an existing workload or pod, deriving its selector and ports.

use api::typed::PodSpec;
use clap::Args;
use serde_json::{Value, json};

use super::create::CommonOptions;
use super::{lookup, resources};
use crate::client::Client;
use crate::commands::CommandError;

#[derive(Debug, Args)]
pub struct Expose {
    /// The deployment, statefulset, replicaset, pod or service: KIND NAME, KIND/NAME or NAME.
    #[arg(value_name = "RESOURCE", required = true)]
    words: Vec<String>,
    /// Port of the Service [default: the containers' ports].
    #[arg(long)]
    port: Option<u16>,
    /// Container port, by number or name [default: the Service's port].
    #[arg(long)]
    target_port: Option<String>,
    /// Protocol: TCP, UDP or SCTP.
    #[arg(long, default_value = "TCP", ignore_case = true, value_parser = ["TCP", "UDP", "SCTP"])]
    protocol: String,
    /// Service type; NodePort opens a port on every node.
    #[arg(value_name = "TYPE", long = "type", default_value = "ClusterIP", value_parser = ["ClusterIP", "NodePort", "LoadBalancer"])]
    form: String,
    /// Name of the Service [default: the name of the exposed resource].
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    made: CommonOptions,
}

impl Expose {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let namespace = self.made.namespace();
        let has_pods = |kind: &api::Kind| matches!(kind.kind, "Deployment" | "StatefulSet" | "Pod");
        for (kind, name) in lookup::resolve(client, namespace, &self.words, has_pods).await? {
            let name =
                name.ok_or_else(|| CommandError::Failed("specify the resource to expose: KIND/NAME".into()))?;
            let object = client.get(&resources::path(kind, namespace, &name)).await?;
            let refusal =
                |reason: &str| CommandError::Failed(format!("{}: {reason}", resources::title(kind, &name)));
            let selector = selector(&object)
                .ok_or_else(|| refusal("it has no labels to use as the Service's selector"))?;

            let ports = self.ports(&object);
            if ports.is_empty() {
                return Err(refusal("its containers declare no ports: specify one with --port"));
            }

            let spec = json!({"selector": selector, "ports": ports, "type": self.form});
            let name = self.name.as_deref().unwrap_or(&name);
            let labels = &object["metadata"]["labels"];
            let service =
                json!({"kind": "Service", "metadata": {"name": name, "labels": labels}, "spec": spec});
            self.made.create(client, service).await?;
        }

        Ok(())
    }

    fn ports(&self, object: &Value) -> Vec<Value> {
        if let Some(port) = self.port {
            let target = match self.target_port.as_deref().map(|target| (target, target.parse::<u16>())) {
                None => json!(port),
                Some((_, Ok(number))) => json!(number),
                Some((name, Err(_))) => json!(name),
            };
            return vec![json!({"port": port, "targetPort": target, "protocol": self.protocol})];
        }

        let spec = object.pointer("/spec/template/spec").unwrap_or(&object["spec"]);
        let ports: Vec<&Value> = PodSpec::new(spec).ports().map(|port| port.json()).collect();

        let has_several_ports = ports.len() > 1;
        let port = |(index, port): (usize, &&Value)| {
            let number = &port["containerPort"];
            let protocol = port["protocol"].as_str().unwrap_or("TCP");
            let mut service_port = json!({"port": number, "targetPort": number, "protocol": protocol});
            if has_several_ports {
                service_port["name"] = json!(format!("port-{}", index + 1));
            }

            service_port
        };

        ports.iter().enumerate().map(port).collect()
    }
}

/// The labels of an object's pods. A Service supports only equality selectors.
fn selector(object: &Value) -> Option<&Value> {
    let selector = &object["spec"]["selector"];
    if selector["matchExpressions"].is_array() {
        return None;
    }

    let is_core =
        |kind: &str| object["kind"] == kind && !object["apiVersion"].as_str().unwrap_or("").contains('/');
    let service_selector = if is_core("Service") { Some(selector) } else { None };
    let pod_labels = if is_core("Pod") { Some(&object["metadata"]["labels"]) } else { None };
    let selector_labels = service_selector.or(pod_labels).unwrap_or(&selector["matchLabels"]);

    selector_labels.as_object().is_some_and(|labels| !labels.is_empty()).then_some(selector_labels)
}
