//! Reads and validates Kubernetes' `AuthenticationConfiguration`, without its CEL expressions.
//!
//! Unlike Kubernetes, it requires prefixes that keep a provider's users and groups apart from all others.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::tokens::claims::ISSUER;

const KIND: &str = "AuthenticationConfiguration";
const API_VERSIONS: [&str; 3] =
    ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];
const METADATA_PATH: &str = "/.well-known/openid-configuration";
const MAX_ISSUERS: usize = 8;
const MAX_BYTES: usize = 256 << 10;
const MAX_PREFIX_BYTES: usize = 128;
/// The cluster's own names: those of Kubernetes, of skein's groups, and of a node's Unix accounts.
const RESERVED_PREFIXES: [&str; 3] = ["system:", "skein:", "local:"];

/// Why a configuration is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigurationError {
    #[error("invalid {KIND}: {0}; the manual's page \"Signing in\" lists the supported fields")]
    Structure(String),
    #[error("invalid {KIND}: {field}: {problem}")]
    Field { field: String, problem: &'static str },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Configuration {
    api_version: String,
    kind: String,
    pub jwt: Vec<Authenticator>,
}

/// How the tokens of one issuer become users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Authenticator {
    pub issuer: Issuer,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub claim_validation_rules: Vec<RequiredClaim>,
    pub claim_mappings: ClaimMappings,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Issuer {
    pub url: String,
    #[serde(rename = "discoveryURL", default, skip_serializing_if = "String::is_empty")]
    discovery_url: String,
    /// PEM. Replaces the node's own authorities.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub certificate_authority: String,
    pub audiences: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    audience_match_policy: Option<AudienceMatchPolicy>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum AudienceMatchPolicy {
    MatchAny,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RequiredClaim {
    pub claim: String,
    #[serde(default)]
    pub required_value: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimMappings {
    pub username: PrefixedClaim,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<PrefixedClaim>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<PlainClaim>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PrefixedClaim {
    pub claim: String,
    #[serde(default)]
    pub prefix: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlainClaim {
    pub claim: String,
}

/// A field's path, and what is wrong with it.
type Problem = (&'static str, &'static str);

/// The path of a part that cannot be read, and why. serde's own errors have no path.
fn malformed_field(document: &Value) -> Option<String> {
    for (index, entry) in document["jwt"].as_array()?.iter().enumerate() {
        let issuer = &entry["issuer"];
        let mappings = &entry["claimMappings"];

        // A part comes before what contains it.
        let parts = [
            ("issuer.audiences", reading_error::<Vec<String>>(&issuer["audiences"])),
            ("issuer", reading_error::<Issuer>(issuer)),
            ("claimMappings.username", reading_error::<PrefixedClaim>(&mappings["username"])),
            ("claimMappings.groups", reading_error::<PrefixedClaim>(&mappings["groups"])),
            ("claimMappings.uid", reading_error::<PlainClaim>(&mappings["uid"])),
            ("claimMappings", reading_error::<ClaimMappings>(mappings)),
            ("claimValidationRules", reading_error::<Vec<RequiredClaim>>(&entry["claimValidationRules"])),
        ];
        for (field, error) in parts {
            if let Some(error) = error {
                return Some(format!("jwt[{index}].{field}: {error}"));
            }
        }
    }

    None
}

/// An absent part has none: what contains it may require it.
fn reading_error<T: DeserializeOwned>(part: &Value) -> Option<serde_json::Error> {
    Option::<T>::deserialize(part).err()
}

impl Default for Configuration {
    fn default() -> Configuration {
        Configuration { api_version: API_VERSIONS[0].into(), kind: KIND.into(), jwt: Vec::new() }
    }
}

impl Configuration {
    pub fn from_document(document: &Value) -> Result<Configuration, ConfigurationError> {
        if document["kind"] != KIND || API_VERSIONS.iter().all(|version| document["apiVersion"] != *version) {
            let problem = format!("expected kind {KIND} and apiVersion {}", API_VERSIONS[0]);
            return Err(ConfigurationError::Structure(problem));
        }

        if document.get("jwt").is_some_and(|providers| !providers.is_array()) {
            let problem =
                "must be a list of providers; to accept none, run 'skein cluster authentication off'";
            return Err(ConfigurationError::Field { field: "jwt".into(), problem });
        }

        let configuration = Configuration::deserialize(document).map_err(|error| {
            ConfigurationError::Structure(malformed_field(document).unwrap_or_else(|| error.to_string()))
        })?;
        if configuration.jwt.len() > MAX_ISSUERS || document.to_string().len() > MAX_BYTES {
            let problem = "may have at most 8 issuers and 256 KiB";
            return Err(ConfigurationError::Field { field: "jwt".into(), problem });
        }

        for (index, authenticator) in configuration.jwt.iter().enumerate() {
            authenticator.validate(&configuration.jwt[..index]).map_err(|(field, problem)| {
                ConfigurationError::Field { field: format!("jwt[{index}].{field}"), problem }
            })?;
        }

        Ok(configuration)
    }
}

impl Authenticator {
    fn validate(&self, earlier: &[Authenticator]) -> Result<(), Problem> {
        self.issuer.validate()?;
        if earlier.iter().any(|other| other.issuer.url == self.issuer.url) {
            return Err(("issuer.url", "is listed twice: merge the entries"));
        }

        if self.claim_validation_rules.iter().any(|rule| rule.claim.is_empty()) {
            return Err(("claimValidationRules", "each rule needs a claim"));
        }

        let ClaimMappings { username, groups, uid } = &self.claim_mappings;
        if uid.as_ref().is_some_and(|uid| uid.claim.is_empty()) {
            return Err(("claimMappings.uid", "needs a claim"));
        }

        let earlier_usernames = earlier.iter().map(|other| &other.claim_mappings.username);
        username.validate(earlier_usernames).map_err(|problem| ("claimMappings.username", problem))?;

        if let Some(groups) = groups {
            let earlier_groups = earlier.iter().filter_map(|other| other.claim_mappings.groups.as_ref());
            groups.validate(earlier_groups).map_err(|problem| ("claimMappings.groups", problem))?;
        }

        Ok(())
    }
}

impl PrefixedClaim {
    /// No local user has a colon in the name. With a colon in the prefix, no claim can complete a reserved one either.
    fn validate<'a>(&self, mut others: impl Iterator<Item = &'a PrefixedClaim>) -> Result<(), &'static str> {
        let PrefixedClaim { claim, prefix } = self;
        let overlaps = |other: &str| prefix.starts_with(other) || other.starts_with(prefix.as_str());

        if claim.is_empty() {
            Err("needs a claim")
        } else if !prefix.contains(':') {
            Err("needs a prefix with a colon, such as \"oidc:\", so that no claim can equal a local name")
        } else if prefix.len() > MAX_PREFIX_BYTES || !prefix.bytes().all(|byte| byte.is_ascii_graphic()) {
            Err("the prefix may have at most 128 ASCII characters, and no spaces")
        } else if RESERVED_PREFIXES.into_iter().any(overlaps) {
            Err("the prefixes \"system:\", \"skein:\" and \"local:\" are reserved: choose another")
        } else if others.any(|other| overlaps(&other.prefix)) {
            Err("the prefix overlaps with that of another issuer, which could then assert the same names")
        } else {
            Ok(())
        }
    }
}

impl Issuer {
    fn validate(&self) -> Result<(), Problem> {
        api::webhooks::Url::parse(&self.url).map_err(|problem| ("issuer.url", problem))?;
        if self.url == ISSUER {
            return Err(("issuer.url", "is the issuer of this cluster's service account tokens"));
        }

        if self.discovery_url.is_empty() && self.url.trim_end_matches('/').ends_with(METADATA_PATH) {
            return Err((
                "issuer.url",
                "must name the issuer itself: remove /.well-known/openid-configuration",
            ));
        }

        if !self.discovery_url.is_empty() {
            api::webhooks::Url::parse(&self.discovery_url)
                .map_err(|problem| ("issuer.discoveryURL", problem))?;
        }

        if !self.certificate_authority.is_empty() && !self.has_only_certificates() {
            return Err((
                "issuer.certificateAuthority",
                "must be the PEM text of certificates, and nothing else",
            ));
        }

        if self.audiences.is_empty() || self.audiences.iter().any(String::is_empty) {
            return Err(("issuer.audiences", "needs the client ID, and no empty entry"));
        }
        if self.audiences.len() > 1 && self.audience_match_policy.is_none() {
            return Err(("issuer.audienceMatchPolicy", "must be MatchAny if there are several audiences"));
        }

        Ok(())
    }

    /// The text is shown to others, so it must not include a private key.
    fn has_only_certificates(&self) -> bool {
        let sections = self.certificate_authority.matches("-----BEGIN").count();
        sections > 0 && sections == self.authorities().len()
    }

    pub fn authorities(&self) -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(self.certificate_authority.as_bytes()).flatten().collect()
    }

    /// Where the provider's metadata is (OpenID Connect Discovery 1.0, section 4).
    pub fn metadata_url(&self) -> String {
        if self.discovery_url.is_empty() {
            format!("{}{METADATA_PATH}", self.url.trim_end_matches('/'))
        } else {
            self.discovery_url.clone()
        }
    }

    /// Whether keys that were fetched for one are also those of the other.
    pub fn has_same_source(&self, other: &Issuer) -> bool {
        self.url == other.url
            && self.discovery_url == other.discovery_url
            && self.certificate_authority == other.certificate_authority
    }
}
