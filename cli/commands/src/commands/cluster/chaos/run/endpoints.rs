//! A client for each node whose API this machine reaches, so that a run can avoid the nodes that it disrupts.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use api::skein_v1::Endpoint;
use futures_util::future::join_all;
use scenario::session::text_at;
use serde_json::json;

use crate::client::Client;
use crate::client::kubeconfig::Context;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Endpoints {
    /// By node. With the agent's socket, there is only this machine's.
    clients: Vec<(String, Client)>,
    /// The command's own client.
    pub default_client: Client,
    /// The environment variable that leads other programs to this cluster.
    pub variable: (&'static str, OsString),
    /// The flag that does so for `skein`, whatever its environment.
    pub flag: OsString,
    /// A kubeconfig that only selects the context. It has no name, so that a killed run does not leave it behind.
    _selection: Option<File>,
}

impl Endpoints {
    /// `node` is the one that has responded to `client`.
    pub async fn connect(client: &Client, node: &str) -> io::Result<Endpoints> {
        let any = client.clone();
        let Some(context) = client.context() else {
            let socket =
                std::path::absolute(client.socket().ok_or(io::ErrorKind::NotFound)?)?.into_os_string();
            let flag = ["--socket=".into(), socket.clone()].into_iter().collect();
            let clients = vec![(node.to_owned(), client.clone())];
            return Ok(Endpoints {
                clients,
                default_client: any,
                variable: ("SKEIN_SOCKET", socket),
                flag,
                _selection: None,
            });
        };

        let connect_to = async |server: &String| {
            let client = Client::remote(Ok(Context { servers: vec![server.clone()], ..context.clone() }));
            let status = tokio::time::timeout(CONNECT_TIMEOUT, client.poll(&Endpoint::ClusterStatus.path()))
                .await
                .ok()?
                .ok()?;
            Some((text_at(&status, "/node").to_owned(), client))
        };

        // The first server may be the cluster's API address, which moves. A node's own address takes precedence.
        let mut clients: Vec<_> =
            join_all(context.servers.iter().rev().map(connect_to)).await.into_iter().flatten().collect();
        clients.sort_by(|a, b| a.0.cmp(&b.0));
        clients.dedup_by(|a, b| a.0 == b.0);

        // The first file of KUBECONFIG decides the current context.
        let mut selection = tempfile::tempfile()?;
        write!(
            selection,
            "{}",
            json!({"apiVersion": "v1", "kind": "Config", "current-context": context.name})
        )?;

        let selection_path =
            PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), selection.as_raw_fd()));
        let paths = [&selection_path].into_iter().chain(&context.paths).map(std::path::absolute);
        let paths = std::env::join_paths(paths.collect::<io::Result<Vec<_>>>()?).map_err(io::Error::other)?;
        let flag = format!("--context={}", context.name).into();

        Ok(Endpoints {
            clients,
            default_client: any,
            variable: ("KUBECONFIG", paths),
            flag,
            _selection: Some(selection),
        })
    }

    pub fn nodes(&self) -> Vec<String> {
        self.clients.iter().map(|(node, _)| node.clone()).collect()
    }

    /// The client of the first node that is acceptable.
    pub fn find(&self, accept: impl Fn(&str) -> bool) -> Option<&Client> {
        self.clients.iter().find(|(node, _)| accept(node)).map(|(_, client)| client)
    }
}
