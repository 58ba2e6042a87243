//! Runs the validation rules of a schema on an object, within one budget for all of them.

use serde_json::Value;

use super::causes::{Causes, Reason, brief};
use super::node::{Node, Rule, list};
use super::path::{Path, shorten};
use super::unique::OldItems;
use crate::rules::eval::{Bindings, evaluate};
use crate::rules::syntax::Expression;
use crate::rules::value::{Error, Meter, Val};

/// Twice the limits of Kubernetes for one evaluation and one object, because here every operation has a cost.
const MAX_COST: u64 = 2_000_000;
const MAX_TOTAL_COST: u64 = 20_000_000;

const MAX_MESSAGE_BYTES: usize = 5 << 10;

pub struct Runner {
    /// Whether unchanged values are exempt from rules that do not use `oldSelf`.
    ratchets: bool,
    /// `None` once a limit was exceeded.
    budget: Option<u64>,
}

/// A value with its earlier version.
#[derive(Clone, Copy)]
struct Change<'a> {
    old: Option<&'a Value>,
    new: &'a Value,
    /// Whether it is in a list that is unchanged as a whole.
    is_unchanged: bool,
}

impl Runner {
    pub fn new(ratchets: bool) -> Runner {
        Runner { ratchets, budget: Some(MAX_TOTAL_COST) }
    }

    pub fn run(&mut self, node: &Node, old: Option<&Value>, new: &Value, path: &Path, causes: &mut Causes) {
        self.walk(node, Change { old, new, is_unchanged: false }, path, causes);
    }

    fn walk(&mut self, node: &Node, change: Change, path: &Path, causes: &mut Causes) {
        let old = change.old.filter(|old| !old.is_null());
        let new = change.new;
        if !node.has_rules || new.is_null() {
            return;
        }

        let is_unchanged = change.is_unchanged || self.ratchets && old == Some(new);
        for rule in node.rules() {
            if self.budget.is_none() || causes.is_full() {
                return;
            }
            self.run_rule(node, rule, Change { old, new, is_unchanged }, path, causes);
        }

        for (name, new) in new.as_object().into_iter().flatten() {
            let change = Change { old: old.and_then(|old| old.get(name)), new, is_unchanged };
            match (node.property(name), node.additional()) {
                (Some(child), _) => self.walk(child, change, &path.field(name), causes),
                (_, Some(child)) => self.walk(child, change, &path.key(name), causes),
                _ => {}
            }
        }

        if let Some(child) = node.items().filter(|child| child.has_rules) {
            let old = OldItems::new(node, old);
            for (index, new) in list(new).iter().enumerate() {
                self.walk(
                    child,
                    Change { old: old.earlier_version(new), new, is_unchanged },
                    &path.index(index),
                    causes,
                );
            }
        }
    }

    fn run_rule(&mut self, node: &Node, rule: &Rule, change: Change, path: &Path, causes: &mut Causes) {
        let optional_old = rule.optional_old_self == Some(true);
        let uses_old = rule.expression.program().is_ok_and(|program| program.uses_old_self);
        let applies = if uses_old { change.old.is_some() || optional_old } else { !change.is_unchanged };
        if !applies {
            // Skipping is work too. The next evaluation reports an empty budget.
            self.budget = self.budget.map(|budget| budget.saturating_sub(1));
            if self.budget != Some(0) {
                return;
            }
        }

        let bindings = Bindings { node, new: change.new, old: change.old, optional_old };
        let name =
            if rule.message.is_empty() { shorten(rule.expression.source().trim()) } else { &rule.message };
        let why = match self.evaluate(&rule.expression, bindings) {
            Ok(Val::Bool(true)) => return,
            Ok(_) => return self.report(rule, bindings, path, causes),
            Err(Error::Failed(why)) => format!("{why} in rule: {}", shorten(name)),
            Err(Error::TooExpensive) => {
                self.budget = None;
                let remedy = "make the object smaller or simplify the rule";
                format!("validation stopped at its cost limit; {remedy}: {}", shorten(name))
            }
        };

        causes.invalid(path, change.new, &why);
    }

    fn evaluate<'a>(&mut self, expression: &'a Expression, bindings: Bindings<'a>) -> Result<Val<'a>, Error> {
        let program = expression.program().map_err(|why| Error::Failed(why.into()))?;
        let limit = self.budget.unwrap_or(0).min(MAX_COST);
        let meter = Meter::new(limit);
        let result = evaluate(program, bindings, &meter);
        self.budget = self.budget.map(|budget| budget - (limit - meter.remaining()));
        result
    }

    fn report(&mut self, rule: &Rule, bindings: Bindings, path: &Path, causes: &mut Causes) {
        let computed_message =
            rule.message_expression.as_ref().and_then(|message| self.evaluate(message, bindings).ok());
        let computed_message =
            computed_message.as_ref().and_then(|message| message.text().ok()).map(str::trim);
        let is_usable = |text: &&str| (1..=MAX_MESSAGE_BYTES).contains(&text.len()) && !text.contains('\n');
        let message = match computed_message.filter(is_usable) {
            Some(message) => message.to_string(),
            None if rule.message.is_empty() => {
                format!("failed rule: {}", shorten(rule.expression.source().trim()))
            }
            None => rule.message[..rule.message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_string(),
        };

        let relative_path = resolve_field_path(bindings.node, &rule.field_path).unwrap_or_default();
        let path = if relative_path.is_empty() { *path } else { path.field(&relative_path) };
        match Reason::of_rule(&rule.reason).unwrap_or(Reason::Invalid) {
            reason @ (Reason::Required | Reason::Forbidden) => causes.add(reason, &path, &message),
            reason if bindings.new.is_object() || bindings.new.is_array() => {
                causes.add(reason, &path, &message)
            }
            reason => causes.add(reason, &path, &format!("{}: {message}", brief(bindings.new))),
        }
    }
}

/// Converts a rule's `fieldPath` to the form of causes. `None` if it names no declared field.
pub fn resolve_field_path(mut node: &Node, field_path: &str) -> Option<String> {
    let mut rest = field_path;
    let mut resolved_path = String::new();
    while !rest.is_empty() {
        let name;
        (name, rest) = match rest.strip_prefix("['") {
            Some(quoted) => {
                let (name, after) = quoted.split_once("']")?;
                (name.replace("\\'", "'").replace("\\\\", "\\"), after)
            }
            None => {
                let plain = rest.strip_prefix('.')?;
                let (name, after) = plain.split_at(plain.find(['.', '[', ']']).unwrap_or(plain.len()));
                (Some(name).filter(|name| !name.is_empty())?.to_string(), after)
            }
        };

        match node.property(&name) {
            Some(_) if resolved_path.is_empty() => resolved_path.push_str(&name),
            Some(_) => resolved_path.extend([".", &name]),
            None => resolved_path.extend(["[", &name, "]"]),
        }

        node = node.child(&name)?;
    }

    Some(resolved_path)
}
