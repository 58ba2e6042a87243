//! Applies each binding's `validationActions` to its findings. The texts are those of Kubernetes, which tools match.

use std::collections::BTreeMap;

use api::typed::ValidatingAdmissionPolicyBinding;
use serde_json::{Value, json};

use super::Case;
use super::evaluation::{Failure, Fault, Findings};

const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";

/// The most warnings, audited failures and values of one annotation that a request gets.
const MAX_NOTES: usize = 32;
const MAX_NOTE_CHARS: usize = 1024;

/// What all policies say about a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The first one, by the names of the policies and bindings.
    pub denial: Option<Denial>,
    pub warnings: Vec<String>,
    /// For the audit log.
    pub annotations: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Denial {
    pub message: String,
    /// The `reason` of the response's Status.
    pub reason: String,
}

impl Denial {
    pub fn code(&self) -> u16 {
        match self.reason.as_str() {
            "Forbidden" => 403,
            "RequestEntityTooLarge" => 413,
            _ => 422,
        }
    }
}

#[derive(Default)]
pub struct Tally {
    denial: Option<Denial>,
    warnings: Vec<String>,
    audited_failures: Vec<Value>,
    annotations: BTreeMap<String, Vec<String>>,
}

impl Tally {
    pub fn add(&mut self, case: &Case, findings: Findings) {
        for failure in &findings.failures {
            self.enforce(case, failure);
        }

        match findings.fault {
            Some(Fault::Binding(message)) => self.deny(&subject(case), &message, "Invalid"),
            Some(Fault::Policy(message)) => {
                let subject = format!("ValidatingAdmissionPolicy '{}'", case.policy.object.name());
                self.deny(&subject, &message, "Invalid");
            }
            None => {}
        }

        for (key, value) in findings.annotations {
            let values = self.annotations.entry(format!("{}/{key}", case.policy.object.name())).or_default();
            push_note(values, value);
        }
    }

    fn enforce(&mut self, case: &Case, failure: &Failure) {
        let actions = ValidatingAdmissionPolicyBinding::of(&case.binding).spec().validation_actions();
        let note = single_line(&failure.message);

        for action in actions.clone() {
            match action {
                "Warn" => {
                    push_note(&mut self.warnings, format!("Validation failed for {}: {note}", subject(case)))
                }
                "Audit" => {
                    let entry = json!({
                        "message": note, "policy": case.policy.object.name(), "binding": case.binding.name(),
                        "expressionIndex": failure.index, "validationActions": actions.json(),
                    });
                    push_note(&mut self.audited_failures, entry);
                }
                _ => self.deny(&subject(case), &failure.message, &failure.reason),
            }
        }
    }

    fn deny(&mut self, subject: &str, message: &str, reason: &str) {
        self.denial.get_or_insert_with(|| Denial {
            message: format!("{subject} denied request: {message}"),
            reason: reason.into(),
        });
    }

    pub fn into_verdict(self) -> Verdict {
        let mut annotations: BTreeMap<String, String> =
            self.annotations.into_iter().map(|(key, values)| (key, values.join(", "))).collect();
        if !self.audited_failures.is_empty() {
            annotations.insert(FAILURE_ANNOTATION.into(), Value::Array(self.audited_failures).to_string());
        }

        Verdict { denial: self.denial, warnings: self.warnings, annotations }
    }
}

fn subject(case: &Case) -> String {
    format!(
        "ValidatingAdmissionPolicy '{}' with binding '{}'",
        case.policy.object.name(),
        case.binding.name()
    )
}

fn push_note<T: PartialEq>(notes: &mut Vec<T>, note: T) {
    if notes.len() < MAX_NOTES && !notes.contains(&note) {
        notes.push(note);
    }
}

/// A header cannot hold the line breaks that an expression may have.
fn single_line(message: &str) -> String {
    let letters = message.chars().take(MAX_NOTE_CHARS);

    letters.map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}
