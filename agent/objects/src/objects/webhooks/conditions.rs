//! Checks and evaluates `matchConditions`, away from the threads that serve requests.

use api::Object;
use api::errors::ApiError;
use api::kinds::Kind;
use api::webhooks::{self, Webhook};
use serde_json::Value;

use crate::objects::catalog::run_cpu_bound;

/// Rejects a webhook configuration with a condition that cannot be evaluated.
pub async fn check(kind: &Kind, configuration: &Object) -> Result<(), ApiError> {
    let mut expressions = Vec::new();
    for (index, webhook) in webhooks::of(configuration).enumerate() {
        for (position, condition) in webhook.match_conditions().enumerate() {
            let field = format!("webhooks[{index}].matchConditions[{position}].expression");
            expressions.push((field, condition.expression().to_string()));
        }
    }

    let causes = run_cpu_bound(move || Ok(custom_resources::conditions::check(&expressions))).await?;
    if causes.is_empty() {
        return Ok(());
    }

    Err(ApiError::Invalid {
        kind: kind.kind.into(),
        group: kind.group.into(),
        name: configuration.name().into(),
        causes,
    })
}

pub async fn evaluate(webhook: Webhook<'_>, request: &Value) -> Result<bool, String> {
    let expressions: Vec<String> =
        webhook.match_conditions().map(|condition| condition.expression().into()).collect();
    if expressions.is_empty() {
        return Ok(true);
    }

    let request = request.clone();
    run_cpu_bound(move || Ok(custom_resources::conditions::hold(&expressions, &request)))
        .await
        .map_err(|error| error.to_string())?
}
