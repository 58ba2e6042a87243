//! Interprets what a server of a zone responds when it is asked for the SOA record of a name. It performs no I/O.

use std::net::IpAddr;

use hickory_proto::op::Message;
use hickory_proto::rr::{Name, RData, Record, RecordType};

const MAX_NAME_SERVERS: usize = 13;

/// A zone and its servers.
pub struct Delegation {
    pub zone: Name,
    pub hosts: Vec<Name>,
    /// The records that came with them, which may have their addresses.
    glue: Vec<Record>,
}

impl Delegation {
    /// `None` if the response has no NS record of the zone.
    pub fn of(zone: &Name, response: &Message) -> Option<Delegation> {
        let records = response.answers.iter().chain(&response.authorities);
        let hosts = records.filter_map(|record| match &record.data {
            RData::NS(host) if record.name == *zone => Some(host.0.clone()),
            _ => None,
        });
        let hosts: Vec<Name> = hosts.take(MAX_NAME_SERVERS).collect();

        (!hosts.is_empty()).then(|| Delegation {
            zone: zone.clone(),
            hosts,
            glue: response.additionals.clone(),
        })
    }

    pub fn glue(&self, host: &Name, record_type: RecordType) -> Vec<IpAddr> {
        let records =
            self.glue.iter().filter(|record| record.name == *host && record.record_type() == record_type);
        records.filter_map(|record| record.data.ip_addr()).collect()
    }
}

pub enum Reply {
    /// The name is in the zone, and the server has it.
    Authoritative,
    /// The name is in a zone further down.
    Referral(Delegation),
    /// The same, but this server has that zone too.
    Subzone(Name),
    /// The server does not have the zone, as a resolver does not.
    NotAuthoritative,
}

impl Reply {
    pub fn of(response: &Message, zone: &Name, name: &Name) -> Reply {
        // Only steps toward the name count, so no chain of referrals is longer than the name.
        let closer_zone = |record_type: RecordType| {
            let records = response.answers.iter().chain(&response.authorities);
            let mut owners =
                records.filter(|record| record.record_type() == record_type).map(|record| &record.name);
            owners.find(|owner| *owner != zone && zone.zone_of(owner) && owner.zone_of(name)).cloned()
        };

        if response.metadata.authoritative {
            return closer_zone(RecordType::SOA).map_or(Reply::Authoritative, Reply::Subzone);
        }

        let referral = closer_zone(RecordType::NS).and_then(|zone| Delegation::of(&zone, response));
        referral.map_or(Reply::NotAuthoritative, Reply::Referral)
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::OpCode;
    use hickory_proto::rr::rdata::{A, NS};

    use super::*;
    use crate::acme::dns::record::absolute;

    fn referral_to(zone: &str) -> Reply {
        let name = |text: &str| absolute(text).unwrap();
        let mut response = Message::response(1, OpCode::Query);
        response.authorities.push(Record::from_rdata(name(zone), 60, RData::NS(NS(name("ns.a.test")))));
        response.additionals.push(Record::from_rdata(name("ns.a.test"), 60, RData::A(A::new(192, 0, 2, 1))));

        Reply::of(&response, &name("test"), &name("_acme-challenge.a.test"))
    }

    #[test]
    fn only_a_referral_toward_the_name_is_followed() {
        let Reply::Referral(delegation) = referral_to("A.test") else { panic!("no referral") };
        assert_eq!(delegation.glue(&delegation.hosts[0], RecordType::A), [IpAddr::from([192, 0, 2, 1])]);

        for zone in [".", "test", "b.test"] {
            assert!(matches!(referral_to(zone), Reply::NotAuthoritative), "{zone}");
        }
    }
}
