//! Password authentication, and authorization for the registry's repositories.
//!
//! A repository belongs to the user whose name is its prefix, who can grant others read or write access.
//! Registry administrators have full access, but only here: the API accepts no passwords, which are stored only as
//! argon2id hashes.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use agent_cluster::clock;
use agent_cluster::store::read_object;
use agent_objects::access::password_hashes::{hash, verify};
use api::{Object, keys, typed};
use base64::Engine;
use hyper::header::{AUTHORIZATION, HeaderMap};
use parking_lot::Mutex;
use raft_store::View;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;

use super::User;

/// Concurrent checks: each takes about 20 MB and tens of milliseconds.
const MAX_CONCURRENT_CHECKS: usize = 2;
/// How long a verified password is cached.
const CACHE_TTL_MS: u64 = 300_000;
pub const MAX_PASSWORD_BYTES: usize = 1024;
/// Stored instead of a hash. No password matches it.
pub const NO_PASSWORD: &str = "!";
/// The group that `spec.administrator` adds, on the registry's port only.
const REGISTRY_ADMINISTRATORS: &str = "skein:registry-administrators";

/// Checked for an unknown user, so that the response takes equally long.
static DUMMY_HASH: LazyLock<String> = LazyLock::new(|| hash("").unwrap_or_default());

/// Recently verified passwords.
pub struct Passwords {
    check_slots: Semaphore,
    /// When each entry expires, by a hash of name, password and stored hash. A changed password thus has no entry.
    cache: Mutex<BTreeMap<[u8; 32], u64>>,
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords { check_slots: Semaphore::new(MAX_CONCURRENT_CHECKS), cache: Mutex::default() }
    }
}

pub fn has_password(user: &Object) -> bool {
    !matches!(password_hash(user), "" | NO_PASSWORD)
}

fn password_hash(user: &Object) -> &str {
    user.text("/spec/passwordHash")
}

/// The name and password of a request. An empty name, which some clients send, counts as none.
fn basic_credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let text = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, rest) = text.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    let decoded = base64::engine::general_purpose::STANDARD.decode(rest.trim()).ok()?;
    let text = String::from_utf8(decoded).ok()?;
    let (name, password) = text.split_once(':')?;

    (!name.is_empty()).then(|| (name.into(), password.into()))
}

/// The user that a failed login names, for the audit log. An unknown name may be a mistyped password.
pub fn claimed_user(view: &View, headers: &HeaderMap) -> Option<User> {
    let (name, _) = basic_credentials(headers)?;
    Some(User::remote(find_user(view, &name)?.name(), false))
}

/// The user name or password is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadCredentials;

impl Passwords {
    /// Authenticates a request by name and password. `None` if it has neither.
    pub async fn authenticate(
        &self,
        view: &View,
        headers: &HeaderMap,
    ) -> Result<Option<User>, BadCredentials> {
        let Some((name, password)) = basic_credentials(headers) else { return Ok(None) };
        let user_record = find_user(view, &name);
        let hash = user_record.as_ref().map_or("", password_hash).to_string();
        let key: [u8; 32] = Sha256::digest(format!("{name}\0{password}\0{hash}")).into();
        if !self.is_cached(&key) {
            let _slot = self.check_slots.acquire().await;
            if password.len() > MAX_PASSWORD_BYTES {
                return Err(BadCredentials);
            }

            let check = clock::blocking(move || {
                let has_password = !matches!(hash.as_str(), "" | NO_PASSWORD);
                verify(&password, if has_password { &hash } else { &DUMMY_HASH }) && has_password
            });
            if !check.await.unwrap_or(false) {
                return Err(BadCredentials);
            }

            let mut cache = self.cache.lock();
            cache.retain(|_, expires_ms| *expires_ms > clock::millis());
            cache.insert(key, clock::millis() + CACHE_TTL_MS);
        }

        Ok(Some(with_role(User::remote(&name, false), user_record)))
    }

    fn is_cached(&self, key: &[u8; 32]) -> bool {
        let cache = self.cache.lock();
        cache.get(key).is_some_and(|expires_ms| *expires_ms > clock::millis())
    }
}

fn find_user(view: &View, name: &str) -> Option<Object> {
    let kind = typed::User::KIND;
    read_object(view.get(keys::object(kind, "", name).as_bytes())?)
}

fn with_role(user: User, user_record: Option<Object>) -> User {
    if user_record.is_some_and(|user_record| typed::User::of(&user_record).spec().administrator()) {
        user.with_group(REGISTRY_ADMINISTRATORS)
    } else {
        user
    }
}

/// The user of a client certificate, with the rights that their password would give them.
pub fn with_registry_role(view: &View, user: User) -> User {
    let user_record = find_user(view, &user.name);
    with_role(user, user_record)
}

/// Whether a user has full access to the registry.
pub fn is_registry_admin(user: &User) -> bool {
    user.is_admin() || user.is_in(REGISTRY_ADMINISTRATORS)
}

/// An operation on a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    Read,
    Write,
}

/// The name of a repository's record: a path cannot be one.
pub fn record_name(repository: &str) -> String {
    repository.replace('/', ":")
}

/// Whether it belongs to this user: `jane/app` is jane's.
pub fn owns_repository(user: &User, repository: &str) -> bool {
    is_registry_admin(user) || repository.split_once('/').is_some_and(|(owner, _)| owner == user.name)
}

/// `record` holds the owner's sharing settings.
fn is_allowed(
    user: Option<&User>,
    repository: &str,
    record: Option<&Object>,
    permission: Permission,
) -> bool {
    let is_listed = |list: &str| {
        let names = record.map(|record| record.list(list)).unwrap_or_default();
        user.is_some_and(|user| names.iter().any(|name| name == user.name.as_str()))
    };
    let is_public = record.is_some_and(|record| record.0["spec"]["public"] == true);

    user.is_some_and(|user| owns_repository(user, repository))
        || is_listed("/spec/writers")
        || (permission == Permission::Read && (is_public || is_listed("/spec/readers")))
}

/// Whether a user, or an anonymous client, has this permission.
pub fn allows(view: &View, user: Option<&User>, repository: &str, permission: Permission) -> bool {
    let kind = typed::Repository::KIND;
    let entry = view.get(keys::object(kind, "", &record_name(repository)).as_bytes());
    is_allowed(user, repository, entry.and_then(read_object).as_ref(), permission)
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_hash_matches_only_its_password_and_does_not_reveal_it() {
        let stored_hash = hash("open sesame").unwrap();
        assert!(stored_hash.starts_with("$argon2id$") && !stored_hash.contains("sesame"));
        assert!(verify("open sesame", &stored_hash) && !verify("open", &stored_hash) && !verify("", ""));
    }

    #[tokio::test]
    async fn password_grants_no_cluster_admin_and_must_be_set() {
        let log_in = async |hash: &str, password: &str| {
            let user = json!({"kind": "User", "spec": {"passwordHash": hash, "administrator": true}});
            let view = agent_cluster::testing::view(&[(
                keys::object(typed::User::KIND, "", "a"),
                user.to_string().into(),
            )]);
            let basic = base64::engine::general_purpose::STANDARD.encode(format!("a:{password}"));
            let headers = HeaderMap::from_iter([(AUTHORIZATION, format!("Basic {basic}").parse().unwrap())]);
            Passwords::default().authenticate(&view, &headers).await
        };

        let user = log_in(&hash("secret").unwrap(), "secret").await.unwrap().unwrap();
        assert!(owns_repository(&user, "nginx") && !user.is_admin());
        assert_eq!(
            (log_in("", "").await, log_in(NO_PASSWORD, "").await),
            (Err(BadCredentials), Err(BadCredentials))
        );
    }

    #[test]
    fn credentials_without_a_name_are_anonymous() {
        let header = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(AUTHORIZATION, HeaderValue::from_str(text).unwrap());
            basic_credentials(&headers)
        };
        assert_eq!(header("Basic Og=="), None);
        assert_eq!(header("basic amFuZTphOmI="), Some(("jane".into(), "a:b".into())));
        assert_eq!(header("Bearer x"), None);
    }

    #[test]
    fn repository_access_follows_owner_and_sharing() {
        let user = |name: &str| User::remote(name, false);
        let record = Object(json!({"spec": {"readers": ["bob"], "writers": ["eve"]}}));
        let can =
            |name: &str, permission| is_allowed(Some(&user(name)), "jane/app", Some(&record), permission);
        assert!(
            can("jane", Permission::Write) && can("eve", Permission::Write) && can("eve", Permission::Read)
        );
        assert!(
            can("bob", Permission::Read)
                && !can("bob", Permission::Write)
                && !can("mallory", Permission::Read)
        );

        let public = Object(json!({"spec": {"public": true}}));
        assert!(is_allowed(None, "jane/app", Some(&public), Permission::Read));
        assert!(
            !is_allowed(None, "jane/app", Some(&public), Permission::Write)
                && !is_allowed(None, "jane/app", None, Permission::Read)
        );
        assert!(
            !is_allowed(Some(&user("jane")), "jane", None, Permission::Write),
            "a name without a prefix has no owner"
        );
        assert!(is_allowed(Some(&User::root()), "nginx", None, Permission::Write));
    }
}
