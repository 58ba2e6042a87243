//! The solvers of an ACME issuer: which of them proves a name, and whether their settings are valid.

#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};

use serde_json::json;

use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::object::Object;
use crate::typed::{
    Acme, AcmeDnsSolver, CloudflareSolver, DnsSolver, Issuer, Map, Rfc2136Solver, SecretKeyReference, Solver,
    SolverSelector,
};

/// On an issuer, the recursive name servers that are asked for aliases and authoritative servers.
pub const RESOLVERS: &str = "skein.dev/acme-dns-resolvers";
pub const DNS_PORT: u16 = 53;
const MAX_RESOLVERS: usize = 3;
const PROVIDERS: [&str; 3] = ["rfc2136", "cloudflare", "acmeDNS"];

#[derive(Clone, Copy)]
pub enum Challenge<'a> {
    Http,
    Dns(DnsSolver<'a>),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TsigAlgorithm {
    HmacSha256,
    HmacSha512,
}

impl TsigAlgorithm {
    pub fn of(solver: Rfc2136Solver<'_>) -> Option<TsigAlgorithm> {
        match solver.tsig_algorithm().to_ascii_uppercase().as_str() {
            "HMACSHA256" => Some(TsigAlgorithm::HmacSha256),
            "HMACSHA512" => Some(TsigAlgorithm::HmacSha512),
            _ => None,
        }
    }
}

/// Earlier releases accepted `dns01` beside `http01` and ignored it, so it still has no effect there.
fn challenge(solver: Solver<'_>) -> Challenge<'_> {
    if solver.dns01().exists() && !solver.http01().exists() {
        Challenge::Dns(solver.dns01())
    } else {
        Challenge::Http
    }
}

/// The solvers that use DNS-01.
pub fn dns_solvers(acme: Acme<'_>) -> Vec<Solver<'_>> {
    acme.solvers().filter(|solver| matches!(challenge(*solver), Challenge::Dns(_))).collect()
}

/// How specific a selector is. The fields are in cert-manager's order of precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Specificity {
    lists_name: bool,
    zone_labels: usize,
    matched_labels: usize,
}

/// `None` if the selector does not match.
fn specificity(selector: SolverSelector<'_>, name: &str, labels: Map<'_, &str>) -> Option<Specificity> {
    let lists_name = selector.dns_names().any(|listed| listed.eq_ignore_ascii_case(name));
    let zones = selector.dns_zones().map(|zone| zone.trim_end_matches('.').to_ascii_lowercase());
    let zone_labels = zones
        .filter(|zone| name == zone || name.ends_with(&format!(".{zone}")))
        .map(|zone| zone.split('.').count())
        .max();

    let is_match = (lists_name || selector.dns_names().is_empty())
        && (zone_labels.is_some() || selector.dns_zones().is_empty())
        && selector.match_labels().iter().all(|(key, value)| labels.get(key) == Some(value));

    is_match.then(|| Specificity {
        lists_name,
        zone_labels: zone_labels.unwrap_or(0),
        matched_labels: selector.match_labels().iter().count(),
    })
}

/// The challenge for a lowercase name. `labels` are those of the object that asks for the certificate.
pub fn select<'a>(acme: Acme<'a>, name: &str, labels: Map<'_, &str>) -> Result<Challenge<'a>, String> {
    let is_wildcard = name.starts_with('*');

    // Earlier releases ignored selectors, and their certificates must still be renewed.
    if !is_wildcard && dns_solvers(acme).is_empty() {
        return Ok(Challenge::Http);
    }

    let candidates = if is_wildcard { dns_solvers(acme) } else { acme.solvers().collect() };
    let matches = candidates
        .into_iter()
        .filter_map(|solver| Some((specificity(solver.selector(), name, labels)?, solver)));

    // Among equals, the first one wins.
    match matches.rev().max_by(|(left, _), (right, _)| left.cmp(right)) {
        Some((_, solver)) => Ok(challenge(solver)),
        None if is_wildcard => {
            Err(format!("{name} requires the DNS-01 challenge: add a dns01 solver for it to the issuer"))
        }
        None => Err(format!("no solver of the issuer selects {name}: add one, or widen a selector")),
    }
}

/// Whether a ClusterIssuer can get a certificate for this name through DNS-01, with any labels.
///
/// A CA remembers the names that an account has proved, so the issuers that share the account count too.
pub fn can_prove_by_dns<'a>(
    issuer: &'a Object,
    cluster_issuers: impl Iterator<Item = &'a Object>,
    name: &str,
) -> bool {
    let acme_of = |issuer: &'a Object| Issuer::of(issuer).spec().acme();
    let account = acme_of(issuer).private_key_secret_ref().name();
    let name = name.to_ascii_lowercase();

    // A solver that wins with any labels also wins with only its own.
    let selects_dns = |acme: Acme<'_>| {
        dns_solvers(acme).into_iter().any(|solver| {
            matches!(select(acme, &name, solver.selector().match_labels()), Ok(Challenge::Dns(_)))
        })
    };

    cluster_issuers
        .map(acme_of)
        .filter(|acme| acme.private_key_secret_ref().name() == account)
        .any(selects_dns)
}

/// The Secret with a solver's credentials, which is in the namespace of its issuer.
pub fn credentials(solver: DnsSolver<'_>) -> Option<SecretKeyReference<'_>> {
    let references = [
        solver.rfc2136().tsig_secret_secret_ref(),
        solver.cloudflare().api_token_secret_ref(),
        solver.cloudflare().api_key_secret_ref(),
        solver.acme_dns().account_secret_ref(),
    ];

    references.into_iter().find(|reference| !reference.name().is_empty())
}

/// Parses `ADDRESS`, `ADDRESS:PORT`, `[ADDRESS]` or `[ADDRESS]:PORT`.
fn socket_address(text: &str) -> Option<SocketAddr> {
    let host = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    match host.parse::<IpAddr>() {
        Ok(address) => Some(SocketAddr::new(address, DNS_PORT)),
        Err(_) => text.parse().ok(),
    }
}

/// The host and port of a solver's name server.
pub fn nameserver(solver: Rfc2136Solver<'_>) -> Option<(String, u16)> {
    let text = solver.nameserver();
    if let Some(address) = socket_address(text) {
        return Some((address.ip().to_string(), address.port()));
    }

    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (text, DNS_PORT),
    };

    is_name(&host.trim_end_matches('.').to_ascii_lowercase()).then(|| (host.into(), port))
}

/// The value of [`RESOLVERS`]. Empty if the issuer has none.
pub fn resolvers(issuer: &Object) -> Result<Vec<SocketAddr>, Cause> {
    let Some(text) = issuer.annotation(RESOLVERS) else { return Ok(Vec::new()) };
    let addresses: Option<Vec<_>> = text.split(',').map(|item| socket_address(item.trim())).collect();

    addresses.filter(|addresses| addresses.len() <= MAX_RESOLVERS).ok_or_else(|| {
        let why =
            format!("must be up to {MAX_RESOLVERS} IP addresses with optional ports, separated by commas");
        Cause::invalid(&format!("metadata.annotations[{RESOLVERS}]"), &json!(text), &why)
    })
}

fn is_name(name: &str) -> bool {
    names::problem(NameForm::Subdomain, name).is_none()
}

pub(super) fn check(issuer: &Object) -> Vec<Cause> {
    let acme = Issuer::of(issuer).spec().acme();
    let mut causes = Vec::new();

    for (index, solver) in acme.solvers().enumerate() {
        let at = format!("spec.acme.solvers[{index}]");
        match challenge(solver) {
            Challenge::Dns(dns) => causes.extend(check_dns(&format!("{at}.dns01"), dns)),
            Challenge::Http if solver.http01().exists() => {}
            Challenge::Http => causes.push(Cause::required(&at, "either http01 or dns01")),
        }
    }

    if !dns_solvers(acme).is_empty() {
        causes.extend(resolvers(issuer).err());
    }

    causes
}

fn check_dns(at: &str, solver: DnsSolver<'_>) -> Vec<Cause> {
    let fields = solver.json().as_object().into_iter().flatten().map(|(field, _)| field.as_str());
    let providers: Vec<&str> = fields.filter(|field| *field != "cnameStrategy").collect();

    let mut causes = match providers[..] {
        ["rfc2136"] => check_rfc2136(&format!("{at}.rfc2136"), solver.rfc2136()),
        ["cloudflare"] => check_cloudflare(&format!("{at}.cloudflare"), solver.cloudflare()),
        ["acmeDNS"] => check_acme_dns(&format!("{at}.acmeDNS"), solver.acme_dns()),
        [other @ ("akamai" | "azureDNS" | "cloudDNS" | "digitalocean" | "route53" | "webhook")] => {
            let why = format!(
                "skein supports {}: delegate the challenge to one of them with a CNAME record, or install cert-manager",
                PROVIDERS.join(", ")
            );
            vec![Cause::forbidden(&format!("{at}.{other}"), &why)]
        }
        _ => vec![Cause::required(at, &format!("exactly one of {}", PROVIDERS.join(", ")))],
    };

    let strategy = solver.cname_strategy();
    if !["", "None", "Follow"].contains(&strategy) {
        causes.push(Cause::not_supported(&format!("{at}.cnameStrategy"), strategy, &["None", "Follow"]));
    }

    causes
}

fn check_rfc2136(at: &str, solver: Rfc2136Solver<'_>) -> Vec<Cause> {
    let mut causes = Vec::new();
    if nameserver(solver).is_none() {
        let why = "must be a host or an IP address with an optional port, such as 192.0.2.1:53";
        causes.push(Cause::invalid(&format!("{at}.nameserver"), &json!(solver.nameserver()), why));
    }

    if !["", "UDP", "TCP"].contains(&solver.protocol()) {
        causes.push(Cause::not_supported(&format!("{at}.protocol"), solver.protocol(), &["UDP", "TCP"]));
    }

    let secret = solver.tsig_secret_secret_ref();
    let is_unsigned = [solver.tsig_key_name(), solver.tsig_algorithm(), secret.name()] == [""; 3];
    if is_unsigned {
        return causes;
    }

    if solver.tsig_key_name().is_empty() {
        causes.push(Cause::required(&format!("{at}.tsigKeyName"), "the name of the key on the name server"));
    }

    if TsigAlgorithm::of(solver).is_none() {
        let why = "must be HMACSHA256 or HMACSHA512: HMACMD5, cert-manager's default, and HMACSHA1 are not supported";
        causes.push(Cause::invalid(&format!("{at}.tsigAlgorithm"), &json!(solver.tsig_algorithm()), why));
    }

    causes.extend(check_reference(&format!("{at}.tsigSecretSecretRef"), secret));
    causes
}

fn check_cloudflare(at: &str, solver: CloudflareSolver<'_>) -> Vec<Cause> {
    let token = solver.api_token_secret_ref();
    let key = solver.api_key_secret_ref();

    let cause = if token.exists() == key.exists() {
        Some(Cause::required(at, "exactly one of apiTokenSecretRef and apiKeySecretRef"))
    } else if token.exists() {
        check_reference(&format!("{at}.apiTokenSecretRef"), token)
    } else if solver.email().is_empty() {
        Some(Cause::required(&format!("{at}.email"), "the account that the API key belongs to"))
    } else {
        check_reference(&format!("{at}.apiKeySecretRef"), key)
    };

    Vec::from_iter(cause)
}

fn check_acme_dns(at: &str, solver: AcmeDnsSolver<'_>) -> Vec<Cause> {
    let mut causes =
        Vec::from_iter(check_reference(&format!("{at}.accountSecretRef"), solver.account_secret_ref()));

    let host = solver.host();
    let rest = host.strip_prefix("https://").or(host.strip_prefix("http://"));
    if rest.is_none_or(|rest| rest.is_empty() || rest.contains(['?', '#', '@', ' '])) {
        let why = "must be the URL of an acme-dns server, such as https://auth.example.com";
        causes.push(Cause::invalid(&format!("{at}.host"), &json!(host), why));
    }

    causes
}

pub(super) fn check_reference(at: &str, reference: SecretKeyReference<'_>) -> Option<Cause> {
    let is_valid = is_name(reference.name()) && !reference.key().is_empty();
    (!is_valid).then(|| Cause::required(at, "the name of a Secret, and a key in it"))
}

/// The settings of an issuer that have no effect.
pub fn warnings(issuer: &Object) -> Vec<String> {
    let acme = Issuer::of(issuer).spec().acme();
    let uses_dns = !dns_solvers(acme).is_empty();
    let mut warnings = Vec::new();

    for (index, solver) in acme.solvers().enumerate() {
        let at = format!("spec.acme.solvers[{index}]");
        if solver.http01().exists() && solver.dns01().exists() {
            warnings.push(format!("{at}.dns01 has no effect beside http01: move it to a solver of its own"));
        }
        if solver.selector().exists() && !uses_dns {
            warnings
                .push(format!("{at}.selector has no effect: without a dns01 solver, all names use HTTP-01"));
        }
    }

    if issuer.annotation(RESOLVERS).is_some() && !uses_dns {
        warnings.push(format!("{RESOLVERS} has no effect without a dns01 solver"));
    }

    warnings
}
