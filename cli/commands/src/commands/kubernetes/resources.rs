//! Parses resource arguments such as `pod web`, `pod/web`, `pods,services` and `deploy` into kinds and names.

use api::Object;
use api::kinds::{KINDS, Kind};

use super::discovery::Discovered;
use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::parser::nearest;

/// A kind and an object's name. No name means all objects of the kind.
pub type Target = (&'static Kind, Option<String>);

/// Looks up a built-in kind by any of its names. The error suggests valid ones.
pub fn kind(word: &str) -> Result<&'static Kind, CommandError> {
    kind_in(&Discovered::default(), word)
}

pub fn kind_in(discovered: &Discovered, word: &str) -> Result<&'static Kind, CommandError> {
    discovered.find(word).ok_or_else(|| {
        let custom = discovered.custom().map(|kind| discovered.shortest_name(kind));
        let mut kind_names: Vec<String> = KINDS.iter().map(|row| row.plural.into()).collect();
        kind_names.extend(custom.filter(|word| Kind::by_resource_name(word).is_none()));

        match similar_kind(discovered, word) {
            Some(suggestion) => {
                CommandError::Failed(format!("unknown kind \"{word}\": did you mean {suggestion}?"))
            }
            None => CommandError::UnknownKind { word: word.into(), supported: kind_names },
        }
    })
}

/// The kind that `word` is probably a typo of.
pub fn similar_kind(discovered: &Discovered, word: &str) -> Option<&'static str> {
    nearest(word, KINDS.iter().chain(discovered.custom()).flat_map(|row| [row.plural, row.singular]))
}

/// Fetches the custom kinds, unless the arguments name only built-in ones.
pub async fn discover(client: &Client, words: &[String]) -> Result<Discovered, CommandError> {
    let empty = Discovered::default();
    let kinds: Vec<&str> = match words.first() {
        Some(first) if first.contains('/') => {
            words.iter().filter_map(|word| Some(word.split_once('/')?.0)).collect()
        }
        first => first.into_iter().flat_map(|list| list.split(',')).collect(),
    };

    let Some(unknown_word) =
        kinds.into_iter().find(|word| *word != "all" && Kind::by_resource_name(word).is_none())
    else {
        return Ok(empty);
    };

    match Discovered::fetch(client).await {
        // A typo is reported even without a cluster.
        Err(error) if error.is_unreachable() && similar_kind(&empty, unknown_word).is_some() => Ok(empty),
        discovered => Ok(discovered?),
    }
}

/// Pairs each kind with each given name.
pub async fn resolve(client: &Client, words: &[String]) -> Result<Vec<Target>, CommandError> {
    resolve_in(&discover(client, words).await?, words)
}

pub fn resolve_in(discovered: &Discovered, words: &[String]) -> Result<Vec<Target>, CommandError> {
    let Some((first, names)) = words.split_first() else {
        return Err(CommandError::Failed("specify a kind, for example 'pods' or 'pod/web'".into()));
    };
    if first.contains('/') {
        return words
            .iter()
            .map(|word| {
                let (kind_word, name) = word.split_once('/').ok_or_else(|| {
                    CommandError::Failed(format!("\"{word}\": use KIND/NAME for each resource"))
                })?;
                Ok((kind_in(discovered, kind_word)?, Some(name.to_string())))
            })
            .collect();
    }

    let mut kinds = Vec::new();
    for word in first.split(',') {
        let category = discovered.category(word);
        match word {
            "all" => kinds.extend(KINDS.iter().filter(|row| row.categories.contains(&"all"))),
            _ if category.is_empty() || !discovered.matching(word).is_empty() => {
                kinds.push(kind_in(discovered, word)?)
            }
            _ => kinds.extend(category),
        }
    }

    if names.is_empty() {
        return Ok(kinds.into_iter().map(|kind| (kind, None)).collect());
    }

    Ok(kinds.into_iter().flat_map(|kind| names.iter().map(move |name| (kind, Some(name.clone())))).collect())
}

/// The path of an object.
pub fn path(kind: &Kind, namespace: &str, name: &str) -> String {
    format!("{}/{}", kind.path(Some(namespace)), crate::client::escape(name))
}

/// The list at a path. It is empty if the agent is of a release that does not serve the kind.
pub async fn list_if_served(
    client: &Client,
    path: &str,
) -> Result<serde_json::Value, crate::client::ClientError> {
    match client.get(path).await {
        Err(crate::client::ClientError::Api { code: 404, .. }) => Ok(serde_json::json!({"items": []})),
        listed => listed,
    }
}

/// All objects of a kind, in all namespaces.
pub async fn all(client: &Client, word: &str) -> Result<Vec<Object>, CommandError> {
    let list = Object(client.get(&kind(word)?.path(None)).await?);
    Ok(list.list("/items").iter().cloned().map(Object).collect())
}

/// Deletes a cluster-scoped object, and prints its name.
pub async fn remove(client: &Client, word: &str, name: &str) -> Result<(), CommandError> {
    client
        .request_json(hyper::Method::DELETE, &path(kind(word)?, "", name), "application/json", Vec::new())
        .await?;
    println!("{name}");
    Ok(())
}

/// `deployment.apps/web`.
pub fn title(kind: &Kind, name: &str) -> String {
    if kind.group.is_empty() {
        format!("{}/{name}", kind.singular)
    } else {
        format!("{}.{}/{name}", kind.singular, kind.group)
    }
}

/// The path that lists a kind's objects, only those that match if there is a label selector.
pub fn list_path(kind: &Kind, namespace: &str, selector: Option<&str>) -> String {
    let query = selector.map(|selector| format!("?labelSelector={}", crate::client::escape(selector)));
    kind.path(Some(namespace)) + &query.unwrap_or_default()
}

pub fn name_with_selector_error() -> CommandError {
    CommandError::Failed("-l cannot be combined with a name: specify only the kind".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(words: &[String]) -> Result<Vec<Target>, CommandError> {
        resolve_in(&crate::commands::kubernetes::discovery::tests::sample(), words)
    }

    #[test]
    fn custom_kinds_have_categories_and_suggestions() {
        assert_eq!(resolved(&["po,toys"]), ["Pod", "Widget", "Service"].map(|kind| (kind.into(), None)));
        assert!(resolve(&["wigdets".into()]).unwrap_err().to_string().ends_with("did you mean widgets?"));
    }

    #[tokio::test]
    async fn built_in_words_need_no_request() {
        let client = Client::remote(Err("no cluster".into()));
        for line in ["all", "po,deployments.apps widget", "svc/a crd/b", "issuers"] {
            let words: Vec<String> = line.split(' ').map(String::from).collect();
            assert!(super::resolve(&client, &words).await.is_ok(), "{line}");
        }
        assert_eq!(super::resolve(&client, &["widgets".into()]).await.unwrap_err().to_string(), "no cluster");
    }

    fn resolved(words: &[&str]) -> Vec<(String, Option<String>)> {
        let words: Vec<String> = words.iter().map(ToString::to_string).collect();
        resolve(&words).unwrap().into_iter().map(|(kind, name)| (kind.kind.to_string(), name)).collect()
    }

    #[test]
    fn kinds_and_names_can_be_given_either_way() {
        assert_eq!(
            resolved(&["po", "a", "b"]),
            [("Pod".into(), Some("a".into())), ("Pod".into(), Some("b".into()))]
        );
        assert_eq!(
            resolved(&["svc/x", "deploy/y"]),
            [("Service".into(), Some("x".into())), ("Deployment".into(), Some("y".into()))]
        );
        assert_eq!(resolved(&["pods,svc"]).len(), 2);

        let error = resolve(&["thing".to_string()]).unwrap_err().to_string();
        assert!(error.contains("supported kinds: "), "{error}");

        let error = resolve(&["pdos".to_string()]).unwrap_err().to_string();
        assert!(error.ends_with("did you mean pods?"), "{error}");
    }
}
