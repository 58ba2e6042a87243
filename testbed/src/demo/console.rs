//! Runs `skein console` for the demo's cluster, on this machine's loopback interface.

use std::io::{self, BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};

use crate::clock;
use crate::cluster::Cluster;

/// A running console. Dropping it stops the process.
pub struct Console {
    process: Child,
    pub link: String,
}

impl Console {
    /// The cluster's socket leads to any running agent, so the console survives the loss of a node.
    pub fn start(cluster: &Cluster) -> io::Result<Console> {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(cluster.skein().ok_or(io::ErrorKind::NotFound)?);
        command.args(["console", "--no-open", "--socket"]).arg(cluster.socket());

        let process = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut console = Console { process, link: String::new() };
        let mut lines =
            BufReader::new(console.process.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
        let Some(first) = lines.next().transpose()? else {
            let mut error = String::new();
            console.process.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?.read_to_string(&mut error)?;
            return Err(io::Error::other(error.trim()));
        };

        console.link = first.rsplit(' ').next().unwrap_or_default().to_owned();

        // A link works once, and the console prints the next one.
        let links = lines.map_while(Result::ok).filter(|line| line.contains("http://"));
        clock::thread("demo-console", move || links.for_each(|line| println!("  {line}")))?;

        Ok(console)
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
