//! Finds aliases and authoritative servers through recursive resolvers. Challenge records are requested only from the
//! authoritative servers, because a resolver would cache their absence.
//!
//! With split DNS, the resolver hides the zone, its aliases and the addresses of its servers. So it only provides the
//! start: the servers of the closest zone that it shows, whose referrals lead to the right ones.

use std::net::{IpAddr, SocketAddr};

use api::certificates::solvers::{DNS_PORT, RESOLVERS};
use api::ingress::ACME_SELF_CHECK;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use super::delegation::{Delegation, Reply};
use super::record::ancestors;
use super::transport::{Protocol, exchange, question};
use crate::acme::http::Failure;

const MAX_ALIASES: usize = 8;
/// How many servers of the parent are tried. If port 53 is blocked, each takes until its timeout.
const MAX_PARENT_SERVERS: usize = 2;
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

    /// Without the records that were reached through an alias.
    async fn lookup(&self, name: &Name, record_type: RecordType) -> Result<Vec<RData>, Failure> {
        Ok(records_of(self.query(name, record_type).await?, name))
    }

    /// The response of the first server that answers.
    async fn query(&self, name: &Name, record_type: RecordType) -> Result<Message, Failure> {
        let mut request = question(name, record_type);
        request.metadata.recursion_desired = true;

        let mut problem = "this node has no name server".to_owned();
        for server in &self.servers {
            match ask(*server, &request).await {
                Ok(response) => return Ok(response),
                Err(error) => problem = format!("{server}: {error}"),
            }
        }

        Err(format!(
            "cannot look up {name} ({problem}): name other resolvers in the issuer's annotation {RESOLVERS}"
        )
        .into())
    }

    /// The end of the chain of CNAME records that starts at a name.
    pub(super) async fn canonical_name(&self, start: &Name, asks_authority: bool) -> Result<Name, Failure> {
        let mut name = start.clone();
        for _ in 0..=MAX_ALIASES {
            let mut records = self.lookup(&name, RecordType::CNAME).await?;
            if records.is_empty() && asks_authority {
                records = self.hidden_alias(&name).await.unwrap_or_default();
            }

            match records.into_iter().next() {
                Some(RData::CNAME(target)) => name = target.0,
                _ => return Ok(name),
            }
        }

        Err(format!("{start} leads through more than {MAX_ALIASES} CNAME records: check them for a loop")
            .into())
    }

    async fn hidden_alias(&self, name: &Name) -> Option<Vec<RData>> {
        let address = self.authority(name).await.ok()?.servers.first()?.address;
        let response = ask(address, &question(name, RecordType::CNAME)).await.ok()?;
        Some(records_of(response, name))
    }

    pub(super) async fn authority(&self, name: &Name) -> Result<Authority, Failure> {
        let closest = self.closest_zone(name).await?;
        let parent_name = closest.zone.base_name();
        let failure = match self.descend(closest, name).await {
            Ok(authority) => return Ok(authority),
            Err(failure) => failure,
        };

        // The resolver may have replaced the servers' addresses, which the parent's referral has too.
        let Ok(mut parent) = self.closest_zone(&parent_name).await else { return Err(failure) };
        parent.hosts.truncate(MAX_PARENT_SERVERS);
        self.descend(parent, name).await.or(Err(failure))
    }

    async fn closest_zone(&self, name: &Name) -> Result<Delegation, Failure> {
        for candidate in ancestors(name) {
            let response = self.query(&candidate, RecordType::NS).await?;
            if let Some(delegation) = Delegation::of(&candidate, &response) {
                return Ok(delegation);
            }
        }

        Err(format!("{name} is in no zone: check the name, and the issuer's annotation {RESOLVERS}").into())
    }

    /// Follows referrals until servers answer for the name with authority.
    async fn descend(&self, mut delegation: Delegation, name: &Name) -> Result<Authority, Failure> {
        loop {
            match self.survey(&delegation, name).await {
                Survey::Delegated(closer) => delegation = *closer,
                Survey::Served(servers) => return Ok(Authority { zone: delegation.zone, servers }),
                Survey::WithoutAuthority => return Err(NoAuthority { zone: delegation.zone }.into()),
                Survey::Silent => break,
            }
        }

        Err(format!(
            "no name server of the zone {} responds. With split DNS, name public resolvers in the issuer's \
             annotation {RESOLVERS}; if port 53 is blocked, annotate it with {ACME_SELF_CHECK}=false",
            delegation.zone
        )
        .into())
    }

    async fn survey(&self, delegation: &Delegation, name: &Name) -> Survey {
        let mut servers = Vec::new();
        let mut without_servers = Survey::Silent;
        for host in &delegation.hosts {
            let Some((address, reply)) = self.reach(host, delegation, name).await else { continue };

            match reply {
                Reply::NotAuthoritative => without_servers = Survey::WithoutAuthority,
                Reply::Authoritative => servers.push(NameServer { host: host.clone(), address }),
                Reply::Referral(closer) => return Survey::Delegated(closer.into()),
                Reply::Subzone(zone) => {
                    if let Ok(response) = ask(address, &question(&zone, RecordType::NS)).await
                        && let Some(closer) = Delegation::of(&zone, &response)
                    {
                        return Survey::Delegated(closer.into());
                    }
                }
            }
        }

        if servers.is_empty() { without_servers } else { Survey::Served(servers) }
    }

    /// The first address of a host that has the zone, or else any that responds, and its reply about the name.
    async fn reach(&self, host: &Name, delegation: &Delegation, name: &Name) -> Option<(SocketAddr, Reply)> {
        let mut fallback = None;
        for record_type in [RecordType::A, RecordType::AAAA] {
            let mut addresses: Vec<IpAddr> = delegation.glue(host, record_type);
            if addresses.is_empty() {
                let records = self.lookup(host, record_type).await.unwrap_or_default();
                addresses.extend(records.iter().filter_map(RData::ip_addr));
            }

            for address in addresses.into_iter().take(MAX_ADDRESSES) {
                let address = SocketAddr::new(address, self.authority_port);
                let Ok(response) = ask(address, &question(name, RecordType::SOA)).await else { continue };

                match Reply::of(&response, &delegation.zone, name) {
                    Reply::NotAuthoritative => fallback = Some((address, Reply::NotAuthoritative)),
                    reply => return Some((address, reply)),
                }
            }
        }

        fallback
    }
}

/// What the servers of one zone say about a name.
enum Survey {
    Delegated(Box<Delegation>),
    Served(Vec<NameServer>),
    WithoutAuthority,
    Silent,
}

/// Something responds at the addresses of a zone's servers, but its answers say nothing about what the CA will find.
#[derive(Debug, thiserror::Error)]
#[error("no name server of the zone {zone} responds with authority, as when a router redirects port 53")]
pub struct NoAuthority {
    zone: Name,
}

/// The zone in which the CA will look for a name.
pub(super) struct Authority {
    pub zone: Name,
    /// Those that respond to this node. Never empty.
    pub servers: Vec<NameServer>,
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
