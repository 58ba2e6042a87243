//! `skein wait`: waits for containers to exit, as Docker does, or for the condition in `--for`, as kubectl does.
//!
//! Evaluates the condition, and reports the last observed state on a timeout.

use std::time::Duration;

use api::kinds::Kind;
use clap::Args;
use serde_json::Value;

use super::docker::containers;
use super::durations::seconds;
use super::kubernetes::jsonpath::Path;
use super::kubernetes::{lookup, resources};
use super::{CommandError, pods};
use crate::client::Client;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub struct Wait {
    #[command(flatten)]
    named: containers::Named,
    /// Wait for condition=Ready, delete, create or jsonpath='{.status.phase}'=Running on resources given as KIND/NAME or
    /// KIND NAME.
    #[arg(long = "for", value_name = "WHAT", value_parser = Expectation::parse)]
    wanted: Option<Expectation>,
    #[command(flatten)]
    selection: lookup::Selection,
    /// With --for: how long to wait before giving up.
    #[arg(long, default_value = "30s", value_parser = seconds)]
    timeout: u64,
}

#[derive(Debug, Clone)]
enum Expectation {
    Created,
    Deleted,
    Condition { name: String, status: String },
    Value { path: Path, text: String, wanted: Option<String> },
}

impl Expectation {
    fn parse(text: &str) -> Result<Expectation, String> {
        let invalid =
            || "use condition=Ready, delete, create or jsonpath='{.status.phase}'=Running".to_string();
        match text.split_once('=') {
            None if text == "delete" => Ok(Expectation::Deleted),
            None if text == "create" => Ok(Expectation::Created),
            Some(("condition", rest)) => {
                let (name, status) = rest.split_once('=').unwrap_or((rest, "True"));
                Ok(Expectation::Condition { name: name.into(), status: status.into() })
            }
            Some(("jsonpath", rest)) => {
                // A path can itself contain `=`, in a filter.
                let end = rest.find('}').map_or_else(|| rest.find('=').unwrap_or(rest.len()), |end| end + 1);
                let (path, value) = rest.split_at(end);
                let wanted = value.strip_prefix('=').map(String::from);
                Ok(Expectation::Value { path: Path::parse(path)?, text: path.into(), wanted })
            }
            _ => Err(invalid()),
        }
    }

    /// `None` if the condition is met; otherwise the observed state.
    fn unmet_reason(&self, object: Option<&Value>) -> Option<String> {
        let object = match (self, object) {
            (Expectation::Deleted, object) => return object.map(|_| "the resource still exists".into()),
            (_, None) => return Some("the resource does not exist".into()),
            (_, Some(object)) => object,
        };

        match self {
            Expectation::Created | Expectation::Deleted => None,
            Expectation::Condition { name, status } => {
                let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
                let has_type = |condition: &&Value| {
                    condition["type"].as_str().is_some_and(|kind| kind.eq_ignore_ascii_case(name))
                };
                let Some(observed) = conditions.find(has_type) else {
                    return Some(format!("the resource has no condition {name} yet"));
                };

                let text = |field: &str| observed[field].as_str().unwrap_or("");
                let has_status = text("status").eq_ignore_ascii_case(status);
                let problem = pods::startup_problem(object).unwrap_or_else(|| text("message").into());

                (!has_status)
                    .then(|| format!("{name} is {}: {problem}", text("status")).trim_end_matches(": ").into())
            }
            Expectation::Value { path, text, wanted } => match (path.text(object, " "), wanted) {
                (None, _) => Some(format!("{text} has no value")),
                (Some(observed), Some(wanted)) if observed != *wanted => {
                    Some(format!("{text} is {observed}"))
                }
                (Some(_), _) => None,
            },
        }
    }
}

impl Wait {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let Some(expectation) = &self.wanted else { return self.named.wait(client).await };
        let namespace = &self.named.namespace;

        let arguments = &self.named.containers;
        let targets = self.targets(client, expectation, namespace, arguments).await?;
        let mut state = String::new();
        let wait_for_all = async {
            for (kind, name) in &targets {
                while let Some(reason) =
                    expectation.unmet_reason(get_if_exists(client, kind, namespace, name).await?.as_ref())
                {
                    state = format!("{}: {reason}", resources::title(kind, name));
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                println!("{} {}", resources::title(kind, name), expectation.success_message());
            }

            Ok(())
        };

        match tokio::time::timeout(Duration::from_secs(self.timeout), wait_for_all).await {
            Ok(result) => result,
            Err(_) => Err(CommandError::Timeout(format!("timed out after {} s: {state}", self.timeout))),
        }
    }

    async fn targets(
        &self,
        client: &Client,
        expectation: &Expectation,
        namespace: &str,
        arguments: &[String],
    ) -> Result<Vec<(&'static Kind, String)>, CommandError> {
        // An object that does not exist yet, or no longer exists, cannot be looked up.
        if matches!(expectation, Expectation::Created | Expectation::Deleted)
            && let Ok(named_targets) = resources::resolve(client, arguments).await
            && let Some(named_targets) =
                named_targets.into_iter().map(|(kind, name)| Some((kind, name?))).collect()
        {
            return Ok(named_targets);
        }

        let objects = self.selection.objects(client, namespace, arguments).await?;
        let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or("").to_string();
        Ok(objects.iter().map(|(kind, object)| (*kind, name(object))).collect())
    }
}

impl Expectation {
    fn success_message(&self) -> &'static str {
        match self {
            Expectation::Created => "created",
            Expectation::Deleted => "deleted",
            _ => "condition met",
        }
    }
}

async fn get_if_exists(
    client: &Client,
    kind: &Kind,
    namespace: &str,
    name: &str,
) -> Result<Option<Value>, CommandError> {
    match client.get(&resources::path(kind, namespace, name)).await {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.code() == Some(404) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_expectation_is_reported_until_it_is_met() {
        let pod = json!({"status": {"phase": "Pending", "conditions": [{"type": "Ready", "status": "False", "message": "not yet"}]}});
        let missing =
            |text: &str| Expectation::parse(text).unwrap().unmet_reason(Some(&pod)).unwrap_or_default();
        assert_eq!(missing("condition=ready"), "ready is False: not yet");
        assert_eq!(missing("condition=Ready=false"), "");
        assert_eq!(missing("condition=Other"), "the resource has no condition Other yet");

        assert_eq!(missing("jsonpath={.status.phase}=Running"), "{.status.phase} is Pending");
        assert_eq!(missing(r#"jsonpath={.status.conditions[?(@.type=="Ready")].status}=False"#), "");
        assert_eq!(missing("jsonpath=.status.phase"), "");
        assert_eq!((missing("delete"), missing("create")), ("the resource still exists".into(), "".into()));
        assert_eq!(
            Expectation::parse("create").unwrap().unmet_reason(None).unwrap(),
            "the resource does not exist"
        );
        assert!(Expectation::parse("Ready").unwrap_err().contains("condition=Ready"));
    }
}
