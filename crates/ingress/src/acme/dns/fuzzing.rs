//! The fuzz target for the responses of name servers during a DNS-01 challenge.

use hickory_proto::op::{Message, MessageType};
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::rdata::{CNAME, NS, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType, TSigner};

use super::delegation::Reply;
use super::record::{TTL_S, absolute, ancestors, relative};
use super::transport::question;
use crate::acme::http::Failure;

const NOW_S: u64 = 1_800_000_000;

fn signer(key: &[u8]) -> Result<TSigner, Failure> {
    Ok(TSigner::new(key.to_vec(), TsigAlgorithm::HmacSha256, absolute("key")?, 300)?)
}

pub fn seeds() -> Vec<Vec<u8>> {
    responses().unwrap_or_default()
}

/// One response, without a signature and with that of a key that the solver does not have.
fn responses() -> Result<Vec<Vec<u8>>, Failure> {
    let name = absolute("_acme-challenge.shop.example")?;
    let mut message = question(&name, RecordType::TXT);
    message.metadata.id = 1;
    message.metadata.message_type = MessageType::Response;

    let answers = [
        RData::TXT(TXT::try_from("value".to_owned())?),
        RData::CNAME(CNAME(absolute("alias.example")?)),
        RData::NS(NS(absolute("ns.example")?)),
    ];
    message.answers.extend(answers.map(|data| Record::from_rdata(name.clone(), TTL_S, data)));

    let unsigned = message.to_vec()?;
    message.finalize(&signer(b"another key")?, NOW_S)?;
    Ok(vec![unsigned, message.to_vec()?])
}

/// No input has a valid signature.
pub fn check(bytes: &[u8]) -> Result<bool, String> {
    let Ok(message) = Message::from_vec(bytes) else { return Ok(false) };

    let signer = signer(b"the solver's key").map_err(|error| error.to_string())?;
    if signer.verify_message_byte(bytes, None, true).is_ok() {
        return Err("a response passes as signed without the key".into());
    }

    for record in &message.answers {
        if let RData::CNAME(CNAME(name)) | RData::NS(NS(name)) = &record.data {
            check_zone_candidates(name)?;
        }
    }

    if let Some(query) = message.queries.first()
        && let Reply::Referral(delegation) = Reply::of(&message, &Name::root(), query.name())
        && !ancestors(query.name()).contains(&delegation.zone)
    {
        return Err(format!("the referral to {} leads away from {}", delegation.zone, query.name()));
    }

    Ok(true)
}

fn check_zone_candidates(name: &Name) -> Result<(), String> {
    // The name is stored as text and read again, which may fail but must not panic.
    let _ = absolute(&relative(name));

    match ancestors(name).into_iter().find(|zone| !zone.zone_of(name)) {
        Some(zone) => Err(format!("{name} is not in its candidate zone {zone}")),
        None => Ok(()),
    }
}
