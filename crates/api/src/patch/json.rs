//! Applies a JSON patch (RFC 6902) as kube-apiserver does, which accepts more than the RFC:
//!
//! - `replace` adds an absent member, and `test` and `copy` read one as null.
//! - An absent `value` is null.
//! - A negative index counts from the end of its list.

use serde::Deserialize;
use serde_json::Value;

/// The same limit as in Kubernetes.
pub const MAX_OPERATIONS: usize = 10_000;
/// Each copy can double the document, so their total size is limited.
const MAX_COPIED_BYTES: usize = 3 << 20;
/// The JSON parser could not read a deeper document again.
const MAX_DEPTH: usize = 127;

#[derive(Debug, Deserialize)]
pub struct Operation {
    #[serde(default)]
    op: String,
    path: Option<String>,
    from: Option<String>,
    #[serde(default)]
    value: Value,
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("operation '/{index}' failed at path '{path}': {problem}")]
pub struct Failure {
    index: usize,
    path: String,
    problem: Problem,
}

#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
enum Problem {
    #[error("\"op\" must be add, remove, replace, move, copy or test")]
    UnknownOperation,
    #[error("\"path\", and \"from\" in a move or copy, must be set and start with a slash")]
    InvalidPointer,
    #[error("path is invalid")]
    NotFound,
    #[error("value did not match")]
    Mismatch,
    #[error("the patch copies more than {MAX_COPIED_BYTES} bytes")]
    CopiesTooMuch,
    #[error("the result would have more than {MAX_DEPTH} levels")]
    TooDeep,
}

/// Returns the patched document.
pub fn apply(document: Value, operations: Vec<Operation>) -> Result<Value, Failure> {
    let mut editor = Editor { document, copied_bytes: 0 };
    for (index, operation) in operations.into_iter().enumerate() {
        let path = operation.path.clone().unwrap_or_default();
        editor.perform(operation).map_err(|problem| Failure { index, path, problem })?;
    }

    Ok(editor.document)
}

struct Editor {
    document: Value,
    copied_bytes: usize,
}

impl Editor {
    fn perform(&mut self, operation: Operation) -> Result<(), Problem> {
        let path = parse_pointer(operation.path.as_deref())?;
        let from = || parse_pointer(operation.from.as_deref());

        match operation.op.as_str() {
            "add" => {
                check_depth(&path, &operation.value)?;
                self.insert(&path, operation.value)
            }
            "replace" => {
                check_depth(&path, &operation.value)?;
                self.replace(&path, operation.value)
            }
            "remove" => self.remove(&path).map(drop),
            "test" if *self.read(&path)? == operation.value => Ok(()),
            "test" => Err(Problem::Mismatch),
            "copy" => {
                let value = self.read(&from()?)?.clone();
                self.count_copy(&path, &value)?;
                self.insert(&path, value)
            }
            "move" => {
                let from = from()?;
                let value = self.remove(&from)?;

                // Checking the new depth takes as long as a copy.
                if path.len() > from.len() {
                    self.count_copy(&path, &value)?;
                }
                self.insert(&path, value)
            }
            _ => Err(Problem::UnknownOperation),
        }
    }

    fn count_copy(&mut self, destination: &[String], value: &Value) -> Result<(), Problem> {
        self.copied_bytes += value.to_string().len();
        if self.copied_bytes > MAX_COPIED_BYTES {
            return Err(Problem::CopiesTooMuch);
        }

        check_depth(destination, value)
    }

    fn read(&mut self, path: &[String]) -> Result<&Value, Problem> {
        let Some((key, parents)) = path.split_last() else { return Ok(&self.document) };

        match self.find(parents)? {
            Value::Object(members) => Ok(members.get(key).unwrap_or(&Value::Null)),
            Value::Array(items) => Ok(&items[position(key, items.len())?]),
            _ => Err(Problem::NotFound),
        }
    }

    fn insert(&mut self, path: &[String], value: Value) -> Result<(), Problem> {
        let Some((key, parents)) = path.split_last() else { return self.replace(path, value) };

        match self.find(parents)? {
            Value::Array(items) if key == "-" => items.push(value),
            Value::Array(items) => items.insert(position(key, items.len() + 1)?, value),
            _ => return self.replace(path, value),
        }

        Ok(())
    }

    fn replace(&mut self, path: &[String], value: Value) -> Result<(), Problem> {
        if let Some((key, parents)) = path.split_last()
            && let Value::Object(members) = self.find(parents)?
        {
            members.insert(key.clone(), value);
            return Ok(());
        }

        *self.find(path)? = value;
        Ok(())
    }

    fn remove(&mut self, path: &[String]) -> Result<Value, Problem> {
        let (key, parents) = path.split_last().ok_or(Problem::NotFound)?;

        match self.find(parents)? {
            Value::Object(members) => members.remove(key).ok_or(Problem::NotFound),
            Value::Array(items) => Ok(items.remove(position(key, items.len())?)),
            _ => Err(Problem::NotFound),
        }
    }

    /// The existing value at a path.
    fn find(&mut self, path: &[String]) -> Result<&mut Value, Problem> {
        let mut value = &mut self.document;
        for key in path {
            value = match value {
                Value::Object(members) => members.get_mut(key).ok_or(Problem::NotFound)?,
                Value::Array(items) => {
                    let position = position(key, items.len())?;
                    &mut items[position]
                }
                _ => return Err(Problem::NotFound),
            };
        }

        Ok(value)
    }
}

/// The keys of a JSON pointer. The empty pointer has none, and means the whole document.
fn parse_pointer(pointer: Option<&str>) -> Result<Vec<String>, Problem> {
    let mut keys = pointer.ok_or(Problem::InvalidPointer)?.split('/');
    if keys.next() != Some("") {
        return Err(Problem::InvalidPointer);
    }

    Ok(keys.map(|key| key.replace("~1", "/").replace("~0", "~")).collect())
}

/// Which of `count` positions an index names.
fn position(index: &str, count: usize) -> Result<usize, Problem> {
    let index: isize = index.parse().map_err(|_| Problem::NotFound)?;
    let start = if index < 0 { count } else { 0 };

    start.checked_add_signed(index).filter(|position| *position < count).ok_or(Problem::NotFound)
}

fn check_depth(path: &[String], value: &Value) -> Result<(), Problem> {
    if path.len() + depth(value) > MAX_DEPTH { Err(Problem::TooDeep) } else { Ok(()) }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(operations: Value) -> Result<Value, Problem> {
        let document = json!({"list": [1, 2, 3], "map": {"a": 1}});
        apply(document, Vec::deserialize(operations).unwrap()).map_err(|failure| failure.problem)
    }

    fn list_after(op: &str, index: &str) -> Result<Value, Problem> {
        let document = patched(json!([{"op": op, "path": format!("/list/{index}"), "value": 9}]))?;
        Ok(document["list"].clone())
    }

    #[test]
    fn an_absent_member_can_be_replaced_and_is_null_in_a_test() {
        let document = patched(json!([
            {"op": "test", "path": "/map/b", "value": null},
            {"op": "replace", "path": "/map/b", "value": 2},
            {"op": "add", "path": "/map/c~1d~01"},
        ]));

        assert_eq!(document.unwrap()["map"], json!({"a": 1, "b": 2, "c/d~1": null}));
    }

    #[test]
    fn an_absent_parent_is_an_error() {
        for op in ["add", "replace", "remove", "test"] {
            assert_eq!(patched(json!([{"op": op, "path": "/none/a"}])), Err(Problem::NotFound), "{op}");
        }
    }

    #[test]
    fn negative_indexes_count_from_the_end() {
        assert_eq!(list_after("add", "-1"), Ok(json!([1, 2, 3, 9])));
        assert_eq!(list_after("add", "-4"), Ok(json!([9, 1, 2, 3])));
        assert_eq!(list_after("replace", "-1"), Ok(json!([1, 2, 9])));
        assert_eq!(list_after("remove", "-3"), Ok(json!([2, 3])));
    }

    #[test]
    fn indexes_outside_the_list_are_errors() {
        for (op, index) in [("add", "-5"), ("add", "4"), ("replace", "3"), ("replace", "-"), ("remove", "-4")]
        {
            assert_eq!(list_after(op, index), Err(Problem::NotFound), "{op} {index}");
        }
    }

    #[test]
    fn a_value_cannot_move_into_itself() {
        assert_eq!(
            patched(json!([{"op": "move", "from": "/map", "path": "/map/b"}])),
            Err(Problem::NotFound)
        );
    }

    #[test]
    fn repeated_copies_cannot_exhaust_memory() {
        let mut operations = vec![json!({"op": "add", "path": "/text", "value": "a".repeat(1 << 16)})];
        for number in 0..64 {
            operations.push(json!({"op": "copy", "from": "", "path": format!("/{number}")}));
        }

        assert_eq!(patched(operations.into()), Err(Problem::CopiesTooMuch));
    }

    #[test]
    fn repeated_moves_cannot_exhaust_the_stack() {
        let wrap_once = [
            json!({"op": "add", "path": "/outer", "value": {}}),
            json!({"op": "move", "from": "/map", "path": "/outer/inner"}),
            json!({"op": "move", "from": "/outer", "path": "/map"}),
        ];

        assert_eq!(patched(wrap_once.into_iter().cycle().take(600).collect()), Err(Problem::TooDeep));
    }
}
