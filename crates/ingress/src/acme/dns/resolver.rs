//! Finds aliases and authoritative servers through recursive resolvers. Challenge records are requested only from the
//! authoritative servers, because a resolver would cache their absence.

use std::net::{IpAddr, SocketAddr};

use api::certificates::solvers::{DNS_PORT, RESOLVERS};
use api::ingress::ACME_SELF_CHECK;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use super::record::ancestors;
use super::transport::{Protocol, exchange, question};
use crate::acme::http::Failure;

const MAX_ALIASES: usize = 8;
const MAX_NAME_SERVERS: usize = 13;
/// Of one name server, in each address family.
const MAX_ADDRESSES: usize = 2;

pub struct Resolver {
    pub(super) servers: Vec<SocketAddr>,
    /// The port of authoritative servers.
    pub(super) authority_port: u16,
}

impl Resolver {
    pub fn new(servers: Vec<SocketAddr>) -> Resolver {
        Resolver { servers, authority_port: DNS_PORT }
    }

    /// The records of the first server that answers, without those that it reached through an alias.
    async fn lookup(&self, name: &Name, record_type: RecordType) -> Result<Vec<RData>, Failure> {
        let mut request = question(name, record_type);
        request.metadata.recursion_desired = true;

        let mut problem = "this node has no name server".to_owned();
        for server in &self.servers {
            match ask(*server, &request).await {
                Ok(response) => return Ok(records_of(response, name)),
                Err(error) => problem = format!("{server}: {error}"),
            }
        }

        Err(format!(
            "cannot look up {name} ({problem}): name other resolvers in the issuer's annotation {RESOLVERS}"
        )
        .into())
    }

    /// The end of the chain of CNAME records that starts at a name.
    pub(super) async fn canonical_name(&self, start: &Name) -> Result<Name, Failure> {
        let mut name = start.clone();
        for _ in 0..=MAX_ALIASES {
            match self.lookup(&name, RecordType::CNAME).await?.into_iter().next() {
                Some(RData::CNAME(target)) => name = target.0,
                _ => return Ok(name),
            }
        }

        Err(format!("{start} leads through more than {MAX_ALIASES} CNAME records: check them for a loop")
            .into())
    }

    /// The servers of a name's zone that respond to this node. Never empty.
    pub(super) async fn authoritative_servers(&self, name: &Name) -> Result<Vec<NameServer>, Failure> {
        let (zone, hosts) = self.zone_of(name).await?;

        let mut servers = Vec::new();
        for host in hosts {
            servers.extend(self.reach(host, &zone).await);
        }

        if servers.is_empty() {
            return Err(format!(
                "no name server of the zone {zone} responds. With split DNS, name public resolvers in the issuer's \
                 annotation {RESOLVERS}; if port 53 is blocked, annotate it with {ACME_SELF_CHECK}=false"
            )
            .into());
        }

        Ok(servers)
    }

    /// The closest zone, and the host names of its servers.
    async fn zone_of(&self, name: &Name) -> Result<(Name, Vec<Name>), Failure> {
        for candidate in ancestors(name) {
            let mut hosts = Vec::new();
            for data in self.lookup(&candidate, RecordType::NS).await? {
                if let RData::NS(host) = data {
                    hosts.push(host.0);
                }
            }

            if !hosts.is_empty() {
                hosts.truncate(MAX_NAME_SERVERS);
                return Ok((candidate, hosts));
            }
        }

        Err(format!("{name} is in no zone: check the name, and the issuer's annotation {RESOLVERS}").into())
    }

    /// The first address of a host that responds for the zone.
    async fn reach(&self, host: Name, zone: &Name) -> Option<NameServer> {
        for record_type in [RecordType::A, RecordType::AAAA] {
            let records = self.lookup(&host, record_type).await.unwrap_or_default();
            let addresses: Vec<IpAddr> =
                records.iter().filter_map(RData::ip_addr).take(MAX_ADDRESSES).collect();

            for address in addresses {
                let address = SocketAddr::new(address, self.authority_port);
                if ask(address, &question(zone, RecordType::SOA)).await.is_ok() {
                    return Some(NameServer { host, address });
                }
            }
        }

        None
    }
}

pub struct NameServer {
    host: Name,
    address: SocketAddr,
}

impl NameServer {
    /// Fails with the reason unless the server has this TXT value.
    pub(super) async fn check_value(&self, name: &Name, value: &str) -> Result<(), Failure> {
        let server = format!("{} ({})", self.host, self.address.ip());
        let response = ask(self.address, &question(name, RecordType::TXT))
            .await
            .map_err(|error| format!("{server}: {error}"))?;

        for data in records_of(response, name) {
            match data {
                RData::TXT(text) if text.txt_data.concat() == value.as_bytes() => return Ok(()),
                RData::CNAME(target) => {
                    let advice = "set the solver's cnameStrategy to Follow";
                    return Err(format!("{name} is an alias of {}: {advice}", target.0).into());
                }
                _ => {}
            }
        }

        Err(format!(
            "{server} lacks the value of {name}. Check that it gets the zone's updates; with split DNS, name public \
             resolvers in the issuer's annotation {RESOLVERS}"
        )
        .into())
    }
}

async fn ask(server: SocketAddr, request: &Message) -> Result<Message, Failure> {
    let response = exchange(server, Protocol::Udp, request).await?.message;
    match response.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => Ok(response),
        code => Err(code.to_string().into()),
    }
}

fn records_of(response: Message, name: &Name) -> Vec<RData> {
    response.answers.into_iter().filter(|record| record.name == *name).map(|record| record.data).collect()
}
