//! The loopback ports of a background cluster: the API, the Ingress, Services, and those the user asked for.

use std::io;
use std::net::{Ipv4Addr, TcpListener};

use serde_json::Value;

use super::protocol::Endpoint;
use crate::cluster::forward::Forward;
use crate::cluster::{API_PORT, Cluster};

const SERVICE_PREFIX: &str = "service ";

/// A forward before it has a local port.
#[derive(Debug, PartialEq, Eq)]
pub struct ForwardSpec {
    pub name: String,
    pub address: Option<Ipv4Addr>,
    pub port: u16,
    /// The local port, unless it is in use.
    pub preferred_port: u16,
}

#[derive(Default)]
pub struct Forwards(Vec<(Endpoint, Forward)>);

impl Forwards {
    /// The local ports differ from the nodes', which a real agent on this machine would need.
    pub fn open_standard(&mut self, cluster: &Cluster) -> io::Result<()> {
        // The name, the port on the nodes, and the preferred local port.
        let standard = [("api", API_PORT, 16443), ("ingress http", 80, 8080), ("ingress https", 443, 8443)];
        for (name, port, preferred_port) in standard {
            self.open(
                cluster,
                ForwardSpec { name: name.to_owned(), address: None, port, preferred_port },
                None,
            )?;
        }

        Ok(())
    }

    pub fn open(&mut self, cluster: &Cluster, spec: ForwardSpec, local: Option<u16>) -> io::Result<Endpoint> {
        let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let listener = match local {
            Some(port) => bind(port).map_err(|error| {
                io::Error::other(format!(
                    "cannot listen on 127.0.0.1:{port}: {error}; choose another --local port"
                ))
            })?,
            None => bind(spec.preferred_port).or_else(|_| bind(0))?,
        };

        let ForwardSpec { name, address, port, .. } = spec;
        let endpoint = Endpoint { name, local: listener.local_addr()?, address, port };
        self.0.push((endpoint.clone(), cluster.forward(listener, address, port).map_err(io::Error::other)?));

        Ok(endpoint)
    }

    /// Opens and closes forwards to match a list of Services.
    pub fn sync_with_services(&mut self, cluster: &Cluster, services: &Value) {
        let mut missing_specs: Vec<ForwardSpec> =
            items(&services["items"]).flat_map(forwards_for_service).collect();
        self.0.retain(|(endpoint, _)| {
            let is_same = |spec: &ForwardSpec| {
                (&spec.name, spec.address, spec.port) == (&endpoint.name, endpoint.address, endpoint.port)
            };
            let matching_spec =
                missing_specs.iter().position(is_same).map(|index| missing_specs.remove(index));
            matching_spec.is_some() || !endpoint.name.starts_with(SERVICE_PREFIX)
        });

        for spec in missing_specs {
            // The next list retries it.
            let _ = self.open(cluster, spec, None);
        }
    }

    pub fn list(&self) -> Vec<Endpoint> {
        self.0.iter().map(|(endpoint, _)| endpoint.clone()).collect()
    }

    pub fn api_port(&self) -> Option<u16> {
        self.0.iter().find(|(endpoint, _)| endpoint.name == "api").map(|(endpoint, _)| endpoint.local.port())
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// One forward for each TCP port: to the load balancer's address if there is one, otherwise to the NodePort.
fn forwards_for_service(service: &Value) -> impl Iterator<Item = ForwardSpec> {
    let text = |pointer| service.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let address: Option<Ipv4Addr> = text("/status/loadBalancer/ingress/0/ip").parse().ok();
    let tcp_ports =
        items(&service["spec"]["ports"]).filter(|port| port["protocol"].as_str().is_none_or(|p| p == "TCP"));
    tcp_ports.filter_map(move |entry| {
        let number = |field: &str| u16::try_from(entry[field].as_u64()?).ok();
        let port = number("port")?;
        let node_port = number("nodePort");
        Some(ForwardSpec {
            name: format!(
                "{SERVICE_PREFIX}{}/{}:{port}",
                text("/metadata/namespace"),
                text("/metadata/name")
            ),
            address,
            port: if address.is_some() { port } else { node_port? },
            preferred_port: node_port.unwrap_or(0),
        })
    })
}
