//! Decides whether a definition may declare a schema. Each stage runs only if those that it relies on passed.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::Cause;
use serde_json::Value;

use super::causes::{Causes, Reason};
use super::node::{Keyword, MAX_DEPTH, Node, RESOURCE_FIELDS};
use super::path::{Path, shorten};
use super::pattern::Pattern;
use super::rule_run::Runner;
use super::validate::{self, Validator};
use super::{keywords, prune, rule_check, structure};

const MAX_SCHEMAS: usize = 100_000;
const MAX_PATTERN_BYTES: usize = 48 << 20;

pub fn check(open_api: &Value, path: &Path) -> Vec<Cause> {
    let mut causes = Causes::default();
    check_shape(open_api, path, 0, &mut 0, &mut causes);
    if !causes.is_empty() {
        return causes.into_vec();
    }

    let root = Node::root(open_api);
    let mut patterns = Patterns::default();
    if keywords::check(open_api, path, &mut causes) {
        structure::check(open_api, path, &mut causes);
        check_patterns(&root, path, &mut patterns, &mut causes);
    }

    if causes.is_empty() {
        rule_check::check(&root, path, &mut |pattern| patterns.compile(pattern), &mut causes);
    }

    if causes.is_empty() {
        let mut defaults = Defaults { validator: Validator::default(), runner: Runner::new(false) };
        defaults.check(&root, false, path, &mut causes);
    }

    causes.into_vec()
}

/// Checks the size of the schema, and the JSON types of its keywords.
fn check_shape(schema: &Value, path: &Path, depth: usize, count: &mut usize, causes: &mut Causes) {
    *count += 1;

    if *count == MAX_SCHEMAS + 1 {
        let why = format!("the schema has more than {MAX_SCHEMAS} fields; {SIZE_REMEDY}");
        causes.add(Reason::TooMany, path, &why);
    } else if depth > MAX_DEPTH {
        causes.forbidden(
            path,
            &format!("the schema is nested more than {MAX_DEPTH} levels deep; {SIZE_REMEDY}"),
        );
    } else if *count <= MAX_SCHEMAS {
        keywords::check_types(schema, path, causes);
        keywords::each_child(schema, path, |_, child, path| {
            check_shape(child, path, depth + 1, count, causes)
        });
    }
}

const SIZE_REMEDY: &str = "replace parts of it with x-kubernetes-preserve-unknown-fields";

/// Compiles each distinct pattern of a schema once, within a memory budget.
#[derive(Default)]
struct Patterns {
    counted_sources: BTreeSet<Arc<str>>,
    bytes: usize,
}

impl Patterns {
    fn compile(&mut self, pattern: &Pattern) -> Result<(), String> {
        let is_new = self.counted_sources.insert(pattern.source().clone());
        if self.bytes > MAX_PATTERN_BYTES {
            return Err("the schema's patterns need too much memory; use fewer or simpler ones".into());
        }

        let matcher = pattern.matcher();
        if is_new {
            // A failure may have taken as much work as the largest pattern.
            self.bytes +=
                matcher.map_or(MAX_PATTERN_BYTES / 8, |matcher| matcher.regex.memory_usage() + 4096);
        }

        matcher.map(drop).map_err(|why| format!("invalid regular expression: {why}"))
    }
}

fn check_patterns(node: &Node, path: &Path, patterns: &mut Patterns, causes: &mut Causes) {
    for (name, child) in &node.properties {
        check_patterns(child, &path.field("properties").key(name), patterns, causes);
    }

    for keyword in &node.keywords {
        match keyword {
            Keyword::AllOf(branches) => {
                check_branch_patterns(branches, &path.field("allOf"), patterns, causes)
            }
            Keyword::AnyOf(branches) => {
                check_branch_patterns(branches, &path.field("anyOf"), patterns, causes)
            }
            Keyword::OneOf(branches) => {
                check_branch_patterns(branches, &path.field("oneOf"), patterns, causes)
            }
            Keyword::Items(child) => check_patterns(child, &path.field("items"), patterns, causes),
            Keyword::Not(child) => check_patterns(child, &path.field("not"), patterns, causes),
            Keyword::Additional(child) => {
                check_patterns(child, &path.field("additionalProperties"), patterns, causes);
            }
            Keyword::Pattern(pattern) => {
                if let Err(why) = patterns.compile(pattern) {
                    causes.invalid(&path.field("pattern"), &shorten(pattern.source()).into(), &why);
                }
            }
            _ => {}
        }
    }
}

fn check_branch_patterns(branches: &[Node], path: &Path, patterns: &mut Patterns, causes: &mut Causes) {
    for (index, branch) in branches.iter().enumerate() {
        check_patterns(branch, &path.index(index), patterns, causes);
    }
}

/// Validates all defaults of a schema within the budgets of one object.
struct Defaults {
    validator: Validator,
    runner: Runner,
}

impl Defaults {
    fn check(&mut self, node: &Node, in_metadata: bool, path: &Path, causes: &mut Causes) {
        if let Some((default, _)) = node.default_value() {
            let path = path.field("default");
            let mut default_causes = Causes::default();

            let mut pruned_default = default.clone();
            let prune_report = prune::prune(node, &mut pruned_default);
            if !in_metadata && let Some(field) = prune_report.unknown.first() {
                causes.invalid(&path, default, &format!("has the unknown field {field}"));
            }
            if let Some(why) = prune_report.mistyped.first() {
                default_causes.invalid(&path, default, why);
            }

            validate::check_embedded_resources(node, default, &path, &mut default_causes);
            self.validator.validate(node, None, default, &path, &mut default_causes);

            for old in [Some(default), None] {
                if default_causes.is_empty() {
                    self.runner.run(node, old, default, &path, &mut default_causes);
                }
            }

            causes.extend(default_causes);
        }

        for (name, child) in node.properties.iter().filter(|(_, child)| child.has_defaults) {
            let in_metadata = in_metadata || node.is_resource && RESOURCE_FIELDS.contains(&&**name);
            self.check(child, in_metadata, &path.field("properties").key(name), causes);
        }

        if let Some(child) = node.items() {
            self.check(child, in_metadata, &path.field("items"), causes);
        }
    }
}
