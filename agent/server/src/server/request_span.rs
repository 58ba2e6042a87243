//! The tracing span of an HTTP request, at debug level. It has no query, header or body, which may hold secrets.

use agent_cluster::clock;
use hyper::Request;
use tracing::{Instrument, Span, debug, debug_span, field};

use super::User;
use super::http::HttpResponse;

pub fn new<B>(request: &Request<B>) -> Span {
    debug_span!("request", method = %request.method(), path = logged_path(request.uri().path()), user = field::Empty)
}

/// As in the audit log, the part of a path that belongs to a proxied server is left out.
fn logged_path(path: &str) -> &str {
    path.find("/proxy/").map_or(path, |at| &path[..at + "/proxy".len()])
}

/// Adds the user to the current request's span, once it is authenticated.
pub fn record_user(user: &User) {
    Span::current().record("user", user.name.as_str());
}

/// Runs a handler in its span, and logs its status. The body of a stream is sent after that.
pub async fn run(span: Span, handler: impl Future<Output = HttpResponse>) -> HttpResponse {
    let start_time = clock::monotonic();
    let response = handler.instrument(span.clone()).await;

    let duration = clock::monotonic() - start_time;
    span.in_scope(|| debug!(status = response.status().as_u16(), ?duration, "responded"));
    response
}
