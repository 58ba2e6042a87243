//! Decides which hosts of an Ingress are borrowed.

use std::collections::BTreeSet;

use api::Object;
use api::ingress::loans::{self, BORROWED_HOSTS, Loan};
use api::typed::Ingress;

use super::{Host, hosts};

/// Updates the list of borrowed hosts. `served` has the served Ingresses that may lend one.
///
/// A host stays borrowed for as long as the Ingress names it. A host that its namespace already has is never added,
/// so a loan takes nothing away.
pub fn mark_borrowed(old: Option<&Object>, new: &mut Object, served: &[&Object]) {
    let namespace = new.namespace();
    let siblings = served.iter().copied().filter(|other| other.namespace() == namespace);
    let owned: BTreeSet<Host> = siblings.flat_map(hosts).collect();
    let is_offered =
        |loan: &Loan<'_>| loan.borrower == namespace && !owned.contains(&Host::of_ingress(loan.host));

    let mut candidates = loans::borrowed_hosts(new);
    candidates.extend(old.into_iter().flat_map(loans::borrowed_hosts));
    candidates
        .extend(served.iter().copied().flat_map(loans::granted).filter(is_offered).map(|loan| loan.host));

    let spec = Ingress::of(new).spec();
    let named = spec.rules().map(|rule| rule.host()).chain(spec.tls().flat_map(|entry| entry.hosts()));
    let borrowed: BTreeSet<&str> = named.filter(|host| candidates.contains(host)).collect();
    let mark = Vec::from_iter(borrowed).join(",");

    if !mark.is_empty() {
        new.set_annotation(BORROWED_HOSTS, &mark);
    } else if new.annotation(BORROWED_HOSTS).is_some() {
        new.edit_meta().annotations().key(BORROWED_HOSTS).remove();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ingress(namespace: &str) -> Object {
        let spec = json!({"rules": [{"host": "wiki.test"}], "tls": [{"hosts": ["wiki.test"]}]});
        Object(json!({"metadata": {"namespace": namespace}, "spec": spec}))
    }

    fn marked(namespace: &str, old: Option<&Object>, served: &[&Object]) -> Object {
        let mut new = ingress(namespace);
        mark_borrowed(old, &mut new, served);
        new
    }

    fn lender() -> Object {
        let mut lender = ingress("wiki");
        lender.set_annotation(loans::LEND_PATHS, "login=/sso");
        lender
    }

    #[test]
    fn borrower_holds_no_host_even_after_the_loan() {
        let borrower = marked("login", None, &[&lender()]);
        assert!(hosts(&borrower).is_empty());
        assert!(hosts(&marked("login", Some(&borrower), &[])).is_empty());
    }

    #[test]
    fn loan_affects_neither_other_namespaces_nor_one_that_shares_the_host() {
        assert_eq!(marked("other", None, &[&lender()]), ingress("other"));
        assert_eq!(marked("login", None, &[&lender(), &ingress("login")]), ingress("login"));
    }
}
