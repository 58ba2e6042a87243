//! Paths that the owner of a host lends to another namespace (docs/decisions/0274-lent-paths.md).
//!
//! The lender's annotation says what is lent. The borrower's says which of its hosts it does not own, so it only
//! takes rights away, and outlasts the loan.

use std::collections::BTreeSet;

use crate::Object;
use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::typed::Ingress;

/// On an Ingress, `NAMESPACE=PATH` separated by commas. It applies to each host that its rules name in full.
pub const LEND_PATHS: &str = "skein.dev/lend-paths";
/// On an Ingress, hosts separated by commas. The API server adds to it.
pub const BORROWED_HOSTS: &str = "skein.dev/borrowed-hosts";

const MAX_ENTRIES: usize = 16;
/// Whoever serves these can get a certificate for the host.
const VALIDATION_PATHS: [&str; 2] = ["/.well-known/acme-challenge", "/.well-known/pki-validation"];

/// A path and all below it, on one host, for one namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loan<'a> {
    pub borrower: &'a str,
    pub host: &'a str,
    pub path: &'a str,
}

impl Loan<'_> {
    /// Whether this needed loan is within one of those that are granted.
    pub fn is_among(&self, granted: &[Loan<'_>]) -> bool {
        let covers = |loan: &Loan<'_>| {
            loan.borrower == self.borrower && loan.host == self.host && is_within(self.path, loan.path)
        };

        is_plain(self.path) && granted.iter().any(covers)
    }

    /// The problem and the remedy if it is not granted.
    pub fn refusal(&self) -> String {
        let Loan { borrower, host, path } = self;
        format!(
            "{host}{path} is not lent to namespace {borrower}: remove the path, or ask the host's owner to list it \
             in the annotation {LEND_PATHS}"
        )
    }
}

fn is_within(path: &str, prefix: &str) -> bool {
    let rest = path.strip_prefix(prefix.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether a path is neither the root nor a regular expression, and stays the same when the proxy normalizes it.
fn is_plain(path: &str) -> bool {
    let is_segment = |segment: &str| {
        !matches!(segment, "" | "." | "..")
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
    };

    let segments = path.strip_suffix('/').unwrap_or(path).strip_prefix('/');
    segments.is_some_and(|segments| segments.split('/').all(is_segment))
}

fn items<'a>(ingress: &'a Object, annotation: &str) -> Vec<&'a str> {
    let text = ingress.annotation(annotation).unwrap_or("");
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

fn is_full_name(host: &str) -> bool {
    !host.is_empty() && !host.starts_with(['*', '.'])
}

fn parse(lender: &Object) -> Result<Vec<Loan<'_>>, String> {
    let entries = items(lender, LEND_PATHS);
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    if entries.len() > MAX_ENTRIES {
        return Err(format!("may have at most {MAX_ENTRIES} entries"));
    }

    let hosts: BTreeSet<&str> = super::hosts(lender).filter(|host| is_full_name(host)).collect();
    if hosts.is_empty() {
        return Err("needs a rule whose host is neither a wildcard nor borrowed".into());
    }

    let mut loans = Vec::new();
    for entry in entries {
        let (borrower, path) = entry.split_once('=').unwrap_or_default();
        if names::problem(NameForm::Label, borrower).is_some() {
            return Err("must be NAMESPACE=PATH separated by commas, such as login=/oauth2".into());
        }
        if !is_plain(path) {
            return Err(format!("{path:?} must be a path below /, with only letters, digits and - . _ ~"));
        }
        if VALIDATION_PATHS.iter().any(|reserved| is_within(reserved, path) || is_within(path, reserved)) {
            return Err(format!("{path} would let the borrower get certificates: lend another path"));
        }

        loans.extend(hosts.iter().map(|host| Loan { borrower, host, path }));
    }

    Ok(loans)
}

pub fn check(lender: &Object) -> Option<Cause> {
    let text = lender.annotation(LEND_PATHS)?;
    let why = parse(lender).err()?;
    Some(Cause::invalid(&format!("metadata.annotations[{LEND_PATHS}]"), &text.into(), &why))
}

/// What an Ingress lends, if the proxy serves it. An invalid annotation lends nothing.
pub fn granted(lender: &Object) -> Vec<Loan<'_>> {
    parse(lender).unwrap_or_default()
}

pub fn borrowed_hosts(ingress: &Object) -> BTreeSet<&str> {
    items(ingress, BORROWED_HOSTS).into_iter().filter(|host| is_full_name(host)).collect()
}

/// The paths that an Ingress has on borrowed hosts.
pub fn needed(ingress: &Object) -> BTreeSet<Loan<'_>> {
    let borrower = ingress.namespace();
    let hosts = borrowed_hosts(ingress);

    let mut loans = BTreeSet::new();
    for rule in Ingress::of(ingress).spec().rules().filter(|rule| hosts.contains(rule.host())) {
        loans.extend(rule.http().paths().map(|path| Loan { borrower, host: rule.host(), path: path.path() }));
    }

    loans
}

/// The settings of a borrower that have no effect.
pub fn warnings(ingress: &Object) -> Vec<String> {
    let spec = Ingress::of(ingress).spec();
    let hosts = borrowed_hosts(ingress);
    let mut warnings = Vec::new();

    if let Some(host) = spec.tls().flat_map(|entry| entry.hosts()).find(|host| hosts.contains(host)) {
        warnings.push(format!(
            "spec.tls has no effect on a borrowed host, such as {host}: its owner's certificate is served"
        ));
    }
    if let Some(host) = hosts.first()
        && spec.default_backend().exists()
    {
        warnings.push(format!("spec.defaultBackend has no effect on a borrowed host, such as {host}"));
    }

    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lender(host: &str, text: &str) -> Object {
        Object(json!({"metadata": {"annotations": {LEND_PATHS: text}}, "spec": {"rules": [{"host": host}]}}))
    }

    #[test]
    fn loan_covers_whole_segments_for_one_namespace_and_host() {
        let lender = lender("a.test", "login=/sso/, other=/x");
        let is_lent = |borrower, host, path| Loan { borrower, host, path }.is_among(&granted(&lender));

        for path in ["/sso", "/sso/", "/sso/start"] {
            assert!(is_lent("login", "a.test", path), "{path}");
        }
        for path in ["", "/", "/x", "/ssox", "/sso/../x", "/sso/%2e%2e", "/sso/|/x"] {
            assert!(!is_lent("login", "a.test", path), "{path}");
        }
        assert!(!is_lent("login", "b.test", "/sso"));
    }

    #[test]
    fn invalid_annotation_is_refused_and_lends_nothing() {
        let mut borrower = lender("a.test", "login=/sso");
        borrower.set_annotation(BORROWED_HOSTS, "a.test");

        for (ingress, expected) in [
            (lender("a.test", "/sso"), "NAMESPACE=PATH"),
            (lender("a.test", "login=/sso,login=/"), "below /"),
            (lender("a.test", "login=/.well-known/"), "certificates"),
            (lender("a.test", "login=/.well-known/acme-challenge/x"), "certificates"),
            (lender("a.test", &"login=/sso,".repeat(17)), "at most 16"),
            (lender("*.test", "login=/sso"), "wildcard"),
            (borrower, "borrowed"),
        ] {
            assert!(check(&ingress).unwrap().message.contains(expected), "{expected}");
            assert!(granted(&ingress).is_empty());
        }
    }
}
