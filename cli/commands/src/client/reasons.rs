//! Finds the reason of an error response. This is the only place where the command line interprets a message.

use api::errors::{REASON_HEADER, Reason};
use api::skein_v1::{Endpoint, PATH_PREFIX};
use hyper::Request;
use hyper::http::response::Parts;

/// Whether a request is for a route of skein's own API that this build knows.
pub(super) fn is_for_endpoint<B>(request: &Request<B>) -> bool {
    let route = request.uri().path().strip_prefix(PATH_PREFIX);
    route.is_some_and(|route| Endpoint::parse(request.method(), route).is_some())
}

/// [`Reason::UnknownRoute`] means an older agent, so only the response of an endpoint gets it.
pub(super) fn of_response(head: &Parts, message: &str, is_endpoint: bool) -> Option<Reason> {
    let reason = match head.headers.get(REASON_HEADER) {
        Some(name) => Reason::from_name(name.to_str().ok()?)?,
        None => from_legacy_message(head.status.as_u16(), message)?,
    };

    match reason {
        Reason::UnknownRoute if !is_endpoint => (head.status == 403).then_some(Reason::MissingPermission),
        reason => Some(reason),
    }
}

/// Recognizes the messages of agents of earlier releases, which send no reason. Their wording can no longer change.
fn from_legacy_message(code: u16, message: &str) -> Option<Reason> {
    match (code, message) {
        // An unknown route requires every permission.
        (403, _) if message.contains(r#"cannot * resource "*""#) => Some(Reason::UnknownRoute),
        (403, _) if message.contains("PodSecurity") => Some(Reason::PodSecurity),
        (403, _) if message.contains("\" cannot ") => Some(Reason::MissingPermission),
        (404, "404 page not found" | "the server could not find the requested resource") => {
            Some(Reason::UnknownRoute)
        }
        (409, _) if message.starts_with("Apply failed") => Some(Reason::FieldManagerConflict),
        (503, _) if message.contains("removed") => Some(Reason::NodeRemoved),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use hyper::Response;

    use super::*;

    #[test]
    fn legacy_messages_have_reasons() {
        for (code, message, reason) in [
            (404, "404 page not found", Some(Reason::UnknownRoute)),
            (404, "the server could not find the requested resource", Some(Reason::UnknownRoute)),
            (
                403,
                r#"*.* is forbidden: User "ann" cannot * resource "*" in API group "*" at the cluster scope"#,
                Some(Reason::UnknownRoute),
            ),
            (404, r#"persistentvolumeclaims "data" not found"#, None),
            (
                403,
                r#"pods is forbidden: User "ann" cannot list resource "pods""#,
                Some(Reason::MissingPermission),
            ),
            (
                403,
                r#"pods "web" is forbidden: violates PodSecurity "restricted:latest""#,
                Some(Reason::PodSecurity),
            ),
            (409, "Apply failed with 1 conflict", Some(Reason::FieldManagerConflict)),
            (503, "not ready: this node has been removed from the cluster", Some(Reason::NodeRemoved)),
            (503, "not ready: this node cannot reach a quorum", None),
        ] {
            assert_eq!(from_legacy_message(code, message), reason, "{message}");
        }
    }

    #[test]
    fn the_header_overrides_the_message() {
        for (name, reason) in [("MissingPermission", Some(Reason::MissingPermission)), ("Newer", None)] {
            let response = Response::builder().status(403).header(REASON_HEADER, name).body(()).unwrap();
            assert_eq!(of_response(&response.into_parts().0, "violates PodSecurity", true), reason);
        }
    }

    #[test]
    fn only_a_missing_endpoint_means_an_older_agent() {
        let (head, ()) = Response::builder().status(404).body(()).unwrap().into_parts();

        for (path, reason) in [
            ("/skein/v1/problems/a%20b?logs=true", Some(Reason::UnknownRoute)),
            ("/skein/v1/misspelled", None),
            ("/apis/example.test/v1/widgets", None),
        ] {
            let is_endpoint = is_for_endpoint(&Request::get(path).body(()).unwrap());
            assert_eq!(of_response(&head, "404 page not found", is_endpoint), reason, "{path}");
        }
    }
}
