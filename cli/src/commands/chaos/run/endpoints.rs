//! A client for each node whose API this machine reaches, so that a run can avoid the nodes that it disrupts.
//!
//! On a node, the run uses a temporary administrator's credential for the other nodes: its own may be a target.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use agent::identity::pki;
use api::skein_v1::{CredentialList, NewCredential};
use base64::Engine;
use futures_util::future::join_all;
use scenario::session::text;
use serde_json::{Value, json};

use crate::client::{Client, escape, kubeconfig};
use crate::commands::{CommandError, credentials};
use crate::output;

const REACH_LIMIT: Duration = Duration::from_secs(3);

pub struct Endpoints {
    /// By node.
    clients: Vec<(String, Client)>,
    /// Uses whichever node is ready.
    pub any: Client,
    /// A value for `KUBECONFIG` that leads other programs to this cluster.
    pub kubeconfig: OsString,
    /// Its current context.
    pub context: String,
    /// The fingerprint of the temporary credential.
    issued: Option<String>,
    _files: Vec<File>,
}

/// A file without a name, which only this user can open, and only while this process runs.
fn anonymous(content: &Value) -> io::Result<(File, PathBuf)> {
    let mut file = tempfile::tempfile()?;
    file.write_all(content.to_string().as_bytes())?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    Ok((file, path.into()))
}

fn fingerprint(kubeconfig: &Value) -> Option<String> {
    let data = text(kubeconfig, "/users/0/user/client-certificate-data");
    let pem = String::from_utf8(base64::engine::general_purpose::STANDARD.decode(data).ok()?).ok()?;
    Some(pki::fingerprint(&pki::certificate_der(&pem).ok()?))
}

impl Endpoints {
    /// `node` is the one that responds to `client`.
    pub async fn connect(client: &Client, node: &str, lifetime: Duration) -> Result<Endpoints, CommandError> {
        let (mut clients, mut files, mut issued) = (Vec::new(), Vec::new(), None);
        let context = match client.context() {
            Some(context) => context.clone(),
            None => {
                let wanted = NewCredential { groups: Vec::new(), ttl_seconds: Some(lifetime.as_secs()) };
                let document: Value = client.post(credentials::PATH, &wanted).await.map_err(credentials::explained)?;
                let (file, path) = anonymous(&document)?;
                files.push(file);
                clients.push((node.to_owned(), client.clone()));
                issued = fingerprint(&document);
                kubeconfig::load(&[path], None).map_err(CommandError::Environment)?
            }
        };
        let reach = async |server: &String| {
            let client = Client::remote(Ok(kubeconfig::Context { servers: vec![server.clone()], ..context.clone() }));
            let status = tokio::time::timeout(REACH_LIMIT, client.poll("/skein/v1/cluster")).await.ok()?.ok()?;
            Some((text(&status, "/node").to_owned(), client))
        };
        clients.extend(join_all(context.servers.iter().map(reach)).await.into_iter().flatten());
        clients.sort_by(|a, b| a.0.cmp(&b.0));
        clients.dedup_by(|a, b| a.0 == b.0);
        // The first file decides the context.
        let (file, first) = anonymous(&json!({"apiVersion": "v1", "kind": "Config", "current-context": context.name}))?;
        files.push(file);
        let paths = [&first].into_iter().chain(&context.paths).map(std::path::absolute);
        let kubeconfig = std::env::join_paths(paths.collect::<io::Result<Vec<_>>>()?).map_err(io::Error::other)?;
        let (name, any) = (context.name.clone(), Client::remote(Ok(context)));
        Ok(Endpoints { clients, any, kubeconfig, context: name, issued, _files: files })
    }

    pub fn nodes(&self) -> Vec<String> {
        self.clients.iter().map(|(node, _)| node.clone()).collect()
    }

    /// The client of the first node that is acceptable.
    pub fn find(&self, accept: impl Fn(&str) -> bool) -> Option<&Client> {
        self.clients.iter().find(|(node, _)| accept(node)).map(|(_, client)| client)
    }

    /// Revokes the temporary credential.
    pub async fn close(&self) {
        let Some(fingerprint) = &self.issued else { return };
        let revoke = async |client: &Client| {
            let list: CredentialList = client.fetch(credentials::PATH).await?;
            for info in list.items.iter().filter(|info| fingerprint.starts_with(&info.id)) {
                client.delete::<Value>(&format!("{}/{}", credentials::PATH, escape(&info.id))).await?;
            }
            Ok::<(), CommandError>(())
        };
        // Revoking a credential closes its connections, so the socket is better if it works.
        let local = self.clients.iter().map(|(_, client)| client).find(|client| !client.is_remote());
        if revoke(local.unwrap_or(&self.any)).await.is_err()
            && let Err(error) = revoke(&self.any).await
        {
            output::warn(&format!("cannot revoke the run's temporary credential, which expires by itself: {error}"));
        }
    }
}
