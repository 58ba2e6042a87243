//! Says who needs an object or an image: before a command deletes it, and for the list of what is kept.

use agent_cluster::store::{get_shared, list_shared};
use agent_disks::disks::holdings::Holdings;
use agent_disks::images;
use agent_objects::access::{Attributes, Caller};
use agent_objects::objects::users::{Graph, User, dependents};
use agent_objects::objects::{Freshness, Target};
use api::containers::names;
use api::errors::ApiError;
use api::needs::{NEEDED_KINDS, Strength};
use api::skein_v1::disk_usage::{DiskUsage, Kept};
use api::skein_v1::{NeededBy, describe_dependents};
use api::typed::{Image, PersistentVolumeClaim};
use api::{Kind, Object};

use crate::docker;
use crate::server::ApiServer;
use crate::server::http::{self, Reply};

pub async fn object(
    server: &ApiServer,
    caller: &Caller,
    namespace: &str,
    resource: &str,
    name: &str,
) -> Reply {
    let Some(kind) = NEEDED_KINDS.into_iter().find(|kind| kind.plural == resource) else {
        let known = NEEDED_KINDS.map(|kind| kind.plural).join(", ");
        return Err(ApiError::BadRequest(format!("nothing needs \"{resource}\": choose one of {known}")));
    };
    let namespace = if kind.namespaced { namespace } else { "" };

    let view = server.objects.view(Freshness::Linearizable).await?;
    let object = get_shared(&view, kind, namespace, name)
        .ok_or_else(|| Target { kind, namespace, name }.not_found())?;

    let graph = Graph::for_object(&view, kind, &object);
    let users = dependents(&view, &graph.users(kind, &object), |user| may_list(caller, user));
    http::reply(200, &NeededBy { users })
}

/// A name that the removal will refuse has no users.
pub async fn image(server: &ApiServer, caller: &Caller, name: &str) -> Reply {
    let view = server.objects.view(Freshness::Linearizable).await?;
    let records = images::resolve_argument(&view, name).unwrap_or_default();

    let users = docker::images::dependents(&view, &records, |user| may_list(caller, user));
    http::reply(200, &NeededBy { users })
}

pub async fn disk_usage(server: &ApiServer, caller: &Caller, namespace: &str) -> Reply {
    let view = server.objects.view(Freshness::Linearizable).await?;
    let holdings = Holdings::of(&view);

    let mut kept = Vec::new();
    let mut add = |title: String, bytes: Option<u64>, users: &[&User]| {
        let dependents = dependents(&view, users, |user| may_list(caller, user));
        if dependents.first().is_some_and(|strongest| strongest.strength < Strength::Running) {
            kept.push(Kept { title, bytes, users: describe_dependents(&dependents) });
        }
    };

    for record in holdings.records() {
        let name = docker_compat::image::familiar_name(Image::of(record).spec().reference());
        let bytes = images::blobs_of(record).unwrap_or_default().iter().map(|(_, size)| size).sum();
        add(format!("image {name}"), Some(bytes), &holdings.users(record));
    }

    let kind = PersistentVolumeClaim::KIND;
    if caller.may(&Attributes::kind("list", kind).named(namespace, "")) {
        let graph = Graph::of_namespace(&view, namespace);
        for claim in list_shared(&view, kind, Some(namespace)) {
            add(format!("volume {}", names::display_name(&claim.0)), None, &graph.users(kind, &claim));
        }
    }

    http::reply(200, &DiskUsage { shares: holdings.shares(|_| true), kept })
}

pub async fn prune_revisions(cx: docker::Context<'_>, keep: Option<&str>) -> Reply {
    let keep = keep.and_then(|text| text.parse().ok());
    let keep = keep
        .ok_or_else(|| ApiError::BadRequest("set the parameter \"keep\" to a number of revisions".into()))?;

    http::reply(200, &docker::revisions::prune(cx, keep).await?)
}

fn may_list(caller: &Caller, user: &Object) -> bool {
    let attributes = match Kind::of(user.api_version(), user.kind()) {
        Some(kind) => Attributes::kind("list", kind),
        // The plural of a custom kind is not at hand, so this takes a role for its whole group.
        None => Attributes::resource("list", user.api_version().split('/').next().unwrap_or_default(), "*"),
    };

    caller.may(&attributes.named(user.namespace(), ""))
}
