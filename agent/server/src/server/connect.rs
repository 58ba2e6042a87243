//! Asks the admission webhooks and policies about `exec`, `attach`, `portforward`, `proxy`, `eviction` and
//! `token`, whose bodies are not stored.

use std::sync::Arc;

use agent_objects::access::Caller;
use agent_objects::objects::{Objects, WriteOptions};
use api::errors::ApiError;
use api::skein_v1::Endpoint;
use api::typed::Pod;
use api::webhooks::Operation;
use hyper::Uri;
use serde_json::{Value, json};

use super::path::{Query, Resource};

/// Does nothing for other subresources.
pub async fn admit(objects: &Objects, resource: &Resource, uri: &Uri) -> Result<(), ApiError> {
    match connect_options(resource, uri) {
        Some(options) => run_webhooks(objects, resource, Operation::Connect, options, false).await,
        None => Ok(()),
    }
}

pub async fn run_webhooks(
    objects: &Objects,
    resource: &Resource,
    operation: Operation,
    body: Value,
    dry_run: bool,
) -> Result<(), ApiError> {
    catch_up(objects).await;

    let model = objects.model(resource.kind).await?;
    let namespace = resource.namespace.as_deref().unwrap_or("");
    let view = objects.store.view();
    let name = resource.name.as_deref().unwrap_or("");

    objects
        .admission(&model, operation, namespace, WriteOptions { dry_run, ..WriteOptions::default() })
        .check_options(&view, name, body)
        .await
}

/// A connection to a pod that is not requested through its subresources, but must be admitted as if it were.
pub enum Session<'a> {
    Exec { command: Vec<&'a str>, terminal: Terminal<'a> },
    Attach(Terminal<'a>),
    PortForward(Option<u16>),
}

/// The container and the streams of a session.
#[derive(Clone, Copy)]
pub struct Terminal<'a> {
    pub container: Option<&'a str>,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

impl Terminal<'_> {
    fn add_to(self, mut options: Value) -> Value {
        let streams =
            [("stdin", self.stdin), ("stdout", self.stdout), ("stderr", self.stderr), ("tty", self.tty)];
        for (stream, is_requested) in streams {
            if is_requested {
                options[stream] = true.into();
            }
        }

        if let Some(container) = self.container {
            options["container"] = container.into();
        }

        options
    }
}

/// Admits the endpoints that need the permission for `pods/exec`, `pods/attach` or `pods/portforward`. Does nothing
/// for others.
pub async fn admit_endpoint(
    objects: &Objects,
    caller: &Arc<Caller>,
    endpoint: Endpoint<'_>,
    query: &Query,
) -> Result<(), ApiError> {
    let tty = query.is_true("tty");
    let terminal = Terminal {
        container: query.get("container"),
        stdin: query.is_true("stdin"),
        stdout: true,
        stderr: !tty,
        tty,
    };
    // These run no command, but reach the container's files as one could.
    let file_access = |operation| Session::Exec { command: vec!["skein", operation], terminal };

    let (namespace, pod, session) = match endpoint {
        Endpoint::Exec(namespace, pod) => {
            (namespace, pod, Session::Exec { command: query.all("command").collect(), terminal })
        }
        Endpoint::Attach(namespace, pod) => (namespace, pod, Session::Attach(terminal)),
        Endpoint::CopyFiles(namespace, pod) => (namespace, pod, file_access("cp")),
        Endpoint::ContainerChanges(namespace, pod) => (namespace, pod, file_access("diff")),
        Endpoint::CommitContainer(namespace, pod) => (namespace, pod, file_access("commit")),
        Endpoint::PortForward(namespace, pod) => {
            let port = query.number("port")?.and_then(|port| u16::try_from(port).ok());
            (namespace, pod, Session::PortForward(port))
        }
        _ => return Ok(()),
    };

    admit_session(&objects.on_behalf_of(caller), namespace, pod, session).await
}

pub async fn admit_session(
    objects: &Objects,
    namespace: &str,
    pod: &str,
    session: Session<'_>,
) -> Result<(), ApiError> {
    let (subresource, mut options) = match session {
        Session::Exec { command, terminal } => {
            ("exec", terminal.add_to(json!({"kind": "PodExecOptions", "command": command})))
        }
        Session::Attach(terminal) => ("attach", terminal.add_to(json!({"kind": "PodAttachOptions"}))),
        Session::PortForward(port) => {
            ("portforward", json!({"kind": "PodPortForwardOptions", "ports": port.as_slice()}))
        }
    };
    options["apiVersion"] = "v1".into();

    catch_up(objects).await;

    let model = objects.model(Pod::KIND).await?;
    let admission = objects.admission(&model, Operation::Connect, namespace, WriteOptions::default());
    admission.for_subresource(subresource).check_options(&objects.store.view(), pod, options).await
}

/// No transaction would notice a configuration that has not reached this node.
async fn catch_up(objects: &Objects) {
    if let Some(caller) = &objects.caller
        && objects.store.leader().is_some()
    {
        caller.authorizer.catch_up().await;
    }
}

fn connect_options(resource: &Resource, uri: &Uri) -> Option<Value> {
    let subresource = resource.subresource.as_deref()?;
    let query = Query::parse(uri.query());
    let (name, mut options) = match subresource {
        "exec" => ("Exec", json!({"command": query.all("command").collect::<Vec<_>>()})),
        "attach" => ("Attach", json!({})),
        "portforward" => {
            let ports =
                query.all("ports").flat_map(|ports| ports.split(',')).filter_map(|port| port.parse().ok());
            ("PortForward", json!({"ports": ports.collect::<Vec<u16>>()}))
        }
        "proxy" => {
            // Skips the segments of `/api/v1[/namespaces/NAMESPACE]/KIND/NAME/proxy`, and the empty one before
            // them.
            let rest = uri.path().split('/').skip(if resource.kind.namespaced { 8 } else { 6 });
            ("Proxy", json!({"path": rest.flat_map(|part| ["/", part]).collect::<String>()}))
        }
        _ => return None,
    };

    if matches!(subresource, "exec" | "attach") {
        for stream in ["stdin", "stdout", "stderr", "tty"].into_iter().filter(|stream| query.is_true(stream))
        {
            options[stream] = true.into();
        }

        if let Some(container) = query.get("container") {
            options["container"] = container.into();
        }
    }

    options["apiVersion"] = "v1".into();
    options["kind"] = format!("{}{name}Options", resource.kind.kind).into();
    Some(options)
}
