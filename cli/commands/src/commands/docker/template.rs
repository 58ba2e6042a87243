//! Evaluates the Go templates of Docker's `--format`.
//!
//! Supports fields, `range`, `if`, `with` and the common functions. Anything else causes an error that names it.

use std::collections::BTreeMap;

use api::go_template::{self, Branch, Keyword, Part, Term};
use serde_json::{Value, json};

use crate::commands::CommandError;

const MAX_WORDS: usize = 500;

/// A parsed template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template(Vec<Part>);

type Variables<'a> = BTreeMap<&'a str, &'a Value>;

impl Template {
    pub fn parse(text: &str) -> Result<Template, CommandError> {
        go_template::parse(text, MAX_WORDS)
            .map(Template)
            .map_err(|reason| CommandError::Failed(format!("--format {text:?}: {reason}")))
    }

    /// The error for an unknown field lists the available ones.
    pub fn render(&self, value: &Value) -> Result<String, CommandError> {
        render_parts(&self.0, &[("", value), ("$", value)].into())
            .map_err(|reason| CommandError::Failed(format!("--format: {reason}")))
    }

    /// The header line of a table, derived from the field names.
    pub fn titles(&self) -> String {
        let title = |part: &Part| match part {
            Part::Text(text) => unescaped(text),
            Part::Output(term) => title(term),
            Part::Block { branches, .. } => {
                branches.first().map(|branch| title(&branch.term)).unwrap_or_default()
            }
        };
        self.0.iter().map(title).collect()
    }
}

/// A shell passes `\t` and `\n` literally in quotes.
fn unescaped(text: &str) -> String {
    text.replace("\\t", "\t").replace("\\n", "\n")
}

fn title(term: &Term) -> String {
    match term {
        Term::Field(_, path) => match path.last().map_or("", String::as_str) {
            "ID" => "IMAGE ID".into(),
            name => column_title(name),
        },
        Term::Call(_, terms) => terms.iter().map(title).collect(),
        _ => String::new(),
    }
}

/// `CreatedSince` is `CREATED SINCE`.
fn column_title(name: &str) -> String {
    let mut title = String::new();
    for c in name.chars() {
        if c.is_uppercase() && !title.is_empty() {
            title.push(' ');
        }
        title.extend(c.to_uppercase());
    }

    title
}

fn render_parts(parts: &[Part], variables: &Variables<'_>) -> Result<String, String> {
    let texts = parts.iter().map(|part| match part {
        Part::Text(text) => Ok(unescaped(text)),
        Part::Output(term) => Ok(format_value(&evaluate(term, variables)?)),
        Part::Block { branches, otherwise } => {
            for branch in branches {
                let value = evaluate(&branch.term, variables)?;
                if is_true(&value) {
                    return render_branch(branch, &value, variables);
                }
            }

            render_parts(otherwise, variables)
        }
    });

    texts.collect()
}

fn render_branch(branch: &Branch, value: &Value, variables: &Variables<'_>) -> Result<String, String> {
    let render_body = |key: Value, item: &Value| {
        let mut scope = variables.clone();
        scope.extend(branch.names.iter().rev().map(String::as_str).zip([item, &key]));
        if branch.keyword != Keyword::If {
            scope.insert("", item);
        }
        render_parts(&branch.body, &scope)
    };

    match (branch.keyword, value) {
        (Keyword::Range, Value::Array(items)) => {
            items.iter().enumerate().map(|(index, item)| render_body(json!(index), item)).collect()
        }
        (Keyword::Range, Value::Object(fields)) => {
            fields.iter().map(|(key, item)| render_body(json!(key), item)).collect()
        }
        _ => render_body(Value::Null, value),
    }
}

fn is_true(value: &Value) -> bool {
    ![json!(null), json!(false), json!(0), json!(""), json!([]), json!({})].contains(value)
}

fn evaluate(term: &Term, variables: &Variables<'_>) -> Result<Value, String> {
    match term {
        Term::Literal(value) => Ok(value.clone()),
        Term::Variable(name) => {
            variables.get(name.as_str()).copied().cloned().ok_or_else(|| format!("undefined variable {name}"))
        }
        Term::Field(parent, path) => {
            let parent = evaluate(parent, variables)?;
            path.iter().try_fold(&parent, |value, name| find_field(value, name)).cloned()
        }
        Term::Call(name, terms) => {
            call(name, &terms.iter().map(|term| evaluate(term, variables)).collect::<Result<Vec<_>, _>>()?)
        }
    }
}

fn call(name: &str, values: &[Value]) -> Result<Value, String> {
    let join_values = |values: &[Value], separator: &str| {
        values.iter().map(format_value).collect::<Vec<_>>().join(separator)
    };
    Ok(match (name, values) {
        ("json", [value]) => json!(value.to_string()),
        // A missing label is empty.
        ("index", [Value::Object(fields), Value::String(key)]) => {
            fields.get(key).cloned().unwrap_or(json!(""))
        }
        ("index", [value, keys @ ..]) => {
            keys.iter().try_fold(value, |current, key| find_field(current, &format_value(key)))?.clone()
        }
        ("join", [Value::Array(items), Value::String(separator)]) => json!(join_values(items, separator)),
        ("split", [Value::String(text), Value::String(current)]) => text.split(current.as_str()).collect(),
        ("println", values) => json!(join_values(values, " ") + "\n"),
        ("lower", [Value::String(text)]) => json!(text.to_lowercase()),
        ("upper", [Value::String(text)]) => json!(text.to_uppercase()),
        ("len", [Value::Array(items)]) => json!(items.len()),
        ("len", [Value::Object(fields)]) => json!(fields.len()),
        ("eq", [first, others @ ..]) => json!(others.contains(first)),
        ("ne", [first, second]) => json!(first != second),
        ("not", [value]) => json!(!is_true(value)),
        _ => {
            return Err(format!(
                "unknown function {name:?} or wrong arguments: the supported functions are json, index, join, split, println, lower, upper, len, eq, ne and not"
            ));
        }
    })
}

fn find_field<'a>(value: &'a Value, name: &str) -> Result<&'a Value, String> {
    let field = value.get(name).or_else(|| value.get(name.parse::<usize>().ok()?));
    // Docker accepts both spellings.
    field.or_else(|| value.get("Id").filter(|_| name == "ID")).ok_or_else(|| {
        let field_names: Vec<&str> =
            value.as_object().into_iter().flatten().map(|(name, _)| name.as_str()).collect();
        let field_names = if field_names.is_empty() { "none".into() } else { field_names.join(", ") };
        format!("unknown field {name:?}; available fields: {field_names}")
    })
}

/// Formats a value as Go does, but escapes control characters.
fn format_value(value: &Value) -> String {
    let escape = |c: char| {
        if c.is_control() && c != '\n' && c != '\t' { c.escape_default().to_string() } else { c.to_string() }
    };
    match value {
        Value::String(text) => text.chars().map(escape).collect(),
        Value::Null => "<no value>".into(),
        Value::Array(items) => format!("[{}]", items.iter().map(format_value).collect::<Vec<_>>().join(" ")),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| format!("{name}:{}", format_value(value)));
            format!("map[{}]", fields.collect::<Vec<_>>().join(" "))
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_read_as_docker_users_write_them() {
        let image = json!({"Id": "sha256:1", "Size": 5, "RepoTags": ["a:1", "b:2"], "Config": {"Env": ["A=b"], "Labels": {"x.y": "z\u{1b}[2J"}, "User": null}});
        for (template, text) in [
            ("{{.Id}}", "sha256:1"),
            (r"{{ .Size }}\t{{.Config.Env}}", "5\t[A=b]"),
            ("{{json .RepoTags}}", r#"["a:1","b:2"]"#),
            ("{{index .RepoTags 1}}", "b:2"),
            (r#"<{{index .Config.Labels "x.y"}}>"#, r"<z\u{1b}[2J>"),
            ("{{.Config.Labels}} {{.Config.User}}", r"map[x.y:z\u{1b}[2J] <no value>"),
            ("{{range .RepoTags}}{{println .}}{{end}}", "a:1\nb:2\n"),
            (
                "{{range $at, $tag := .RepoTags -}} {{$at}}={{$tag | upper}}{{$.Size}} {{end}}",
                "0=A:15 1=B:25 ",
            ),
            (r#"{{join (index . "Config").Env "\" |"}}{{if eq .Size 4}}y{{else}}n{{end}}"#, "A=bn"),
            ("{{/* c */}}{{if eq .Size 4}}a{{else if eq .Id `sha256:1`}}b{{else}}c{{end}}", "b"),
            ("plain", "plain"),
        ] {
            assert_eq!(Template::parse(template).unwrap().render(&image).unwrap(), text, "{template}");
        }

        for (template, words) in [
            ("{{.Id", "unclosed"),
            ("{{range .RepoTags}}", "without a matching {{end}}"),
            ("{{(.Id}}", "cannot parse"),
            ("{{pad .Id 1 1}}", "unknown function"),
            ("{{.Nope}}", "available fields: Config, Id"),
        ] {
            let message = Template::parse(template).and_then(|t| t.render(&image)).unwrap_err().to_string();
            assert!(message.contains(words), "{message}");
        }

        assert_eq!(
            Template::parse(r"{{.ID}}\t{{.CreatedSince}}").unwrap().titles(),
            "IMAGE ID\tCREATED SINCE"
        );
    }
}
