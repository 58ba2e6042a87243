//! The CEL of ValidatingAdmissionPolicies: checks a policy's expressions, and judges requests by them.
//!
//! The caller selects the bindings that apply to a request (`api::policies`), and reads their parameters.

mod evaluation;
mod expressions;
#[cfg(test)]
mod tests;
mod types;
mod verdict;

use std::sync::{Arc, OnceLock};

use api::{Cause, Object};
use serde_json::Value;

pub use self::types::{KindSchema, TypeWarning};
pub use self::verdict::{Denial, Verdict};
pub use crate::rules::value::Permission;
use crate::schema::{on_large_stack, with_large_stack};
use expressions::Expressions;

/// A stored policy. Its expressions are parsed when it first judges a request.
pub struct Policy {
    pub object: Object,
    expressions: OnceLock<Result<Expressions, Vec<Cause>>>,
}

impl Policy {
    pub fn new(object: Object) -> Policy {
        Policy { object, expressions: OnceLock::new() }
    }

    /// Needs a large stack.
    fn expressions(&self) -> Result<&Expressions, &Vec<Cause>> {
        self.expressions.get_or_init(|| Expressions::parse(&self.object)).as_ref()
    }
}

/// A request as expressions see it, in one API version. What is absent is null.
pub struct Request {
    /// The `request` of an AdmissionReview, without its objects.
    pub attributes: Value,
    pub object: Value,
    pub old_object: Value,
    pub namespace: Value,
}

/// A binding that applies to the request.
pub struct Case {
    pub policy: Arc<Policy>,
    pub binding: Arc<Object>,
    pub input: Result<Input, Misconfigured>,
}

pub struct Input {
    pub request: Arc<Request>,
    /// The policy is evaluated once for each. Without a `paramKind` or `paramRef`, there is one, which is null.
    pub params: Vec<Value>,
}

/// Why a policy cannot be evaluated. Its `failurePolicy` applies.
#[derive(Debug)]
pub enum Misconfigured {
    Policy(String),
    Binding(String),
}

/// Whether the request's user, or the service account that the permission names, has the permission for a verb.
pub type Authorize<'a> = &'a (dyn Fn(&Permission, &str) -> bool + Sync);

/// The reasons to refuse a policy's expressions.
pub fn check(policy: &Object) -> Vec<Cause> {
    on_large_stack(|| match Expressions::parse(policy) {
        Ok(expressions) => {
            let mut causes = types::check_without_schema(&expressions);
            causes.extend(expressions.check_patterns());
            causes
        }
        Err(causes) => causes,
    })
}

/// Checks a stored policy's validations against each kind that it names. Mistakes do not keep it from being enforced.
pub fn type_warnings(
    policy: &Object,
    kinds: &[KindSchema],
    params: Option<&KindSchema>,
) -> Result<Vec<TypeWarning>, String> {
    with_large_stack(|| match Expressions::parse(policy) {
        Ok(expressions) => types::warnings(&expressions, kinds, params),
        Err(causes) => {
            causes.into_iter().map(|cause| TypeWarning { field: cause.field, text: cause.message }).collect()
        }
    })
}

/// Evaluates all cases. Fails only if no thread can be started.
pub fn judge(cases: &[Case], authorize: Authorize<'_>) -> Result<Verdict, String> {
    with_large_stack(|| {
        let mut tally = verdict::Tally::default();
        for case in cases {
            tally.add(case, evaluation::evaluate(case, authorize));
        }

        tally.into_verdict()
    })
}
