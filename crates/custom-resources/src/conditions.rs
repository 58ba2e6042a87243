//! The `matchConditions` of admission webhooks: CEL over a request and its objects, without a schema.

use api::errors::Cause;
use serde_json::Value;

use crate::rules::value::{Error, Meter};
use crate::rules::{checker, eval, syntax};
use crate::schema::on_large_stack;

const VARIABLES: [&str; 3] = ["object", "oldObject", "request"];
/// For all conditions of one webhook.
const MAX_COST: u64 = 5_000_000;
const AUTHORIZER_UNSUPPORTED: &str =
    "'authorizer' is not supported: test request.userInfo, or send a SubjectAccessReview from the webhook";

/// Checks expressions, each given with the path of its field.
pub fn check(expressions: &[(String, String)]) -> Vec<Cause> {
    let check = |(field, source): &(String, String)| {
        let why = match syntax::parse_with(source, &VARIABLES) {
            Ok(program) => {
                format!("compilation failed: {}", checker::check_untyped(&program, VARIABLES.len()).err()?)
            }
            Err(why) if is_caused_by_authorizer(source, &why) => AUTHORIZER_UNSUPPORTED.into(),
            Err(why) => format!("compilation failed: {why}"),
        };

        Some(Cause::invalid(field, &source.as_str().into(), &why))
    };

    on_large_stack(|| expressions.iter().filter_map(check).collect())
}

/// Whether a parse error would go away if `authorizer` were declared, as it is in Kubernetes.
fn is_caused_by_authorizer(source: &str, error: &str) -> bool {
    let variables = [&VARIABLES[..], &["authorizer"]].concat();
    syntax::parse_with(source, &variables).err().as_deref() != Some(error)
}

/// Whether all expressions are true for the `request` of an AdmissionReview. One that is false outweighs errors.
pub fn hold(expressions: &[String], request: &Value) -> Result<bool, String> {
    let variables = [&request["object"], &request["oldObject"], request];
    let mut outcome = Ok(true);
    let failures = on_large_stack(|| {
        let meter = Meter::new(MAX_COST);
        for source in expressions {
            let result = syntax::parse_with(source, &VARIABLES).map_err(Error::Failed);
            match result.and_then(|program| eval::evaluate_untyped(&program, &variables, &meter)?.bool()) {
                Ok(true) => continue,
                Ok(false) => outcome = Ok(false),
                Err(Error::Failed(why)) => outcome = Err(format!("{source}: {why}")),
                Err(Error::TooExpensive) => outcome = Err(format!("{source}: the cost limit is exceeded")),
            }

            if outcome == Ok(false) {
                break;
            }
        }

        Vec::new()
    });

    failures.into_iter().next().map_or(outcome, |failure| Err(failure.message))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_false_condition_outweighs_an_error() {
        let request = json!({"name": "a", "object": {"spec": {"replicas": 2}}});
        let hold = |sources: &[&str]| {
            hold(&sources.iter().map(|source| source.to_string()).collect::<Vec<_>>(), &request)
        };
        assert_eq!(hold(&["object.spec.replicas > 1", "oldObject == null && request.name == 'a'"]), Ok(true));
        assert_eq!(hold(&["object.absent == 1", "false"]), Ok(false));
        assert_eq!(
            hold(&["'replicas' in object.spec && object.spec.exists(key, object.spec[key] == 2)"]),
            Ok(true)
        );
        assert!(hold(&["object.absent == 1", "true"]).is_err());
    }

    #[test]
    fn what_cannot_be_evaluated_is_rejected() {
        let message =
            |source: &str| check(&[(String::new(), source.into())]).pop().map(|cause| cause.message);
        assert_eq!(message("!('system:nodes' in request.userInfo.groups)"), None);
        assert!(
            message("authorizer.group('').resource('pods').check('get').allowed()")
                .unwrap()
                .contains("not supported")
        );

        assert!(["1 + 1", "self.a", "object.f()", "("].into_iter().all(|source| message(source).is_some()));
    }
}
