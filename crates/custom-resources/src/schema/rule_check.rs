//! Checks the validation rules of a schema: that they compile, and that their estimated cost is within limits.

use std::collections::BTreeSet;

use super::causes::Causes;
use super::keywords::RULES;
use super::node::{Count, Node, Rule};
use super::path::{Path, shorten};
use super::pattern::Pattern;
use super::rule_run::resolve_field_path;
use crate::rules::checker;
use crate::rules::syntax::Expression;
use crate::rules::types::{REQUEST_BYTES, Sizes, Ty};

/// The limits of Kubernetes for the estimated cost of one expression, and of all in a schema.
const MAX_COST: u64 = 10_000_000;
const MAX_TOTAL_COST: u64 = 100_000_000;

/// Bounds the time and memory that compiling a schema's distinct expressions takes.
const MAX_SOURCE_BYTES: usize = 256 << 10;
const MAX_FAILURES: usize = 20;

const REMEDY: &str = "simplify it, or set maxItems, maxProperties and maxLength on the lists, maps and strings that it \
                      reads or that contain it";

pub type CompilePattern<'a> = &'a mut dyn FnMut(&Pattern) -> Result<(), String>;

pub fn check(root: &Node, path: &Path, compile_pattern: CompilePattern, causes: &mut Causes) {
    let mut check = Check {
        compile_pattern,
        causes,
        sizes: Sizes::default(),
        sources: BTreeSet::new(),
        source_bytes: 0,
        total_cost: 0,
        expensive_rules: Vec::new(),
    };

    check.walk(root, Context { repeats: Some(1), has_old: true }, path);
    let Check { expensive_rules: mut expensive, total_cost, source_bytes, .. } = check;
    if source_bytes > MAX_SOURCE_BYTES {
        causes.forbidden(
            path,
            &format!("the rules exceed {MAX_SOURCE_BYTES} bytes in total; remove or shorten some"),
        );
    } else if total_cost > MAX_TOTAL_COST {
        expensive.sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
        for (_, field) in expensive.iter().take(4) {
            causes.forbidden(&Path::Root(field), "this is one of the schema's most expensive rules");
        }

        let why =
            format!("the estimated cost of all rules is {total_cost}, and the limit is {MAX_TOTAL_COST}");
        causes.forbidden(path, &format!("{why}; for each expensive rule, {REMEDY}"));
    }
}

#[derive(Clone, Copy)]
struct Context {
    /// How many values of an object may have this schema, if the enclosing lists and maps are bounded.
    repeats: Option<u64>,
    /// Whether a value can be matched with its earlier version.
    has_old: bool,
}

struct Check<'a, 'b> {
    compile_pattern: CompilePattern<'b>,
    causes: &'b mut Causes,
    sizes: Sizes,
    sources: BTreeSet<&'a str>,
    source_bytes: usize,
    total_cost: u64,
    expensive_rules: Vec<(u64, String)>,
}

impl<'a> Check<'a, '_> {
    fn walk(&mut self, node: &'a Node, context: Context, path: &Path) {
        if !node.has_rules {
            return;
        }

        for (index, rule) in node.rules().iter().enumerate() {
            self.check_rule(node, rule, context, &path.field(RULES).index(index));
        }

        for (name, child) in &node.properties {
            self.walk(child, context, &path.field("properties").key(name));
        }

        let repeats = |count| Some(context.repeats?.saturating_mul(node.max_count(count)?));
        if let Some(child) = node.additional() {
            let context = Context { repeats: repeats(Count::Properties), ..context };
            self.walk(child, context, &path.field("additionalProperties"));
        }

        if let Some(child) = node.items() {
            let has_old = context.has_old && node.map_keys().is_some();
            self.walk(child, Context { repeats: repeats(Count::Items), has_old }, &path.field("items"));
        }
    }

    fn check_rule(&mut self, node: &'a Node, rule: &'a Rule, context: Context, path: &Path) {
        if !rule.field_path.is_empty() && resolve_field_path(node, &rule.field_path).is_none() {
            let why = "must name a declared field below the rule, such as .a.b or .a['b.c']";
            self.causes.invalid(&path.field("fieldPath"), &shorten(&rule.field_path).into(), why);
        }

        let rule_path = path.field("rule");
        let Some(cost) = self.compile(node, rule, &rule.expression, &Ty::Bool, &rule_path) else { return };

        let repeats = context.repeats.unwrap_or_else(|| REQUEST_BYTES / (self.sizes.min_bytes(node) + 1));
        self.add_cost(cost.saturating_mul(repeats), &rule_path);

        if let Some(message) = &rule.message_expression {
            let path = path.field("messageExpression");
            if let Some(cost) = self.compile(node, rule, message, &Ty::String(0), &path) {
                self.add_cost(cost, &path);
            }
        }

        let uses_old = rule.expression.program().is_ok_and(|program| program.uses_old_self);
        if uses_old && !context.has_old {
            let why = "oldSelf cannot be used inside a list, unless its x-kubernetes-list-type is map";
            self.causes.invalid(&rule_path, &shorten(rule.expression.source()).into(), why);
        } else if !uses_old && let Some(optional) = rule.optional_old_self {
            self.causes.invalid(
                &path.field("optionalOldSelf"),
                &optional.into(),
                "the rule does not use oldSelf",
            );
        }
    }

    /// Returns the estimated cost of one evaluation.
    fn compile(
        &mut self,
        node: &'a Node,
        rule: &Rule,
        expression: &'a Expression,
        result: &Ty,
        path: &Path,
    ) -> Option<u64> {
        if self.sources.insert(expression.source()) {
            self.source_bytes += expression.source().len();
        }
        if self.source_bytes > MAX_SOURCE_BYTES || self.causes.len() >= MAX_FAILURES {
            return None;
        }

        let check_result = expression.program().map_err(String::from).and_then(|program| {
            program.patterns.iter().try_for_each(&mut *self.compile_pattern)?;
            checker::check(program, node, rule.optional_old_self == Some(true), result, &self.sizes)
        });

        match check_result {
            Ok(cost) => Some(cost),
            Err(why) => {
                let why = format!("compilation failed: {why}");
                self.causes.invalid(path, &shorten(expression.source()).into(), &why);
                None
            }
        }
    }

    fn add_cost(&mut self, cost: u64, path: &Path) {
        if cost > MAX_COST {
            self.causes.forbidden(
                path,
                &format!("the estimated cost is {cost}, and the limit is {MAX_COST}; {REMEDY}"),
            );
        }

        if cost >= MAX_TOTAL_COST / 100 && self.expensive_rules.len() < 1000 {
            self.expensive_rules.push((cost, path.to_string()));
        }

        self.total_cost = self.total_cost.saturating_add(cost);
    }
}
