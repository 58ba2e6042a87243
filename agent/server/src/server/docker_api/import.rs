//! `docker import`: creates an image from an archive of a file system.

use std::fs::File;

use agent_cluster::clock;
use agent_pods::builds::commit;
use api::skein_v1::CommitRequest;
use hyper::Request;
use hyper::body::Incoming;
use serde_json::json;

use super::{Call, Failure, Outcome, images, invalid};
use crate::server::http;
use crate::server::skein_api::build::check_tag;
use crate::server::skein_api::{Upload, receive_upload};

pub(super) async fn run(call: &Call, request: Request<Incoming>) -> Outcome {
    if call.parameter("fromSrc") != Some("-") {
        return Err(Failure(
            501,
            "skein does not import from a URL: use 'curl URL | docker import -'".into(),
        ));
    }

    // A client that is still sending would not see an error.
    let upload = Upload(call.server.cluster.config.data.join("uploads").join(clock::uuid()));
    receive_upload(&upload.0, request).await?;

    images::check_platform(call)?;
    let settings = CommitRequest {
        tag: call.parameter("repo").map(|name| images::with_tag(call, name)),
        message: call.parameter("message").unwrap_or("Imported from -").into(),
        changes: call.query.all("changes").flat_map(str::lines).map(String::from).collect(),
        ..CommitRequest::default()
    };
    if let Some(tag) = &settings.tag {
        check_tag(tag)?;
    }

    let import = async { commit::import(&call.server.builder, File::open(&upload.0)?, settings).await };
    let id = import.await.map_err(|error| invalid(format!("cannot import the archive: {error}")))?;

    Ok(http::text(200, "application/json", format!("{}\r\n", json!({"status": id.to_string()})).into()))
}
