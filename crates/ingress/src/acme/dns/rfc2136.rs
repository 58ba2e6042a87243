//! Changes TXT records by dynamic updates (RFC 2136), which are signed with TSIG (RFC 8945).

use std::net::SocketAddr;

use api::certificates::solvers;
use api::typed::Rfc2136Solver;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, ResponseCode, update_message};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError};
use hickory_proto::rr::{Name, RData, Record, RecordSet, RecordType, TSigner};

use super::record::{ProviderZone, TTL_S, TxtRecord, absolute, ancestors, relative};
use super::transport::{Protocol, Response, exchange, question};
use crate::acme::http::Failure;
use crate::clock;

/// How far the clocks of this node and the name server may differ.
const MAX_CLOCK_SKEW_S: u16 = 300;
const MAX_ADDRESSES: usize = 3;

pub struct Rfc2136 {
    host: String,
    port: u16,
    protocol: Protocol,
    signer: Option<TSigner>,
}

impl Rfc2136 {
    /// `key` is in base64, as in the name server's configuration.
    pub fn new(solver: Rfc2136Solver<'_>, key: &str) -> Result<Rfc2136, Failure> {
        let (host, port) = solvers::nameserver(solver).ok_or("the solver's nameserver is invalid")?;
        let protocol = if solver.protocol() == "TCP" { Protocol::Tcp } else { Protocol::Udp };
        let signer = if solver.tsig_key_name().is_empty() { None } else { Some(signer(solver, key)?) };

        Ok(Rfc2136 { host, port, protocol, signer })
    }

    /// Asks the server itself, with the key: a resolver may see other zones, and a key may select a view.
    pub async fn zone_of(&self, name: &Name) -> Result<ProviderZone, Failure> {
        for candidate in ancestors(name) {
            let response = self.send(question(&candidate, RecordType::SOA)).await?;
            let is_apex =
                |record: &Record| record.name == candidate && record.record_type() == RecordType::SOA;

            match response.metadata.response_code {
                _ if response.answers.iter().any(is_apex) => {
                    return Ok(ProviderZone { id: relative(&candidate), name: Some(candidate) });
                }
                ResponseCode::NoError | ResponseCode::NXDomain => {}
                _ => break,
            }
        }

        let advice = "check the solver's nameserver, and that it allows queries from the nodes";
        Err(format!("the name server {} has no zone for {name}: {advice}", self.host).into())
    }

    pub async fn add(&self, record: &TxtRecord) -> Result<(), Failure> {
        let message = update_message::append(record_set(record)?, zone(record)?, false, false);
        self.update(message, record).await
    }

    pub async fn remove(&self, record: &TxtRecord) -> Result<(), Failure> {
        let message = update_message::delete_by_rdata(record_set(record)?, zone(record)?, false);
        self.update(message, record).await
    }

    async fn update(&self, message: Message, record: &TxtRecord) -> Result<(), Failure> {
        match self.send(message).await?.metadata.response_code {
            ResponseCode::NoError => Ok(()),
            code => Err(format!(
                "the name server {} rejected the update of {} ({code}): allow the solver's key to change TXT \
                 records in the zone {}",
                self.host, record.name, record.zone
            )
            .into()),
        }
    }

    async fn send(&self, mut request: Message) -> Result<Message, Failure> {
        let verifier = match &self.signer {
            Some(signer) => request.finalize(signer, clock::wall().as_second().unsigned_abs())?,
            None => None,
        };

        let host = &self.host;
        let Response { message, bytes } = self
            .exchange(&request)
            .await
            .map_err(|error| format!("cannot reach the name server {host} on port {}: {error}", self.port))?;

        if let Some(error) = message.signature.as_ref().and_then(|signature| signature.data.error) {
            let advice = match error {
                TsigError::BadTime => "synchronize its clock and those of the nodes",
                TsigError::BadKey => "check tsigKeyName and tsigAlgorithm",
                _ => "check the key in the Secret",
            };
            return Err(format!("the name server {host} rejected the signature: {advice}").into());
        }

        // A refusal need not be signed.
        if let Some(mut verifier) = verifier
            && message.metadata.response_code == ResponseCode::NoError
            && verifier.verify(&bytes).is_err()
        {
            return Err(format!(
                "the response of the name server {host} is not signed with the solver's key"
            )
            .into());
        }

        Ok(message)
    }

    async fn exchange(&self, request: &Message) -> Result<Response, Failure> {
        let addresses = tokio::net::lookup_host((self.host.as_str(), self.port)).await?;
        let addresses: Vec<SocketAddr> = addresses.take(MAX_ADDRESSES).collect();

        let mut failure: Failure = "it has no address".into();
        for address in addresses {
            match exchange(address, self.protocol, request).await {
                Ok(response) => return Ok(response),
                Err(error) => failure = error,
            }
        }

        Err(failure)
    }
}

fn signer(solver: Rfc2136Solver<'_>, key: &str) -> Result<TSigner, Failure> {
    let algorithm = match solvers::TsigAlgorithm::of(solver).ok_or("the solver's tsigAlgorithm is invalid")? {
        solvers::TsigAlgorithm::HmacSha256 => TsigAlgorithm::HmacSha256,
        solvers::TsigAlgorithm::HmacSha512 => TsigAlgorithm::HmacSha512,
    };

    let secret = solver.tsig_secret_secret_ref().name();
    let key = STANDARD.decode(key).map_err(|_| {
        format!("Secret {secret} must hold the TSIG key in base64, as the name server's configuration does")
    })?;

    Ok(TSigner::new(key, algorithm, absolute(solver.tsig_key_name())?, MAX_CLOCK_SKEW_S)?)
}

fn record_set(record: &TxtRecord) -> Result<RecordSet, Failure> {
    let data = RData::TXT(TXT::try_from(record.value.clone())?);
    Ok(Record::from_rdata(absolute(&record.name)?, TTL_S, data).into())
}

/// hickory panics on a record outside its zone.
fn zone(record: &TxtRecord) -> Result<Name, Failure> {
    let zone = absolute(&record.zone)?;
    if !zone.zone_of(&absolute(&record.name)?) {
        return Err(format!("{} is not in the zone {zone}", record.name).into());
    }

    Ok(zone)
}
