//! Checks the types of an expression against a schema, and estimates its cost in the units of Kubernetes.
//!
//! Where Kubernetes gives up on a size, it counts as zero here. The estimate may thus be too low, and the limit at run
//! time covers that. It must never be too high, or a definition that works elsewhere would be refused.

use super::function::Cost;
use super::library;
use super::syntax::{Access, Expr, Fold, Loop, Operator, Program, Select};
use super::types::{Sizes, Ty};
use crate::schema::formats;
use crate::schema::node::Node;
use crate::schema::path::shorten;

/// Returns the estimated cost of one evaluation.
pub fn check(
    program: &Program,
    node: &Node,
    optional_old: bool,
    result: &Ty,
    sizes: &Sizes,
) -> Result<u64, String> {
    let self_type = sizes.type_of(node).ok_or("a field without a type cannot have rules")?;
    let old = if optional_old { self_type.clone().optional() } else { self_type.clone() };
    let (ty, cost) = Checker { variables: vec![self_type, old], named: &[], sizes }.check(&program.root)?;
    if ty.to_string() != result.to_string() {
        return Err(format!("it must evaluate to {result}, not {ty}"));
    }

    Ok(cost)
}

/// Checks a condition whose variables have no schema.
pub fn check_untyped(program: &Program, variables: usize) -> Result<(), String> {
    let mut checker = Checker { variables: vec![Ty::DYN; variables], named: &[], sizes: &Sizes::default() };
    checker.check_condition(&program.root).map(drop)
}

/// The type of a policy's expression, given those of the variables in its slots and of the named ones.
pub fn type_of<'a>(
    program: &Program,
    variables: &[Ty<'a>],
    named: &[Ty<'a>],
    sizes: &Sizes,
) -> Result<Ty<'a>, String> {
    let (ty, _) = Checker { variables: variables.to_vec(), named, sizes }.check(&program.root)?;

    Ok(ty)
}

type Checked<'a> = Result<(Ty<'a>, u64), String>;

struct Checker<'a, 'b> {
    variables: Vec<Ty<'a>>,
    named: &'b [Ty<'a>],
    sizes: &'b Sizes,
}

fn total_cost<const N: usize>(costs: [u64; N]) -> u64 {
    costs.into_iter().fold(0, u64::saturating_add)
}

/// The cost of reading `size` characters.
fn scan_cost(size: u64) -> u64 {
    size.div_ceil(10)
}

fn no_overload(name: &str, types: &[Ty]) -> String {
    let types: Vec<String> = types.iter().take(8).map(Ty::to_string).collect();
    format!("found no matching overload for '{name}' applied to '({})'", shorten(&types.join(", ")))
}

/// The value of an optional, or the type itself, and whether it was an optional.
fn unwrapped<'a>(ty: &Ty<'a>) -> (Ty<'a>, bool) {
    match ty {
        Ty::Optional(value) => ((**value).clone(), true),
        _ => (ty.clone(), false),
    }
}

impl<'a> Checker<'a, '_> {
    fn check(&mut self, expr: &Expr) -> Checked<'a> {
        Ok(match expr {
            Expr::Null => (Ty::Null, 0),
            Expr::Bool(_) => (Ty::Bool, 0),
            Expr::Int(_) => (Ty::Int, 0),
            Expr::Uint(_) => (Ty::Uint, 0),
            Expr::Double(_) => (Ty::Double, 0),
            Expr::String(text) => (Ty::String(text.chars().count() as u64), 0),
            Expr::Pattern(pattern) => (Ty::String(pattern.source().chars().count() as u64), 0),
            Expr::Bytes(bytes) => (Ty::Bytes(bytes.len() as u64), 0),
            Expr::Type(_) => (Ty::Named("type"), 1),
            Expr::Variable(slot) => (self.variables.get(*slot).cloned().unwrap_or(Ty::DYN), 1),
            Expr::Named(index) => (self.named.get(*index).cloned().unwrap_or(Ty::DYN), 1),
            Expr::Select(select) => self.select(select)?,
            Expr::List(items) => {
                let (item, cost) =
                    self.common_type(items.iter().map(|(item, optional)| (item, *optional)))?;
                (Ty::list(item, items.len() as u64), total_cost([cost, 10]))
            }
            Expr::Map(entries) => {
                let (key, key_cost) = self.common_type(entries.iter().map(|(key, ..)| (key, false)))?;
                let (value, value_cost) =
                    self.common_type(entries.iter().map(|(_, value, optional)| (value, *optional)))?;
                (Ty::map(key, value, entries.len() as u64), total_cost([key_cost, value_cost, 30]))
            }
            Expr::Not(operand) => (Ty::Bool, total_cost([self.check_condition(operand)?, 1])),
            Expr::Negate(operand) => match self.check(operand)? {
                (ty @ (Ty::Int | Ty::Double | Ty::Dyn(_)), cost) => (ty, total_cost([cost, 1])),
                (ty, _) => return Err(no_overload("-", &[ty])),
            },
            Expr::Binary(operator, operands) => {
                let (left, first_cost) = self.check(&operands[0])?;
                let (right, second_cost) = self.check(&operands[1])?;
                let result = binary(*operator, &left, &right);
                let (ty, cost) = result.ok_or_else(|| no_overload(operator.name(), &[left, right]))?;
                (ty, total_cost([first_cost, second_cost, cost]))
            }
            Expr::Conditional(parts) => {
                let test = self.check_condition(&parts[0])?;
                let (then_type, first_cost) = self.check(&parts[1])?;
                let (else_type, second_cost) = self.check(&parts[2])?;
                (
                    then_type.join(&else_type).ok_or_else(|| no_overload("?:", &[then_type, else_type]))?,
                    total_cost([test, first_cost.max(second_cost)]),
                )
            }
            Expr::Call { name, is_method, args } => self.call(name, *is_method, args)?,
            Expr::Loop(loop_expr) => self.check_loop(loop_expr)?,
        })
    }

    fn check_condition(&mut self, expr: &Expr) -> Result<u64, String> {
        let (ty, cost) = self.check(expr)?;
        if ty.fits(&Ty::Bool) { Ok(cost) } else { Err(format!("expected bool, found {ty}")) }
    }

    /// The type of the items of a literal, and their total cost.
    fn common_type<'e>(&mut self, items: impl Iterator<Item = (&'e Expr, bool)>) -> Checked<'a> {
        let mut common = None::<Ty>;
        let mut total = 0;
        for (item, is_optional) in items {
            let (ty, cost) = self.check(item)?;
            let ty = if is_optional { unwrapped(&ty).0 } else { ty };
            common = Some(common.map_or(Some(ty.clone()), |common| common.join(&ty)).unwrap_or(Ty::DYN));
            total = total_cost([total, cost]);
        }

        Ok((common.unwrap_or(Ty::DYN), total))
    }

    fn select(&mut self, select: &Select) -> Checked<'a> {
        let (operand, cost) = self.check(&select.operand)?;
        let (operand, was_optional) = unwrapped(&operand);
        let ty = match &operand {
            Ty::Object(node) => {
                let field = node.rule_field(&select.field).and_then(|field| self.sizes.type_of(field));
                field.ok_or_else(|| format!("undefined field '{}'", shorten(&select.key)))?
            }
            Ty::Map(_, value, _) => (**value).clone(),
            Ty::Dyn(_) => Ty::DYN,
            other => return Err(format!("a value of type {other} has no field '{}'", shorten(&select.key))),
        };

        let select_cost = u64::from(!operand.is_dyn() && !was_optional);
        Ok(match select.access {
            Access::Presence => (Ty::Bool, cost),
            Access::Value if !was_optional => (ty, total_cost([cost, select_cost])),
            _ => (ty.optional(), total_cost([cost, select_cost])),
        })
    }

    fn call(&mut self, name: &str, is_method: bool, args: &[Expr]) -> Checked<'a> {
        let mut overloads = library::overloads(name).iter().peekable();
        if overloads.peek().is_none() {
            return Err(format!("the function '{}' is not supported", shorten(name)));
        }

        match (name, args) {
            ("duration", [Expr::String(text)]) if formats::go_duration(text).is_none() => {
                return Err(format!("invalid duration '{}'", shorten(text)));
            }
            ("timestamp", [Expr::String(text)]) if formats::date_time(text).is_none() => {
                return Err(format!("invalid timestamp '{}'", shorten(text)));
            }
            _ => {}
        }

        let checked_args = args.iter().map(|arg| self.check(arg)).collect::<Result<Vec<_>, _>>()?;
        let (types, costs): (Vec<Ty>, Vec<u64>) = checked_args.into_iter().unzip();
        let mut candidates =
            overloads.filter_map(|function| Some((function.result_type(is_method, &types)?, function.cost)));
        let (ty, cost) = candidates.next().ok_or_else(|| no_overload(name, &types))?;

        // An argument of unknown type can fit several functions, such as `reverse` of strings and of lists.
        let ty = if candidates.all(|(other, _)| other.fits(&ty)) { ty } else { Ty::DYN };

        let size = |index: usize| types.get(index).map_or(0, Ty::size);
        let (ty, call_cost) = match cost {
            Cost::Fixed | Cost::Reads => (ty, 1),
            Cost::Affix => (ty, scan_cost(size(1))),
            Cost::Scan => (ty.with_size(size(0)), scan_cost(size(0))),
            Cost::Split if args.len() == 2 => (ty.with_size(size(0)), scan_cost(size(0).saturating_mul(2))),
            Cost::Split => (ty, scan_cost(size(0).saturating_mul(2))),
            Cost::Search => (ty, scan_cost(size(0)).saturating_mul(scan_cost(size(1)))),
            Cost::Regex => (ty, scan_cost(total_cost([size(0), 1])).saturating_mul(size(1).div_ceil(4))),
            Cost::Items => {
                let item =
                    if let Some(Ty::List(item, _)) = types.first() { scan_cost(item.size()) } else { 0 };
                (ty, size(0).saturating_mul(total_cost([item, 1])))
            }
            Cost::Pairs => (ty, size(0).saturating_mul(size(types.len().saturating_sub(1)))),
        };

        Ok((ty, costs.into_iter().fold(call_cost, u64::saturating_add)))
    }

    fn check_loop(&mut self, loop_expr: &Loop) -> Checked<'a> {
        let (range, range_cost) = self.check(&loop_expr.range)?;
        let is_for_optional = matches!(loop_expr.fold, Fold::OptMap | Fold::OptFlatMap);
        let (key, value, single_variable) = match (&range, is_for_optional) {
            (Ty::Dyn(_), _) => (Ty::DYN, Ty::DYN, Ty::DYN),
            (Ty::List(item, _), false) | (Ty::Optional(item), true) => {
                (Ty::Int, (**item).clone(), (**item).clone())
            }
            (Ty::Map(key, value, _), false) => ((**key).clone(), (**value).clone(), (**key).clone()),
            _ => return Err(format!("this macro cannot be applied to a value of type {range}")),
        };

        let outer_variable_count = self.variables.len();
        self.variables.extend(if loop_expr.has_two_variables {
            vec![key.clone(), value]
        } else {
            vec![single_variable]
        });

        let filter_cost =
            loop_expr.filter.as_ref().map_or(Ok(0), |filter_cost| self.check_condition(filter_cost))?;
        let (body, body_cost) = match loop_expr.fold {
            Fold::All | Fold::Exists | Fold::ExistsOne => (Ty::Bool, self.check_condition(&loop_expr.body)?),
            _ => self.check(&loop_expr.body)?,
        };
        self.variables.truncate(outer_variable_count);

        let size = range.size();
        // The overhead is what the macro's expansion costs for each item.
        let (ty, overhead) = match loop_expr.fold {
            Fold::All => (body, 3),
            Fold::Exists => (body, 4),
            Fold::ExistsOne => (body, 2),
            Fold::List => (Ty::list(body, size), 12),
            Fold::Map => (Ty::map(key, body, size), 2),
            Fold::Entries => (body, 2),
            Fold::SortBy => (range, 12),
            Fold::OptMap => return Ok((body.optional(), total_cost([range_cost, body_cost]))),
            Fold::OptFlatMap => return Ok((body, total_cost([range_cost, body_cost]))),
        };

        Ok((
            ty,
            total_cost([range_cost, size.saturating_mul(total_cost([filter_cost, body_cost, overhead])), 1]),
        ))
    }
}

fn binary<'a>(operator: Operator, left: &Ty<'a>, right: &Ty<'a>) -> Option<(Ty<'a>, u64)> {
    let compare_cost = scan_cost(left.size().min(right.size()));
    match operator {
        Operator::And | Operator::Or => {
            (left.fits(&Ty::Bool) && right.fits(&Ty::Bool)).then_some((Ty::Bool, 0))
        }
        Operator::Equal | Operator::NotEqual => left.join(right).map(|_| (Ty::Bool, compare_cost)),
        Operator::Less | Operator::LessOrEqual | Operator::Greater | Operator::GreaterOrEqual => {
            let is_ordered =
                !matches!(left, Ty::List(..) | Ty::Map(..) | Ty::Object(_) | Ty::Optional(_) | Ty::Named(_));
            let cost = if left.is_number() { 1 } else { compare_cost };
            (left.is_number() && right.is_number() || is_ordered && left.fits(right))
                .then_some((Ty::Bool, cost))
        }
        Operator::In => match right {
            Ty::List(item, size) => left.join(item).map(|_| (Ty::Bool, *size)),
            Ty::Map(key, ..) => left.join(key).map(|_| (Ty::Bool, 1)),
            other => other.is_dyn().then_some((Ty::Bool, 1)),
        },
        Operator::Index | Operator::OptionalIndex => {
            let (container, was_optional) = unwrapped(left);
            let item = match container {
                Ty::List(item, _) if right.fits(&Ty::Int) => (*item).clone(),
                Ty::Map(key, value, _) if right.fits(&key) => (*value).clone(),
                other => other.is_dyn().then_some(Ty::DYN)?,
            };

            Some((
                if was_optional || operator == Operator::OptionalIndex { item.optional() } else { item },
                1,
            ))
        }
        _ => arithmetic(operator, left, right),
    }
}

fn arithmetic<'a>(operator: Operator, left: &Ty<'a>, right: &Ty<'a>) -> Option<(Ty<'a>, u64)> {
    let size = total_cost([left.size(), right.size()]);
    let ty = match (operator, left, right) {
        (_, Ty::Dyn(_), ty) | (_, ty, Ty::Dyn(_)) if !matches!(ty, Ty::Duration | Ty::Timestamp) => {
            ty.clone()
        }
        (_, Ty::Dyn(_), _) | (_, _, Ty::Dyn(_)) => Ty::DYN,
        (Operator::Remainder, Ty::Double, _) => return None,
        (_, Ty::Int, Ty::Int) | (_, Ty::Uint, Ty::Uint) | (_, Ty::Double, Ty::Double) => left.clone(),
        (Operator::Add | Operator::Subtract, Ty::Duration | Ty::Timestamp, Ty::Duration) => left.clone(),
        (Operator::Add, Ty::Duration, Ty::Timestamp) => Ty::Timestamp,
        (Operator::Subtract, Ty::Timestamp, Ty::Timestamp) => Ty::Duration,
        (Operator::Add, Ty::List(..), Ty::List(..)) => left.join(right)?.with_size(size),
        (Operator::Add, Ty::String(_), Ty::String(_)) | (Operator::Add, Ty::Bytes(_), Ty::Bytes(_)) => {
            return Some((left.clone().with_size(size), scan_cost(size)));
        }
        _ => return None,
    };

    Some((ty, 1))
}
