//! Carries over what the clients of a CA rely on, and what its spec cannot express, when it is issued again with its key.

use api::Object;
use api::typed::CertificateSpec;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType, DnValue, IsCa,
    KeyIdMethod,
};
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::x509::X509Name;

use super::{Failure, has_common_name, is_spec_unchanged};

const NAME_CONSTRAINTS_OID: [u64; 4] = [2, 5, 29, 30];

pub(super) fn apply(
    params: &mut CertificateParams,
    spec: CertificateSpec<'_>,
    secret: &Object,
    old: &X509Certificate<'_>,
) -> Result<(), Failure> {
    if !(spec.is_ca() && old.is_ca()) {
        return Ok(());
    }

    if is_spec_unchanged(spec, secret) && has_common_name(spec, old) {
        params.distinguished_name = copy_of(old.subject())?;
    }

    for extension in old.iter_extensions() {
        match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(identifier) => {
                params.key_identifier_method = KeyIdMethod::PreSpecified(identifier.0.to_vec());
            }
            ParsedExtension::BasicConstraints(constraints) => {
                if let Some(length) = constraints.path_len_constraint {
                    let length = u8::try_from(length).unwrap_or(u8::MAX);
                    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(length));
                }
            }
            ParsedExtension::NameConstraints(_) => {
                let mut copy =
                    CustomExtension::from_oid_content(&NAME_CONSTRAINTS_OID, extension.value.to_vec());
                copy.set_criticality(extension.critical);
                params.custom_extensions.push(copy);
            }
            _ => {}
        }
    }

    Ok(())
}

/// Some clients compare names byte by byte, so the types of the strings stay too.
fn copy_of(name: &X509Name<'_>) -> Result<DistinguishedName, Failure> {
    const UNSUPPORTED: &str = "skein cannot renew a CA with this subject: install cert-manager";

    let mut copy = DistinguishedName::new();
    for attribute in name.iter_attributes() {
        let oid: Vec<u64> = attribute.attr_type().iter().ok_or(UNSUPPORTED)?.collect();
        let kind = DnType::from_oid(&oid);
        if copy.get(&kind).is_some() {
            return Err(UNSUPPORTED.into());
        }

        let text = attribute.as_str().map_err(|_| UNSUPPORTED)?;
        let value = match attribute.attr_value().tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into()?),
            _ => DnValue::Utf8String(text.into()),
        };
        copy.push(kind, value);
    }

    Ok(copy)
}
