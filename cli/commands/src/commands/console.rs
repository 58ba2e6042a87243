//! `skein console`: serves the web console on a loopback port, and forwards its requests with the caller's rights.
//!
//! Drain, apply and the actions on stacks call the commands' own code and capture its output. A second
//! implementation in the browser would drift, and stop when its tab is closed. A child process would read the
//! kubeconfig again, and could reach another cluster.

mod assets;
mod drains;
mod guard;
mod manifests;
mod routes;
mod server;
mod stacks;
mod stream;

use std::io::{IsTerminal, Write};
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;

use clap::Args;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::task::LocalSet;

use super::CommandError;
use crate::client::{Client, ClientError};
use server::Server;

#[derive(Debug, Args)]
pub struct Console {
    /// Port on 127.0.0.1 [default: a free port].
    #[arg(short, long)]
    port: Option<u16>,
    /// Namespace to show first [default: the kubeconfig's, or else all].
    #[arg(short, long)]
    namespace: Option<String>,
    /// Print the address without opening a browser.
    #[arg(long)]
    no_open: bool,
}

impl Console {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if let Err(cause) = crate::binary::current().console {
            return Err(CommandError::Failed(format!(
                "this binary was built without the web console: {cause}\n  install Node.js 26 or newer and npm, \
                 then build skein again with SKEIN_CONSOLE=required in the environment"
            )));
        }

        // Reports a missing agent or an expired credential here, not in the browser.
        match client.get("/api").await {
            Ok(_) | Err(ClientError::Api { code: 403, .. }) => {}
            Err(error) => return Err(error.into()),
        }

        let port = self.port.unwrap_or(0);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|error| {
            CommandError::Failed(format!("cannot listen on 127.0.0.1:{port}: {error}; choose another --port"))
        })?;

        let server = Arc::new(Server::new(client.clone(), listener.local_addr()?, self.namespace));
        println!("Console: {}", server.link());
        println!("The link works once, and grants your rights in the cluster. Press Ctrl-C to stop.");

        let _page = (!self.no_open && has_desktop()).then(|| open_browser(&server.link()));
        let tasks = LocalSet::new();
        // Returning removes the page.
        tokio::select! {
            () = tasks.run_until(server.serve(listener)) => Ok(()),
            interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
        }
    }
}

/// Under `sudo`, the browser would run as root.
fn has_desktop() -> bool {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    has_display && std::io::stdout().is_terminal() && !nix::unistd::geteuid().is_root()
}

/// Opens a private file that redirects to the link: other users can read a browser's command line.
fn open_browser(link: &str) -> std::io::Result<NamedTempFile> {
    let mut page = tempfile::Builder::new().prefix("skein-console-").suffix(".html").tempfile()?;
    write!(page, r#"<!doctype html><meta http-equiv="refresh" content="0;url={link}">"#)?;
    let mut opener = tokio::process::Command::new("xdg-open");
    opener.arg(page.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    opener.process_group(0).spawn()?;
    Ok(page)
}
