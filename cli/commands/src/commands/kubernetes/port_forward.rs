//! `skein port-forward`: forwards local ports to a pod's loopback interface.

use std::net::IpAddr;

use api::skein_v1::Endpoint;
use api::typed::Pod;
use clap::Args;
use portable::splice::splice;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use super::resources;
use crate::client::{Client, spawn};
use crate::commands::{CommandError, Scope, namespace_flag, pods};

#[derive(Debug, Args)]
pub struct PortForward {
    /// Pod name, or a workload or Service as KIND/NAME.
    pod: String,
    #[command(flatten)]
    scope: Scope,
    /// Local address to listen on.
    #[arg(long, default_value = "127.0.0.1")]
    address: IpAddr,
    /// LOCAL:REMOTE, or one number for both; ':REMOTE' picks a free local port.
    #[arg(required = true)]
    ports: Vec<String>,
}

impl PortForward {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let namespace = &self.scope.namespace;
        let pod = pods::resolve_name(client, namespace, &self.pod).await?;
        let document = client.get(&resources::path(resources::kind("pods")?, namespace, &pod)).await?;

        let phase = document["status"]["phase"].as_str().unwrap_or("Unknown");
        if phase != "Running" {
            let scope = namespace_flag(namespace);
            let text =
                format!("pod {pod} is not running (phase {phase}): see 'skein describe pod {pod}{scope}'");
            return Err(CommandError::Failed(text));
        }

        let service = match self.pod.split_once('/') {
            Some((kind, name)) if resources::kind(kind)?.kind == "Service" => {
                Some(client.get(&resources::path(resources::kind("services")?, namespace, name)).await?)
            }
            _ => None,
        };

        for spec in &self.ports {
            let (local, remote) = spec.split_once(':').unwrap_or((spec, spec));
            let remote = port_of(&document, service.as_ref(), remote).ok_or_else(|| {
                CommandError::NotFound(format!("{spec}: {remote} is not a port of {}", self.pod))
            })?;
            let local = match local {
                "" => 0,
                text if text == spec => remote.requested,
                text => text
                    .parse()
                    .map_err(|_| CommandError::Failed(format!("{spec}: {text} is not a valid port")))?,
            };

            let listener = TcpListener::bind((self.address, local)).await.map_err(|error| {
                CommandError::Failed(format!("cannot listen on {}:{local}: {error}", self.address))
            })?;
            println!("Forwarding from {} -> {}", listener.local_addr()?, remote.port);

            let path = Endpoint::PortForward(namespace, &pod).with_query(&format!("port={}", remote.port));
            spawn(forward(client.clone(), listener, path));
        }

        // Runs until it is interrupted.
        std::future::pending().await
    }
}

async fn forward(client: Client, listener: TcpListener, path: String) {
    while let Ok((stream, _)) = listener.accept().await {
        let client = client.clone();
        let path = path.clone();
        spawn(async move {
            if let Err(error) = connect(&client, stream, &path).await {
                eprintln!("error: {error}");
            }
        });
    }
}

async fn connect(client: &Client, stream: TcpStream, path: &str) -> Result<(), CommandError> {
    let pod = client.upgrade(path, "skein-port").await?;
    splice(stream, pod, std::future::pending::<()>()).await;
    Ok(())
}

/// A requested port, and the pod's port that it resolves to.
#[derive(Debug, PartialEq)]
struct Port {
    requested: u16,
    port: u16,
}

/// Resolves a port number or name. For a Service it refers to the Service's ports, as in kubectl.
fn port_of(pod: &Value, service: Option<&Value>, text: &str) -> Option<Port> {
    let number = |value: &Value| value.as_u64().and_then(|port| u16::try_from(port).ok());
    let by_name = |name: &str| {
        let port = Pod::new(pod).spec().ports().find(|port| port.name() == name)?;
        u16::try_from(port.container_port()).ok()
    };
    let Some(service) = service else {
        let port = text.parse().ok().filter(|port| *port > 0).or_else(|| by_name(text))?;
        return Some(Port { requested: port, port });
    };

    let mut ports = service["spec"]["ports"].as_array()?.iter();
    let port_number = text.parse::<u64>().ok();
    let service_port = ports.find(|port| {
        port["name"] == text || port_number.is_some_and(|port_number| port["port"] == port_number)
    })?;
    let requested = number(&service_port["port"])?;
    let port = match &service_port["targetPort"] {
        Value::String(name) => by_name(name)?,
        target => number(target).unwrap_or(requested),
    };

    Some(Port { requested, port })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ports_are_found_by_number_and_by_name() {
        let pod = json!({"spec": {"containers": [{"ports": [{"name": "web", "containerPort": 8080}]}]}});
        let service =
            json!({"spec": {"ports": [{"name": "http", "port": 80, "targetPort": "web"}, {"port": 81}]}});
        let found = |service, text| port_of(&pod, service, text).map(|port| (port.requested, port.port));
        assert_eq!(found(None, "9000"), Some((9000, 9000)));
        assert_eq!(found(None, "web"), Some((8080, 8080)));
        assert_eq!(found(Some(&service), "80"), Some((80, 8080)));

        assert_eq!(found(Some(&service), "http"), Some((80, 8080)));
        assert_eq!(found(Some(&service), "81"), Some((81, 81)));
        assert_eq!((found(Some(&service), "8080"), found(None, "0"), found(None, "x")), (None, None, None));
    }
}
