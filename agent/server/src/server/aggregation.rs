//! Forwards the API groups of APIServices to their servers (docs/reference/aggregated-apis.md).
//!
//! A request is authorized here first. The server learns the user from headers, which it trusts because the
//! connection has this node's certificate. That certificate is no credential for the cluster's own API.

pub mod discovery;
pub mod keeper;

use std::sync::Arc;

use agent_cluster::identity::credential::Credential;
use agent_cluster::store::shared_object;
use agent_objects::access::User;
use agent_objects::objects::Objects;
use agent_objects::webhooks::{Destination, Peer, Trust};
use api::errors::ApiError;
use api::typed::APIService;
use api::{Object, keys};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HOST, HeaderName, HeaderValue, UPGRADE};
use hyper::{HeaderMap, Request, Version};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use raft_store::View;

use super::http::{self, Reply};
use super::path::unescape;
use super::relay::relay;

const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// All but lower-case letters, digits, `.` and `-`. Header names ignore case, so capitals must be escaped to survive.
const ESCAPED_IN_HEADER_NAME: &AsciiSet = &{
    let mut set = NON_ALPHANUMERIC.remove(b'.').remove(b'-');
    let mut letter = b'A';
    while letter <= b'Z' {
        set = set.add(letter);
        letter += 1;
    }
    set
};

/// A path below `/apis/GROUP/VERSION` that an APIService serves. Absent parts are empty.
#[derive(Debug, Default, PartialEq)]
pub struct AggregatedPath {
    pub group: String,
    pub version: String,
    pub namespace: String,
    pub resource: String,
    pub name: String,
    pub subresource: String,
    /// The path has the deprecated prefix `watch/`.
    pub is_watch: bool,
}

impl AggregatedPath {
    /// `None` also for a path that the server might read differently.
    fn parse(path: &str) -> Option<AggregatedPath> {
        let parts: Vec<String> = path.strip_prefix("/apis/")?.split('/').map(unescape).collect();
        if parts.iter().any(|part| matches!(part.as_str(), "" | "." | "..") || part.contains('/')) {
            return None;
        }

        let [group, version, rest @ ..] = parts.as_slice() else { return None };
        let is_watch = rest.len() > 1 && rest[0] == "watch";
        let (namespace, rest) = match &rest[usize::from(is_watch)..] {
            [first, namespace, rest @ ..] if first == "namespaces" && !rest.is_empty() => {
                (namespace.clone(), rest)
            }
            rest => (String::new(), rest),
        };

        let [resource, name, subresource] =
            [0, 1, 2].map(|index| rest.get(index).cloned().unwrap_or_default());
        Some(AggregatedPath {
            group: group.clone(),
            version: version.clone(),
            namespace,
            resource,
            name,
            subresource,
            is_watch,
        })
    }
}

/// The route of a path that is forwarded.
pub fn route(objects: &Objects, path: &str) -> Option<AggregatedPath> {
    let view = objects.store.view();
    // Most clusters have no APIService, and then no path needs parsing.
    view.prefix(keys::prefix(APIService::KIND, None).as_bytes(), None).next()?;
    AggregatedPath::parse(path).filter(|remote| find_service(objects, &view, remote).is_some())
}

fn find_service(objects: &Objects, view: &View, remote: &AggregatedPath) -> Option<Arc<Object>> {
    let key = keys::object(APIService::KIND, "", &format!("{}.{}", remote.version, remote.group));
    let has_group = |service: &Arc<Object>| APIService::of(service).spec().group() == remote.group;
    shared_object(view.get(key.as_bytes())?)
        .filter(has_group)
        .filter(|service| is_forwarded(objects, view, service))
}

/// An APIService never replaces built-in or custom kinds, such as those of `metrics.k8s.io`.
fn is_forwarded(objects: &Objects, view: &View, service: &Object) -> bool {
    let spec = APIService::of(service).spec();
    let has_same_version = |kind: &api::Kind| (kind.group, kind.version) == (spec.group(), spec.version());
    spec.service().exists()
        && !api::kinds::builtin().any(has_same_version)
        && !objects
            .catalog
            .definitions(view)
            .iter()
            .any(|definition| definition.kinds.iter().copied().any(has_same_version))
}

fn peer(service: &Object, credential: &Credential) -> Peer {
    let spec = APIService::of(service).spec();
    Peer {
        destination: Destination::service(
            spec.service().namespace(),
            spec.service().name(),
            spec.service().port(),
        ),
        trust: if spec.insecure_skip_tlsverify() { Trust::Any } else { Trust::of(spec.ca_bundle()) },
        credential: Some(credential.clone()),
    }
}

pub async fn handle(
    objects: &Objects,
    credential: &Credential,
    user: &User,
    remote: &AggregatedPath,
    mut request: Request<Incoming>,
) -> Reply {
    let view = objects.store.view();
    let Some(service) = find_service(objects, &view, remote) else {
        return http::refuse(request, ApiError::NoSuchPath).await;
    };

    let peer = peer(&service, credential);
    let unavailable = |why: &dyn std::fmt::Display| {
        ApiError::Unavailable(format!("the server of APIService {} is unavailable: {why}", service.name()))
    };
    let connect_result = tokio::time::timeout(CONNECT_TIMEOUT, peer.connect(&view)).await;
    let stream = match connect_result.unwrap_or_else(|elapsed| Err(elapsed.to_string())) {
        Ok(stream) => stream,
        Err(why) => return http::refuse(request, unavailable(&why)).await,
    };

    // Over HTTP/2, the URI has a scheme and an authority.
    *request.uri_mut() = request.uri().path_and_query().cloned().map(Into::into).unwrap_or_default();
    *request.version_mut() = Version::HTTP_11;
    set_user(request.headers_mut(), user)?;
    let host = HeaderValue::try_from(peer.destination.authority()).map_err(|error| unavailable(&error))?;
    request.headers_mut().insert(HOST, host);

    let response = relay(stream, request).await.map_err(|error| unavailable(&error))?;
    Ok(response.map(|body| body.map_err(std::io::Error::other).boxed()))
}

/// Replaces the client's credentials, and any identity that it claims, with the authenticated user.
fn set_user(headers: &mut HeaderMap, user: &User) -> Result<(), ApiError> {
    let is_private = |name: &&HeaderName| {
        let name = name.as_str().replace('_', "-");
        ["x-remote-", "impersonate-", "proxy-"].iter().any(|prefix| name.starts_with(prefix))
            || matches!(name.as_str(), "authorization" | "connection" | "keep-alive" | "te")
    };

    for name in headers.keys().filter(is_private).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }

    if headers.contains_key(UPGRADE) {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }

    let uid = Some(&user.uid).filter(|uid| !uid.is_empty());
    let mut fields = vec![("user".to_string(), &user.name)];
    fields.extend(uid.map(|uid| ("uid".into(), uid)));
    fields.extend(user.groups.iter().map(|group| ("group".into(), group)));

    for (key, values) in &user.extra {
        let name = format!("extra-{}", utf8_percent_encode(key, ESCAPED_IN_HEADER_NAME)).to_ascii_lowercase();
        fields.extend(values.iter().map(|value| (name.clone(), value)));
    }

    for (name, value) in fields {
        // HTTP drops the spaces around a value, which would turn one name into another.
        let header_value = HeaderValue::from_bytes(value.as_bytes()).ok().filter(|_| value.trim() == value);
        let Some((name, header_value)) =
            HeaderName::try_from(format!("x-remote-{name}")).ok().zip(header_value)
        else {
            return Err(ApiError::Forbidden(format!(
                "the user's {name} {value:?} cannot be sent in an HTTP header"
            )));
        };

        headers.append(name, header_value);
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_paths_are_not_forwarded() {
        let parts = |path| {
            AggregatedPath::parse(path).map(|parsed_path| {
                [parsed_path.namespace, parsed_path.resource, parsed_path.name, parsed_path.subresource]
                    .join(",")
            })
        };
        assert_eq!(parts("/apis/a.test/v1").unwrap(), ",,,");
        assert_eq!(parts("/apis/a.test/v1/namespaces/n/things/t/status").unwrap(), "n,things,t,status");
        assert_eq!(parts("/apis/a.test/v1/watch/things").unwrap(), ",things,,");

        for path in
            ["/apis/a.test/v1/namespaces/n/../m/things", "/apis/a.test/v1//things", "/apis/a.test/v1/a%2Fb"]
        {
            assert_eq!(parts(path), None, "{path}");
        }
    }

    #[test]
    fn a_name_that_a_header_would_change_is_refused() {
        let user = User::remote("ann", false).with_group(" system:masters");
        assert!(set_user(&mut HeaderMap::new(), &user).is_err());
    }
}
