//! API handlers for users and repository sharing. The access rules are in
//! [`crate::server::passwords`].

use agent_cluster::clock;
use agent_cluster::store::{TransactionBuilder, decode_object};
use agent_objects::access::password_hashes::hash;
use agent_objects::objects::{Freshness, Objects, write_error};
use api::errors::ApiError;
use api::kinds::Kind;
use api::skein_v1::{NewPassword, NewUser, Sharing};
use api::typed::{self, Repository};
use api::{Object, duration, keys};
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;
use serde_json::{Value, json};

use super::read_json;
use crate::server::User;
use crate::server::http::{self, Reply};
use crate::server::passwords::{NO_PASSWORD, owns_repository, record_name};

fn new_object(kind: &Kind, name: &str, spec: &Value) -> Object {
    Object(json!({
        "apiVersion": kind.api_version(), "kind": kind.kind,
        "metadata": {"name": name, "uid": clock::uuid(), "creationTimestamp": duration::rfc3339(clock::agreed())},
        "spec": spec,
    }))
}

/// Creates a user.
pub async fn add(objects: &Objects, request: Request<Incoming>) -> Reply {
    let NewUser { name, password, administrator, no_password } = read_json(request).await?;
    let kind = typed::User::KIND;
    if let Some(why) = api::names::problem(kind.name_form, &name) {
        return Err(ApiError::BadRequest(format!("invalid user name {name:?}: {why}")));
    }

    if no_password && !password.is_empty() {
        return Err(ApiError::BadRequest("noPassword excludes a password: omit one".into()));
    }

    let hash = if no_password { NO_PASSWORD.into() } else { hash_password(password).await? };
    let spec = json!({"passwordHash": hash, "administrator": administrator});
    let key = keys::object(kind, "", &name);

    let view = objects.view(Freshness::Linearizable).await?;
    if view.get(key.as_bytes()).is_some() {
        let why = format!("user {name} already exists: change the password with 'skein user passwd {name}'");
        return Err(ApiError::BadRequest(why));
    }

    let plan =
        TransactionBuilder::new().expect_absent(&key).put(&key, new_object(kind, &name, &spec).to_vec());
    let plan = without_shares(&view, &name, plan)?;
    objects.store.transact(plan.build(), None).await.map_err(write_error)?;

    Ok(http::json(201, &json!({"name": name, "administrator": administrator})))
}

/// Revokes the access of an earlier user with this name, so that a new user does not inherit it.
fn without_shares(
    view: &View,
    name: &str,
    mut plan: TransactionBuilder,
) -> Result<TransactionBuilder, ApiError> {
    for entry in view.prefix(keys::prefix(Repository::KIND, None).as_bytes(), None) {
        let mut record = decode_object(entry)?.without_resource_version();
        let key = keys::object(Repository::KIND, "", record.name());

        let mut is_named = false;
        for field in ["readers", "writers"] {
            let old_names = record.list(&format!("/spec/{field}")).to_vec();
            let new_names: Vec<&Value> =
                old_names.iter().filter(|listed_name| *listed_name != name).collect();
            if new_names.len() < old_names.len() {
                is_named = true;
                record.set(&["spec", field], json!(new_names));
            }
        }

        if is_named {
            plan = plan.expect_unchanged(&key, Some(entry)).put(&key, record.to_vec());
        }
    }

    Ok(plan)
}

async fn hash_password(password: String) -> Result<String, ApiError> {
    if password.is_empty() || password.len() > crate::server::passwords::MAX_PASSWORD_BYTES {
        return Err(ApiError::BadRequest("a password must be 1 to 1024 bytes long".into()));
    }

    let hash_result = clock::blocking(move || hash(&password)).await;
    hash_result.map_err(|error| ApiError::Internal(error.to_string()))?.map_err(ApiError::Internal)
}

/// Changes a user's password.
pub async fn set_password(objects: &Objects, name: &str, request: Request<Incoming>) -> Reply {
    let NewPassword { password } = read_json(request).await?;
    let hash = hash_password(password).await?;
    let kind = typed::User::KIND;
    let key = keys::object(kind, "", name);

    let view = objects.view(Freshness::Linearizable).await?;
    let not_found = || ApiError::NotFound { resource: kind.resource(), name: name.into() };
    let entry = view.get(key.as_bytes()).ok_or_else(not_found)?;
    let mut user = decode_object(entry)?.without_resource_version();
    user.set(&["spec", "passwordHash"], json!(hash));

    let plan =
        TransactionBuilder::new().expect_revision(&key, entry.mod_revision().0).put(&key, user.to_vec());
    objects.store.transact(plan.build(), None).await.map_err(write_error)?;

    Ok(http::json(200, &json!({"name": name})))
}

/// Shares a repository. `owner` is set for a registry user, who may share only their own.
pub async fn share(
    objects: &Objects,
    owner: Option<&User>,
    repository: &str,
    request: Request<Incoming>,
) -> Reply {
    let sharing: Sharing = read_json(request).await?;
    if let Some(user) = owner.filter(|user| !owns_repository(user, repository)) {
        let why = format!("cannot share {repository}: {} owns only the repositories under {0}/", user.name);
        return Err(ApiError::Forbidden(why));
    }

    let name = format!("{}/{repository}", api::reference::OWN_REGISTRY);
    let reference = api::reference::Reference::parse(&name)
        .map_err(|why| ApiError::BadRequest(format!("invalid repository name {repository:?}: {why}")))?;
    if reference.path() != repository {
        let path = reference.path();
        let why = format!(
            "{repository:?} names a single image, but only whole repositories can be shared: use {path}"
        );
        return Err(ApiError::BadRequest(why));
    }

    let view = objects.view(Freshness::Linearizable).await?;
    let is_user = |name: &&String| view.get(keys::object(typed::User::KIND, "", name).as_bytes()).is_some();
    let named_users = sharing.readers.iter().chain(&sharing.writers);
    if let Some(unknown_user) = named_users.clone().find(|name| !is_user(name)) {
        return Err(ApiError::BadRequest(format!(
            "user {unknown_user:?} not found: list the users with 'skein user ls', or add one with 'skein user add'"
        )));
    }

    let kind = Repository::KIND;
    let key = keys::object(kind, "", &record_name(repository));
    let old_entry = view.get(key.as_bytes());

    let mut record = match old_entry {
        Some(entry) => decode_object(entry)?.without_resource_version(),
        None => new_object(kind, &record_name(repository), &json!({})),
    };
    // A user who is named in the request loses any earlier role.
    for (field, added_names) in [("readers", &sharing.readers), ("writers", &sharing.writers)] {
        let kept_names = record.list(&format!("/spec/{field}")).iter().filter_map(|name| name.as_str());
        let kept_names = kept_names
            .filter(|name| !named_users.clone().chain(&sharing.without).any(|named_user| named_user == name));
        let mut names: Vec<String> =
            kept_names.map(String::from).chain(added_names.iter().cloned()).collect();
        names.sort();
        names.dedup();
        record.set(&["spec", field], json!(names));
    }

    if let Some(public) = sharing.public {
        record.set(&["spec", "public"], json!(public));
    }

    let plan = TransactionBuilder::new().expect_unchanged(&key, old_entry).put(&key, record.to_vec());
    objects.store.transact(plan.build(), None).await.map_err(write_error)?;
    Ok(http::json(200, &record.0["spec"]))
}
