//! Evaluates an expression. Every step is charged to the meter, which thus bounds both time and memory.

use std::cell::OnceCell;
use std::rc::Rc;

use serde_json::Value;

use super::function::Cost;
use super::syntax::{Access, Expr, Fold, Loop, Operator, Program, Select};
use super::value::{Entries, Error, Evaluated, Meter, Permission, Text, Val, failed, no_overload, sort};
use super::{library, operators};
use crate::schema::node::Node;
use crate::schema::path::shorten;

/// The cost of one question to the authorizer, which holds a lock that all requests need.
const CHECK_COST: u64 = 20_000;

/// What `self` and `oldSelf` are.
#[derive(Clone, Copy)]
pub struct Bindings<'a> {
    pub node: &'a Node,
    pub new: &'a Value,
    pub old: Option<&'a Value>,
    pub optional_old: bool,
}

pub fn evaluate<'a>(program: &'a Program, bindings: Bindings<'a>, meter: &Meter) -> Evaluated<'a> {
    meter.charge(1)?;
    let bind = |value| Val::from_json(value, bindings.node, meter);
    let old = if program.uses_old_self { bindings.old.map(bind).transpose()? } else { None };
    let old = if bindings.optional_old { Val::optional(old) } else { old.unwrap_or(Val::Null) };
    Evaluator { variables: vec![bind(bindings.new)?, old], meter, environment: None }.eval(&program.root)
}

/// Evaluates a program whose variables have no schema.
pub fn evaluate_untyped<'a>(program: &'a Program, variables: &[&'a Value], meter: &Meter) -> Evaluated<'a> {
    let variables = variables.iter().map(|value| Val::from_json(value, Node::any(), meter));
    Evaluator { variables: variables.collect::<Result<_, _>>()?, meter, environment: None }
        .eval(&program.root)
}

/// What the expressions of an admission policy share during one evaluation of it.
pub struct Environment<'a> {
    variables: Vec<Val<'a>>,
    named: Vec<Named<'a>>,
    /// Also takes the verb.
    authorize: &'a dyn Fn(&Permission, &str) -> bool,
}

/// One of a policy's `variables`. It is evaluated when it is first used, at the cost of that expression.
struct Named<'a> {
    name: &'a str,
    program: &'a Program,
    result: OnceCell<Evaluated<'a>>,
}

impl<'a> Environment<'a> {
    pub fn new(
        variables: Vec<Val<'a>>,
        named: impl Iterator<Item = (&'a str, &'a Program)>,
        authorize: &'a dyn Fn(&Permission, &str) -> bool,
    ) -> Environment<'a> {
        let named = named.map(|(name, program)| Named { name, program, result: OnceCell::new() });

        Environment { variables, named: named.collect(), authorize }
    }

    pub fn evaluate(&self, program: &'a Program, meter: &Meter) -> Evaluated<'a> {
        meter.charge_items(1)?;

        Evaluator { variables: self.variables.clone(), meter, environment: Some(self) }.eval(&program.root)
    }

    fn named_value(&self, index: usize, meter: &Meter) -> Evaluated<'a> {
        let named = self.named.get(index).ok_or_else(no_overload)?;
        if let Some(result) = named.result.get() {
            // An error is copied.
            if let Err(Error::Failed(why)) = result {
                meter.charge_bytes(why.len())?;
            }
            return result.clone();
        }

        let result = match self.evaluate(named.program, meter) {
            // A later expression has a meter of its own.
            Err(Error::TooExpensive) => return Err(Error::TooExpensive),
            Err(Error::Failed(why)) => {
                Err(failed(format!("composited variable {:?} fails to evaluate: {why}", shorten(named.name))))
            }
            Ok(value) => Ok(value),
        };

        named.result.get_or_init(|| result).clone()
    }
}

struct Evaluator<'a, 'm> {
    variables: Vec<Val<'a>>,
    meter: &'m Meter,
    environment: Option<&'m Environment<'a>>,
}

/// Says which operation had no overload for its operands.
fn explain_overload(error: Error, name: &str, operands: &[Val]) -> Error {
    if error != no_overload() {
        return error;
    }

    let types: Vec<&str> = operands.iter().map(Val::type_name).collect();
    failed(format!("no such overload: '{name}' applied to ({})", types.join(", ")))
}

impl<'a> Evaluator<'a, '_> {
    fn eval(&mut self, expr: &'a Expr) -> Evaluated<'a> {
        self.meter.charge(1)?;

        Ok(match expr {
            Expr::Null => Val::Null,
            Expr::Bool(value) => Val::Bool(*value),
            Expr::Int(value) => Val::Int(*value),
            Expr::Uint(value) => Val::Uint(*value),
            Expr::Double(value) => Val::Double(*value),
            Expr::String(text) => Val::String(Text::Borrowed(text)),
            Expr::Bytes(bytes) => {
                self.meter.charge_bytes(bytes.len()).map(|()| Val::Bytes((**bytes).into()))?
            }
            Expr::Pattern(pattern) => Val::Pattern(pattern),
            Expr::Type(name) => Val::Type(name),
            Expr::Variable(slot) => self.variables.get(*slot).cloned().unwrap_or(Val::Null),
            Expr::Named(index) => {
                self.environment.ok_or_else(no_overload)?.named_value(*index, self.meter)?
            }
            Expr::Select(select) => self.select(select)?,
            Expr::List(items) => {
                let meter = self.meter;
                Val::list(
                    items.iter().filter_map(|(item, optional)| self.eval_item(item, *optional).transpose()),
                    meter,
                )?
            }
            Expr::Map(entry_exprs) => {
                let mut entries = Entries::new();
                for (key, value, optional) in entry_exprs {
                    if let (key, Some(value)) = (self.eval(key)?, self.eval_item(value, *optional)?) {
                        insert(&mut entries, key, value, self.meter)?;
                    }
                }

                Val::Map(Rc::new(entries))
            }
            Expr::Not(operand) => Val::Bool(!self.eval_bool(operand)?),
            Expr::Negate(operand) => match self.eval(operand)? {
                Val::Int(number) => Val::Int(number.checked_neg().ok_or_else(operators::overflow)?),
                Val::Double(number) => Val::Double(-number),
                other => return Err(explain_overload(no_overload(), "-", &[other])),
            },
            Expr::Binary(operator @ (Operator::And | Operator::Or), operands) => short_circuit(
                *operator == Operator::Or,
                operands.iter().map(|operand| self.eval_bool(operand)),
            )?,
            Expr::Binary(operator, operands) => {
                let values = [self.eval(&operands[0])?, self.eval(&operands[1])?];
                let result = operators::apply(*operator, &values[0], &values[1], self.meter);
                result.map_err(|error| explain_overload(error, &operator.symbol(), &values))?
            }
            Expr::Conditional(parts) => {
                let branch = if self.eval_bool(&parts[0])? { &parts[1] } else { &parts[2] };
                self.eval(branch)?
            }
            Expr::Call { name, args, .. } => self.call(name, args)?,
            Expr::Loop(loop_expr) => self.eval_loop(loop_expr)?,
        })
    }

    fn eval_bool(&mut self, expr: &'a Expr) -> Result<bool, Error> {
        self.eval(expr)?.bool()
    }

    /// Evaluates an item of a literal, which is left out if it is marked optional and has no value.
    fn eval_item(&mut self, expr: &'a Expr, optional: bool) -> Result<Option<Val<'a>>, Error> {
        Ok(match self.eval(expr)? {
            Val::Optional(value) if optional => value.as_deref().cloned(),
            value => Some(value),
        })
    }

    fn select(&mut self, select: &'a Select) -> Evaluated<'a> {
        let operand = self.eval(&select.operand)?;
        let container = if let Val::Optional(Some(value)) = &operand { value } else { &operand };
        let is_object = matches!(container, Val::JsonObject(_, node) if node.map_values().is_none());
        let key = Val::String(Text::Borrowed(if is_object { &select.field } else { &select.key }));
        match operators::index(&operand, &key, select.access != Access::Value, self.meter) {
            Ok(Val::Optional(value)) if select.access == Access::Presence => Ok(Val::Bool(value.is_some())),
            result => result.map_err(|error| explain_overload(error, ".", &[operand, key])),
        }
    }

    fn call(&mut self, name: &str, args: &'a [Expr]) -> Evaluated<'a> {
        if let ("or" | "orValue", [optional, fallback]) = (name, args) {
            return match self.eval(optional)? {
                Val::Optional(None) => self.eval(fallback),
                Val::Optional(Some(value)) if name == "orValue" => Ok((*value).clone()),
                present => Ok(present),
            };
        }

        let args = args.iter().map(|arg| self.eval(arg)).collect::<Result<Vec<_>, _>>()?;
        if let ("check", [Val::Permission(permission), Val::String(verb)], Some(environment)) =
            (name, &args[..], self.environment)
        {
            self.meter.charge(CHECK_COST)?;
            return Ok(Val::Decision((environment.authorize)(permission, verb)));
        }

        for function in library::overloads(name) {
            // A prefix or suffix test reads only as much as its second argument has.
            let bytes_read = args
                .iter()
                .skip(usize::from(function.cost == Cost::Affix))
                .map(Val::bytes_len)
                .sum::<usize>();

            self.meter.charge_bytes(if function.cost == Cost::Fixed {
                bytes_read / 100
            } else {
                bytes_read
            })?;

            // Implementations index their arguments.
            if function.accepts_arity(args.len()) {
                match (function.run)(&args, self.meter) {
                    Err(error) if error == no_overload() => {}
                    result => return result,
                }
            }
        }

        Err(explain_overload(no_overload(), name, &args))
    }

    /// Evaluates the body for one entry. `None` if the filter rejects it.
    fn eval_body(&mut self, loop_expr: &'a Loop, variables: &[Val<'a>]) -> Result<Option<Val<'a>>, Error> {
        let outer_variable_count = self.variables.len();
        self.variables.extend_from_slice(variables);
        let passes = loop_expr.filter.as_ref().map_or(Ok(true), |filter| self.eval_bool(filter));
        let result = passes.and_then(|passes| passes.then(|| self.eval(&loop_expr.body)).transpose());
        self.variables.truncate(outer_variable_count);
        result
    }

    fn eval_loop(&mut self, loop_expr: &'a Loop) -> Evaluated<'a> {
        let range = self.eval(&loop_expr.range)?;
        let meter = self.meter;

        if let Val::Optional(value) = &range {
            let Some(value) = value else { return Ok(range) };
            let mapped = self.eval_body(loop_expr, std::slice::from_ref(value))?;
            return Ok(if loop_expr.fold == Fold::OptMap {
                Val::optional(mapped)
            } else {
                mapped.unwrap_or(Val::Null)
            });
        }

        // A single variable is bound to the item of a list, but to the key of a map.
        let variable_index = usize::from(range.list_len().is_some());
        let entries = range
            .entries(meter)
            .map_err(|error| explain_overload(error, "a macro", std::slice::from_ref(&range)))?;
        let results = entries.map(|entry| {
            let entry = <[Val; 2]>::from(entry?);
            let result = self.eval_body(
                loop_expr,
                if loop_expr.has_two_variables { &entry } else { &entry[variable_index..=variable_index] },
            )?;
            Ok(result.map(|result| (entry, result)))
        });

        fold(loop_expr.fold, results.filter_map(Result::transpose), meter)
    }
}

/// Combines the results of a macro's body, each with the key and value that it was computed from.
fn fold<'a>(
    fold: Fold,
    results: impl Iterator<Item = Result<([Val<'a>; 2], Val<'a>), Error>>,
    meter: &Meter,
) -> Evaluated<'a> {
    match fold {
        Fold::All | Fold::Exists => {
            short_circuit(fold == Fold::Exists, results.map(|result| result?.1.bool()))
        }
        Fold::ExistsOne => {
            let count: Result<u64, Error> = results.map(|result| result?.1.bool().map(u64::from)).sum();
            Ok(Val::Bool(count? == 1))
        }
        Fold::List => Val::list(results.map(|result| Ok(result?.1)), meter),
        Fold::SortBy => {
            let keyed =
                results.map(|result| meter.charge_items(2).and(result).map(|([_, item], key)| (key, item)));
            sort(keyed.collect::<Result<_, _>>()?, meter)
        }
        Fold::Map | Fold::Entries => {
            let mut entries = Entries::new();
            for result in results {
                let ([key, _], value) = result?;
                if fold == Fold::Map {
                    insert(&mut entries, key, value, meter)?;
                    continue;
                }

                for entry in value.entries(meter)? {
                    entry.and_then(|(key, value)| insert(&mut entries, key, value, meter))?;
                }
            }

            Ok(Val::Map(Rc::new(entries)))
        }
        Fold::OptMap | Fold::OptFlatMap => Err(failed("expected an optional value")),
    }
}

/// `||` or `&&` of several tests. One that is `decisive` wins over errors, in any order.
fn short_circuit<'a>(decisive: bool, tests: impl Iterator<Item = Result<bool, Error>>) -> Evaluated<'a> {
    let mut outcome = Ok(Val::Bool(!decisive));
    for test in tests {
        match test {
            Ok(value) if value == decisive => return Ok(Val::Bool(decisive)),
            Err(Error::TooExpensive) => return Err(Error::TooExpensive),
            Err(error) if outcome.is_ok() => outcome = Err(error),
            _ => {}
        }
    }

    outcome
}

fn insert<'a>(entries: &mut Entries<'a>, key: Val<'a>, value: Val<'a>, meter: &Meter) -> Result<(), Error> {
    // The first entry allocates a whole node of the tree.
    meter.charge_items(if entries.is_empty() { 20 } else { 4 })?;
    if entries.insert(key.key(meter)?, (key, value)).is_some() {
        return Err(failed("duplicate map key"));
    }
    Ok(())
}
