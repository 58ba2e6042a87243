//! Keeps the file that the console deployed last, for its editor. It may contain passwords, so it is a Secret.

use api::Object;
use api::typed::Secret;
use base64::prelude::{BASE64_STANDARD, Engine};
use docker_compat::stack::STACK;
use hyper::Method;
use serde_json::json;

use crate::commands::docker::stack::DeployedStack;
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, if_allowed};
use crate::output;

/// No secret of a Compose file gets a name with a dot. The console's pages know this suffix and the keys too.
const SUFFIX: &str = ".compose-file";

/// What a user has entered in the console.
#[derive(Clone, Copy)]
pub struct ConsoleInput<'a> {
    pub text: &'a str,
    /// Lines of `NAME=VALUE`.
    pub variables: &'a str,
    /// The services whose deletion the user has agreed to. `None` if the page has not asked.
    pub confirmed_deletions: Option<&'a [String]>,
}

impl ConsoleInput<'_> {
    /// Another deploy may have added a service since the user saw the plan.
    pub(super) fn check_deletions(self, services: &[String]) -> Result<(), CommandError> {
        let Some(confirmed) = self.confirmed_deletions else { return Ok(()) };

        match services.iter().find(|service| !confirmed.contains(service)) {
            Some(service) => Err(CommandError::Failed(format!(
                "nothing was deployed, because that would now also delete the service {service}: check the plan again"
            ))),
            None => Ok(()),
        }
    }
}

pub(super) fn is_source(object: &Object) -> bool {
    object.kind() == Secret::KIND.kind && object.name().ends_with(SUFFIX)
}

impl DeployedStack<'_> {
    /// Stores the console's input. A deploy without one deletes what is stored, because that is no longer the last file.
    pub(super) async fn store_source(self, input: Option<ConsoleInput<'_>>) -> Result<(), CommandError> {
        let name = format!("{}{SUFFIX}", self.name.replace('_', "-"));
        let metadata = json!({"name": name, "labels": {STACK: self.name}});
        let mut secret = Object(json!({"apiVersion": "v1", "kind": Secret::KIND.kind, "metadata": metadata}));

        let stored = if_allowed(self.get_stored(&secret).await)?.flatten();
        if stored.as_ref().is_some_and(|stored| stored.label(STACK) != Some(self.name)) {
            return Ok(());
        }

        if let Some(ConsoleInput { text, variables, .. }) = input {
            secret.0["data"] = json!({"compose.yaml": BASE64_STANDARD.encode(text), "variables": BASE64_STANDARD.encode(variables)});

            match self.send(&secret).await {
                Ok(_) => return Ok(()),
                Err(error) => output::warn(&format!("cannot store the file for the next update: {error}")),
            }
        }

        if stored.is_some() {
            let path = resources::path(Secret::KIND, self.namespace, &name);
            if_allowed(
                self.client.request_json(Method::DELETE, &path, "application/json", "{}".into()).await,
            )?;
        }
        Ok(())
    }
}
