//! The row of CertificateSigningRequests.

use super::{BASE, Kind};
use crate::names::NameForm;
use crate::tables::signing_request;
use crate::validate;

pub(super) const SIGNING_REQUEST: Kind = Kind {
    group: "certificates.k8s.io",
    kind: "CertificateSigningRequest",
    plural: "certificatesigningrequests",
    singular: "certificatesigningrequest",
    short_names: &["csr"],
    namespaced: false,
    subresources: &["approval", "status"],
    name_form: NameForm::PathSegment,
    type_name: "certificates.v1.CertificateSigningRequest",
    selectable_fields: &["spec.signerName"],
    columns: signing_request::COLUMNS,
    cells: signing_request::cells,
    validate: validate::signing_request::check,
    validate_update: validate::signing_request::check_update,
    ..BASE
};
