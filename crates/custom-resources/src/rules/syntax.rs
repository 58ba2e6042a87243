//! Parses an expression into a tree of bounded depth, with its variables resolved. The tree is the same for any schema.

use std::sync::Arc;

use api::validate::policies::RESERVED_WORDS;
use cel::IdedExpr;
use cel::common::ast::{self, CallExpr, ComprehensionExpr, EntryExpr, LiteralValue, operators};
use cel::parser::PrattParser;
use cel::parser::pratt_parser::{Lexer, TokenKind};

use crate::schema::path::shorten;
use crate::schema::pattern::Pattern;
use crate::schema::shared::{Lazy, Pool};

pub const MAX_TOKENS: usize = 4096;
const MAX_DEPTH: usize = 128;

/// The slot of `oldSelf`. `self` comes before it, and loop variables after it.
pub const OLD_SELF: usize = 1;

const NAMESPACES: [&str; 6] = ["format", "ip", "lists", "optional", "sets", "strings"];
const TYPES: [&str; 15] = [
    "bool",
    "bytes",
    "double",
    "int",
    "list",
    "map",
    "null_type",
    "optional_type",
    "string",
    "type",
    "uint",
    "google.protobuf.Duration",
    "google.protobuf.Timestamp",
    "net.IP",
    "net.CIDR",
];

/// The text of a rule or of its message.
pub struct Expression(Arc<Lazy<Program>>);

impl Expression {
    pub fn new(source: &str) -> Expression {
        static POOL: Pool<Program> = Pool::new();
        Expression(POOL.share(source))
    }

    pub fn source(&self) -> &str {
        &self.0.source
    }

    /// The first call needs a large stack.
    pub fn program(&self) -> Result<&Program, &str> {
        self.0.get(parse)
    }
}

pub struct Program {
    pub root: Expr,
    pub uses_old_self: bool,
    pub patterns: Vec<Pattern>,
    /// The indexes of the named variables that it uses.
    pub named_uses: Vec<usize>,
    pub tokens: usize,
}

pub enum Expr {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Box<str>),
    Bytes(Box<[u8]>),
    /// A string literal that is used as a regular expression.
    Pattern(Pattern),
    Type(&'static str),
    Variable(usize),
    /// One of a policy's `variables`, by its index.
    Named(usize),
    Select(Box<Select>),
    /// The flag marks an optional item, `[?item]`.
    List(Vec<(Expr, bool)>),
    Map(Vec<(Expr, Expr, bool)>),
    Not(Box<Expr>),
    Negate(Box<Expr>),
    Binary(Operator, Box<[Expr; 2]>),
    Conditional(Box<[Expr; 3]>),
    /// A method's receiver is its first argument.
    Call {
        name: Box<str>,
        is_method: bool,
        args: Vec<Expr>,
    },
    Loop(Box<Loop>),
}

pub struct Select {
    pub operand: Expr,
    /// As written, which is how maps are read.
    pub key: Box<str>,
    /// Unescaped, which is how objects are read.
    pub field: Box<str>,
    pub access: Access,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Access {
    Value,
    /// `has(a.b)`
    Presence,
    /// `a.?b`
    Optional,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Operator {
    And,
    Or,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    In,
    Index,
    OptionalIndex,
}

const OPERATORS: [(&str, Operator); 16] = [
    (operators::LOGICAL_AND, Operator::And),
    (operators::LOGICAL_OR, Operator::Or),
    (operators::EQUALS, Operator::Equal),
    (operators::NOT_EQUALS, Operator::NotEqual),
    (operators::LESS, Operator::Less),
    (operators::LESS_EQUALS, Operator::LessOrEqual),
    (operators::GREATER, Operator::Greater),
    (operators::GREATER_EQUALS, Operator::GreaterOrEqual),
    (operators::ADD, Operator::Add),
    (operators::SUBSTRACT, Operator::Subtract),
    (operators::MULTIPLY, Operator::Multiply),
    (operators::DIVIDE, Operator::Divide),
    (operators::MODULO, Operator::Remainder),
    (operators::IN, Operator::In),
    (operators::INDEX, Operator::Index),
    (operators::OPT_INDEX, Operator::OptionalIndex),
];

impl Operator {
    /// The name in CEL's own messages, such as `_+_`.
    pub fn name(self) -> &'static str {
        OPERATORS.iter().find(|(_, candidate)| *candidate == self).map_or("", |(name, _)| name)
    }

    pub fn symbol(self) -> String {
        self.name().replace(['_', '@'], "")
    }
}

/// A macro that binds variables.
pub struct Loop {
    pub fold: Fold,
    pub range: Expr,
    /// Whether it binds the index or key, and then the value.
    pub has_two_variables: bool,
    pub filter: Option<Expr>,
    pub body: Expr,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Fold {
    All,
    Exists,
    ExistsOne,
    /// `map`, `filter` and `transformList`.
    List,
    /// `transformMap`
    Map,
    /// `transformMapEntry`
    Entries,
    SortBy,
    OptMap,
    OptFlatMap,
}

fn parse(source: &str) -> Result<Program, String> {
    parse_with(source, &["self", "oldSelf"])
}

/// The variables take the first slots. Needs a large stack.
pub fn parse_with(source: &str, variables: &[&'static str]) -> Result<Program, String> {
    parse_in(source, variables, &[])
}

/// Like [`parse_with`], for an expression that can also use `variables.NAME` for each of the `named`.
pub fn parse_in(source: &str, variables: &[&'static str], named: &[&str]) -> Result<Program, String> {
    // The parser recurses for each operator of a chain.
    let mut lexer = Lexer::new(source);
    let tokens = std::iter::repeat_with(|| lexer.lex().kind).take_while(|kind| *kind != TokenKind::TokEnd);
    let tokens = tokens.filter(|kind| *kind != TokenKind::TokWhitespace).take(MAX_TOKENS + 1).count();
    if tokens > MAX_TOKENS {
        return Err(format!("it has more than {MAX_TOKENS} tokens; split it into several rules"));
    }

    let parsed = PrattParser::new().enable_optional_syntax(true).parse(source).map_err(|failure| {
        let first = failure.errors.first();
        first
            .map(|error| format!("{}:{}: {}", error.pos.0, error.pos.1, shorten(&error.msg)))
            .unwrap_or_default()
    })?;

    let mut lowering = Lowering {
        scope: variables.to_vec(),
        named,
        depth: 0,
        uses_old_self: false,
        patterns: vec![],
        named_uses: vec![],
    };
    let root = lowering.lower(&parsed)?;

    let Lowering { uses_old_self, patterns, named_uses, .. } = lowering;
    Ok(Program { root, uses_old_self, patterns, named_uses, tokens })
}

struct Lowering<'a> {
    scope: Vec<&'a str>,
    named: &'a [&'a str],
    depth: usize,
    uses_old_self: bool,
    patterns: Vec<Pattern>,
    named_uses: Vec<usize>,
}

type Lowered = Result<Expr, String>;

impl<'a> Lowering<'a> {
    fn lower(&mut self, parsed: &'a IdedExpr) -> Lowered {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(format!(
                "it is nested more than {MAX_DEPTH} levels deep; split it into several rules"
            ));
        }

        let lowered = match &parsed.expr {
            ast::Expr::Literal(literal) => Ok(lower_literal(literal)),
            ast::Expr::Ident(name) => self.resolve_name(name),
            ast::Expr::Select(select) => match &select.operand.expr {
                ast::Expr::Select(package) if self.free_name(&package.operand) == Some("google") => {
                    self.resolve_name(&format!("google.{}.{}", package.field, select.field))
                }
                _ => self.select(
                    &select.operand,
                    &select.field,
                    if select.test { Access::Presence } else { Access::Value },
                ),
            },
            ast::Expr::List(list) => {
                let items = list.elements.iter().enumerate();
                let items = items
                    .map(|(index, item)| Ok((self.lower(item)?, list.optional_indices.contains(&index))));
                items.collect::<Result<_, String>>().map(Expr::List)
            }
            ast::Expr::Map(map) => {
                let entries = map.entries.iter().map(|entry| match &entry.expr {
                    EntryExpr::MapEntry(entry) => {
                        Ok((self.lower(&entry.key)?, self.lower(&entry.value)?, entry.optional))
                    }
                    EntryExpr::StructField(_) => Err("invalid map entry".into()),
                });

                entries.collect::<Result<_, String>>().map(Expr::Map)
            }
            ast::Expr::Call(call) => self.call(call),
            ast::Expr::Comprehension(expanded) => self.standard_macro(expanded),
            ast::Expr::Struct(_) | ast::Expr::Unspecified => {
                Err("objects cannot be constructed in a rule".into())
            }
        };

        self.depth -= 1;
        lowered
    }

    fn resolve_name(&mut self, name: &str) -> Lowered {
        if let Some(slot) = self.scope.iter().rposition(|candidate| *candidate == name) {
            self.uses_old_self |= slot == OLD_SELF;
            return Ok(Expr::Variable(slot));
        }

        let candidate = TYPES.into_iter().find(|candidate| *candidate == name);
        candidate.map(Expr::Type).ok_or_else(|| format!("undeclared reference to '{}'", shorten(name)))
    }

    /// An identifier that is not a variable.
    fn free_name(&self, parsed: &'a IdedExpr) -> Option<&'a str> {
        identifier(parsed).ok().filter(|name| !self.scope.contains(name))
    }

    fn select(&mut self, operand: &'a IdedExpr, key: &str, access: Access) -> Lowered {
        match (self.free_name(operand), identifier(operand), key) {
            (Some("variables"), ..) if !self.named.is_empty() => return self.select_named(key, access),
            (Some("net"), ..) => return self.resolve_name(&format!("net.{key}")),
            (_, Ok("authorizer"), "requestResource")
                if self.scope.contains(&"authorizer.requestResource") =>
            {
                return self.resolve_name("authorizer.requestResource");
            }
            _ => {}
        }

        let operand = self.lower(operand)?;
        Ok(Expr::Select(Box::new(Select { operand, key: key.into(), field: unescape(key).into(), access })))
    }

    fn select_named(&mut self, name: &str, access: Access) -> Lowered {
        let index = self.named.iter().rposition(|candidate| *candidate == name);
        let index = index.ok_or_else(|| format!("undefined field '{}'", shorten(name)))?;
        self.named_uses.push(index);

        Ok(match access {
            Access::Value => Expr::Named(index),
            Access::Presence => Expr::Bool(true),
            Access::Optional => {
                Expr::Call { name: "optional.of".into(), is_method: false, args: vec![Expr::Named(index)] }
            }
        })
    }

    fn call(&mut self, call: &'a CallExpr) -> Lowered {
        let name = call.func_name.as_str();
        let Some(target) = call.target.as_deref() else { return self.global_call(name, &call.args) };

        if let Some(namespace) = self.free_name(target) {
            let name = format!("{}.{}", shorten(namespace), shorten(name));
            if !NAMESPACES.contains(&namespace) {
                return Err(format!("the function '{name}' is not supported"));
            }
            return Ok(Expr::Call { name: name.into(), is_method: false, args: self.lower_all(&call.args)? });
        }

        let (fold, variable_count, accepts_filter) = match name {
            "all" => (Fold::All, 2, false),
            "exists" => (Fold::Exists, 2, false),
            "exists_one" | "existsOne" => (Fold::ExistsOne, 2, false),
            "transformList" => (Fold::List, 2, true),
            "transformMap" => (Fold::Map, 2, true),
            "transformMapEntry" => (Fold::Entries, 2, true),
            "sortBy" => (Fold::SortBy, 1, false),
            "optMap" => (Fold::OptMap, 1, false),
            "optFlatMap" => (Fold::OptFlatMap, 1, false),
            _ => {
                let mut args = vec![self.lower(target)?];
                args.extend(self.lower_all(&call.args)?);
                self.mark_pattern(name, &mut args);
                return Ok(Expr::Call { name: name.into(), is_method: true, args });
            }
        };

        let (names, filter, body) = match call.args.split_at_checked(variable_count) {
            Some((names, [body])) => (names, None, body),
            Some((names, [filter, body])) if accepts_filter => (names, Some(filter), body),
            _ => return Err(format!("wrong number of arguments for '{name}'")),
        };

        let names = names.iter().map(identifier).collect::<Result<Vec<_>, _>>()?;
        self.lower_loop(fold, target, &names, filter, body)
    }

    fn global_call(&mut self, name: &str, args: &'a [IdedExpr]) -> Lowered {
        let binary = OPERATORS.iter().find(|(operator_name, _)| *operator_name == name);
        Ok(match (name, args, binary) {
            (_, [left, right], Some((_, operator))) => {
                Expr::Binary(*operator, Box::new([self.lower(left)?, self.lower(right)?]))
            }
            (operators::LOGICAL_NOT, [operand], _) => Expr::Not(Box::new(self.lower(operand)?)),
            (operators::NEGATE, [operand], _) => Expr::Negate(Box::new(self.lower(operand)?)),
            (operators::CONDITIONAL, [test, yes, no], _) => {
                Expr::Conditional(Box::new([self.lower(test)?, self.lower(yes)?, self.lower(no)?]))
            }
            (
                operators::OPT_SELECT,
                [operand, IdedExpr { expr: ast::Expr::Literal(LiteralValue::String(key)), .. }],
                _,
            ) => self.select(operand, key.inner(), Access::Optional)?,
            _ => {
                let mut args = self.lower_all(args)?;
                self.mark_pattern(name, &mut args);
                Expr::Call { name: name.into(), is_method: false, args }
            }
        })
    }

    fn lower_all(&mut self, args: &'a [IdedExpr]) -> Result<Vec<Expr>, String> {
        args.iter().map(|arg| self.lower(arg)).collect()
    }

    fn mark_pattern(&mut self, function: &str, args: &mut [Expr]) {
        if let ("matches" | "find" | "findAll", Some(arg)) = (function, args.get_mut(1))
            && let Expr::String(source) = arg
        {
            let pattern = Pattern::new(source);
            self.patterns.push(pattern.clone());
            *arg = Expr::Pattern(pattern);
        }
    }

    /// Recovers a macro from the parser's expansion, whose accumulator would copy a list for each item.
    fn standard_macro(&mut self, comprehension: &'a ComprehensionExpr) -> Lowered {
        let operands = |parsed: &'a IdedExpr| match &parsed.expr {
            ast::Expr::Call(call) => (call.func_name.as_str(), call.args.as_slice()),
            ast::Expr::List(list) => ("", list.elements.as_slice()),
            _ => ("", &[][..]),
        };

        let appended_item = |step| operands(step).1.get(1).and_then(|list| operands(list).1.first());
        let is_counting = matches!(comprehension.accu_init.expr, ast::Expr::Literal(LiteralValue::Int(_)));
        let (fold, filter, body) = match operands(&comprehension.loop_step) {
            (operators::LOGICAL_AND, [_, test]) => (Fold::All, None, Some(test)),
            (operators::LOGICAL_OR, [_, test]) => (Fold::Exists, None, Some(test)),
            (operators::CONDITIONAL, [test, ..]) if is_counting => (Fold::ExistsOne, None, Some(test)),
            (operators::CONDITIONAL, [test, step, _]) => (Fold::List, Some(test), appended_item(step)),
            _ => (Fold::List, None, appended_item(&comprehension.loop_step)),
        };

        self.lower_loop(
            fold,
            &comprehension.iter_range,
            &[&comprehension.iter_var],
            filter,
            body.ok_or("unsupported macro")?,
        )
    }

    fn lower_loop(
        &mut self,
        fold: Fold,
        range: &'a IdedExpr,
        names: &[&'a str],
        filter: Option<&'a IdedExpr>,
        body: &'a IdedExpr,
    ) -> Lowered {
        let range = self.lower(range)?;
        self.scope.extend(names);
        let filter = filter.map(|filter| self.lower(filter)).transpose()?;
        let body = self.lower(body)?;
        self.scope.truncate(self.scope.len() - names.len());
        Ok(Expr::Loop(Box::new(Loop { fold, range, has_two_variables: names.len() == 2, filter, body })))
    }
}

fn identifier(parsed: &IdedExpr) -> Result<&str, String> {
    match &parsed.expr {
        ast::Expr::Ident(name) => Ok(name),
        _ => Err("a macro's variable must be a simple name".into()),
    }
}

fn lower_literal(literal: &LiteralValue) -> Expr {
    match literal {
        LiteralValue::Null => Expr::Null,
        LiteralValue::Boolean(value) => Expr::Bool(*value.inner()),
        LiteralValue::Int(value) => Expr::Int(*value.inner()),
        LiteralValue::UInt(value) => Expr::Uint(*value.inner()),
        LiteralValue::Double(value) => Expr::Double(*value.inner()),
        LiteralValue::String(value) => Expr::String(value.inner().into()),
        LiteralValue::Bytes(value) => Expr::Bytes(value.inner().into()),
    }
}

/// The property that an identifier stands for: `x__dash__y` is `x-y`, and `__if__` is `if`.
fn unescape(identifier: &str) -> String {
    let inner = identifier.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    if let Some(word) = inner.filter(|word| RESERVED_WORDS.contains(word)) {
        return word.into();
    }

    let escapes = [("__dash__", "-"), ("__dot__", "."), ("__slash__", "/"), ("__underscores__", "__")];
    let mut rest = identifier;
    let mut name = String::new();
    while let Some(next) = rest.chars().next() {
        let escape = escapes.into_iter().find(|(escape, _)| rest.starts_with(escape));
        let (source_text, replacement) =
            escape.unwrap_or((&rest[..next.len_utf8()], &rest[..next.len_utf8()]));
        name.push_str(replacement);
        rest = &rest[source_text.len()..];
    }

    name
}
