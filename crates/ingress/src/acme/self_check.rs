//! Requests a challenge URL as the CA would, before an order is placed.

use std::time::Duration;

use http_client::BufferedClient;
use hyper::Uri;
use hyper::header::LOCATION;

/// The path below which every node answers challenges.
pub const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
const MAX_REDIRECTS: usize = 10;
/// Long enough to tolerate one unresponsive name server.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum SelfCheckError {
    #[error("{name} does not resolve: create a DNS record for it with the Ingress's address")]
    Unresolved { name: String },
    #[error(
        "cannot reach {name}: {why}. Check that it resolves to the Ingress's address and that port 80 is open"
    )]
    Unreachable { name: String, why: String },
    #[error(
        "{name} returned status {status} without this cluster's challenge response: check that it resolves to the \
         Ingress's address, and that load balancers forward {CHALLENGE_PATH}"
    )]
    WrongResponse { name: String, status: u16 },
}

/// Checks that `name` answers `token` with `expected`. Like a CA, `http` must accept any certificate.
pub async fn self_check(
    http: &BufferedClient,
    name: &str,
    token: &str,
    expected: &[u8],
) -> Result<(), SelfCheckError> {
    let unreachable = |why: String| SelfCheckError::Unreachable { name: name.into(), why };
    let check = async {
        let mut url = format!("http://{name}{CHALLENGE_PATH}{token}");
        for _ in 0..=MAX_REDIRECTS {
            let response = http.get(&url).await.map_err(|error| match error.to_string() {
                why if why.starts_with("failed to lookup") && !why.contains("proxy") => {
                    SelfCheckError::Unresolved { name: name.into() }
                }
                why => unreachable(why),
            })?;

            let status = response.status();
            if status == 200 && response.body().trim_ascii_end() == expected {
                return Ok(());
            }

            let location = if status.is_redirection() { response.headers().get(LOCATION) } else { None };
            let next_url =
                location.and_then(|location| redirect_target(&url, location.to_str().ok()?, token));
            url = next_url.ok_or_else(|| SelfCheckError::WrongResponse {
                name: name.into(),
                status: status.as_u16(),
            })?;
        }

        Err(unreachable("too many redirects".into()))
    };

    tokio::time::timeout(TIMEOUT, check).await.unwrap_or_else(|_| Err(unreachable("timed out".into())))
}

/// Follows only redirects to the same challenge on a standard port, so that a foreign server cannot make this
/// node request arbitrary internal URLs.
fn redirect_target(from: &str, location: &str, token: &str) -> Option<String> {
    let from: Uri = from.parse().ok()?;
    let next_url = match location.as_bytes() {
        [b'/', b'/', ..] => format!("{}:{location}", from.scheme()?),
        [b'/', ..] => format!("{}://{}{location}", from.scheme()?, from.authority()?),
        _ => location.into(),
    };

    let url: Uri = next_url.parse().ok()?;
    let is_standard_port =
        matches!((url.scheme_str()?, url.port_u16()), ("http" | "https", None | Some(80 | 443)));

    (is_standard_port && url.path().strip_suffix(token) == Some(CHALLENGE_PATH)).then_some(next_url)
}
