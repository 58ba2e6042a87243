//! Turns the results of the traffic tests into findings that name the most likely cause. No I/O.

use std::fmt;
use std::io::ErrorKind;

use netfabric::Hook;

use crate::doctor::Finding;
use crate::doctor::layout::Layout;
use crate::doctor::peer::offload_advice;
use crate::doctor::test_pods::StartError;

const TOPIC: &str = "traffic";

/// How a TCP exchange failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    Rejected(ErrorKind),
    /// Neither TCP nor pings get a response.
    Dropped,
    OnlyPings,
    /// The connection was established, but the payload did not come back.
    Stalled,
    Corrupted,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rejected(kind) => kind.fmt(f),
            Self::Dropped => f.write_str("timed out"),
            Self::OnlyPings => f.write_str("pings pass, but TCP times out"),
            Self::Stalled => f.write_str("connections open, but large packets are lost"),
            Self::Corrupted => f.write_str("data is corrupted"),
        }
    }
}

#[derive(Clone, Copy)]
pub enum DnsFailure {
    NoResponse,
    /// A server responds, but does not know the cluster's names.
    NoAnswer,
}

/// The result for another node.
pub enum Remote {
    Tested(Result<(), Failure>),
    TooOld,
    /// Why the node has no test server.
    NoServer(String),
}

pub struct Measurements {
    pub local: Result<(), Failure>,
    pub service: Result<(), Failure>,
    pub dns: Result<(), DnsFailure>,
    /// By node name.
    pub remote: Vec<(String, Remote)>,
}

/// The faults that other checks have reported, with their remedies.
pub struct KnownFaults {
    pub firewall: bool,
    /// For each node of `Measurements::remote`: a closed port, a broken overlay or a wrong MTU.
    pub paths: Vec<bool>,
}

/// `suspects` describes this node's firewall chains that can drop packets at a hook.
pub fn diagnose(
    measurements: Result<Measurements, StartError>,
    known_faults: &KnownFaults,
    layout: &Layout,
    suspects: impl Fn(Hook) -> Option<String>,
) -> Vec<Finding> {
    let Measurements { local, service, dns, remote } = match measurements {
        Ok(measurements) => measurements,
        Err(error) => return vec![Finding::of(TOPIC, Err(format!("cannot start a test pod: {error}")))],
    };

    let firewall = |hook| {
        if known_faults.firewall { Some("fix the firewall fault above".into()) } else { suspects(hook) }
    };
    let forward_advice = || firewall(Hook::Forward).unwrap_or_else(|| "run 'skein net check'".into());

    let mut findings = vec![Finding::of(
        TOPIC,
        match (local, service) {
            (Err(failure), _) => {
                Err(format!("pods on this node cannot reach each other ({failure}): {}", forward_advice()))
            }
            (_, Err(failure)) => {
                Err(format!("pods cannot reach Service addresses ({failure}): {}", forward_advice()))
            }
            _ => Ok("pods reach each other and a Service address on this node".into()),
        },
    )];

    findings.push(dns_finding(dns, layout, || firewall(Hook::Input)));
    let mut reached_nodes = Vec::new();
    for ((name, result), has_fault) in remote.into_iter().zip(&known_faults.paths) {
        let unchecked_note =
            |why| Finding::note(TOPIC, format!("pod traffic to {name} was not checked: {why}"));
        match result {
            Remote::Tested(Ok(())) => reached_nodes.push(name),
            Remote::TooOld => findings.push(unchecked_note("it runs an older version of skein".into())),
            Remote::NoServer(why) => findings.push(unchecked_note(why)),
            Remote::Tested(Err(failure)) => {
                let advice = if *has_fault || local.is_err() {
                    "fix the faults above first".into()
                } else {
                    remote_advice(&name, failure, layout, || firewall(Hook::Forward))
                };

                let text = format!("pods cannot reach pods on {name} ({failure}): {advice}");
                findings.push(Finding::of(TOPIC, Err(text)));
            }
        }
    }

    if !reached_nodes.is_empty() {
        findings.push(Finding::of(TOPIC, Ok(format!("pods reach pods on {}", reached_nodes.join(", ")))));
    }

    findings
}

fn dns_finding(
    result: Result<(), DnsFailure>,
    layout: &Layout,
    firewall: impl Fn() -> Option<String>,
) -> Finding {
    let server = layout.dns();
    let fallback_advice = || {
        "stop any other program that 'ss -lnup sport = :10053' shows on 0.0.0.0, and see 'journalctl -u skein'"
            .into()
    };

    let outcome = match result {
        Ok(()) => Ok(format!("pods resolve names at {server}")),
        Err(DnsFailure::NoResponse) => {
            Err(format!("pods get no response from {server}: {}", firewall().unwrap_or_else(fallback_advice)))
        }
        Err(DnsFailure::NoAnswer) => {
            Err(format!("{server} does not know the cluster's names: {}", fallback_advice()))
        }
    };

    Finding::of("dns", outcome)
}

/// For a node that this one reaches through the overlay, although its pods do not.
fn remote_advice(
    name: &str,
    failure: Failure,
    layout: &Layout,
    firewall: impl Fn() -> Option<String>,
) -> String {
    let offload = offload_advice(layout.vxlan_port);
    match failure {
        Failure::Rejected(_) | Failure::Dropped => {
            let advice = format!("a firewall blocks forwarded packets. Fix any faults of {name} first");
            match firewall() {
                Some(local_advice) => format!("{advice}; on this node, {local_advice}"),
                None => format!("{advice}, and allow forwarding from and to its skp* and skx* interfaces"),
            }
        }
        Failure::OnlyPings => format!("unless a firewall on either node drops forwarded TCP, {offload}"),
        Failure::Stalled => format!("check that both nodes have the same MTU. If they do, {offload}"),
        Failure::Corrupted => offload,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn about_peer(result: Remote, has_fault: bool) -> Finding {
        let remote = vec![("b".into(), result)];
        let measurements = Measurements { local: Ok(()), service: Ok(()), dns: Ok(()), remote };
        let known_faults = KnownFaults { firewall: false, paths: vec![has_fault] };
        diagnose(Ok(measurements), &known_faults, &Layout::default(), |_| None).pop().unwrap()
    }

    #[test]
    fn an_older_node_is_reported_as_not_checked() {
        let finding = about_peer(Remote::TooOld, false);
        assert!(finding.is_note && !finding.is_fault && finding.text.contains("not checked"), "{finding:?}");
    }

    #[test]
    fn the_advice_depends_on_how_the_exchange_failed() {
        for (failure, has_fault, advice) in [
            (Failure::Dropped, true, "the faults above"),
            (Failure::Rejected(ErrorKind::HostUnreachable), false, "a firewall blocks"),
            (Failure::OnlyPings, false, "checksum offload"),
            (Failure::Stalled, false, "MTU"),
        ] {
            let finding = about_peer(Remote::Tested(Err(failure)), has_fault);
            assert!(finding.is_fault && finding.text.contains(advice), "{finding:?}");
        }
    }
}
