//! TLS for the mesh. Nodes are authenticated by their public key on the member list.
//!
//! Certificate dates are ignored, so a cluster that was off for a month can still start. A joining node pins
//! the CA by its hash.

use std::sync::Arc;
use std::time::Duration;

use agent_cores::timing;
use portable::tls::provider;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use sha2::{Digest, Sha256};

use super::port::Half;
use super::unknown_nodes::UnknownNodes;
use super::{Class, MeshError};
use crate::clock;
use crate::identity::credential::Credential;
use crate::identity::pki;
use crate::identity::roster::Roster;

/// ALPN of the control connection, which includes the protocol version.
pub const CONTROL_ALPN: &[u8] = b"skein-control/1";
pub const BULK_ALPN: &[u8] = b"skein-bulk/1";
const RAFT_ALPN: &[u8] = b"skein-raft/1";
/// The member sends the cluster's network settings before it reads the join request.
pub const JOIN_ALPN: &[u8] = b"skein-join/3";
/// The join protocol before 0.2.0, whose nodes assume the default network settings.
pub const OLD_JOIN_ALPN: &[u8] = b"skein-join/2";
/// A starting agent asks the running agent with its own key whether its disk is a copy.
pub const ORIGINAL_ALPN: &[u8] = b"skein-original/1";

/// ALPN of the connection between replicas. After the first recovery it includes the cluster epoch, so
/// replicas of different epochs cannot exchange messages. The other connections work across epochs, because
/// they announce a new one.
pub fn raft_alpn(epoch: u64) -> Vec<u8> {
    match epoch {
        0 => RAFT_ALPN.to_vec(),
        epoch => [RAFT_ALPN, format!(" epoch {epoch:016x}").as_bytes()].concat(),
    }
}

/// The error of a handshake without a common protocol: the TLS alert `no_application_protocol` (RFC 7301, section 3.2).
pub fn no_such_protocol() -> quinn::TransportErrorCode {
    quinn::TransportErrorCode::crypto(120)
}

/// The error for a peer whose key is not on the member list.
pub const UNKNOWN_KEY_MESSAGE: &str = "this key does not belong to any node of the cluster";

fn tls_error(error: impl std::fmt::Display) -> MeshError {
    MeshError::Tls(error.to_string())
}

/// The server configuration. Accepts members by their key and, on the mesh half, joining nodes without one.
pub fn server_config(
    credential: &Credential,
    roster: Roster,
    unknown_nodes: Arc<UnknownNodes>,
    half: Half,
    epoch: u64,
) -> Result<quinn::ServerConfig, MeshError> {
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .with_client_cert_verifier(Arc::new(MemberVerifier {
            roster,
            unknown_nodes,
            members_only: half == Half::Raft,
        }))
        .with_cert_resolver(Arc::new(credential.clone()));

    config.alpn_protocols = match half {
        Half::Mesh => {
            [CONTROL_ALPN, BULK_ALPN, JOIN_ALPN, OLD_JOIN_ALPN, ORIGINAL_ALPN].map(<[u8]>::to_vec).into()
        }
        Half::Raft => vec![raft_alpn(epoch)],
    };

    let quic = QuicServerConfig::try_from(config).map_err(tls_error)?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(quic));

    let mut transport = transport();
    if half == Half::Mesh {
        transport.receive_window(UNAUTHENTICATED_WINDOW.into());
        transport.max_concurrent_bidi_streams(1u32.into());
        transport.max_concurrent_uni_streams(0u32.into());
    }

    server.transport_config(Arc::new(transport));
    Ok(server)
}

/// The client configuration for connections to members.
pub fn client_config(
    credential: &Credential,
    roster: Roster,
    unknown_nodes: Arc<UnknownNodes>,
    class: Class,
    epoch: u64,
) -> Result<quinn::ClientConfig, MeshError> {
    let protocol = match class {
        Class::Control => CONTROL_ALPN.to_vec(),
        Class::Bulk => BULK_ALPN.to_vec(),
        Class::Raft => raft_alpn(epoch),
    };

    member_client_config(credential, roster, unknown_nodes, protocol, class.half())
}

/// The client configuration for [`ORIGINAL_ALPN`].
pub fn original_client_config(
    credential: &Credential,
    roster: Roster,
    unknown_nodes: Arc<UnknownNodes>,
) -> Result<quinn::ClientConfig, MeshError> {
    member_client_config(credential, roster, unknown_nodes, ORIGINAL_ALPN.to_vec(), Half::Mesh)
}

fn member_client_config(
    credential: &Credential,
    roster: Roster,
    unknown_nodes: Arc<UnknownNodes>,
    protocol: Vec<u8>,
    half: Half,
) -> Result<quinn::ClientConfig, MeshError> {
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(MemberVerifier {
            roster,
            unknown_nodes,
            members_only: true,
        }))
        .with_client_cert_resolver(Arc::new(credential.clone()));

    config.alpn_protocols = vec![protocol];
    quic_client_config(config, half)
}

/// The client configuration of a joining node, which trusts only the CA with this hash.
pub fn joining_client_config(
    ca_hash: [u8; 32],
    protocols: &[&[u8]],
) -> Result<quinn::ClientConfig, MeshError> {
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PinnedAuthority { ca_hash }))
        .with_no_client_auth();

    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    quic_client_config(config, Half::Mesh)
}

fn quic_client_config(config: rustls::ClientConfig, half: Half) -> Result<quinn::ClientConfig, MeshError> {
    let quic = QuicClientConfig::try_from(config).map_err(tls_error)?;
    let mut client = quinn::ClientConfig::new(Arc::new(quic));
    client.transport_config(Arc::new(transport()));

    // Until the server has chosen an ID, this one selects the half.
    client.initial_dst_cid_provider(Arc::new(move || half.new_connection_id()));
    Ok(client)
}

/// The number of packets that a peer may receive without acknowledging them (draft-ietf-quic-ack-frequency).
/// By default it acknowledges every second packet, and each acknowledgement costs the sender of a batch as
/// much as a packet. A congestion window reduced by a loss must not be smaller than this, or each window
/// would end by waiting for a 25 ms timer. The initial window is eight packets of 1,452 bytes.
const MAX_UNACKNOWLEDGED_PACKETS: u32 = 4;

/// The bytes buffered for the single stream of an unauthenticated peer.
const UNAUTHENTICATED_WINDOW: u32 = 256 << 10;
/// The number of concurrent streams of each kind that a member may open.
const MAX_STREAMS: u32 = 1_024;

/// Lifts the limits for unauthenticated peers, once the peer has authenticated as a member.
pub fn lift_limits(connection: &quinn::Connection) {
    connection.set_receive_window(quinn::VarInt::MAX);
    connection.set_max_concurrent_bi_streams(MAX_STREAMS.into());
    connection.set_max_concurrent_uni_streams(MAX_STREAMS.into());
}

fn transport() -> quinn::TransportConfig {
    let mut transport = quinn::TransportConfig::default();
    transport.max_idle_timeout(timing::MESH_IDLE_TIMEOUT.try_into().ok());

    // A lost handshake packet is repeated after three times this, which must be within the dial timeout.
    transport.initial_rtt(timing::MESH_INITIAL_RTT);
    transport.keep_alive_interval(Some(timing::MESH_KEEP_ALIVE));
    transport.max_concurrent_bidi_streams(MAX_STREAMS.into());
    transport.datagram_receive_buffer_size(Some(1 << 20));

    let mut acknowledgements = quinn::AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(MAX_UNACKNOWLEDGED_PACKETS.into());

    // A gap is reported immediately, as it is without the extension.
    acknowledgements.reordering_threshold(1u32.into());
    transport.ack_frequency_config(Some(acknowledgements));

    transport
}

/// The name in a node certificate that one of these CAs has issued, at any time.
pub fn certified_node(ca_certificate: &str, certificate: &CertificateDer<'_>) -> Option<String> {
    let (subject, _) = pki::subject(certificate).ok()?;
    let name = subject.strip_prefix("system:node:")?;

    let roots = pki::root_store(ca_certificate).ok()?;
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build().ok()?;

    let (not_before, _) = pki::validity(certificate).ok()?;
    let issued = UnixTime::since_unix_epoch(Duration::from_secs(not_before.try_into().ok()?));
    let server_name = ServerName::try_from(pki::SERVER_NAME).ok()?;
    verifier.verify_server_cert(certificate, &[], &server_name, &[], issued).ok()?;

    Some(name.into())
}

/// Accepts certificates whose key is on the member list.
#[derive(Clone)]
struct MemberVerifier {
    roster: Roster,
    unknown_nodes: Arc<UnknownNodes>,
    /// Whether a client certificate is required.
    members_only: bool,
}

impl std::fmt::Debug for MemberVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MemberVerifier")
    }
}

impl MemberVerifier {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let hash = pki::key_hash(certificate)
            .map_err(|_| rustls::Error::InvalidCertificate(rustls::CertificateError::BadEncoding))?;
        match self.roster.by_key(&hash) {
            Some(_) => Ok(()),
            None => {
                self.unknown_nodes.record(certificate, clock::millis());
                Err(rustls::Error::General(UNKNOWN_KEY_MESSAGE.into()))
            }
        }
    }
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check(end_entity).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for MemberVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// A joining node has no certificate yet. Its ALPN protocol determines what it may do.
    fn client_auth_mandatory(&self) -> bool {
        self.members_only
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.check(end_entity).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}

/// Accepts a chain that ends in the CA with this hash.
#[derive(Debug)]
struct PinnedAuthority {
    ca_hash: [u8; 32],
}

impl ServerCertVerifier for PinnedAuthority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let wrong_cluster = || {
            rustls::Error::General(
                "the node at this address belongs to a different cluster than the token".into(),
            )
        };

        let authority = intermediates
            .iter()
            .find(|certificate| <[u8; 32]>::from(Sha256::digest(certificate)) == self.ca_hash)
            .ok_or_else(wrong_cluster)?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;

        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;

        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
