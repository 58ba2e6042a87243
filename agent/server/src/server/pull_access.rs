//! Answers admission's questions about the built-in registry with the rules of the registry itself.

use agent_objects::access::User;
use agent_objects::objects::guards::Repositories;
use futures_util::future::BoxFuture;
use hyper::header::{AUTHORIZATION, HeaderMap};
use images::registry::Credential;
use raft_store::View;

use super::passwords::{self, Passwords, Permission};

impl Repositories for Passwords {
    fn is_readable(&self, view: &View, user: &User, repository: &str) -> bool {
        let user = passwords::with_registry_role(view, user.clone());
        passwords::allows(view, Some(&user), repository, Permission::Read)
    }

    fn user<'a>(&'a self, view: &'a View, key: &'a Credential) -> BoxFuture<'a, Option<User>> {
        Box::pin(async move {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, key.basic_authorization().parse().ok()?)]);
            Passwords::authenticate(self, view, &headers).await.ok()?
        })
    }
}
