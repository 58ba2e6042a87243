//! Finds the other side of a lent path, as far as the caller may read it.

use std::collections::BTreeSet;

use api::Object;
use api::ingress::loans::{self, Loan};
use api::skein_v1::Health;
use api::typed::{Ingress, Namespace};

use super::is_proxied;
use crate::finding::Cause;
use crate::reader::Reader;

/// The served Ingresses of the namespaces that have these loans.
pub fn borrowers(reader: &Reader<'_>, granted: &[Loan<'_>]) -> Vec<Object> {
    let namespaces: BTreeSet<&str> = granted.iter().map(|loan| loan.borrower).collect();

    let mut borrowers = Vec::new();
    for ingresses in namespaces.into_iter().filter_map(|namespace| reader.list(Ingress::KIND, namespace)) {
        borrowers.extend(ingresses.iter().filter(|ingress| is_proxied(ingress)).cloned());
    }

    borrowers
}

/// Whether a namespace lends a path of a host to one whose Ingresses the caller may not list.
pub fn has_hidden_borrower(reader: &Reader<'_>, namespace: &str, host: &str) -> bool {
    let ingresses = reader.list(Ingress::KIND, namespace).unwrap_or_default();
    let mut granted = ingresses.iter().flat_map(loans::granted);

    granted.any(|loan| loan.host == host && !reader.may_list(Ingress::KIND, loan.borrower))
}

/// The served Ingresses that lend a path. `None` if the caller may not list all of them.
struct Lenders(Option<Vec<Object>>);

fn read_lenders(reader: &Reader<'_>) -> Option<Vec<Object>> {
    let is_lender = |ingress: &&Object| is_proxied(ingress) && !loans::granted(ingress).is_empty();

    let mut lenders = Vec::new();
    for namespace in reader.index(Namespace::KIND, "")?.all() {
        lenders.extend(reader.list(Ingress::KIND, &namespace.name)?.iter().filter(is_lender).cloned());
    }

    Some(lenders)
}

/// Why a path on a borrowed host gets no requests.
pub fn cause(reader: &Reader<'_>, ingress: &Object, needed: Loan<'_>) -> Option<Cause> {
    let refusal = needed.refusal();
    let lenders = reader.memo(String::new(), || Lenders(read_lenders(reader)));
    if let Some(lenders) = &lenders.0 {
        let granted: Vec<Loan<'_>> = lenders.iter().flat_map(loans::granted).collect();
        return (!needed.is_among(&granted)).then(|| Cause::failing("PathNotLent", &refusal));
    }

    let is_reported =
        super::login::recent_events(reader, ingress).iter().any(|event| event.message == refusal);
    Some(if is_reported {
        Cause::failing("PathNotLent", &refusal).remedy(super::login::CONFIRM_EVENT)
    } else {
        let message = format!("You may not read whether {}{} is still lent", needed.host, needed.path);
        Cause::new(Health::Unknown, "LoanNotChecked", &message)
            .remedy("Ask an administrator to run this diagnosis")
    })
}
