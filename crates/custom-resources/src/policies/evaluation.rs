//! Evaluates the policy of one binding for each of its parameters, within one budget.

use std::cell::Cell;
use std::rc::Rc;

use api::typed::{ValidatingAdmissionPolicy, ValidatingAdmissionPolicySpec};
use serde_json::Value;

use super::expressions::{Expression, Expressions, Role};
use super::{Authorize, Case, Misconfigured, Request};
use crate::rules::eval::Environment;
use crate::rules::value::{Error, Meter, Permission, Val};
use crate::schema::node::{Node, text};

/// Twice the limits of Kubernetes for one expression and one evaluation, because here every operation has a cost.
const MAX_COST: u64 = 2_000_000;
const MAX_BINDING_COST: u64 = 20_000_000;

const MAX_MESSAGE_BYTES: usize = 5 << 10;
const MAX_ANNOTATION_BYTES: usize = 10 << 10;
/// Further failures and annotations of a binding are dropped.
const MAX_FAILURES: usize = 100;
const MAX_ANNOTATIONS: usize = 1000;

const DEFAULT_REASON: &str = "Invalid";
const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// What a binding's policy has found. Errors that its `failurePolicy` ignores are left out.
#[derive(Default)]
pub struct Findings {
    /// The binding's `validationActions` decide what follows from these.
    pub failures: Vec<Failure>,
    /// Denies the request, whatever the actions are.
    pub fault: Option<Fault>,
    pub annotations: Vec<(String, String)>,
}

pub struct Failure {
    /// Of the validation.
    pub index: usize,
    pub message: String,
    pub reason: String,
}

pub enum Fault {
    Policy(String),
    Binding(String),
}

/// Needs a large stack.
pub fn evaluate(case: &Case, authorize: Authorize<'_>) -> Findings {
    let spec = ValidatingAdmissionPolicy::of(&case.policy.object).spec();
    let misconfigured =
        |fault: Fault| Findings { fault: fails_closed(spec).then_some(fault), ..Findings::default() };

    let (input, expressions) = match (&case.input, case.policy.expressions()) {
        (Ok(input), Ok(expressions)) => (input, expressions),
        (Err(Misconfigured::Policy(why)), _) => {
            return misconfigured(Fault::Policy(format!("failed to configure policy: {why}")));
        }
        (Err(Misconfigured::Binding(why)), _) => {
            return misconfigured(Fault::Binding(format!("failed to configure binding: {why}")));
        }
        (_, Err(causes)) => {
            let why = causes.first().map(|cause| format!("{}: {}", cause.field, cause.message));
            return misconfigured(Fault::Policy(format!(
                "failed to configure policy: {}",
                why.unwrap_or_default()
            )));
        }
    };

    let budget = Cell::new(MAX_BINDING_COST);
    let mut findings = Findings::default();

    for params in &input.params {
        let names = spec.variables().map(|variable| variable.name());
        let programs = expressions.of(Role::Variable).map(|variable| &variable.program);
        let environment = Environment::new(variables(&input.request, params), names.zip(programs), authorize);

        let evaluation = Evaluation { spec, expressions, environment, budget: &budget };
        if evaluation.run(&mut findings).is_err() {
            findings.add_error(spec, 0, OUT_OF_BUDGET.into());
            break;
        }
    }

    findings
}

fn fails_closed(spec: ValidatingAdmissionPolicySpec<'_>) -> bool {
    spec.failure_policy() != Some("Ignore")
}

impl Findings {
    fn add(&mut self, failure: Failure) {
        if self.failures.len() < MAX_FAILURES {
            self.failures.push(failure);
        }
    }

    fn add_error(&mut self, spec: ValidatingAdmissionPolicySpec<'_>, index: usize, message: String) {
        if fails_closed(spec) {
            self.add(Failure { index, message, reason: DEFAULT_REASON.into() });
        }
    }
}

/// The values of the variables, in the order of their slots.
fn variables<'a>(request: &'a Request, params: &'a Value) -> Vec<Val<'a>> {
    let attributes = &request.attributes;
    let requested = Permission {
        group: text(&attributes["resource"]["group"]).into(),
        resource: text(&attributes["resource"]["resource"]).into(),
        subresource: text(&attributes["subResource"]).into(),
        namespace: text(&attributes["namespace"]).into(),
        name: text(&attributes["name"]).into(),
        ..Permission::default()
    };

    let objects = [&request.object, &request.old_object, attributes, &request.namespace, params];
    let objects = objects.map(|value| match value {
        Value::Object(fields) => Val::JsonObject(fields, Node::any()),
        _ => Val::Null,
    });
    let authorizers =
        [Permission::default(), requested].map(|permission| Val::Permission(Rc::new(permission)));

    objects.into_iter().chain(authorizers).collect()
}

struct OutOfBudget;

/// One evaluation of a policy, with one parameter.
struct Evaluation<'a> {
    spec: ValidatingAdmissionPolicySpec<'a>,
    expressions: &'a Expressions,
    environment: Environment<'a>,
    budget: &'a Cell<u64>,
}

impl<'a> Evaluation<'a> {
    fn run(&self, findings: &mut Findings) -> Result<(), OutOfBudget> {
        match self.conditions_hold()? {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(message) => {
                findings.add_error(self.spec, 0, message);
                return Ok(());
            }
        }

        self.validate(findings)?;
        self.annotate(findings)
    }

    /// A condition that is false outweighs errors.
    fn conditions_hold(&self) -> Result<Result<bool, String>, OutOfBudget> {
        let mut errors = Vec::new();
        for condition in self.expressions.of(Role::Condition) {
            match self.evaluate(condition, |value| value.bool())? {
                Ok(true) => {}
                Ok(false) => return Ok(Ok(false)),
                Err(message) => errors.push(message),
            }
        }

        Ok(match errors.len() {
            0 => Ok(true),
            1 => Err(errors.concat()),
            _ => Err(format!("[{}]", errors.join(", "))),
        })
    }

    fn validate(&self, findings: &mut Findings) -> Result<(), OutOfBudget> {
        for (validation, expression) in self.spec.validations().zip(self.expressions.of(Role::Validation)) {
            let index = expression.index;
            match self.evaluate(expression, |value| value.bool())? {
                Ok(true) => {}
                Ok(false) => {
                    let message =
                        self.computed_message(index).unwrap_or_else(|| match validation.message().trim() {
                            "" => format!("failed expression: {}", expression.source.trim()),
                            message => message.into(),
                        });
                    let reason = validation.reason().unwrap_or(DEFAULT_REASON).into();
                    findings.add(Failure { index, message, reason });
                }
                Err(message) => findings.add_error(self.spec, index, message),
            }
        }

        Ok(())
    }

    /// `None` if the validation has no `messageExpression`, or that gives no usable message. It has failed either way.
    fn computed_message(&self, index: usize) -> Option<String> {
        let expression = self.expressions.of(Role::Message).find(|message| message.index == index)?;
        let message = self.evaluate(expression, |value| Ok(value.text()?.trim().to_string())).ok()?.ok()?;
        let is_usable = (1..=MAX_MESSAGE_BYTES).contains(&message.len()) && !message.contains('\n');

        is_usable.then_some(message)
    }

    fn annotate(&self, findings: &mut Findings) -> Result<(), OutOfBudget> {
        for (annotation, expression) in
            self.spec.audit_annotations().zip(self.expressions.of(Role::Annotation))
        {
            match self.evaluate(expression, annotation_value)? {
                Ok(value) if value.is_empty() => {}
                Ok(_) if findings.annotations.len() >= MAX_ANNOTATIONS => {}
                Ok(value) => findings.annotations.push((annotation.key().into(), value)),
                Err(message) if fails_closed(self.spec) => {
                    findings.fault.get_or_insert(Fault::Binding(message));
                }
                Err(_) => {}
            }
        }

        Ok(())
    }

    /// The converted value of an expression, or the message for its error.
    fn evaluate<T>(
        &self,
        expression: &'a Expression,
        convert: impl FnOnce(&Val<'a>) -> Result<T, Error>,
    ) -> Result<Result<T, String>, OutOfBudget> {
        let limit = self.budget.get().min(MAX_COST);
        let meter = Meter::new(limit);
        let result = self.environment.evaluate(&expression.program, &meter).and_then(|value| {
            // Converting copies a string.
            meter.charge_bytes(value.bytes_len())?;
            convert(&value)
        });
        self.budget.set(self.budget.get() - (limit - meter.remaining()));

        let why = match result {
            Ok(value) => return Ok(Ok(value)),
            Err(Error::Failed(why)) => why,
            Err(Error::TooExpensive) if self.budget.get() == 0 => return Err(OutOfBudget),
            Err(Error::TooExpensive) => "operation cancelled: actual cost limit exceeded".into(),
        };

        // Errors are charged for their text, or many parameters could repeat a long expression without limit.
        let message = format!("expression '{}' resulted in error: {why}", expression.source);
        self.budget.set(self.budget.get().saturating_sub(message.len() as u64 / 10));

        Ok(Err(message))
    }
}

/// Empty for an annotation that is left out.
fn annotation_value(value: &Val) -> Result<String, Error> {
    match value {
        Val::Null => Ok(String::new()),
        Val::String(text) => {
            let text = text.trim();
            Ok(text[..text.floor_char_boundary(MAX_ANNOTATION_BYTES)].into())
        }
        other => Err(Error::Failed(format!("expected string or null, found {}", other.type_name()))),
    }
}
