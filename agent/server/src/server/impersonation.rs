//! Impersonation (`kubectl --as`): a request takes on another identity if its user may impersonate every part of it.

use agent_objects::access::{AUTHENTICATED, Attributes, User};
use api::errors::ApiError;
use hyper::header::HeaderMap;

use super::path::unescape;

const HEADER_PREFIX: &str = "impersonate-";
const AUTHENTICATION_GROUP: &str = "authentication.k8s.io";
const UNAUTHENTICATED: &str = "system:unauthenticated";

/// Removes the headers, so that no proxied server sees them, and returns the identity that they name.
pub fn take_from_headers(headers: &mut HeaderMap) -> Result<Option<User>, ApiError> {
    let names: Vec<_> =
        headers.keys().filter(|name| name.as_str().starts_with(HEADER_PREFIX)).cloned().collect();
    let mut user = User::default();
    for name in &names {
        let values =
            headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        let values: Vec<String> = values.collect();
        headers.remove(name);

        match (&name.as_str()[HEADER_PREFIX.len()..], values.as_slice()) {
            ("user", [name]) => user.name.clone_from(name),
            ("uid", [uid]) => user.uid.clone_from(uid),
            ("group", _) => user.groups = values,
            (suffix, _) => {
                let Some(key) = suffix.strip_prefix("extra-") else {
                    return Err(ApiError::BadRequest(format!("the header {name} is unknown or repeated")));
                };
                user.extra.insert(unescape(key), values);
            }
        }
    }

    if user == User::default() {
        return Ok(None);
    }
    if user.name.is_empty() {
        return Err(ApiError::BadRequest("impersonation needs a user name: add --as".into()));
    }

    Ok(Some(user))
}

/// The permissions needed to impersonate this identity.
pub fn permissions(user: &User) -> Vec<Attributes<'_>> {
    let impersonate =
        |group, resource, name| Attributes::resource("impersonate", group, resource).named("", name);
    let mut permissions = vec![match user.as_service_account() {
        Some((namespace, name)) => Attributes { namespace, ..impersonate("", "serviceaccounts", name) },
        None => impersonate("", "users", &user.name),
    }];
    permissions.extend(user.groups.iter().map(|group| impersonate("", "groups", group)));
    if !user.uid.is_empty() {
        permissions.push(impersonate(AUTHENTICATION_GROUP, "uids", &user.uid));
    }

    for (key, values) in &user.extra {
        for value in values {
            permissions.push(Attributes {
                subresource: key,
                ..impersonate(AUTHENTICATION_GROUP, "userextras", value)
            });
        }
    }

    permissions
}

/// Adds the groups that the identity would have if it had authenticated itself.
pub fn with_implied_groups(mut user: User) -> User {
    if user.groups.is_empty()
        && let Some((namespace, name)) = user.as_service_account()
    {
        user.groups = User::service_account(namespace, name).groups;
    }

    let is_anonymous = user.name == "system:anonymous" || user.is_in(UNAUTHENTICATED);
    user.with_group(if is_anonymous { UNAUTHENTICATED } else { AUTHENTICATED })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_from(headers: &[(&str, &str)]) -> Result<Option<User>, ApiError> {
        let pairs = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let mut headers: HeaderMap = pairs.collect();
        take_from_headers(&mut headers).inspect(|_| assert!(headers.is_empty()))
    }

    #[test]
    fn every_part_of_an_identity_needs_its_own_permission() {
        let headers = [
            ("impersonate-user", "system:serviceaccount:a:bot"),
            ("impersonate-group", "x"),
            ("impersonate-group", "system:masters"),
            ("impersonate-uid", "7"),
            ("impersonate-extra-a%2fb", "c"),
        ];

        let user = take_from(&headers).unwrap().unwrap();
        let required_permissions = permissions(&user).into_iter().map(|permission| {
            format!("{} {} {}", permission.full_resource(), permission.namespace, permission.name)
        });
        let expected =
            ["serviceaccounts a bot", "groups  x", "groups  system:masters", "uids  7", "userextras/a/b  c"];
        assert_eq!(required_permissions.collect::<Vec<_>>(), expected);

        let groups = with_implied_groups(take_from(&headers[..1]).unwrap().unwrap()).groups;
        assert_eq!(groups, ["system:serviceaccounts", "system:serviceaccounts:a", AUTHENTICATED]);
    }

    #[test]
    fn an_incomplete_identity_is_rejected() {
        assert_eq!(take_from(&[]), Ok(None));
        assert!(take_from(&[("impersonate-group", "system:masters")]).is_err());
        assert!(take_from(&[("impersonate-user", "a"), ("impersonate-user", "b")]).is_err());
    }
}
