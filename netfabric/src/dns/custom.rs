//! The names outside the cluster's domain that the server answers itself: custom records and node names.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use api::dns::Target;

use super::records::{RecordSet, reverse_name};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CustomRecords {
    exact: BTreeMap<String, RecordSet>,
    /// Keyed by the domain after `*.`.
    wildcards: BTreeMap<String, RecordSet>,
}

impl CustomRecords {
    /// A record takes precedence over a node of the same name.
    pub fn new<'a>(
        records: &BTreeMap<String, Target>,
        nodes: impl IntoIterator<Item = &'a (String, Ipv4Addr)>,
    ) -> CustomRecords {
        let mut targets: BTreeMap<_, _> = nodes
            .into_iter()
            .map(|(name, address)| (name.clone(), Target::Addresses(vec![*address])))
            .collect();
        targets.extend(records.clone());

        let mut custom = CustomRecords::default();
        for (name, target) in targets {
            let record_set = match target {
                Target::Addresses(addresses) => RecordSet { addresses, ..RecordSet::default() },
                Target::Alias(canonical_name) => {
                    RecordSet { alias: Some(canonical_name), ..RecordSet::default() }
                }
            };

            if let Some(domain) = name.strip_prefix("*.") {
                custom.wildcards.insert(domain.into(), record_set);
                continue;
            }

            for address in &record_set.addresses {
                custom.exact.entry(reverse_name(*address)).or_default().pointers.push(name.clone());
            }

            custom.exact.insert(name, record_set);
        }

        custom
    }

    /// A wildcard matches exactly one label. Otherwise a wildcard below a search domain would capture every
    /// external name.
    pub(super) fn find(&self, name: &str) -> Option<&RecordSet> {
        self.exact.get(name).or_else(|| self.wildcards.get(name.split_once('.')?.1))
    }
}
