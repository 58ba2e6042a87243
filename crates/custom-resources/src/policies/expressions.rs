//! Parses all expressions of a policy, within limits that bound the time, memory and stack of their evaluation.

use api::typed::ValidatingAdmissionPolicy;
use api::{Cause, Object};

use crate::rules::syntax::{self, MAX_TOKENS, Program};
use crate::schema::path::shorten;

const MAX_EXPRESSIONS: usize = 1000;
const MAX_SOURCE_BYTES: usize = 256 << 10;
const MAX_PATTERN_BYTES: usize = 48 << 20;
pub const MAX_CAUSES: usize = 20;

/// The variables in the order of their slots.
const VARIABLES: [&str; 7] = [
    "object",
    "oldObject",
    "request",
    "namespaceObject",
    "params",
    "authorizer",
    "authorizer.requestResource",
];

/// What an expression is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Condition,
    Variable,
    Validation,
    Message,
    Annotation,
}

impl Role {
    /// The path of the expression with this index in its list.
    pub fn field(self, index: usize) -> String {
        match self {
            Role::Condition => format!("spec.matchConditions[{index}].expression"),
            Role::Variable => format!("spec.variables[{index}].expression"),
            Role::Validation => format!("spec.validations[{index}].expression"),
            Role::Message => format!("spec.validations[{index}].messageExpression"),
            Role::Annotation => format!("spec.auditAnnotations[{index}].valueExpression"),
        }
    }
}

pub struct Expression {
    pub role: Role,
    pub index: usize,
    pub source: String,
    pub program: Program,
}

impl Expression {
    pub fn invalid(&self, why: &str) -> Cause {
        invalid(self.role, self.index, &self.source, why)
    }
}

fn invalid(role: Role, index: usize, source: &str, why: &str) -> Cause {
    Cause::invalid(&role.field(index), &shorten(source).into(), &format!("compilation failed: {why}"))
}

/// The expressions of a policy. Variables precede the expressions that can use them.
pub struct Expressions(Vec<Expression>);

impl Expressions {
    /// Needs a large stack.
    pub fn parse(policy: &Object) -> Result<Expressions, Vec<Cause>> {
        let sources = sources(policy);
        let source_bytes: usize = sources.iter().map(|(_, _, source)| source.len()).sum();
        if sources.len() > MAX_EXPRESSIONS || source_bytes > MAX_SOURCE_BYTES {
            let why = format!(
                "a policy can have {MAX_EXPRESSIONS} expressions and {MAX_SOURCE_BYTES} bytes of them; split it into several"
            );
            return Err(vec![Cause::forbidden("spec", &why)]);
        }

        let spec = ValidatingAdmissionPolicy::of(policy).spec();
        let names: Vec<&str> = spec.variables().map(|variable| variable.name()).collect();
        let mut expressions = Vec::new();
        let mut causes = Vec::new();

        for (role, index, source) in sources {
            let visible_names = match role {
                Role::Condition => &names[..0],
                Role::Variable => &names[..index],
                _ => &names[..],
            };

            let variables = declared_variables(role, spec.param_kind().exists());
            match syntax::parse_in(source, &variables, visible_names) {
                Ok(program) => expressions.push(Expression { role, index, source: source.into(), program }),
                Err(why) => causes.push(invalid(role, index, source, &why)),
            }
        }

        let expressions = Expressions(expressions);
        if causes.is_empty() {
            causes.extend(expressions.check_chains());
        }

        causes.truncate(MAX_CAUSES);
        if causes.is_empty() { Ok(expressions) } else { Err(causes) }
    }

    pub fn all(&self) -> &[Expression] {
        &self.0
    }

    pub fn of(&self, role: Role) -> impl Iterator<Item = &Expression> {
        self.0.iter().filter(move |expression| expression.role == role)
    }

    /// A variable is evaluated inside the expression that uses it, so a chain of them gets the limit of one expression.
    fn check_chains(&self) -> Option<Cause> {
        let mut chain_tokens: Vec<usize> = Vec::new();
        for variable in self.of(Role::Variable) {
            let longest_used = variable.program.named_uses.iter().map(|index| chain_tokens[*index]).max();
            let tokens = variable.program.tokens + longest_used.unwrap_or(0);
            if tokens > MAX_TOKENS {
                let why =
                    format!("with the variables that it builds on, it has more than {MAX_TOKENS} tokens");
                return Some(variable.invalid(&why));
            }

            chain_tokens.push(tokens);
        }

        None
    }

    /// Compiles the literal regular expressions, up to the first mistake.
    pub fn check_patterns(&self) -> Option<Cause> {
        let mut compiled_bytes = 0;
        for expression in &self.0 {
            for pattern in &expression.program.patterns {
                match pattern.matcher() {
                    Ok(matcher) => compiled_bytes += matcher.regex.memory_usage(),
                    Err(why) => {
                        return Some(expression.invalid(&format!("invalid regular expression: {why}")));
                    }
                }

                if compiled_bytes > MAX_PATTERN_BYTES {
                    return Some(
                        expression.invalid("the policy's regular expressions are too large in total"),
                    );
                }
            }
        }

        None
    }
}

fn sources(policy: &Object) -> Vec<(Role, usize, &str)> {
    let spec = ValidatingAdmissionPolicy::of(policy).spec();
    let mut sources = Vec::new();

    for (index, condition) in spec.match_conditions().enumerate() {
        sources.push((Role::Condition, index, condition.expression()));
    }
    for (index, variable) in spec.variables().enumerate() {
        sources.push((Role::Variable, index, variable.expression()));
    }

    for (index, validation) in spec.validations().enumerate() {
        sources.push((Role::Validation, index, validation.expression()));
        if !validation.message_expression().is_empty() {
            sources.push((Role::Message, index, validation.message_expression()));
        }
    }

    for (index, annotation) in spec.audit_annotations().enumerate() {
        sources.push((Role::Annotation, index, annotation.value_expression()));
    }

    sources
}

/// A variable that is not declared keeps its slot, under a name that no expression can spell.
fn declared_variables(role: Role, has_params: bool) -> [&'static str; VARIABLES.len()] {
    VARIABLES.map(|name| match name {
        "params" if !has_params => "",
        "authorizer" | "authorizer.requestResource" if role == Role::Message => "",
        name => name,
    })
}
